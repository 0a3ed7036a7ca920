"""Three control planes that run the membership reconciler behind one interface for tests.

``InMemory`` runs only the reconciler, on a dictionary. ``OnOneMachine`` and ``OnKubernetes`` run the real supervisor
and the real operator against their fakes.
"""

from __future__ import annotations

import abc
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from agentworld_client.nodes.status import IN_SYNC, LAGGING, Epoch, NodeStatus
from agentworld_control.backend import SignedDocuments
from agentworld_control.membership import reconcile_membership
from agentworld_control.membership_result import MembershipResult, Observation
from agentworld_control.signature_collector import create_genesis
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.resources import MembershipKey
from agentworld_core.membership.directory import directory_hash, find_member, key_entry
from agentworld_core.membership.rotation import KeyRing, RotationProgress
from agentworld_core.messages import Directory, KeyEntry, Revocation
from agentworld_core.planning.membership import keys_in_use
from agentworld_core.planning.topology import NodePlan, Topology
from agentworld_core.signing import Ed25519Signer
from tests.unit.core.membership.worlds import signer
from tests.unit.operator.harness import Harness
from tests.unit.supervisor.fakes import Chain, FakeClient, OneMachine, declared


class ControlPlane(abc.ABC):
    """A control plane with one world and its fake nodes.

    Nodes in ``away`` are unreachable, and nodes in ``behind`` have not caught up.
    """

    def __init__(self) -> None:
        self.chain = Chain()
        self.away, self.behind = self.chain.silent, self.chain.behind
        self.now_ms = 1_700_000_000_000
        self.seen = MembershipResult()
        """The result of the latest reconcile."""

    @abc.abstractmethod
    def edit(self, *manifests: dict[str, Any]) -> None:
        """Apply manifests."""

    @abc.abstractmethod
    def restart(self) -> None:
        """Restart the control plane, which discards all state that it has not stored."""

    @abc.abstractmethod
    async def once(self) -> None:
        """Run one reconcile, then advance the nodes by one step."""

    async def begin(self, *manifests: dict[str, Any]) -> None:
        """Apply the first manifests and wait until the world has converged."""
        self.edit(*manifests)
        await self.settle()

    async def passes(self, count: int) -> None:
        """Run ``count`` reconciles."""
        for _ in range(count):
            await self.once()

    async def settle(self) -> None:
        """Reconcile until the result and the number of epochs are the same three times in a row."""
        history: list[Any] = []
        while len(history) < 3 or history[-3:] != history[-1:] * 3:
            assert len(history) < 60, f"not settled: {self.seen}"
            await self.once()
            history.append((self.seen, len(self.directories)))

    @property
    def directories(self) -> list[Directory]:
        """All membership directories that have been active, oldest first."""
        return self.chain.directories

    def revoked(self, node: str) -> dict[str, Revocation]:
        """Return a node's revocations by key id. A test may add to the returned dictionary."""
        return self.chain.revoked.setdefault(node, {})


class Killed(BaseException):
    """Simulates a crash of the control plane."""


class MemoryBackend:
    """A control-plane backend that stores everything in a dictionary and can crash before or after any write."""

    def __init__(self, chain: Chain):
        self.entries: dict[tuple[Any, ...], Any] = {}
        self.writes = 0
        self.killed_at = 0.0
        """When to raise Killed: ``n`` means before write number n, ``n + 0.5`` after it, and 0 never."""
        self._chain = chain

    def write(self, value: Any, *place: Any) -> None:
        """Store a value under the key ``place``. Storing an unchanged value does not count as a write."""
        if self.entries.get(place) != value:
            self.writes += 1
            if self.writes == self.killed_at:
                raise Killed
            self.entries[place] = value
            if self.writes + 0.5 == self.killed_at:
                raise Killed

    def ring(self, key: str) -> KeyRing:
        entries = sorted((place[2], value) for place, value in self.entries.items() if place[:2] == ("key", key))
        progress, active = self.entries.get(("rotation", key), (RotationProgress(), ""))
        return KeyRing(
            generations=tuple(entry for _, (entry, _) in entries),
            asked={number: asked for number, (_, asked) in entries},
            active_key_id=active,
            progress=progress,
        )

    def signers(self, key: str) -> dict[int, Ed25519Signer]:
        return {place[2]: value for place, value in self.entries.items() if place[:2] == ("private", key) and value}

    async def recover(self, key: MembershipKey, trusted: Sequence[KeyEntry]) -> None:
        raise InvalidField(f"generation {trusted[0].generation} is gone")

    async def make_key(self, key: MembershipKey, generation: int) -> None:
        public_key = bytes.fromhex(key.spec.public_key)
        if not public_key:
            new_signer = signer(f"{key.name} {generation}")
            self.write(new_signer, "private", key.name, generation)
            public_key = new_signer.public_key
        self.write((key_entry(public_key, generation), key.spec.generation), "key", key.name, generation)

    async def save_rotation(self, key: str, progress: RotationProgress, active_key_id: str) -> None:
        self.write((progress, active_key_id), "rotation", key)

    async def write_key_folder(self, node: NodePlan, signers: Mapping[int, Ed25519Signer], active_key_id: str) -> None:
        self.write(([item.key_id for item in signers.values()], active_key_id), "folder", node.name)

    async def destroy_keys(self, key: str, key_ids: Collection[str]) -> None:
        for number, key_signer in self.signers(key).items():
            if key_signer.key_id in key_ids:
                self.write(None, "private", key, number)

    async def forget_keys(self, key: str, key_ids: Collection[str]) -> None:
        for entry in self.ring(key).generations:
            if entry.key_id in key_ids:
                del self.entries["key", key, entry.generation]

    async def supplied_key_id(self, key: MembershipKey) -> str:
        return key_entry(bytes.fromhex(key.spec.public_key), 1).key_id if key.spec.public_key else ""

    def signed(self) -> SignedDocuments:
        return self.entries.get(("signed",), SignedDocuments())

    async def store(self, signed: SignedDocuments) -> None:
        self.write(signed, "signed")

    def unsigned(self) -> Mapping[str, bytes]:
        return {}

    async def save_unsigned(self, files: Mapping[str, bytes]) -> None:
        assert not files, "all keys are here"

    def client(self, node: str) -> Any:
        return FakeClient(node, self._chain)


class InMemory(ControlPlane):
    """The membership reconciler alone, with fake nodes that commit while a quorum has valid keys."""

    def __init__(self) -> None:
        super().__init__()
        self.store = MemoryBackend(self.chain)
        self.genesis: Any = None
        self.declared: Any = None
        self.identities: dict[str, str] = {}
        """The network identities that have replaced the first ones, by node."""
        self.at_genesis: set[str] = set()
        """The nodes that report the first directory, as a new gateway does."""

    def edit(self, *manifests: dict[str, Any]) -> None:
        self.declared = declared(*manifests, current=self.declared)

    def restart(self) -> None:
        self.seen = MembershipResult()

    async def once(self) -> None:
        self.now_ms += 1_000
        running = [place[1] for place in self.store.entries if place[0] == "folder"]
        topology: Topology = self.declared.topology(running)
        peer_ids = {node.name: self._identity(node.name) for node in topology.nodes}
        for key in keys_in_use(topology):
            if not self.store.ring(key.name).generations:
                await self.store.make_key(key, key.spec.generation)
        if self.genesis is None:
            self.genesis = create_genesis(self.store, topology, peer_ids, now_ms=self.now_ms)
            self.directories.append(self.genesis.directory)
        statuses = {name: self._status(name) for name in running if name not in self.away}
        seen = Observation(
            topology=topology, genesis=self.genesis, statuses=statuses, peer_ids=peer_ids, now_ms=self.now_ms
        )
        acting = not topology.world.spec.paused
        self.seen = await reconcile_membership(self.store, seen, acting=acting, before=self.seen)
        self.chain.advance()

    def _identity(self, node: str) -> str:
        return self.identities.get(node, f"peer-{node}")

    def _status(self, node: str) -> NodeStatus:
        current, announced = self.directories[-1], self.chain.announced
        key_ids, active = self.store.entries["folder", node]
        member = find_member(current, node)
        trusted = [] if member is None else [key.key_id for key in member.keys]
        usable = [key_id for key_id in key_ids if key_id in trusted and key_id not in self.revoked(node)]
        return NodeStatus(
            node_id=node,
            peer_id=self._identity(node),
            sync_state=LAGGING if node in self.behind else IN_SYNC,
            directory=Epoch(epoch=1 if node in self.at_genesis else current.epoch),
            pending=None if announced is None else Epoch(epoch=announced.epoch, hash=directory_hash(announced)),
            revoked=tuple(sorted(self.revoked(node))),
            voting=bool(usable),
            active_key_id=active if active in usable else next(reversed(usable), ""),
        )


class OnOneMachine(ControlPlane):
    """The supervisor's reconciler on a real data directory, with fake nodes."""

    def __init__(self, folder: Path):
        super().__init__()
        self._folder = folder
        self._machine: OneMachine | None = None

    def edit(self, *manifests: dict[str, Any]) -> None:
        if self._machine is None:
            self._machine = OneMachine(self._folder, declared(*manifests), self.chain)
        else:
            self._machine.edit(*manifests)

    def restart(self) -> None:
        self._machine.restart()

    async def once(self) -> None:
        self.now_ms += 1_000
        self.seen = (await self._machine.driver.run_once()).observed.membership


class OnKubernetes(ControlPlane):
    """The operator's reconciler on an in-memory API server, with fake nodes."""

    def __init__(self) -> None:
        super().__init__()
        self._harness = Harness()
        self._harness.nodes.unreachable, self._harness.nodes.slow_sync = self.away, self.behind

    def edit(self, *manifests: dict[str, Any]) -> None:
        for item in manifests:
            self._harness.apply(item["kind"], item["metadata"]["name"], **item["spec"])

    def restart(self) -> None:
        self._harness.restart()

    async def once(self) -> None:
        await self._run(self._harness.once)

    async def settle(self) -> None:
        await self._run(self._harness.settle)  # Pods converge later than the membership does.

    async def _run(self, work: Callable[[], Awaitable[object]]) -> None:
        self._harness.now_ms = self.now_ms
        await work()
        self.now_ms = self._harness.now_ms
        self.seen = next(iter(self._harness.context.membership.values()), self.seen)

    @property
    def directories(self) -> list[Directory]:
        return self._harness.nodes.chain

    def revoked(self, node: str) -> dict[str, Revocation]:
        return self._harness.nodes.nodes[node].revoked
