"""The parties of a shared world, for tests.

Each party runs the supervisor's reconciler on its own data directory. All of them share one in-memory chain.
"""

from __future__ import annotations

import dataclasses
import functools
import os
from pathlib import Path
from typing import Any

from agentworld_client.nodes.status import MemberSeen
from agentworld_control.party import build_card
from agentworld_control.signature_collector import governance_signers
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import DirectoryChanges, next_directory
from agentworld_core.membership.drafts import DRAFT_LIFETIME_MS, Draft, read_draft
from agentworld_core.membership.parties import majority, removal_changes
from agentworld_core.membership.party_cards import Card
from agentworld_core.messages import Directory, Revocation
from agentworld_core.planning.genesis import build_shared_genesis
from agentworld_core.signing import unsigned
from agentworld_supervisor.reconciler import WorldReconciler
from agentworld_supervisor.status import WorldState
from agentworld_supervisor.world_dir import UNSIGNED_DIR, WorldDir
from tests.unit.supervisor.fakes import Chain, FakeClient, FakeFleet, FakePoller, OneMachine, declared, resource

FOUR = ("ada", "bo", "cy", "di")


def party(name: str, replicas: int = 1, *, pinned: str = "", port: int = 4001, **spec: Any) -> dict[str, Any]:
    """Return the World manifest of a party. ``pinned`` is the genesis hash that it expects."""
    join = {"genesisHash": pinned, "addresses": [f"{name}.example:{port}"]}
    spec = {"worldId": "aurora", "validators": {"replicas": replicas}, "gateway": {"replicas": 0}, "join": join, **spec}
    return resource("World", name, **spec)


def key_of(name: str, **spec: Any) -> dict[str, Any]:
    """Return the MembershipKey manifest of a party's first validator."""
    return resource("MembershipKey", f"{name}-0", world=name, validator=f"{name}-0", **spec)


def governance_of(name: str, **spec: Any) -> dict[str, Any]:
    """Return the MembershipKey manifest of a party's governance key."""
    return resource("MembershipKey", f"{name}-governance", world=name, purpose="Governance", **spec)


class SharedChain(Chain):
    """A fake chain whose nodes gossip drafts and keep them for a few rounds."""

    def __init__(self) -> None:
        super().__init__()
        self.board: dict[Any, tuple[Any, int]] = {}
        self.round = 0

    def offer(self, document: Directory | Revocation) -> None:
        """Gossip a draft, merging its signatures with those of an earlier copy."""
        before = self.board.get(unsigned(document), (document, 0))[0]
        signatures = {item.key_id: item for item in (*before.signatures, *document.signatures)}
        merged = dataclasses.replace(document, signatures=tuple(signatures[name] for name in sorted(signatures)))
        self.board[unsigned(document)] = merged, self.round

    def skip_rounds(self, count: int) -> None:
        """Act as if ``count`` more rounds had passed, in which the drafts of the latest one were offered again."""
        offered = [draft for draft, heard in self.board.values() if heard == self.round]
        self.round += count
        for draft in offered:
            self.offer(draft)


class SharedClient(FakeClient):
    async def drafts(self) -> list[Any]:
        return [document for document, heard in self._chain.board.values() if self._chain.round - heard < 4]

    async def offer_draft(self, document: Any) -> None:
        self._chain.offer(document)

    async def publish_revocation(self, statement: Revocation, *, force: bool = False) -> dict[str, Any]:
        await super().publish_revocation(statement, force=force)
        for member in self._chain.current.members:  # Simulates gossip.
            self._chain.revoked.setdefault(member.member_id, {}).setdefault(statement.key_id, statement)
        return {}


class SharedPoller(FakePoller):
    def client(self, node_id: str) -> Any:
        super().client(node_id)
        return SharedClient(node_id, self._chain)

    def _report(self, config: Any, genesis: str) -> Any:
        status, chain = super()._report(config, genesis), self._chain
        others = [member.member_id for member in chain.current.members if member.member_id != config.node_id]
        seen = [MemberSeen(node_id=name, connected=True, in_step=True) for name in others if name not in chain.silent]
        return status and dataclasses.replace(status, members=tuple(seen))


class Party(OneMachine):
    """The supervisor of one party. It creates its keys immediately, and can start once it has a genesis."""

    def __init__(self, folder: Path, chain: SharedChain, *manifests: dict[str, Any]):
        self.home, self.chain, self.declared = WorldDir(folder), chain, declared(*manifests)
        self.name = self.declared.world.name
        self.home.prepare()
        self.home.create_initial_keys(self.declared.topology())

    def restart(self) -> None:
        self.fleet = FakeFleet(self.home)
        self.poller = SharedPoller(self.home, self.chain, self.fleet)
        self.driver = WorldReconciler(self.home, self.fleet, self.poller, self.declared)
        self.driver.initialize()
        self.base = WorldState(world=self.name, world_id="aurora", genesis_hash="", gateway="", data="")

    def card(self) -> Card:
        topology = self.declared.topology()
        return build_card(
            self.home, topology, {node.name: self.home.identity(node.node_id) for node in topology.members}
        )

    @property
    def signer(self) -> Any:
        return governance_signers(self.home, self.declared.topology())[-1]

    def waiting(self) -> list[Draft]:
        """Return the drafts that are waiting for signatures in this party's data directory."""
        return [read_draft(data, file=name) for name, data in self.home.unsigned().items()]

    def sign(self, draft: Draft) -> None:
        """Sign a draft as an administrator does with ``agentworld governance sign``."""
        file = self.home.folder / UNSIGNED_DIR / draft.file_name
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(draft.signed(self.signer).encode())

    def condition(self, kind: str) -> tuple[str, str]:
        """Return the reason and the message of the condition of type ``kind``."""
        return next((row["reason"], row["message"]) for row in self.base.conditions if row["type"] == kind)


class SharedWorld:
    """A running shared world that the named parties have founded. Index it by name to get a party."""

    def __init__(self, folder: Path, names: tuple[str, ...] = FOUR):
        self.folder, self.chain, self.now_ms = folder, SharedChain(), 1_700_000_000_000
        self.parties = {name: Party(folder / name, self.chain, party(name)) for name in names}
        cards, world = [home.card() for home in self.parties.values()], declared(party("aurora")).world
        draft = Draft(
            document=build_shared_genesis(world, cards, threshold=None, created_at_ms=self.now_ms, modules=())
        )
        self.genesis = functools.reduce(
            Draft.signed, [home.signer for home in self.parties.values()] * 2, draft
        ).document
        self.pinned = genesis_hash(self.genesis)
        for home in self.parties.values():
            self._begin(home)

    def __getitem__(self, name: str) -> Party:
        return self.parties[name]

    def join(self, name: str, *manifests: dict[str, Any]) -> Party:
        """Start the supervisor of another party with this world's genesis. This does not admit the party."""
        self.parties[name] = Party(self.folder / name, self.chain, *(manifests or [party(name)]))
        self._begin(self.parties[name])
        return self.parties[name]

    def _begin(self, home: Party) -> None:
        home.home.save_genesis(self.genesis)
        home.restart()

    async def rounds(self, count: int = 12) -> None:
        """Run ``count`` rounds of one second, in which each reachable party reconciles once.

        After a round that changes nothing, the clock jumps to the last round. If that round changes something after
        all, the skipped rounds follow it.
        """
        skipped = 0
        while count:
            before = self._describe_state()
            await self._run_round()
            count -= 1
            if self._describe_state() != before:
                count, skipped = count + skipped, 0
            elif count > 1:
                count, skipped = 1, count - 1
                self.now_ms += skipped * 1_000
                self.chain.skip_rounds(skipped)

    async def _run_round(self) -> None:
        self.now_ms += 1_000
        self.chain.round += 1
        for home in [home for home in self.parties.values() if f"{home.name}-0" not in self.chain.silent]:
            await home.once()

    def _describe_state(self) -> tuple[Any, ...]:
        """Return everything that a round can change: the chain, the gossip, and each party's status and files."""
        chain = self.chain
        gossip = [(draft, heard == chain.round) for draft, heard in chain.board.values()]
        revoked = {node: [*statements] for node, statements in chain.revoked.items()}
        # Files are replaced by renaming, which changes the modification time of their directory.
        files = {folder: os.stat(folder).st_mtime_ns for folder, _, _ in os.walk(self.folder)}
        statuses = [home.base for home in self.parties.values()]
        return len(chain.directories), chain.waiting, chain.announced, gossip, revoked, files, statuses

    @property
    def members(self) -> dict[str, list[int]]:
        """The trusted key generations of each member of the active membership directory."""
        return {member.member_id: [key.generation for key in member.keys] for member in self.chain.current.members}

    def draft(self, changes: DirectoryChanges) -> Draft:
        """Return an unsigned draft of the next membership directory with the given changes."""
        proposed = next_directory(self.chain.current, changes, now_ms=self.now_ms)
        proposed = dataclasses.replace(proposed, expires_at_ms=self.now_ms + DRAFT_LIFETIME_MS)
        return Draft(document=proposed, current=self.chain.current)

    def admitting(self, card: Card) -> Draft:
        """Return an unsigned draft that admits the party of a card."""
        current = self.chain.current
        members, keys = [*current.members, *card.members], [*current.governance, card.governance]
        return self.draft(DirectoryChanges(members=members, governance=keys, governance_threshold=majority(len(keys))))

    def removing(self, name: str) -> Draft:
        """Return an unsigned draft that removes a party."""
        changes = removal_changes(self.chain.current, [name])
        return self.draft(dataclasses.replace(changes, governance_threshold=majority(len(changes.governance))))
