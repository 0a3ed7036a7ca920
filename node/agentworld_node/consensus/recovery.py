"""Exchange vote reports, from which a starting validator learns which votes it has already cast.

A validator that has lost part of its vote database could contradict its earlier votes. It therefore asks its peers for
the votes that they have received from it, and every node that executes blocks responds. This module only transports the
reports. ``agentworld_core.consensus.recovery`` decides when the validator may sign.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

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
from agentworld_node.network.interface import Network
from agentworld_node.sync.block_sync import Synchronizer
from agentworld_node.sync.peer_requests import decode_request
from agentworld_node.util.aio import Spawner
from agentworld_util.clock import monotonic_ms

log = logging.getLogger(__name__)

GET_VOTES = protocol("get_votes")
MAX_REQUEST_BYTES = 1024
REQUEST_TIMEOUT_SECONDS = 5.0
GRACE_MS = 2000
"""The longest time that a starting validator waits for an unresponsive peer to report its earlier votes.

The limit applies only if the validator's own vote database has lost no votes.
"""
MIN_POLL_SECONDS, MAX_POLL_SECONDS = 0.01, 0.5
CATCH_UP_TIMEOUT_SECONDS = 30.0
# The maximum number of members that a status message lists by name.
MAX_NAMES = 4


@dataclass(kw_only=True, eq=False)
class VoteReportExchange:
    """Asks peers at startup which votes this validator has already cast, and answers the same question for them.

    The answers are called *vote reports*. They keep a validator that has lost stored votes from contradicting them.
    """

    engine: ConsensusEngine
    ledger: Ledger
    network: Network
    sync: Synchronizer
    revocations_synced: asyncio.Event
    data_folder: Path
    put_event: Callable[[Event], None]
    has_unread_messages: Callable[[str], bool]
    buffered_messages: Callable[[], list[Vote | Proposal]]

    def __post_init__(self) -> None:
        self._spawner = Spawner()
        self._requesting: set[str] = set()
        self._answered: set[str] = set()
        self._skipped: set[str] = set()  # failed once, and are retried only if they turn out to be members
        self._wake = asyncio.Event()
        self._restarted = asyncio.Event()
        remove_waiver(self.data_folder)
        if self.ledger.executes:
            # Register the handler before the network starts. A peer asks a node that is not a member only once.
            self.network.serve(GET_VOTES, self._serve)

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start asking peers which votes this node has cast before its restart, if it is a validator."""
        self._spawner.open(tasks)
        if self.engine.recovery is not None:
            tasks.create_task(self._recover_forever(), name="recover-votes")

    def restart(self) -> None:
        """Ask the peers again, because a copy of this validator may vote while this one is cut off from them."""
        self.engine.restart_recovery()
        self._answered.clear()
        self._restarted.set()
        self._wake.set()

    @property
    def needs_all_members(self) -> bool:
        """Whether this validator has lost its vote record, and so waits for the reports of all members."""
        recovery = self.engine.recovery
        return recovery is not None and bool(recovery.peers_asked) and not (recovery.is_complete or recovery.is_waived)

    def blocker(self) -> str | None:
        """Return why this validator cannot vote until peers have reported its earlier votes, or None if it need not
        wait.

        The few milliseconds in which a validator queries its peers after an ordinary restart are not reported.
        """
        recovery = self.engine.recovery
        if recovery is None or recovery.state is not RecoveryState.WAITING:
            return None
        directory = self.ledger.next_directory()
        if find_member(directory, self.engine.settings.validator_id or "") is None:
            return None  # a candidate must become ready before it is admitted
        if not recovery.peers_asked:
            return (
                None if recovery.is_complete else "the validator is recovering its earlier votes from the other members"
            )
        names = ", ".join(recovery.missing[:MAX_NAMES])
        if len(recovery.missing) > MAX_NAMES:
            names += f" and {len(recovery.missing) - MAX_NAMES} more"
        if not self.needs_all_members:
            return (
                "the validator needs a quorum of the members to report its earlier votes, and has no response from "
                f"{names}"
            )
        return (
            f"{VOTE_RECORD_LOST}, so it waits for {names} to report its earlier votes; "
            "if that is impossible and the world is stalled, see `agentworld store resume-voting --help`"
        )

    def abstention(self) -> str | None:
        """Return why this validator withholds its vote to avoid contradicting votes that it may have lost, or None.

        It may still be waiting for peers to report its earlier votes (see ``blocker``). Or it may have voted at the
        current height before the loss, and then votes only if the others need it for a quorum.
        """
        if self.engine.recovery_state is RecoveryState.STANDBY:
            return (
                "the validator may have signed at this height before it lost its vote record, so it votes only if "
                "the others need its vote"
            )
        return self.blocker()

    async def _serve(self, peer_id: str, payload: bytes) -> bytes:
        request = decode_request(GetVotes, payload, world_id=self.ledger.genesis.world_id, limit=MAX_REQUEST_BYTES)
        head = self.ledger.certificate(self.ledger.height)
        report = self.engine.vote_report(request.validator_id, head, self.buffered_messages())
        # The peer's last votes before its crash may still be in the inbox, and the report would omit them. A validator
        # therefore asks the peer to retry. Other nodes respond anyway, because they are asked only once.
        has_backlog = not self.revocations_synced.is_set() or self.has_unread_messages(peer_id)
        if report is None or (has_backlog and self.engine.is_validator):
            raise Busy("this node is still processing the votes that it has received")
        return encode(report)

    async def _recover_forever(self) -> None:
        while True:
            self._restarted.clear()
            await self._recover()
            if not self._restarted.is_set() and has_waiver(self.data_folder):
                remove_waiver(self.data_folder)  # it must not apply to a later recovery
            await self._restarted.wait()

    async def _recover(self) -> None:
        """Ask the connected peers for this validator's earlier votes, until the engine has finished recovering them.

        Also notify the engine when all reachable peers have been asked, and when an administrator allows voting without
        the missing answers.
        """
        started_ms = monotonic_ms()
        deadline_ms: int | None = None
        peers_asked = is_waived = False
        logged_blocker: str | None = None
        while self.engine.recovery_state is not RecoveryState.DONE and not self._restarted.is_set():
            self._wake.clear()
            pending = [peer_id for peer_id in self.network.connected() if self._is_pending(peer_id)]
            for peer_id in pending:
                if peer_id not in self._requesting:
                    self._requesting.add(peer_id)
                    self._spawner.spawn(self._request(peer_id, started_ms), name="get-votes")
            # Syncing revocations needs a quorum, so most peers are connected once it has finished.
            if not peers_asked and self.revocations_synced.is_set() and self.sync.behind() is None:
                deadline_ms = deadline_ms or monotonic_ms() + GRACE_MS
                peers_asked = not pending or monotonic_ms() >= deadline_ms
                if peers_asked:
                    self.put_event(PeersAsked())
            if not is_waived and has_waiver(self.data_folder):
                is_waived = True
                log.warning("an administrator has allowed this validator to vote without reports from all members")
                self.put_event(MissingReportsWaived())
            if peers_asked and monotonic_ms() - started_ms > GRACE_MS and (blocker := self.blocker()) != logged_blocker:
                logged_blocker = blocker
                log.warning("vote recovery: %s", blocker or "this validator has received all required reports")
            try:
                async with asyncio.timeout(_poll_seconds(started_ms)):
                    await self._wake.wait()
            except TimeoutError:
                continue

    async def _request(self, peer_id: str, started_ms: int) -> None:
        """Ask one peer which votes it has received from this validator, and pass the answer to the engine.

        ``_recover`` retries after a failure.
        """
        try:
            event = await self._fetch_report(peer_id)
        except AgentWorldError as error:
            log.debug("failed to get a vote report from %s: %s", peer_id, error)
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
        """Fetch and verify a peer's report of the votes that it has received from this validator.

        Verification needs the blocks up to the peer's height. Return None if this node does not get them in time.
        """
        own_id = self.engine.settings.validator_id or ""
        request = encode(GetVotes(self.ledger.genesis.world_id, own_id))
        response = await self.network.request(peer_id, GET_VOTES, request, timeout=REQUEST_TIMEOUT_SECONDS)
        report = decode(VoteReport, response, limit=REPORT_BYTES)
        # Catch up to the peer's height first. Until then, this node may not know the membership directories under which
        # it signed the reported votes.
        self.sync.record_claim(peer_id, report.height - 1)
        if not await self.ledger.wait_height(report.height - 1, seconds=CATCH_UP_TIMEOUT_SECONDS):
            return None
        verify_report(report, own_id, self._directory_at)
        revoked = frozenset(self.ledger.revocations.key_ids)
        return VoteReportReceived(peer_id=peer_id, report=report, revoked_key_ids=revoked)

    def _directory_at(self, height: int) -> Directory:
        """Return the membership directory that verifies votes of a height.

        Raises NotFound if the height is so far ahead that no node would keep votes for it.
        """
        chain = self.ledger.chain
        return chain.directory_at(chain.horizon if height == chain.next_height + 1 else height)

    def _is_pending(self, peer_id: str) -> bool:
        """Return whether a peer still has to be asked which votes it has received from this validator."""
        return peer_id not in self._answered and (peer_id not in self._skipped or self._is_member(peer_id))

    def _is_member(self, peer_id: str) -> bool:
        chain = self.ledger.chain
        directories = (chain.directory_at(chain.next_height), chain.directories[-1].directory)
        return any(member.peer_id == peer_id for directory in directories for member in directory.members)


def _poll_seconds(started_ms: int) -> float:
    """Return the poll interval: a twentieth of the time since ``started_ms``, within fixed bounds.

    A short recovery thus finishes quickly, and a long one uses little CPU.
    """
    return min(max(MIN_POLL_SECONDS, (monotonic_ms() - started_ms) / 20_000), MAX_POLL_SECONDS)
