"""Exchange of vote reports: a starting validator asks its peers for its own votes, and every node answers.

This module only carries the reports. ``agentworld_core.consensus.recovery`` decides when the validator may sign.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from agentworld_client.util.clock import monotonic_ms
from agentworld_core.codec import decode, encode
from agentworld_core.consensus.engine import ConsensusEngine
from agentworld_core.consensus.events import Event, MissingReportsWaived, PeersAsked, VoteReportReceived
from agentworld_core.consensus.recovery import VOTE_RECORD_LOST, RecoveryState
from agentworld_core.consensus.vote_reports import REPORT_BYTES, GetVotes, VoteReport, verify_report
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, Busy
from agentworld_core.ids import protocol
from agentworld_core.membership.directory import find_member
from agentworld_core.messages import Directory, Proposal, Vote
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.waiver import has_waiver, remove_waiver
from agentworld_node.network.interface import Network, ProtocolUnavailable
from agentworld_node.sync.block_sync import Synchronizer
from agentworld_node.sync.peer_requests import question_of
from agentworld_node.util.aio import Spawner

log = logging.getLogger(__name__)

GET_VOTES = protocol("get_votes")
QUESTION_BYTES = 1024
REQUEST_SECONDS = 5.0
GRACE_MS = 2000
"""How long a connected peer that does not answer can delay a validator whose vote record is complete."""
MIN_POLL_SECONDS, MAX_POLL_SECONDS = 0.01, 0.5
CATCH_UP_SECONDS = 30.0
MAX_NAMES = 4


@dataclass(kw_only=True, eq=False)
class VoteReportExchange:
    """Serves vote reports, and requests them until the engine has finished its vote recovery."""

    engine: ConsensusEngine
    ledger: Ledger
    network: Network
    sync: Synchronizer
    revocations_synced: asyncio.Event
    data_folder: Path
    put_event: Callable[[Event], None]
    has_unread_messages: Callable[[str], bool]
    early_messages: Callable[[], list[Vote | Proposal]]

    def __post_init__(self) -> None:
        self._spawner = Spawner()
        self._requesting: set[str] = set()
        self._answered: set[str] = set()
        self._skipped: set[str] = set()  # failed once, and are asked again only if they turn out to be members
        self._wake = asyncio.Event()
        remove_waiver(self.data_folder)
        if self.ledger.executes:
            # Before the network starts: a peer would take an unknown request for the sign of an older release.
            self.network.serve(GET_VOTES, self._serve)

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start to request reports if this node is a validator."""
        self._spawner.open(tasks)
        if self.engine.recovery is not None:
            tasks.create_task(self._recover(), name="recover-votes")

    def blocker(self) -> str | None:
        """Return why this validator cannot vote even if the others need it, or None.

        The few milliseconds in which an ordinary restart asks its peers do not count.
        """
        recovery = self.engine.recovery
        if recovery is None or recovery.state is not RecoveryState.WAITING:
            return None
        directory = self.ledger.directory_at(self.ledger.chain.next_height)
        if find_member(directory, self.engine.settings.validator_id or "") is None:
            return None  # a candidate must become ready before it is admitted
        if not recovery.peers_asked:
            return None if recovery.is_complete else "it is asking the other members for its earlier votes"
        names = ", ".join(recovery.missing[:MAX_NAMES])
        if len(recovery.missing) > MAX_NAMES:
            names += f" and {len(recovery.missing) - MAX_NAMES} more"
        if recovery.is_complete or recovery.is_waived:
            return f"it needs a quorum of the members to report its earlier votes, and has no answer from {names}"
        return (
            f"{VOTE_RECORD_LOST}, so it waits for {names} to report its earlier votes; "
            "if that is impossible and the world is stalled, see `agentworld store resume-voting --help`"
        )

    def abstention(self) -> str | None:
        """Return why this validator does not vote at the current height because of its vote record, or None."""
        if self.engine.recovery_state is RecoveryState.STANDBY:
            return "it may have signed at this height before it lost its votes, so it votes only if the others need it"
        return self.blocker()

    async def _serve(self, peer_id: str, payload: bytes) -> bytes:
        question = question_of(GetVotes, payload, world_id=self.ledger.genesis.world_id, limit=QUESTION_BYTES)
        head = self.ledger.certificate(self.ledger.height)
        report = self.engine.vote_report(question.validator_id, head, self.early_messages())
        # The peer's last votes before its crash may still wait in the inbox, and the report would omit them.
        # Other nodes than validators answer anyway, because they are asked only once.
        has_backlog = not self.revocations_synced.is_set() or self.has_unread_messages(peer_id)
        if report is None or (has_backlog and self.engine.is_validator):
            raise Busy("this node has not processed all votes that it has received")
        return encode(report)

    async def _recover(self) -> None:
        started_ms = monotonic_ms()
        deadline_ms: int | None = None
        is_asked = is_waived = False
        logged: str | None = None
        while self.engine.recovery_state is not RecoveryState.DONE:
            self._wake.clear()
            pending = [peer_id for peer_id in self.network.connected() if self._is_pending(peer_id)]
            for peer_id in pending:
                if peer_id not in self._requesting:
                    self._requesting.add(peer_id)
                    self._spawner.spawn(self._request(peer_id, started_ms), name="get-votes")
            # The comparison of revocations needs a quorum, so most peers are connected once it has finished.
            if not is_asked and self.revocations_synced.is_set() and self.sync.behind() is None:
                deadline_ms = deadline_ms or monotonic_ms() + GRACE_MS
                is_asked = not pending or monotonic_ms() >= deadline_ms
                if is_asked:
                    self.put_event(PeersAsked())
            if not is_waived and has_waiver(self.data_folder):
                is_waived = True
                log.warning("an administrator lets this validator vote without the reports of all members")
                self.put_event(MissingReportsWaived())
            if is_asked and monotonic_ms() - started_ms > GRACE_MS and (blocker := self.blocker()) != logged:
                logged = blocker
                log.warning("vote recovery: %s", blocker or "this validator has the reports that it needs")
            try:
                async with asyncio.timeout(_poll_seconds(started_ms)):
                    await self._wake.wait()
            except TimeoutError:
                continue

    async def _request(self, peer_id: str, started_ms: int) -> None:
        """Ask one peer once. ``_recover`` asks it again while it is pending."""
        try:
            event = await self._fetch_report(peer_id)
        except AgentWorldError as error:
            log.debug("no vote report from %s: %s", peer_id, error)
            if self._is_member(peer_id):
                await asyncio.sleep(_poll_seconds(started_ms))
            else:
                self._skipped.add(peer_id)
        else:
            if event is not None:
                self.put_event(event)
                self._answered.add(peer_id)
        finally:
            self._requesting.discard(peer_id)
            self._wake.set()

    async def _fetch_report(self, peer_id: str) -> VoteReportReceived | None:
        """Return the peer's verified report, or None if this node has not reached the peer's height in time."""
        own_id = self.engine.settings.validator_id or ""
        question = encode(GetVotes(self.ledger.genesis.world_id, own_id))
        try:
            answer = await self.network.request(peer_id, GET_VOTES, question, timeout=REQUEST_SECONDS)
        except ProtocolUnavailable:
            # An older release. Its height is the best guess for the heights at which it may hold our votes.
            if not (self._is_member(peer_id) and self.sync.in_touch and self.sync.behind() is None):
                raise
            height = self.sync.network_height + 1
            report = VoteReport(height=height, has_voted_before=height > 1, votes=(), proposals=())
            return VoteReportReceived(peer_id=peer_id, report=report, is_supported=False)
        report = decode(VoteReport, answer, limit=REPORT_BYTES)
        # Until then, this node may not know the directories under which it signed the reported votes.
        self.sync.notice(peer_id, report.height - 1)
        if not await self.ledger.wait_height(report.height - 1, seconds=CATCH_UP_SECONDS):
            return None
        verify_report(report, own_id, self._directory_at)
        revoked = frozenset(self.ledger.revocations.key_ids)
        return VoteReportReceived(peer_id=peer_id, report=report, revoked_key_ids=revoked)

    def _directory_at(self, height: int) -> Directory:
        """Return the directory that verifies votes of this height. Raise NotFound if nodes keep no such votes."""
        chain = self.ledger.chain
        return chain.directory_at(chain.horizon if height == chain.next_height + 1 else height)

    def _is_pending(self, peer_id: str) -> bool:
        return peer_id not in self._answered and (peer_id not in self._skipped or self._is_member(peer_id))

    def _is_member(self, peer_id: str) -> bool:
        chain = self.ledger.chain
        directories = (chain.directory_at(chain.next_height), chain.directories[-1].directory)
        return any(member.peer_id == peer_id for directory in directories for member in directory.members)


def _poll_seconds(started_ms: int) -> float:
    """Return a twentieth of the time spent so far, so that a short recovery is quick and a long one is cheap."""
    return min(max(MIN_POLL_SECONDS, (monotonic_ms() - started_ms) / 20_000), MAX_POLL_SECONDS)
