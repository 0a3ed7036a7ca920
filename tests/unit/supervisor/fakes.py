"""Fakes that run the supervisor's reconciler without node processes.

The nodes and their chain of membership directories are simulated in memory. The world directory consists of real files.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, cast

from agentworld_client.nodes.status import IN_SYNC, LAGGING, AlertsState, Epoch, Head, NodeStatus
from agentworld_core.access import AccessPolicy
from agentworld_core.consensus.status import ProgressVerdict
from agentworld_core.errors import AgentWorldError, NotAvailable, StateMismatch
from agentworld_core.ids import peer_id_of
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import (
    FORKED,
    check_next_directory,
    directory_hash,
    find_member,
    quorum_weight,
)
from agentworld_core.membership.revocation import check_revocation
from agentworld_core.messages import Directory, Revocation, Revocations
from agentworld_core.planning.node_config import NodeConfig
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from agentworld_node.keyring import KeyDir
from agentworld_supervisor.desired import DesiredState, merge_manifests
from agentworld_supervisor.fleet import Fleet
from agentworld_supervisor.manifests import parse_documents
from agentworld_supervisor.reconciler import WorldReconciler
from agentworld_supervisor.status import WorldState
from agentworld_supervisor.status_builder import build_status
from agentworld_supervisor.status_poller import StatusPoller
from agentworld_supervisor.world_dir import WorldDir
from tests.unit.operator.troubles import Troubles


def resource(kind: str, name: str, *, annotations: dict[str, str] | None = None, **spec: Any) -> dict[str, Any]:
    metadata: dict[str, Any] = {"name": name, **({"annotations": annotations} if annotations else {})}
    return {"apiVersion": "agentworld.dev/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec}


def world(replicas: int = 4, *, annotations: dict[str, str] | None = None, **spec: Any) -> dict[str, Any]:
    spec = {"validators": {"replicas": replicas}, "gateway": {"replicas": 0}, **spec}
    return resource("World", "aurora", annotations=annotations, **spec)


def key(
    name: str = "aurora-0", validator: str = "aurora-0", *, annotations: dict[str, str] | None = None, **spec: Any
) -> dict[str, Any]:
    spec = {"world": "aurora", "validator": validator, **spec}
    return resource("MembershipKey", name, annotations=annotations, **spec)


def governance(
    name: str = "aurora-governance", *, annotations: dict[str, str] | None = None, **spec: Any
) -> dict[str, Any]:
    return resource("MembershipKey", name, annotations=annotations, world="aurora", purpose="Governance", **spec)


def declared(*manifests: dict[str, Any], current: DesiredState | None = None) -> DesiredState:
    reading = parse_documents(("test", manifest) for manifest in manifests)
    return merge_manifests(current, reading.manifests, has_genesis=False, signing_keys={})[0]


IDLE = ProgressVerdict(state="Idle", message="idle: no actions wait")


class Chain:
    """A fake ledger that all nodes share, and that contains only membership directories and revocations.

    A submitted directory is announced by the next block, and activated by the block after that.
    """

    def __init__(self) -> None:
        self.directories: list[Directory] = []
        self.waiting: Directory | None = None
        self.announced: Directory | None = None
        self.revoked: dict[str, dict[str, Revocation]] = {}
        self.silent: set[str] = set()
        self.behind: set[str] = set()
        self.refuses: AgentWorldError | None = None
        """If set, the error with which every submitted directory is refused."""
        self.offered: list[Directory] = []
        self.warnings: dict[str, tuple[str, ...]] = {}
        self.progress: dict[str, ProgressVerdict] = {}
        self.alerts: dict[str, AlertsState] = {}
        self.troubles = Troubles()

    @property
    def current(self) -> Directory:
        return self.directories[-1]

    def has_quorum(self) -> bool:
        """Return whether a quorum of the members is reachable, is in sync and has valid keys."""
        able = [
            member.weight
            for member in self.current.members
            if member.member_id not in {*self.behind, *self.silent}
            and any(key.key_id not in self.revoked.get(member.member_id, {}) for key in member.keys)
        ]
        return sum(able) >= quorum_weight(self.current)

    def advance(self) -> None:
        """Simulate one block, if there is a quorum."""
        if not self.has_quorum():
            return
        if self.announced is not None:
            self.directories.append(self.announced)
            self.announced = None
        elif self.waiting is not None:
            self.announced, self.waiting = self.waiting, None

    def submit(self, proposed: Directory) -> None:
        self.offered.append(proposed)
        if self.refuses is not None:
            raise self.refuses
        latest = self.announced or self.current
        if proposed.epoch <= latest.epoch:
            if any(directory_hash(proposed) == directory_hash(known) for known in [*self.directories, latest]):
                return
            raise StateMismatch("is already in the ledger", field="epoch", value=proposed.epoch)
        check_next_directory(latest, proposed)
        if self.waiting is not None and directory_hash(self.waiting) != directory_hash(proposed):
            raise StateMismatch("another directory of this epoch waits for a block", field="epoch", reason=FORKED)
        self.waiting = proposed


class FakeClient:
    def __init__(self, node_id: str, chain: Chain):
        self._node_id = node_id
        self._chain = chain

    async def directory(self, epoch: int) -> Directory:
        return self._chain.directories[epoch - 1]

    async def revocations(self) -> Revocations:
        held = self._chain.revoked.get(self._node_id, {})
        return Revocations(world_id="aurora", statements=tuple(held[key_id] for key_id in sorted(held)))

    async def publish_directory(self, directory: Directory) -> dict[str, Any]:
        self._chain.submit(directory)
        return {}

    async def publish_revocation(self, statement: Revocation, *, force: bool = False) -> dict[str, Any]:
        mine = self._chain.revoked.setdefault(self._node_id, {})
        check_revocation(statement, self._chain.current, revoked_key_ids=list(mine), forced=force)
        mine[statement.key_id] = statement
        return {}


class FakePoller(StatusPoller):
    """A poller that returns a simulated status for every running node, with the keys from the node's key directory."""

    def __init__(self, home: WorldDir, chain: Chain, fleet: Fleet):
        super().__init__(home.folder)
        self._home = home
        self._chain = chain
        self._fleet = fleet

    async def poll(self, configs: Iterable[NodeConfig]) -> None:
        genesis = self._home.genesis()
        assert genesis is not None
        if not self._chain.directories:
            self._chain.directories.append(genesis.directory)
        self._chain.advance()
        self.record({config.node_id: self._report(config, genesis_hash(genesis)) for config in configs})

    def client(self, node_id: str) -> Any:
        if node_id in self._chain.silent:
            raise NotAvailable("does not answer")
        return FakeClient(node_id, self._chain)

    def _report(self, config: NodeConfig, genesis: str) -> NodeStatus | None:
        if self._fleet.process(config.node_id) is None or config.node_id in self._chain.silent:
            return None
        chain, announced = self._chain, self._chain.announced
        revoked = chain.revoked.get(config.node_id, {})
        member = find_member(chain.current, config.node_id)
        folder = KeyDir(Path(config.key_folder) if config.key_folder else None)
        signer = None if member is None else folder.choose(member.keys, list(revoked))
        in_sync = config.node_id not in chain.behind
        status = NodeStatus(
            node_id=config.node_id,
            peer_id=peer_id_of(self._home.identity(config.node_id).public_key),
            genesis_hash=genesis,
            rules=MAX_PROTOCOL_VERSION,
            roles=config.roles,
            storage_checked=True,
            head=Head(height=10 * chain.current.epoch),
            sync_state=IN_SYNC if in_sync else LAGGING,
            directory=Epoch(epoch=chain.current.epoch),
            pending=None if announced is None else Epoch(epoch=announced.epoch, hash=directory_hash(announced)),
            revoked=tuple(sorted(revoked)),
            active_key_id="" if signer is None else signer.key_id,
            voting=signer is not None,
            leader="aurora-0",
            leader_term=1,
            key_problems=(*folder.keys.problems, *chain.warnings.get(config.node_id, ())),
            progress=chain.progress.get(config.node_id, IDLE),
            alerts=chain.alerts.get(config.node_id, AlertsState()),
            access_revision=AccessPolicy.from_dict(json.loads(self._home.access_file.read_text())).revision,
            settings_revision=json.loads(self._home.settings_file.read_text())["revision"],
        )
        return chain.troubles.add_to(status)


class FakeProcess:
    """A node process that never fails."""

    pid: int | None = 1
    starts = 1
    last_error = ""
    started_recently = True
    is_stuck = False


class FakeFleet(Fleet):
    """A fleet that starts no processes, and records each start and stop in ``history``."""

    def __init__(self, home: WorldDir):
        super().__init__(home, entry_port=0)
        self.history: list[str] = []

    def _start(self, node_id: str) -> None:
        self._prepare(node_id)
        self._processes[node_id] = cast("Any", FakeProcess())
        self.history.append(f"start {node_id}")

    async def _stop(self, node_ids: Sequence[str]) -> None:
        for node_id in node_ids:
            del self._processes[node_id]
            self._internal_ports.pop(node_id, None)
            self.history.append(f"stop {node_id}")


class OneMachine:
    """A supervisor's reconciler, wired to the fakes.

    ``restart`` discards the supervisor's in-memory state, as if it had been killed and started again.
    """

    def __init__(self, folder: Path, what: DesiredState, chain: Chain | None = None):
        self.home = WorldDir(folder)
        self.home.prepare()
        self.home.save_manifests(what.manifests())
        self.chain = chain or Chain()
        self.declared = what
        self.restart()

    def restart(self) -> None:
        self.fleet = FakeFleet(self.home)
        self.poller = FakePoller(self.home, self.chain, self.fleet)
        self.driver = WorldReconciler(self.home, self.fleet, self.poller, self.declared)
        self.driver.initialize()
        genesis = self.home.genesis()
        assert genesis is not None
        self.base = WorldState(
            world="aurora",
            world_id="aurora",
            genesis_hash=genesis_hash(genesis),
            gateway="",
            data=str(self.home.folder),
        )

    def edit(self, *manifests: dict[str, Any]) -> None:
        self.declared = declared(*manifests, current=self.declared)
        self.driver.declared = self.declared

    async def once(self) -> WorldState:
        seen = await self.driver.run_once()
        self.base = build_status(seen, self.fleet, self.poller, base=self.base)
        self.driver.remember_problems(self.base.known_problems)
        return self.base

    async def passes(self, count: int) -> WorldState:
        return [await self.once() for _ in range(count)][-1]

    async def settle(self, *, limit: int = 60) -> WorldState:
        """Reconcile until two consecutive results have converged, and return the last state."""
        seen: list[WorldState] = []
        while len(seen) < limit:
            seen.append(await self.once())
            if len(seen) > 1 and seen[-1].settled and seen[-2].settled:
                return seen[-1]
        raise AssertionError(f"not settled after {limit} passes: {seen[-1]}")


async def settled_machine(folder: Path, *manifests: dict[str, Any]) -> OneMachine:
    """Return a supervisor whose world has converged on these manifests."""
    machine = OneMachine(folder, declared(*manifests))
    await machine.settle()
    return machine
