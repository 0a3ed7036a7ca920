"""Gossip execution reports and dispute notices, so that work about which the validators disagree is left out.

The decisions are in ``agentworld_core.ledger.disputes``. This module runs the executions and the timer that they need,
and passes the results to the mempool, the gateway, the beat timer and the log. Its tasks sleep while nothing is
disputed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping

from agentworld_client.util.clock import monotonic_ms
from agentworld_client.util.engine import engine_name
from agentworld_core.codec import decode, encode, schema_number, schema_table
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.ids import topic
from agentworld_core.ledger.dispute_notices import (
    CAUSE,
    MAX_MESSAGE_BYTES,
    REMEDY,
    ActionDisputed,
    DisputeNotice,
    Sides,
    Subject,
    describe_dispute,
)
from agentworld_core.ledger.disputes import is_next_beat
from agentworld_core.ledger.execution_report import ExecutionReport, create_report
from agentworld_node.consensus.executor import Executor
from agentworld_node.consensus.omissions import OmissionExchange, identify_author
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.sync.signed_set import publish

log = logging.getLogger(__name__)

REVIEW_SECONDS = 0.1


@dataclass(kw_only=True, eq=False)
class DisputeExchange:
    """Reports on contested blocks, and sets aside the work that a quorum has announced as disputed.

    Every node applies the notices. Only validators execute proposals, so only they report and announce.
    """

    node_id: str
    ledger: Ledger
    network: Network
    metrics: Metrics
    executor: Executor
    omissions: OmissionExchange
    work_changed: Callable[[], None]

    def __post_init__(self) -> None:
        self._topic = topic(self.ledger.genesis.world_id, "consensus.disputes")
        self._tracker = self.executor.disputes
        self._owes_report = asyncio.Event()

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Subscribe to the validators' reports and notices, and start the tasks that follow disputes."""
        self.network.subscribe(self._topic, self._receive)
        tasks.create_task(self._review_forever(), name="disputes")
        tasks.create_task(self._report_forever(), name="execution-reports")

    def _receive(self, peer_id: str, payload: bytes) -> bool:
        try:
            author_id = identify_author(self.ledger.next_directory(), peer_id)
            if schema_table().get(schema_number(payload) or 0) is DisputeNotice:
                self._count_notice(author_id, decode(DisputeNotice, payload, limit=MAX_MESSAGE_BYTES))
            else:
                report = decode(ExecutionReport, payload, limit=MAX_MESSAGE_BYTES)
                self._tracker.add_report(monotonic_ms(), author_id, report=report)
        except AgentWorldError as error:
            self.metrics.count("agentworld_messages_refused_total", topic="disputes", code=error.code)
            return False
        self.executor.contested.set()
        return True

    async def _report_forever(self) -> None:
        """Execute the contested blocks in a worker thread, one at a time."""
        while True:
            await self._owes_report.wait()
            while (case := self._tracker.next_to_report()) is not None:
                report = await asyncio.to_thread(
                    create_report, case.chain, case.block, batch=case.batch, engine=engine_name(), now_ms=monotonic_ms
                )
                self._tracker.add_report(monotonic_ms(), self.node_id, report=report)
            self._owes_report.clear()

    async def _review_forever(self) -> None:
        contested = self.executor.contested
        while True:
            await contested.wait()
            contested.clear()
            await self._review()
            if not self._tracker.is_idle:
                contested.set()
            await asyncio.sleep(REVIEW_SECONDS)

    async def _review(self) -> None:
        """Publish the reports and notices that are due, and update the work that this node holds or drops."""
        if self._tracker.next_to_report() is not None:
            self._owes_report.set()
        review = self._tracker.review(monotonic_ms(), self.network.connected())
        for warning in review.warnings:
            log.warning("%s", warning)
        self._note_undecided(review.undecided)
        notice = self._tracker.notices.take_due_notice(monotonic_ms())
        if notice is not None:
            self._count_notice(self.node_id, notice)
        for subject, sides in self._tracker.notices.settled().items():
            if isinstance(subject, str) and self.executor.find_action(subject) is not None:
                self.omissions.drop_action(subject, ActionDisputed(subject, sides))  # it was submitted again
        if self.executor.update_restrictions():
            self.work_changed()
        for message in filter(None, (*review.reports, notice)):
            await publish(self.network, self._topic, encode(message))

    def _count_notice(self, author_id: str, notice: DisputeNotice) -> None:
        """Count a validator's notice, and set aside or postpone the work for which it completes a quorum."""
        settled = self._tracker.notices.receive(
            monotonic_ms(), notice, author_id=author_id, directory=self.ledger.next_directory()
        )
        for subject, sides in settled.items():
            if isinstance(subject, str):
                problem = f"action {subject} was set aside: {describe_dispute('its result', sides)}; {REMEDY}"
                log.error("%s", problem)
                self.omissions.note_action_problem(problem)
                self.omissions.drop_action(subject, ActionDisputed(subject, sides))
                metric = "agentworld_actions_set_aside_total"
            else:
                self._postpone_beat(subject, sides)
                metric = "agentworld_beats_postponed_total"
            if sides and sides[0].validators[:1] == (self.node_id,):
                # Only one node increments the metric, so that its sum over all nodes is the number of omissions.
                self.metrics.count(metric, module="", cause=CAUSE)

    def _note_undecided(self, undecided: Mapping[Subject, Sides]) -> None:
        """Tell the administrator about work that stays disputed, but that a silent validator could still decide."""
        for subject, sides in undecided.items():
            if not isinstance(subject, str):
                self._postpone_beat(subject, sides)
            elif self.executor.find_action(subject) is not None:
                problem = (
                    f"action {subject} is delayed: {describe_dispute('its result', sides)}; see the logs of the other "
                    "validators, which have not reported a result"
                )
                log.warning("%s", problem)
                self.omissions.note_action_problem(problem)

    def _postpone_beat(self, due_ms: int, sides: Sides) -> None:
        if is_next_beat(self.ledger.chain, [due_ms]):
            problem = f"the beat is postponed: {describe_dispute('its result', sides)}; {REMEDY}"
            log.error("%s", problem)
            self.omissions.postpone_beat(problem)
