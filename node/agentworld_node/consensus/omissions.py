"""Gossip omission notices, in which a proposer reports the beat that it left out of its block.

A proposer postpones the beat (the periodic timer event) if executing it crashes or times out. On a notice, all nodes
postpone the beat too. A notice that names an action is refused, because only a quorum drops one (see ``disputes``).

A notice takes effect only when its author's block is committed at the height that it names, and only once per height. A
validator that cannot get a block committed therefore cannot postpone the beat on other nodes.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Sequence

from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, Unauthorized
from agentworld_core.ids import topic
from agentworld_core.ledger.omissions import Omission, Omissions, cause_of, describe_omission, remedy_for
from agentworld_core.messages import Directory, WorldBlock
from agentworld_node.consensus.beat_timer import BeatTimer
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.sync.signed_set import publish
from agentworld_util.clock import monotonic_ms

log = logging.getLogger(__name__)

NOTICE_LIMIT = 16 * 1024
HEIGHT_TOLERANCE = 16
"""A notice is accepted only within this many blocks of the ledger's height.

A tolerance is needed because the notice and its block travel separately.
"""
REPORT_DURATION_MS = 300_000
"""The time for which the node's status and alerts mention an action whose execution crashed or timed out."""


def identify_author(directory: Directory, peer_id: str) -> str:
    """Return the id of the validator that has gossiped a message. Raises Unauthorized for any other peer."""
    for member in directory.members:
        if member.peer_id == peer_id:
            return member.member_id
    raise Unauthorized("is not a validator", field="peer_id", value=peer_id)


@dataclass(kw_only=True, eq=False)
class OmissionExchange:
    """Gossips and applies omission notices, and holds the reasons for left-out work that the node's status reports."""

    node_id: str
    ledger: Ledger
    network: Network
    metrics: Metrics
    beat: BeatTimer
    _pending: dict[tuple[int, str], Omissions] = dataclasses.field(default_factory=dict)
    _applied_height: int = 0
    _last_action_problem: tuple[int, str] | None = None
    _beat_problem: str = ""

    @property
    def beat_problem(self) -> str:
        """The reason why the periodic timer event (beat) is postponed, with a remedy, or "" if it is not postponed."""
        return self._beat_problem if self.beat.is_postponed else ""

    @property
    def action_problem(self) -> str:
        """The reason why an action was last left out because it failed or was disputed, with a remedy.

        It is an empty string if that has not happened in the last five minutes.
        """
        if self._last_action_problem is None or monotonic_ms() - self._last_action_problem[0] > REPORT_DURATION_MS:
            return ""
        return self._last_action_problem[1]

    def note_action_problem(self, problem: str) -> None:
        """Record why an action was left out of the blocks, for the node's status and alerts."""
        self._last_action_problem = monotonic_ms(), problem

    def postpone_beat(self, problem: str) -> None:
        """Postpone the next timer event (beat), and record the reason for the node's status and alerts."""
        self._beat_problem = problem
        self.beat.postpone()

    def start(self) -> None:
        """Subscribe to the notices in which other proposers report a timer event that they left out."""
        self.network.subscribe(self._topic, self._receive)

    async def announce(self, height: int, omissions: Sequence[Omission]) -> None:
        """Gossip that this node failed to execute the timer event, and left it out of its block at ``height``."""
        notice = self._pending[height, self.node_id] = Omissions(height, tuple(omissions))
        await publish(self.network, self._topic, encode(notice))

    def apply_committed(self) -> None:
        """Postpone the timer event if proposers have reported it as left out of their blocks.

        A report (omission notice) is held until its height is committed. It is applied only if its author proposed the
        committed block.
        """
        for height, author_id in sorted(key for key in self._pending if key[0] <= self.ledger.height):
            notice = self._pending.pop((height, author_id))
            block = self.ledger.block(height)
            if block is not None and block.proposer_id == author_id and height > self._applied_height:
                self._applied_height = height
                for omission in notice.omissions:
                    self._apply(omission, block)

    @property
    def _topic(self) -> str:
        return topic(self.ledger.genesis.world_id, "consensus.omissions")

    def _receive(self, peer_id: str, payload: bytes) -> bool:
        try:
            author_id = identify_author(self.ledger.directory_at(self.ledger.height + 1), peer_id)
            notice = decode(Omissions, payload, limit=NOTICE_LIMIT)
            _check_names_no_action(notice)
        except AgentWorldError as error:
            self.metrics.count("agentworld_messages_refused_total", topic="omissions", code=error.code)
            return False
        if abs(notice.height - self.ledger.height) <= HEIGHT_TOLERANCE:
            self._pending[notice.height, author_id] = notice
            self.apply_committed()
        return True

    def _apply(self, omission: Omission, block: WorldBlock) -> None:
        """Postpone the timer event (beat) that the proposer of ``block`` failed to execute."""
        proposer_id = block.proposer_id
        problem = f"{describe_omission(omission, proposer_id)}; {remedy_for(omission, proposer_id)}"
        if block.timestamp_ms == self.ledger.chain.time_ms:  # otherwise the notice is late, and the beat has run
            self.postpone_beat(problem)
        if proposer_id == self.node_id:
            # Only the proposer increments the metric, so that its sum over all nodes is the number of omissions.
            self.metrics.count(
                "agentworld_beats_postponed_total", module=omission.module_id or "", cause=cause_of(omission)
            )
        else:
            log.info("block %d: %s", block.height, problem)


def _check_names_no_action(notice: Omissions) -> None:
    for omission in notice.omissions:
        if omission.action_id is not None:
            message = "must be null, because one proposer cannot drop an action"
            raise InvalidField(message, field="action_id", value=omission.action_id)
