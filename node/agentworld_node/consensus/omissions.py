"""Exchange of omission notices: tell all nodes which actions a proposer has set aside, and that it postponed the beat.

A notice takes effect only when its author's block is committed at the height that it names, and only once for that
height. A validator that cannot get a block committed can therefore not remove actions from the mempools of others.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Sequence

from agentworld_client.util.clock import monotonic_ms
from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, Unauthorized
from agentworld_core.ids import topic
from agentworld_core.ledger.omissions import (
    Omission,
    Omissions,
    SetAside,
    cause_of,
    describe_omission,
    remedy_for,
)
from agentworld_core.messages import WorldBlock
from agentworld_node.consensus.beat_timer import BeatTimer
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.sync.signed_set import publish

log = logging.getLogger(__name__)

NOTICE_LIMIT = 16 * 1024
HEIGHT_TOLERANCE = 16
"""A notice is accepted this many blocks before or after its height. Gossip and blocks travel separately."""
REPORTED_MS = 300_000
"""For this long the status and the alerts report the last action that was set aside."""


@dataclass(kw_only=True, eq=False)
class OmissionExchange:
    """Publish this node's omissions and apply the omissions of committed blocks."""

    node_id: str
    ledger: Ledger
    network: Network
    metrics: Metrics
    beat: BeatTimer
    drop_action: Callable[[str, AgentWorldError], None]
    _pending: dict[tuple[int, str], Omissions] = dataclasses.field(default_factory=dict)
    _applied_height: int = 0
    _last_action: tuple[int, str] | None = None
    _beat_problem: str = ""

    @property
    def beat_problem(self) -> str:
        """The reason why the beat is postponed, with its remedy; empty if it is not."""
        return self._beat_problem if self.beat.is_postponed else ""

    @property
    def action_problem(self) -> str:
        """The reason why an action was set aside in the last five minutes, with its remedy; empty if none was."""
        if self._last_action is None or monotonic_ms() - self._last_action[0] > REPORTED_MS:
            return ""
        return self._last_action[1]

    def start(self) -> None:
        """Subscribe to the notices of other nodes."""
        self.network.subscribe(self._topic, self._receive)

    async def announce(self, height: int, omissions: Sequence[Omission]) -> None:
        """Publish the omissions of a block that this node is about to propose."""
        notice = self._pending[height, self.node_id] = Omissions(height, tuple(omissions))
        await publish(self.network, self._topic, encode(notice))

    def apply_committed(self) -> None:
        """Apply the notices whose height is committed, if their author proposed that block."""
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
        members = self.ledger.directory_at(self.ledger.height + 1).members
        author_id = next((member.member_id for member in members if member.peer_id == peer_id), None)
        try:
            if author_id is None:
                raise Unauthorized("is not a validator", field="peer_id", value=peer_id)
            notice = decode(Omissions, payload, limit=NOTICE_LIMIT)
        except AgentWorldError as error:
            self.metrics.count("agentworld_messages_refused_total", topic="omissions", code=error.code)
            return False
        if abs(notice.height - self.ledger.height) <= HEIGHT_TOLERANCE:
            self._pending[notice.height, author_id] = notice
            self.apply_committed()
        return True

    def _apply(self, omission: Omission, block: WorldBlock) -> None:
        proposer_id = block.proposer_id
        problem = f"{describe_omission(omission, proposer_id)}; {remedy_for(omission, proposer_id)}"
        if omission.action_id is None:
            self._beat_problem = problem
            if block.timestamp_ms == self.ledger.chain.time_ms:  # otherwise the notice is late, and the beat has run
                self.beat.postpone()
            metric = "agentworld_beats_postponed_total"
        else:
            self._last_action = monotonic_ms(), problem.replace("the action", f"action {omission.action_id}", 1)
            self.drop_action(omission.action_id, SetAside(omission, proposer_id))
            metric = "agentworld_actions_set_aside_total"
        if proposer_id == self.node_id:
            # Only the proposer counts, so that the sum over all nodes is the number of omissions.
            self.metrics.count(metric, module=omission.module_id or "", cause=cause_of(omission))
        else:
            log.info("block %d: %s", block.height, problem)
