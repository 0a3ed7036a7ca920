"""Reconciliation of revocations: a node that may have missed one does not vote, and one member compares them all.

1. A node that starts, or was away, first compares its revocations with a quorum of the members. Until then it neither
   votes nor counts votes: a key may have been revoked meanwhile.
2. Each member signs a checkpoint of what it knows at intervals. Who hears one that differs from its own set compares
   the sets and fetches what it lacks. Only statements that prove themselves count, so no member has to be trusted.
3. At longer intervals the holder of the reconcile lease compares all members and reports who agrees and who does not.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import time
from collections.abc import Callable, Iterable, Sequence

from agentworld_client.status import MemberRevocations, Reconciliation
from agentworld_client.util.clock import unix_ms
from agentworld_core.codec import decode, encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.manifests.delivery_spec import RevocationSpec
from agentworld_core.membership.audit import COMPARISON
from agentworld_core.membership.checkpoints import Checkpoints, RevocationCheckpoint, check_checkpoint
from agentworld_core.membership.directory import find_member, is_shared, quorum_weight
from agentworld_core.membership.parties import party_of_id
from agentworld_core.messages import Directory, Member, Revocation
from agentworld_core.signing import sign
from agentworld_node.config_files import SettingsFile
from agentworld_node.keyring import NodeKeyring
from agentworld_node.lease.loop import LeaseLoop
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.storage.audit_log import AuditLog
from agentworld_node.sync.signed_set import RefusedMessages, SignedSet, SignedSetExchange
from agentworld_node.util.aio import Spawner, sleep_aligned

log = logging.getLogger(__name__)

LOOK_SECONDS = 1.0
HURRY_SECONDS = 0.05
"""A node that may not vote yet looks so often at first, and later at intervals of a twentieth of its wait so far."""
AWAY_SECONDS = 5.0
"""A peer that was not connected for so long may have missed something; so may this node when it stood still."""
MISSED_CHECKPOINTS = 10
CHECKPOINT_LIMIT = 1024


@dataclass(eq=False, kw_only=True)
class SharedCheckpoints(SignedSet[RevocationCheckpoint]):
    """Signed set of the members' newest checkpoints, and in whose names others were refused."""

    gossip = "membership.reconcile"
    request = "compare_checkpoints"

    ledger: Ledger
    keyring: NodeKeyring
    on_added: Callable[[RevocationCheckpoint], None]
    is_in_step: Callable[[], bool]
    newest: Checkpoints = dataclasses.field(default_factory=Checkpoints)
    refused: set[str] = dataclasses.field(default_factory=set)

    @property
    def digest(self) -> str:
        return self.newest.hash

    def items(self) -> Iterable[RevocationCheckpoint]:
        return self.newest

    def label(self, item: RevocationCheckpoint) -> int:
        return int(content_id(encode_value([item.node_id, item.announced_at_ms]))[:16], 16)

    def decode(self, payload: bytes) -> RevocationCheckpoint:
        return decode(RevocationCheckpoint, payload, limit=CHECKPOINT_LIMIT)

    def lacks(self, item: RevocationCheckpoint, storing: Sequence[RevocationCheckpoint]) -> bool:
        return self.newest.is_newer(item, unix_ms()) and item not in storing

    def check(self, item: RevocationCheckpoint, _peer_id: str) -> None:
        try:
            check_checkpoint(item, self.ledger.chain.directories[-1].directory, self.keyring.revocations.key_ids)
        except AgentWorldError:
            # A node that has not caught up knows neither the later members nor the later keys of others.
            known = find_member(self.ledger.chain.directories[-1].directory, item.node_id) is not None
            if known and self.is_in_step():
                self.refused.add(item.node_id)
            raise

    async def add(self, item: RevocationCheckpoint) -> bool:
        self.newest.add(item)
        self.on_added(item)
        return True


@dataclass(kw_only=True, eq=False)
class RevocationComparer:
    """Comparison of this node's revocations with those of the members.

    ``revocations_synced`` is set while the node may vote.
    """

    ledger: Ledger
    keyring: NodeKeyring
    network: Network
    metrics: Metrics
    revocations: SignedSetExchange[Revocation]
    lease: LeaseLoop | None
    settings: SettingsFile
    revocations_synced: asyncio.Event
    audit: AuditLog
    refused: RefusedMessages
    is_in_step: Callable[[], bool] = lambda: True
    """False while this node may lack directories."""
    has_told: bool = False
    """True while this node has told of a difference: then it compares until that is over, whoever else does."""

    def __post_init__(self) -> None:
        self.report = Reconciliation()
        self.reported_at = float("-inf")
        self.checkpoint_ms = 0
        self._checkpoints = SharedCheckpoints(
            ledger=self.ledger, keyring=self.keyring, on_added=self._heard, is_in_step=self.is_in_step
        )
        self._exchange = SignedSetExchange(
            self._checkpoints,
            world_id=self.ledger.genesis.world_id,
            network=self.network,
            refused=self.refused,
        )
        self._spawner = Spawner()
        self._connected: dict[str, float] = {}  # by peer, when it was last seen connected
        self._agreed: dict[str, float] = {}  # by peer, when it last knew no more than this node
        self._asking: set[str] = set()
        self._announced_at = float("-inf")

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Compares, announces and reports until the task group ends."""
        self._spawner.open(tasks)
        self._exchange.start(tasks)
        tasks.create_task(self._run(), name="reconcile")
        tasks.create_task(self._report_forever(), name="compare-members")

    def _latest(self) -> Directory:
        return self.ledger.chain.directories[-1].directory

    async def _run(self) -> None:
        looked_at = synced_at = time.monotonic()
        while True:
            now, spec = time.monotonic(), self.settings.content.revocation
            if now - looked_at > AWAY_SECONDS:
                self._agreed.clear()  # this process stood still
            looked_at = now
            self._ask_members(now, spec)
            if now - self._announced_at >= spec.checkpoint_interval_ms / 1000:
                self._announced_at = now
                self._announce()
            if self.revocations_synced.is_set():
                synced_at = now
                await sleep_aligned(LOOK_SECONDS)
            else:
                await asyncio.sleep(min(max(HURRY_SECONDS, (now - synced_at) / 20), LOOK_SECONDS))

    def _is_in_charge(self) -> bool:
        """True for the holder of the reconcile lease; a world without leases has every node compare for itself."""
        return self.revocations_synced.is_set() and (self.lease is None or self.lease.is_held or self.has_told)

    def speaks_for_world(self) -> bool:
        """True for one node: the holder of the reconcile lease, else the first of the members that are in touch.

        In a shared world it is one of each party, since each has sinks of its own.
        """
        own = self.keyring.node_id
        members = [member for member in self._latest().members if not self.other_party(member.member_id)]
        holder = None if self.lease is None else self.lease.view[1]
        if holder is not None:
            return holder == own
        near = [member.member_id for member in members if member.peer_id in self._connected or member.member_id == own]
        return own in near and own == min(near)

    def other_party(self, member_id: str) -> str:
        """Returns the party that runs a validator; empty for this node's own, and in a world that is not shared."""
        party = party_of_id(member_id) if is_shared(self._latest()) else ""
        return "" if party == party_of_id(self.keyring.node_id) else party

    # 1. Before this node votes

    def _ask_members(self, now: float, spec: RevocationSpec) -> None:
        """Asks each connected member that may know more, and notes whether a quorum knows no more than this node."""
        connected = self.network.connected()
        self._connected = dict.fromkeys(connected, now) | {
            peer: seen for peer, seen in self._connected.items() if peer not in connected and now - seen < AWAY_SECONDS
        }
        oldest = now - MISSED_CHECKPOINTS * spec.checkpoint_interval_ms / 1000
        self._agreed = {
            peer: since for peer, since in self._agreed.items() if peer in self._connected and since >= oldest
        }
        for member in self._others():
            if member.peer_id in connected and member.peer_id not in self._agreed:
                self._ask(member.peer_id)
        self._update_synced()

    def _others(self) -> list[Member]:
        return [member for member in self._latest().members if member.member_id != self.keyring.node_id]

    def _update_synced(self) -> None:
        directory, others = self._latest(), self._others()
        # This node knows what it knows itself, and a member without a peer id cannot be asked.
        missing = sum(member.weight for member in others if member.peer_id and member.peer_id not in self._agreed)
        total = sum(member.weight for member in directory.members)
        if total - missing >= quorum_weight(directory):
            self.revocations_synced.set()
        elif self.revocations_synced.is_set():
            if self.keyring.signer_at(self.ledger.chain.next_height) is not None:
                log.warning("revocations may have been missed: no votes until a quorum of the members has been asked")
            self.revocations_synced.clear()

    def _ask(self, peer_id: str) -> None:
        if peer_id not in self._asking:
            self._asking.add(peer_id)
            self._spawner.spawn(self._compare(peer_id), name="compare-revocations")

    async def _compare(self, peer_id: str) -> None:
        try:
            result = await self.revocations.reconcile(peer_id)
        finally:
            self._asking.discard(peer_id)
        if result is not None:
            # What proves nothing is not missed.
            self._agreed[peer_id] = time.monotonic()
            self._update_synced()

    # 2. Checkpoints

    def _announce(self) -> None:
        signer = self.keyring.signer_at(self.ledger.chain.next_height)
        if signer is None:
            return
        self.checkpoint_ms = unix_ms()
        said = RevocationCheckpoint(
            world_id=self.ledger.genesis.world_id,
            node_id=self.keyring.node_id,
            announced_at_ms=self.checkpoint_ms,
            count=len(self.keyring.revocations),
            set_hash=self.keyring.revocations.hash,
            key_id=signer.key_id,
            signature=b"",
        )
        self._exchange.take(sign(said, signer))

    def _heard(self, said: RevocationCheckpoint) -> None:
        member = next((member for member in self._others() if member.member_id == said.node_id), None)
        if member is None or member.peer_id not in self._connected:
            return
        if said.set_hash == self.keyring.revocations.hash:
            # It may be older than what this node has missed, so it prolongs an agreement and makes none.
            if member.peer_id in self._agreed:
                self._agreed[member.peer_id] = time.monotonic()
        else:
            self._ask(member.peer_id)

    # 3. Report

    async def _report_forever(self) -> None:
        """Compares all members at intervals; one that keeps this waiting does not keep this node from voting."""
        began, compared_at = time.monotonic(), float("-inf")
        while True:
            now, spec = time.monotonic(), self.settings.content.revocation
            # At first the others may still be starting.
            met = len(self._agreed) >= len(self._others()) or now - began >= AWAY_SECONDS
            if met and now - compared_at >= spec.reconcile_interval_ms / 1000 and self._is_in_charge():
                compared_at = now
                await self._compare_all(spec)
            await sleep_aligned(LOOK_SECONDS)

    async def _compare_all(self, spec: RevocationSpec) -> None:
        """Compares the checkpoints of all members with what this node knows, and reports."""
        refused = self._checkpoints.refused.copy()
        self._checkpoints.refused.clear()
        now, merged, members = unix_ms(), 0, []
        before = {known.node_id: known for known in self.report.members}
        for member in self._others():
            name = member.member_id
            state, learned = ("rejected", 0) if name in refused else await self._state_of(member, spec)
            merged += learned
            self.metrics.count("agentworld_comparisons_total", outcome=state)
            known = before.get(name)
            if known is not None or state != "silent":  # at first, the members have had no time to speak
                self.audit.add(
                    COMPARISON, {"member": name}, state, reason=f"{len(self.keyring.revocations)} known here"
                )
            if known is None or known.state != state:
                if known is not None or state != "in_sync":
                    log.log(
                        logging.INFO if state == "in_sync" else logging.WARNING, "revocations of %s: %s", name, state
                    )
                known = MemberRevocations(node_id=name, state=state, since_ms=now)
            members.append(known)
        self._checkpoints.newest.retain({member.member_id for member in self._latest().members})
        self.report = Reconciliation(
            compared_ms=now, next_ms=now + spec.reconcile_interval_ms, members=tuple(members), merged=merged
        )
        self.reported_at = time.monotonic()

    async def _state_of(self, member: Member, spec: RevocationSpec) -> tuple[str, int]:
        """Returns how a member's revocations compare, and how many this node has learned from it."""
        said = self._checkpoints.newest.get(member.member_id)
        if said is None or said.announced_at_ms < unix_ms() - MISSED_CHECKPOINTS * spec.checkpoint_interval_ms:
            if member.peer_id not in self._connected:
                return "silent", 0
        elif said.set_hash == self.keyring.revocations.hash:
            return "in_sync", 0
        # The checkpoint is missing, or older than what both know by now, so the member itself is asked.
        found = await self.revocations.reconcile(member.peer_id)
        if found is None:
            return "silent", 0
        return "in_sync" if found.in_sync else "diverged", found.merged
