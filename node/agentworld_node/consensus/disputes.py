"""Gossip execution reports and notices, so that work which the validators cannot agree on or execute is left out.

The decisions are in ``agentworld_core.ledger.disputes`` and ``agentworld_core.ledger.set_aside``. This module runs the
executions and the timer that they need, and passes the results to the mempool, the gateway, the beat timer and the log.
Its tasks sleep while nothing is disputed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping

from agentworld_core.codec import decode, encode, schema_number, schema_table
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.ids import topic
from agentworld_core.ledger.dispute_notices import (
    CAUSE,
    MAX_MESSAGE_BYTES,
    NOTICE_VALID_MS,
    REMEDY,
    SUCCESSOR,
    DisputeNotice,
    Sides,
    Subject,
    describe_dispute,
)
from agentworld_core.ledger.disputes import is_next_beat
from agentworld_core.ledger.execution_report import ExecutionReport, create_report
from agentworld_core.ledger.failure_notices import FailureNotice
from agentworld_core.ledger.omissions import SetAside
from agentworld_node.consensus.executor import Executor
from agentworld_node.consensus.omissions import OmissionExchange, identify_author
from agentworld_node.consensus.veto_file import VetoFile
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.sync.signed_set import publish
from agentworld_util.clock import monotonic_ms
from agentworld_util.engine import engine_name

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
    drop_action: Callable[[str, SetAside], None]
    veto_file: VetoFile
    work_changed: Callable[[], None]

    def __post_init__(self) -> None:
        self._topic = topic(self.ledger.genesis.world_id, "consensus.disputes")
        self._tracker = self.executor.disputes
        self._set_aside = self.executor.set_aside
        self._failures = self._set_aside.failures
        self._owes_report = asyncio.Event()
        self._may_owe_trial = asyncio.Event()
        self.veto_file.load()

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Subscribe to the validators' reports and notices, and start the tasks that follow disputes."""
        self.network.subscribe(self._topic, self._receive)
        tasks.create_task(self._review_forever(), name="disputes")
        tasks.create_task(self._report_forever(), name="execution-reports")
        tasks.create_task(self._try_forever(), name="failed-actions")

    def find_refusal(self, action_id: str) -> SetAside | None:
        """Return the error for an action that a quorum is still announcing, or None."""
        notices = self._tracker.notices
        if not notices.is_settled(action_id):
            return None
        sides = notices.agreed_sides(monotonic_ms(), action_id, self.ledger.next_directory())
        return None if sides is None else self._failures.build_error(action_id, sides)

    def _receive(self, peer_id: str, payload: bytes) -> bool:
        try:
            author_id = identify_author(self.ledger.next_directory(), peer_id)
            kind = schema_table().get(schema_number(payload) or 0)
            if kind is DisputeNotice:
                self._count_notice(author_id, decode(DisputeNotice, payload, limit=MAX_MESSAGE_BYTES))
            elif kind is FailureNotice:
                notice = decode(FailureNotice, payload, limit=MAX_MESSAGE_BYTES)
                self._failures.receive(monotonic_ms(), notice, author_id=author_id)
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

    async def _try_forever(self) -> None:
        """Execute the actions at which a proposer has failed in a worker thread, one at a time."""
        while True:
            await self._may_owe_trial.wait()
            while (trial := self._failures.take_trial(monotonic_ms(), self.ledger.chain.next_height)) is not None:
                if await self.executor.fails_to_execute(trial.action):
                    action_id = trial.action.action_id
                    self._set_aside.confirm_failure(monotonic_ms(), action_id, proposer_id=trial.proposer_id)
                    self.executor.contested.set()
            self._may_owe_trial.clear()

    async def _review_forever(self) -> None:
        contested = self.executor.contested
        while True:
            await contested.wait()
            contested.clear()
            await self._review()
            if not (self._tracker.is_idle and self._set_aside.is_idle):
                contested.set()
            await asyncio.sleep(REVIEW_SECONDS)

    async def _review(self) -> None:
        """Publish the reports and notices that are due, and update the work that this node holds or drops."""
        if not (self._set_aside.is_idle and self._tracker.notices.is_idle):
            await self.executor.admit_deferred()  # failed actions and their successors are looked up in the mempool
            self._may_owe_trial.set()
        if self._tracker.next_to_report() is not None:
            self._owes_report.set()
        review = self._tracker.review(monotonic_ms(), self.network.connected())
        for warning in review.warnings:
            log.warning("%s", warning)
        self._note_undecided(review.undecided)
        for action_id, sides in review.hopeless.items():
            self._set_aside.announce(monotonic_ms(), action_id, sides=sides)
        self._drop_repeats()
        if self.executor.update_restrictions():
            self.work_changed()
        if self._set_aside.should_step_down(monotonic_ms()):
            self.executor.too_slow.set()
        notice = self._tracker.notices.take_due_notice(monotonic_ms())
        if notice is not None and not await self.veto_file.save():
            notice = None
        if notice is not None:
            self._count_notice(self.node_id, notice)
        # The failures go first, because they have the details for the error that the other notice may cause.
        for message in filter(None, (*review.reports, self._failures.take_due_notice(monotonic_ms()), notice)):
            await publish(self.network, self._topic, encode(message))

    def _drop_repeats(self) -> None:
        """Drop the actions that have arrived again while they are set aside."""
        for subject in self._tracker.notices.settled():
            if isinstance(subject, str) and subject in self.executor.mempool and (error := self.find_refusal(subject)):
                self._set_aside.note_repeat(monotonic_ms(), subject)
                self._drop(subject, error)

    def _drop(self, action_id: str, error: SetAside) -> None:
        self._set_aside.vetoes.add(action_id, firm_until_ms=monotonic_ms() + NOTICE_VALID_MS)
        self.drop_action(action_id, error)

    def _count_notice(self, author_id: str, notice: DisputeNotice) -> None:
        """Count a validator's notice, and set aside or postpone the work for which it completes a quorum."""
        directory = self.ledger.next_directory()
        settled = self._tracker.notices.receive(monotonic_ms(), notice, author_id=author_id, directory=directory)
        is_validator = any(member.member_id == self.node_id for member in directory.members)
        for subject, sides in settled.items():
            if isinstance(subject, int):
                self._postpone_beat(subject, sides)
                self._count_once("agentworld_beats_postponed_total", sides, module="", cause=CAUSE)
                continue
            if is_validator:
                self._set_aside.note_dropped(monotonic_ms(), subject, sides=sides)
            error = self._failures.build_error(subject, sides)
            self._drop(subject, error)
            if sides != SUCCESSOR:
                problem = f"{error.message.replace('the action', f'action {subject}', 1)}; {error.administrator_remedy}"
                log.error("%s", problem)
                self.omissions.note_action_problem(problem)
                module, cause = error.module_id or "", error.reason or ""
                self._count_once("agentworld_actions_set_aside_total", sides, module=module, cause=cause)

    def _count_once(self, metric: str, sides: Sides, *, module: str, cause: str) -> None:
        """Increment a metric on only one node, so that its sum over all nodes is the number of omissions."""
        if sides and sides[0].validators[:1] == (self.node_id,):
            self.metrics.count(metric, module=module, cause=cause)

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
