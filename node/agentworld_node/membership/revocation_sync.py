"""Keep key revocations in sync across the members by anti-entropy, and stop voting while one may be missing.

1. A node that starts, or has been disconnected, first syncs its revocations with a quorum of the members. Until then it
   neither votes nor counts votes, because a key may have been revoked in the meantime.
2. Each member periodically signs and gossips a checkpoint, which contains the hash of its revocations. A node that
   receives a checkpoint with a different hash syncs with that member. Every revocation carries its own signatures and
   is verified, so no member has to be trusted.
3. At a longer interval, one node compares its revocations with those of all members, and reports which members are in
   sync. A lease, the "reconcile" lease, elects that node.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import time
from collections.abc import Callable, Iterable, Sequence

from agentworld_client.nodes.status import MemberRevocations, Reconciliation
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
from agentworld_util.clock import unix_ms

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
MIN_POLL_SECONDS = 0.05
"""The initial interval at which a node that may not vote yet retries syncing key revocations with its peers.

The interval grows to a twentieth of the time that the node has waited, up to ``POLL_SECONDS``.
"""
MAX_ABSENCE_SECONDS = 5.0
"""After this long without a connection to a peer, or with this process suspended, revocations may have been missed."""
# A member's checkpoint, and this node's last sync with a member, are stale after this many checkpoint intervals.
MISSED_CHECKPOINTS = 10
# A member without a connection is unresponsive if no peer has relayed a checkpoint of it for this many intervals.
MISSED_RELAYS = 2
CHECKPOINT_LIMIT = 1024
MAX_COMPARISON_SECONDS = 30.0
"""The report waits this long for one member, which could trickle its response. The sync itself has no such limit."""


@dataclass(eq=False, kw_only=True)
class SharedCheckpoints(SignedSet[RevocationCheckpoint]):
    """Each member's newest checkpoint: a signed hash of the key revocations that the member knows.

    Nodes synchronize this set by anti-entropy. ``refused`` collects the ids of the members in whose name an invalid
    checkpoint was received.
    """

    gossip = "membership.reconcile"
    request = "compare_checkpoints"

    ledger: Ledger
    keyring: NodeKeyring
    on_added: Callable[[RevocationCheckpoint], None]
    is_caught_up: Callable[[], bool]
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

    def needs(self, item: RevocationCheckpoint, storing: Sequence[RevocationCheckpoint]) -> bool:
        return self.newest.is_newer(item, unix_ms()) and item not in storing

    def check(self, item: RevocationCheckpoint, _peer_id: str) -> None:
        try:
            check_checkpoint(item, self.ledger.chain.directories[-1].directory, self.keyring.revocations.key_ids)
        except AgentWorldError:
            # Blame the member only if this node has caught up. Otherwise it may simply not know the member's new key.
            is_member = find_member(self.ledger.chain.directories[-1].directory, item.node_id) is not None
            if is_member and self.is_caught_up():
                self.refused.add(item.node_id)
            raise

    async def add(self, item: RevocationCheckpoint) -> bool:
        self.newest.add(item)
        self.on_added(item)
        return True


@dataclass(kw_only=True, eq=False)
class RevocationComparer:
    """Syncs this node's key revocations with those of the members, and reports the members that differ.

    It sets ``revocations_synced`` while a quorum of the members is known to have no revocation that is missing here.
    The node votes only while that event is set.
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
    is_caught_up: Callable[[], bool] = lambda: True
    """Returns False while this node is behind, and so may be missing membership directories."""
    has_open_alert: bool = False
    """True while this node has an unresolved alert about a member's key revocations.

    It then keeps comparing the members' revocations, even if another node is elected for that task, so that it can
    resolve the alert.
    """

    def __post_init__(self) -> None:
        self.report = Reconciliation()
        self.reported_at = float("-inf")
        self.checkpoint_ms = 0
        self._checkpoints = SharedCheckpoints(
            ledger=self.ledger, keyring=self.keyring, on_added=self._on_checkpoint, is_caught_up=self.is_caught_up
        )
        self._exchange = SignedSetExchange(
            self._checkpoints,
            world_id=self.ledger.genesis.world_id,
            network=self.network,
            refused=self.refused,
        )
        self._spawner = Spawner()
        self._last_connected_at: dict[str, float] = {}  # by peer id: when the peer was last seen connected
        self._synced_at: dict[str, float] = {}  # by peer id: when it last had no revocation that is missing here
        self._heard_at: dict[str, float] = {}  # by member id: when its newest checkpoint arrived
        self._syncing: set[str] = set()
        self._announced_at = float("-inf")

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start the tasks that sync key revocations, gossip their hash, and periodically compare all members."""
        self._spawner.open(tasks)
        self._exchange.start(tasks)
        tasks.create_task(self._run(), name="reconcile")
        tasks.create_task(self._report_forever(), name="compare-members")

    def _latest_directory(self) -> Directory:
        return self.ledger.chain.directories[-1].directory

    async def _run(self) -> None:
        """Sync key revocations with the members, and periodically gossip their signed hash, until canceled."""
        polled_at = synced_at = time.monotonic()
        while True:
            now, spec = time.monotonic(), self.settings.content.revocation
            if now - polled_at > MAX_ABSENCE_SECONDS:
                self._synced_at.clear()  # this process was suspended, and may have missed revocations
            polled_at = now
            self._sync_with_members(now, spec)
            if now - self._announced_at >= spec.checkpoint_interval_ms / 1000:
                self._announced_at = now
                self._announce_checkpoint()
            if self.revocations_synced.is_set():
                synced_at = now
                await sleep_aligned(POLL_SECONDS)
            else:
                await asyncio.sleep(min(max(MIN_POLL_SECONDS, (now - synced_at) / 20), POLL_SECONDS))

    def _should_compare_all(self) -> bool:
        """Return whether this node should periodically compare its key revocations with those of all members.

        Its own revocations must be in sync with a quorum. It must also hold the lease that elects a node for this task,
        or have an unresolved alert from an earlier comparison. If no lease is configured, every node runs its own
        comparison.
        """
        return self.revocations_synced.is_set() and (self.lease is None or self.lease.is_held or self.has_open_alert)

    def raises_world_alerts(self) -> bool:
        """Return whether this node is the one that raises alerts about the whole world, such as a stall.

        That is the node that holds the lease for comparing key revocations. If there is no holder, it is the connected
        member with the lowest id. If several parties run the world, each party has such a node, because each has its
        own alert sinks.
        """
        own_id = self.keyring.node_id
        members = [member for member in self._latest_directory().members if not self.other_party(member.member_id)]
        holder = None if self.lease is None else self.lease.view[1]
        if holder is not None:
            return holder == own_id
        reachable = [
            member.member_id
            for member in members
            if member.peer_id in self._last_connected_at or member.member_id == own_id
        ]
        return own_id in reachable and own_id == min(reachable)

    def other_party(self, member_id: str) -> str:
        """Return the name of the party that runs a validator, if that differs from this node's party.

        Return an empty string for this node's own party, and in a world that is not run by several parties.
        """
        party = party_of_id(member_id) if is_shared(self._latest_directory()) else ""
        return "" if party == party_of_id(self.keyring.node_id) else party

    # 1. Sync with a quorum before voting

    def _sync_with_members(self, now: float, spec: RevocationSpec) -> None:
        """Start a sync with each connected member that may have unknown revocations, and update ``revocations_synced``.

        A member's last sync is forgotten if it is stale, or if the member has been disconnected for too long.
        """
        connected = self.network.connected()
        self._last_connected_at = dict.fromkeys(connected, now) | {
            peer: seen
            for peer, seen in self._last_connected_at.items()
            if peer not in connected and now - seen < MAX_ABSENCE_SECONDS
        }
        oldest = now - MISSED_CHECKPOINTS * spec.checkpoint_interval_ms / 1000
        self._synced_at = {
            peer: since
            for peer, since in self._synced_at.items()
            if peer in self._last_connected_at and since >= oldest
        }
        for member in self._other_members():
            if member.peer_id in connected and member.peer_id not in self._synced_at:
                self._start_sync(member.peer_id)
        self._update_synced()

    def _other_members(self) -> list[Member]:
        return [member for member in self._latest_directory().members if member.member_id != self.keyring.node_id]

    def _update_synced(self) -> None:
        """Set ``revocations_synced`` if this node is in sync with a quorum of the voting weight, or else clear it."""
        directory, others = self._latest_directory(), self._other_members()
        # This node itself counts as synced, and so does a member without a peer id, which cannot be asked.
        counted = {"", *self._synced_at, *self._members_reached_indirectly()}
        missing = sum(member.weight for member in others if member.peer_id not in counted)
        total = sum(member.weight for member in directory.members)
        if total - missing >= quorum_weight(directory):
            self.revocations_synced.set()
        elif self.revocations_synced.is_set():
            if self.keyring.signer_at(self.ledger.chain.next_height) is not None:
                log.warning(
                    "this node may have missed revocations; not voting until it has synchronized them with a quorum "
                    "of the members"
                )
            self.revocations_synced.clear()

    def _members_reached_indirectly(self) -> list[str]:
        """Return the peer ids of the members that refuse this node, if it may rely on the other members instead.

        Parties with a closed peer network refuse each other's gateways, so a gateway could never sync with a quorum.
        It does not vote, and gets every revocation through the validators of its own party. A member never does so.
        """
        if not self._synced_at or find_member(self._latest_directory(), self.keyring.node_id) is not None:
            return []
        return [refusal.refusing_id for refusal in self.network.refusals()]

    def _start_sync(self, peer_id: str) -> None:
        if peer_id not in self._syncing:
            self._syncing.add(peer_id)
            self._spawner.spawn(self._sync_with_peer(peer_id), name="compare-revocations")

    async def _sync_with_peer(self, peer_id: str) -> None:
        try:
            result = await self.revocations.reconcile(peer_id)
        finally:
            self._syncing.discard(peer_id)
        if result is not None:
            # The peer counts as synced even if some of its revocations were invalid, because those have no effect.
            self._synced_at[peer_id] = time.monotonic()
            self._update_synced()

    # 2. Checkpoints

    def _announce_checkpoint(self) -> None:
        """Sign and gossip the hash of this node's key revocations (a checkpoint), if it has a valid signing key."""
        signer = self.keyring.signer_at(self.ledger.chain.next_height)
        if signer is None:
            return
        self.checkpoint_ms = unix_ms()
        checkpoint = RevocationCheckpoint(
            world_id=self.ledger.genesis.world_id,
            node_id=self.keyring.node_id,
            announced_at_ms=self.checkpoint_ms,
            count=len(self.keyring.revocations),
            set_hash=self.keyring.revocations.hash,
            key_id=signer.key_id,
            signature=b"",
        )
        self._exchange.store_in_background(sign(checkpoint, signer))

    def _on_checkpoint(self, checkpoint: RevocationCheckpoint) -> None:
        """Sync key revocations with a connected member if the hash in its ``checkpoint`` differs from this node's."""
        members = {member.member_id: member for member in self._other_members()}
        self._heard_at[checkpoint.node_id] = time.monotonic()
        self._heard_at = {member_id: at for member_id, at in self._heard_at.items() if member_id in members}
        member = members.get(checkpoint.node_id)
        if member is None or member.peer_id not in self._last_connected_at:
            return
        if checkpoint.set_hash == self.keyring.revocations.hash:
            # The checkpoint may predate a revocation that this node has missed. It can therefore extend an earlier
            # sync, but cannot replace one.
            if member.peer_id in self._synced_at:
                self._synced_at[member.peer_id] = time.monotonic()
        else:
            self._start_sync(member.peer_id)

    # 3. Compare all members and report

    async def _report_forever(self) -> None:
        """Periodically compare this node's revocations with those of all members, if this node is responsible.

        This is a separate task, so that a slow member cannot keep this node from voting.
        """
        started_at, compared_at = time.monotonic(), float("-inf")
        while True:
            now, spec = time.monotonic(), self.settings.content.revocation
            # Just after startup, give the other members time to start before reporting them as unresponsive.
            startup_done = len(self._synced_at) >= len(self._other_members()) or now - started_at >= MAX_ABSENCE_SECONDS
            if startup_done and now - compared_at >= spec.reconcile_interval_ms / 1000 and self._should_compare_all():
                compared_at = now
                await self._compare_all(spec)
            await sleep_aligned(POLL_SECONDS)

    async def _compare_all(self, spec: RevocationSpec) -> None:
        """Compare every member's revocations with this node's, and update ``report``, the metrics and the audit log."""
        refused = self._checkpoints.refused.copy()
        self._checkpoints.refused.clear()
        now = unix_ms()
        merged = 0
        members = []
        previous_reports = {member_report.node_id: member_report for member_report in self.report.members}
        for member in self._other_members():
            member_id = member.member_id
            if member_id in refused:
                state, fetched = "rejected", 0
            else:
                state, fetched = await self._compare_member(member, spec)
            merged += fetched
            self.metrics.count("agentworld_comparisons_total", outcome=state)
            member_report = previous_reports.get(member_id)
            if member_report is not None or state != "silent":  # in the first report, a member may still be starting
                self.audit.add(
                    COMPARISON,
                    {"member": member_id},
                    state,
                    reason=f"this node has {len(self.keyring.revocations)} revocations",
                )
            if member_report is None or member_report.state != state:
                if member_report is not None or state != "in_sync":
                    level = logging.INFO if state == "in_sync" else logging.WARNING
                    log.log(level, "compared revocations with %s: %s", member_id, state)
                member_report = MemberRevocations(node_id=member_id, state=state, since_ms=now)
            members.append(member_report)
        self._checkpoints.newest.retain({member.member_id for member in self._latest_directory().members})
        self.report = Reconciliation(
            compared_ms=now, next_ms=now + spec.reconcile_interval_ms, members=tuple(members), merged=merged
        )
        self.reported_at = time.monotonic()

    async def _compare_member(self, member: Member, spec: RevocationSpec) -> tuple[str, int]:
        """Compare a member's key revocations with this node's. Return the outcome and the number fetched from it.

        The outcome is "in_sync", "diverged", or "silent" if the member does not respond.
        """
        is_connected = member.peer_id in self._last_connected_at
        quiet_seconds = time.monotonic() - self._heard_at.get(member.member_id, float("-inf"))
        if (
            not is_connected
            and quiet_seconds > MISSED_RELAYS * spec.checkpoint_interval_ms / 1000 + MAX_ABSENCE_SECONDS
        ):
            return "silent", 0  # the last checkpoint of a stopped member would count as a response for minutes
        checkpoint = self._checkpoints.newest.get(member.member_id)
        if (
            checkpoint is None
            or checkpoint.announced_at_ms < unix_ms() - MISSED_CHECKPOINTS * spec.checkpoint_interval_ms
        ):
            if not is_connected:
                return "silent", 0
        elif checkpoint.set_hash == self.keyring.revocations.hash:
            return "in_sync", 0
        # The checkpoint is missing, stale or different, but may just be outdated. Compare with the member directly.
        try:
            result = await asyncio.wait_for(self.revocations.reconcile(member.peer_id), MAX_COMPARISON_SECONDS)
        except TimeoutError:
            return "silent", 0
        if result is None:
            return "silent", 0
        state = "in_sync" if result.in_sync else "diverged"
        return state, result.merged
