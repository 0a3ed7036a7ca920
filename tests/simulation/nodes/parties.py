"""A world shared by five parties. Each has a control plane with its own keys, which reaches only its own nodes.

The control planes run the production membership reconciler. During the chaos phase, administrators edit their
manifests, admit the last party and remove one party. One party also signs changes that no other party agrees to.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Mapping
from typing import TYPE_CHECKING, Any

from agentworld_client import keys as key_files
from agentworld_client.nodes.status import NodeStatus
from agentworld_control.membership import reconcile_membership
from agentworld_control.membership_result import MembershipResult, Observation
from agentworld_control.party import build_card
from agentworld_control.signature_collector import governance_signers
from agentworld_core.codec import encode
from agentworld_core.errors import AgentWorldError, NotAvailable, NotFound
from agentworld_core.manifests.resources import MembershipKey
from agentworld_core.membership.directory import (
    DirectoryChanges,
    governance_of,
    key_entry,
    next_directory,
    trusted_key_ids,
    with_keys,
)
from agentworld_core.membership.drafts import DRAFT_LIFETIME_MS, Draft, read_draft
from agentworld_core.membership.parties import members_by_party, party_of, removal_changes, voting_config
from agentworld_core.messages import Directory, Revocation, Revocations
from agentworld_core.planning.genesis import build_shared_genesis
from agentworld_core.planning.topology import NodePlan
from agentworld_core.signing import Ed25519Signer
from agentworld_node.api.status import StatusReporter
from agentworld_node.node import Node
from agentworld_util.clock import unix_ms
from tests.simulation.kernel import Violation
from tests.unit.control.control_planes import Killed, MemoryBackend
from tests.unit.node.material import WORLD, identity, peer_id, signer
from tests.unit.supervisor.fakes import declared, resource

if TYPE_CHECKING:
    from tests.simulation.nodes.machine import Machine
    from tests.simulation.nodes.world import World

ANSWER_SECONDS = 2.0
PROGRESS_SECONDS = 90.0
"""After healing, another epoch must be committed within this time while any request is unfinished."""
MAX_EPOCHS = 100


def validators_of(shares: tuple[int, ...]) -> dict[str, list[str]]:
    """Return the validator names of the parties a, b, c and so on. ``shares`` gives each party's count."""
    return {name: [f"{name}-{n}" for n in range(count)] for name, count in zip("abcdefgh", shares, strict=False)}


async def _until(poll: Callable[[], Any]) -> Any:
    while not (result := poll()):  # noqa: ASYNC110 - polls, as an administrator would
        await asyncio.sleep(0.5)
    return result


class NodeClient:
    """The client through which a control plane calls a node, without HTTP."""

    def __init__(self, machine: Machine):
        self._machine = machine
        self._reporter = functools.lru_cache(maxsize=1)(StatusReporter)

    async def _read(self, read: Callable[[Node], Any]) -> Any:
        async def work(node: Node) -> Any:
            return read(node)

        return await self._ask(work)

    async def _ask(self, work: Callable[[Node], Coroutine[Any, Any, Any]]) -> Any:
        return await self._machine.ask(work, seconds=ANSWER_SECONDS)

    async def status(self) -> NodeStatus | None:
        try:
            return await self._read(lambda node: self._reporter(node).status())
        except NotAvailable:
            return None

    async def directory(self, epoch: int) -> Directory:
        if (directory := await self._read(lambda node: node.ledger.directory(epoch))) is None:
            raise NotFound("this node has no such epoch")
        return directory

    async def revocations(self) -> Revocations:
        return await self._read(lambda node: node.ledger.revocations.as_message(WORLD))

    async def drafts(self) -> list[Directory | Revocation]:
        return await self._read(lambda node: [document for document, _ in node.draft_exchange.drafts()])

    async def offer_draft(self, document: Directory | Revocation) -> None:
        await self._ask(lambda node: node.draft_exchange.offer(document))

    async def publish_directory(self, directory: Directory) -> None:
        await self._ask(lambda node: node.membership.submit_directory(directory))

    async def publish_revocation(self, statement: Revocation, *, force: bool = False) -> None:
        await self._ask(lambda node: node.membership.submit_revocation(statement, force=force))


class Party(MemoryBackend):
    """One party's control plane and manifests. It is occasionally killed in the middle of a reconcile."""

    def __init__(self, world: World, name: str, validators: list[str]):
        super().__init__(None)
        self.world, self.name, self.validators = world, name, validators
        self.rng = world.rng(f"home/{name}")
        self.seen = MembershipResult()
        self.files: dict[str, bytes] = {}
        self.wanted = {key: {"generation": 1, "revoked": []} for key in (*validators, f"{name}-governance")}
        self._listed: dict[str, bytes] = {}
        self._clients = {node: NodeClient(world.machines[node]) for node in validators}
        self.apply()
        for key in self.wanted:
            self._create_key(key, 1, asked=1)
        self.card = build_card(self, self.topology, {node: identity(node) for node in validators})

    def apply(self) -> None:
        """Rebuild the manifests and the topology from ``wanted``."""
        size = {"validators": {"replicas": len(self.validators)}, "gateway": {"replicas": 0}}
        manifests = [resource("World", self.name, worldId=WORLD, join={}, **size)]
        for key, spec in self.wanted.items():
            whose = {"validator": key} if key in self.validators else {"purpose": "Governance"}
            manifests.append(
                resource("MembershipKey", key, world=self.name, rotation={"overlap": "2s"}, **whose, **spec)
            )
        self.topology = declared(*manifests).topology()

    async def run(self) -> None:
        """Reconcile about once a second until cancelled."""
        while True:
            if not self.world.calm and self.rng.random() < 0.1:
                self.killed_at = self.writes + self.rng.choice((1, 1.5, 2, 2.5))
            try:
                await self._reconcile()
            except Killed:
                self.world.note(self.name, "home", "is killed")
                self.world.reach("home killed")
                self.seen, self.killed_at = MembershipResult(), 0
            await asyncio.sleep(self.rng.uniform(0.5, 1.5))

    async def _reconcile(self) -> None:
        self._listed = dict(self.files)
        answers = {node: await client.status() for node, client in self._clients.items()}
        seen = Observation(
            topology=self.topology,
            genesis=self.world.material.genesis,
            statuses={node: status for node, status in answers.items() if status is not None},
            peer_ids={node: peer_id(node) for node in self.validators},
            now_ms=unix_ms() + self.world.machines[self.validators[0]].skew_ms,
        )
        self.seen = await reconcile_membership(self, seen, acting=True, before=self.seen)

    def _create_key(self, key: str, generation: int, *, asked: int) -> None:
        if key not in self.wanted:
            self.world.fail("SEAT", f"the home of {self.name} makes a key for {key}")
        key_signer = signer(key, generation)
        self.write(key_signer, "private", key, generation)
        self.write((key_entry(key_signer.public_key, generation), asked), "key", key, generation)

    async def make_key(self, key: MembershipKey, generation: int) -> None:
        self.world.note(self.name, "home", f"makes generation {generation} of {key.name}")
        self._create_key(key.name, generation, asked=key.spec.generation)

    async def write_key_folder(self, node: NodePlan, signers: Mapping[int, Ed25519Signer], active_key_id: str) -> None:
        if node.node_id not in self.validators:
            self.world.fail("SEAT", f"the home of {self.name} writes the keys of {node.node_id}")
        if self.entries.get(("folder", node.name)) != ([item.key_id for item in signers.values()], active_key_id):
            folder = self.world.material.node_folder(node.node_id) / "keys"
            for file in folder.glob("*.pem"):
                file.unlink()
            for generation, key_signer in signers.items():
                key_files.save(key_signer, folder / f"g{generation}.pem")
            (folder / "active").write_text(active_key_id)
            await super().write_key_folder(node, signers, active_key_id)

    def unsigned(self) -> Mapping[str, bytes]:
        return self._listed

    async def save_unsigned(self, files: Mapping[str, bytes]) -> None:
        if files.keys() != self._listed.keys():
            self.world.note(self.name, "keeps", " ".join(sorted(files)))
        self.files = {**files, **{name: data for name, data in self.files.items() if self._listed.get(name) != data}}

    def client(self, node: str) -> NodeClient:
        return self._clients[node]

    def key_ids(self) -> set[str]:
        """Return the ids of all keys that this party has created."""
        return {entry.key_id for key in self.wanted for entry in self.ring(key).generations}

    def undone(self, directory: Directory, revoked: Collection[str]) -> list[str]:
        """Return the names of the keys whose requested rotation or revocation is not complete yet."""
        listed = {member.member_id: [key.key_id for key in member.keys] for member in directory.members}
        governance = [governance_of(member) for member in members_by_party(directory)[self.name]][:1]
        return [
            key
            for key, spec in self.wanted.items()
            if (ring := self.ring(key)).asked[ring.newest.generation] < spec["generation"]
            or listed.get(key, governance) != [ring.newest.key_id]
            or ring.newest.key_id in revoked
            or any(entry["keyId"] not in revoked for entry in spec["revoked"])
        ]


class Parties:
    """The control planes and administrators of a shared world. It replaces ``Governance`` in shared scenarios."""

    def __init__(self, world: World):
        self.world = world
        self.rng = world.rng("parties")
        self.homes = [Party(world, *item) for item in validators_of(world.scenario.shares).items()]
        self.revoked: set[str] = set()
        self._agreed: defaultdict[frozenset[str], set[str]] = defaultdict(set)  # member set -> parties that signed it
        self._tasks: list[asyncio.Task[None]] = []
        self._step, self._leaving = "admit", self.rng.choice(self.homes).name
        self._found(self.homes[:-1])
        self.latest = world.material.genesis.directory

    def _found(self, founders: list[Party]) -> None:
        material, cards = self.world.material, [home.card for home in founders]
        genesis = build_shared_genesis(
            founders[0].topology.world, cards, threshold=None, created_at_ms=unix_ms(), modules=()
        )
        draft = Draft(document=dataclasses.replace(genesis, parameters=material.genesis.parameters))
        for home in founders * 2:  # the first round signs the directory, the second the genesis
            draft = draft.signed(*governance_signers(home, home.topology))
        material.genesis = draft.document
        material.genesis_file.write_bytes(encode(material.genesis))

    async def run(self) -> None:
        """Start the control planes and administrators, and edit manifests until the chaos phase ends."""
        for work in (*(home.run() for home in self.homes), self._decide(), self._act_alone()):
            self._tasks.append(asyncio.create_task(work))
        while not self.world.calm:
            await asyncio.sleep(self.rng.uniform(2, 12))
            for home in self.rng.sample(self.homes, self.rng.choice((1, 1, 2, 3))):
                self._edit(home, self.rng.choice(list(home.wanted)))

    def _edit(self, home: Party, key: str) -> None:
        """Have a party rotate one of its keys, or revoke a current or previous generation of it."""
        spec, key_id = home.wanted[key], self.rng.choice(home.ring(key).generations).key_id
        if key not in home.validators and home.name not in members_by_party(self.latest):
            return  # a party that is not a member would have to send a new card
        # Two revocations would need manual signatures, so rotate instead. A key that was never in a directory has no
        # known owner, and a party that has left does not resend its requests.
        needs_manual_signatures = key_id not in home.seen.history.owners or home.name == self._leaving
        if self.rng.random() < 0.6 or {"keyId": key_id} in spec["revoked"] or needs_manual_signatures:
            spec["generation"] += 1
            self.world.note(home.name, "wants", f"generation {spec['generation']} of {key}")
        else:
            spec["revoked"].append({"keyId": key_id})
            self.world.note(home.name, "wants", f"{key_id[:8]} of {key} revoked")
        home.apply()

    async def _decide(self) -> None:
        """Admit the last party, then remove a random one. Each document is prepared and signed only once."""
        card, leaving = self.homes[-1].card, self._leaving

        def admit(current: Directory) -> DirectoryChanges:
            members, governance = (*current.members, *card.members), (*current.governance, card.governance)
            return DirectoryChanges(members=members, governance=governance, reason="admit")

        def remove(current: Directory) -> DirectoryChanges:
            return dataclasses.replace(removal_changes(current, [leaving]), reason="remove")

        for self._step, change, absent in (("admit", admit, card.party), ("remove", remove, leaving)):
            await asyncio.sleep(self.rng.uniform(0, 8))
            before = voting_config(self.latest)
            people = [home for home in self.homes if home.name != absent]
            first, *others = self.rng.sample(people, self.latest.governance_threshold)
            await self._prepare(first, change)
            for home in others:
                self._sign(home, await _until(lambda home=home: self._waiting(home, self._step)))
            await _until(lambda before=before: voting_config(self.latest) != before)
            self.world.reach(f"parties {self._step} one")
        self._step = ""

    async def _act_alone(self) -> None:
        """Have one party alone sign another's removal, and then a takeover of its validator's key.

        Neither may succeed.
        """
        home, other = self.rng.sample(self.homes[:-1], 2)
        key = key_entry(signer(f"{home.name} alone").public_key, 9)
        for change in (
            lambda current: removal_changes(current, {other.name} & members_by_party(current).keys()),
            lambda current: DirectoryChanges(members=with_keys(current, other.validators[0], [key])),
        ):
            await asyncio.sleep(self.rng.uniform(0, 6))
            draft = await self._prepare(home, change)
            with contextlib.suppress(AgentWorldError):  # its node is down or an epoch ahead
                await home.client(home.validators[0]).offer_draft(draft.document)

    async def _prepare(self, home: Party, change: Callable[[Directory], DirectoryChanges]) -> Draft:
        await _until(lambda: home.seen.in_force and voting_config(home.seen.in_force) == voting_config(self.latest))
        current, now_ms = home.seen.in_force, unix_ms()
        proposed = next_directory(current, change(current), now_ms=now_ms)
        proposed = dataclasses.replace(proposed, expires_at_ms=now_ms + DRAFT_LIFETIME_MS)
        return self._sign(home, Draft(document=proposed, current=current))

    def _waiting(self, home: Party, reason: str) -> Draft | None:
        drafts = [read_draft(data, file=name) for name, data in home.files.items()]
        return next((draft for draft in drafts if draft.document.reason == reason), None)

    def _sign(self, home: Party, draft: Draft) -> Draft:
        """Sign a draft with a party's governance keys, as ``agentworld governance sign`` does."""
        signers = [
            key_signer for key_signer in governance_signers(home, home.topology) if draft.may_sign(key_signer.key_id)
        ]
        draft = functools.reduce(Draft.signed, signers, draft)
        home.files[draft.file_name] = draft.encode()
        self._agreed[frozenset(member.member_id for member in draft.document.members)].add(home.name)
        self.world.note(home.name, "signs", f"{draft.file_name}: {draft.document.reason}")
        return draft

    def committed(self, directory: Directory) -> None:
        """Check a committed membership directory against the oracles PEOPLE and SEAT."""
        if directory.epoch <= self.latest.epoch:
            return
        before, self.latest = self.latest, directory
        self.world.note("parties", "epoch", f"{directory.epoch}: {directory.reason}")
        names = frozenset(member.member_id for member in directory.members)
        if voting_config(directory) != voting_config(before) and len(self._agreed[names]) < before.governance_threshold:
            self.world.fail("PEOPLE", f"the members are {sorted(names)}, as {sorted(self._agreed[names])} alone wanted")
        keys_by_party = {home.name: home.key_ids() for home in self.homes}
        for member in directory.members:
            if not {governance_of(member), *(key.key_id for key in member.keys)} <= keys_by_party[party_of(member)]:
                self.world.fail("SEAT", f"epoch {directory.epoch} has a key for {member.member_id} from another home")
        if voting_config(directory) == voting_config(before) and trusted_key_ids(directory) != trusted_key_ids(before):
            self.world.reach("parties co-sign a rotation")

    async def settle(self) -> None:
        """Wait until all requested changes are complete, then stop the control planes. Raise Violation on a stall."""
        epoch, deadline = 0, 0.0
        while undone := self._undone():
            if epoch < self.latest.epoch < MAX_EPOCHS:
                epoch, deadline = self.latest.epoch, self.world.loop.now + PROGRESS_SECONDS
            if self.world.loop.now > deadline:
                raise Violation("ROTATED", f"after epoch {self.latest.epoch} this is never done: {', '.join(undone)}")
            await asyncio.sleep(0.5)
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        if self.revoked:
            self.world.reach("parties co-sign a revocation")

    def _undone(self) -> list[str]:
        for task in self._tasks:
            if task.done():
                task.result()
        nodes = [machine.node for machine in self.world.machines.values() if machine.node is not None]
        self.revoked = self.revoked.union(*(node.ledger.revocations.key_ids for node in nodes))
        members = [home for home in self.homes if home.name in members_by_party(self.latest)]
        waiting = [f"{home.name} has an epoch on its way" for home in members if home.seen.pending is not None]
        if len(self.revoked) > len(self.latest.revoked):
            waiting.append("revocations are not listed")
        keys = [key for home in members for key in home.undone(self.latest, self.revoked)]
        return [*filter(None, [self._step]), *keys, *waiting]
