"""Follow the proposed blocks that get no quorum because the validators compute different results for them.

1. A validator whose result differs from a proposal, or whose execution fails, reports on the block at once (see
   ``execution_report``). The others report only after its round has failed, so a liar cannot make them work for blocks
   that are committed.
2. As soon as the reports are split (see ``disagreement``), proposers *hold* the disputed actions and the disputed beat
   out of their blocks. That is harmless, so it needs no proof. The next block of that height takes only undisputed
   actions of the failed one. If it took new actions too, a stream of bad ones could fail every round.
3. A validator announces an action or beat once no result can get a quorum (see ``set_aside``). For ``WAIT_MS`` it
   counts on all silent validators, and afterwards only on the connected ones.
4. The hold ends after ``HOLD_MS``. An action that has not been set aside by then is proposed again.

Times are milliseconds of a monotonic clock.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import field

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.assembly import time_before_beat
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.disagreement import Disagreement, Split, compare_reports
from agentworld_core.ledger.dispute_notices import (
    MAX_NAMED,
    DisputeSide,
    NoticeBoard,
    Sides,
    Subject,
    describe_dispute,
)
from agentworld_core.ledger.execution_report import ExecutionReport
from agentworld_core.membership.directory import find_member, is_quorum
from agentworld_core.messages import MAX_MEMBERS, ActionBatch, ActionEnvelope, Directory, WorldBlock
from agentworld_core.world.modules.module_table import last_beat

WAIT_MS = 10_000
"""How long the report of a validator that is not connected is awaited."""
HOLD_MS = WAIT_MS + 3000
"""How long proposers hold disputed work. It leaves time for the notices that follow the wait."""
KEEP_MS = 30_000
"""How long a failed block is kept after its height is decided, so that a slow validator can still report on it."""
REPORT_REPEAT_MS = 1000
MAX_CASES = 16
MAX_EARLY_REPORTS = 4
"""The number of reports per validator that are kept for blocks that this node has not executed yet."""


@dataclass(frozen=True, kw_only=True)
class Restrictions:
    """The work that a proposer must leave out of its next block because of disputes."""

    held_ids: frozenset[str] = frozenset()
    #: the beat that is due next is disputed
    holds_beat: bool = False
    #: the only actions that the block may take, or None if no block of this height is disputed
    retry_ids: frozenset[str] | None = None
    #: the block must have a time before the beat
    is_before_beat: bool = False

    def select(self, actions: Sequence[ActionEnvelope]) -> Sequence[ActionEnvelope]:
        """Return the actions that the block may take. No action overtakes an excluded one of the same agent."""
        if self.retry_ids is None and not self.held_ids:
            return actions
        selected = []
        blocked: set[tuple[str, bytes]] = set()
        for action in actions:
            is_new = self.retry_ids is not None and action.action_id not in self.retry_ids
            if is_new or action.action_id in self.held_ids:
                blocked.add((action.actor_id, action.public_key))
            elif (action.actor_id, action.public_key) not in blocked:
                selected.append(action)
        return selected

    def limit_time(self, chain: ChainState, time_ms: int) -> int:
        """Return the latest time up to ``time_ms`` that the block may have."""
        return time_before_beat(chain, time_ms) if self.is_before_beat else time_ms

    def allows(self, chain: ChainState, batch: ActionBatch) -> bool:
        """Return whether a block that was built earlier may be proposed again."""
        has_valid_time = self.limit_time(chain, batch.timestamp_ms) == batch.timestamp_ms
        return has_valid_time and len(self.select(batch.actions)) == len(batch.actions)


UNRESTRICTED = Restrictions()


@dataclass(kw_only=True, eq=False)
class Case:
    """A proposed block that this validator has executed, with the state before it and the reports on it."""

    chain: ChainState
    block: WorldBlock
    batch: ActionBatch
    #: this validator's result differs from the proposal, or its execution has failed
    differs: bool
    has_failed: bool = False
    reports: dict[str, ExecutionReport] = field(default_factory=dict)
    disagreement: Disagreement | None = None
    #: the disputed actions and beat of ``disagreement``
    splits: dict[Subject, Split] = field(default_factory=dict)
    announced: set[Subject] = field(default_factory=set)
    is_logged: bool = False
    is_held: bool = True
    split_at_ms: int | None = None
    repeat_at_ms: int = 0
    repeat_until_ms: int = 0
    expires_at_ms: int | None = None

    @property
    def directory(self) -> Directory:
        """The membership directory of the block's height."""
        return self.chain.directory_at(self.block.height)

    def add(self, now_ms: int, member_id: str, *, report: ExecutionReport) -> None:
        """Add a member's first report, and compare the reports again."""
        if member_id in self.reports or find_member(self.directory, member_id) is None:
            return
        self.reports[member_id] = report
        actions, time_ms = self.batch.actions, self.block.timestamp_ms
        before_beat_ms = time_before_beat(self.chain, time_ms)
        found = self.disagreement = compare_reports(
            self.directory, self.reports, action_count=len(actions), can_postpone_beat=before_beat_ms < time_ms
        )
        self.splits = {}
        if found is None:
            return
        self.splits = {actions[position].action_id: split for position, split in found.actions.items()}
        if found.beat is not None:
            self.splits[before_beat_ms + 1] = found.beat
        if self.split_at_ms is None:
            self.split_at_ms = now_ms

    def sides_of(self, split: Split) -> Sides:
        """Return the sides of a split, with the engines that their validators have reported."""

        def build_side(validators: tuple[str, ...], *, failed: bool) -> DisputeSide:
            engines = sorted({self.reports[member_id].engine for member_id in validators})
            return DisputeSide(validators, tuple(engines[:MAX_NAMED]), failed)

        sides = [build_side(group, failed=False) for group in split.groups]
        return (*sides, build_side(split.failed, failed=True)) if split.failed else tuple(sides)

    def describe(self) -> str | None:
        """Name the first disputed part of the block and the sides, or return None if the block is not disputed."""
        found = self.disagreement
        if found is None:
            return None
        subject, split = f"block {self.block.height}", found.block
        if found.is_unavoidable:
            subject = f"block {self.block.height}, even without its actions"
        elif found.beat is not None:
            subject, split = "the beat", found.beat
        elif found.actions:
            position, split = next(iter(found.actions.items()))
            action = self.batch.actions[position]
            more = f" and {len(found.actions) - 1} more" if len(found.actions) > 1 else ""
            subject = f"action {action.action_id} ({action.action_kind} of agent {action.actor_id}){more}"
        return describe_dispute(subject, self.sides_of(split))


@dataclass(kw_only=True)
class Review:
    """The reports that a validator must publish now, and the disputes that it must tell its administrator about."""

    reports: list[ExecutionReport] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    #: the work whose hold has ended without a decision, because a silent validator could still complete a quorum
    undecided: dict[Subject, Sides] = field(default_factory=dict)
    #: the actions for which no result can get a quorum any more
    hopeless: dict[str, Sides] = field(default_factory=dict)


class DisputeTracker:
    """Decides which blocks a validator reports on, which work it holds, and which work it announces as disputed."""

    def __init__(self, own_id: str):
        self.notices = NoticeBoard()
        self._own_id = own_id
        self._cases: BoundedDict[str, Case] = BoundedDict(max_size=MAX_CASES)
        self._early_reports: BoundedDict[str, BoundedDict[str, ExecutionReport]] = BoundedDict(max_size=MAX_MEMBERS)

    @property
    def is_idle(self) -> bool:
        """Whether there is no dispute to follow, so that ``review`` need not be called."""
        return self.notices.is_idle and not any(case.reports or case.differs for case in self._cases.values())

    def note_block(self, now_ms: int, block_hash: str, *, case: Case) -> None:
        """Record a block that this validator has built or executed."""
        if block_hash in self._cases:
            return
        self._cases[block_hash] = case
        for member_id, reports in self._early_reports.items():
            if (report := reports.pop(block_hash, None)) is not None:
                case.add(now_ms, member_id, report=report)

    def note_failed_round(self) -> None:
        """Record that this validator has given up on the blocks that it has executed so far."""
        for case in self._cases.values():
            case.has_failed = True

    def note_committed(self, now_ms: int, height: int, *, block_hash: str) -> None:
        """Record a committed block. All other blocks up to its height have failed."""
        self._cases.pop(block_hash, None)
        for case in self._cases.values():
            if case.block.height <= height and case.expires_at_ms is None:
                case.has_failed, case.expires_at_ms = True, now_ms + KEEP_MS
        self._expire(now_ms)

    def add_report(self, now_ms: int, member_id: str, *, report: ExecutionReport) -> None:
        """Record the report of a member, which may be this validator."""
        case = self._cases.get(report.block_hash)
        if case is None:
            reports = self._early_reports.setdefault(member_id, BoundedDict(max_size=MAX_EARLY_REPORTS))
            reports[report.block_hash] = report
            return
        case.add(now_ms, member_id, report=report)
        if member_id == self._own_id and member_id in case.reports:
            case.repeat_until_ms = now_ms + HOLD_MS

    def next_to_report(self) -> Case | None:
        """Return the oldest block on which this validator owes a report, or None."""
        for case in self._cases.values():
            is_due = case.differs or (case.has_failed and bool(case.reports))
            if is_due and self._own_id not in case.reports and find_member(case.directory, self._own_id) is not None:
                return case
        return None

    def is_contested(self, height: int) -> bool:
        """Return whether a validator has reported on a failed block of this height."""
        return any(case.has_failed and case.reports for case in self.cases_at(height))

    def awaits_reports(self, height: int) -> bool:
        """Return whether a block of this height is contested, but too few reports have arrived to show the cause."""
        return any(
            (case.reports or case.differs) and case.disagreement is None and not is_quorum(case.directory, case.reports)
            for case in self.cases_at(height)
        )

    def describe(self, height: int) -> str | None:
        """Describe the latest dispute about a block of this height, or return None if there is none."""
        return next(filter(None, (case.describe() for case in reversed(self.cases_at(height)))), None)

    def restrictions(self, chain: ChainState) -> Restrictions:
        """Return the restrictions for the block that follows the chain's head."""
        held: list[Subject] = [subject for subject in self.notices.settled() if isinstance(subject, int)]
        held += [subject for case in self._cases.values() if case.is_held for subject in case.splits]
        retry_ids: frozenset[str] | None = None
        is_before_beat = False
        for case in self.cases_at(chain.next_height):
            if (found := case.disagreement) is not None:
                agreed_ids = frozenset([action.action_id for action in case.batch.actions[: found.retry_count]])
                retry_ids = agreed_ids if retry_ids is None else retry_ids & agreed_ids
                is_before_beat = is_before_beat or found.retry_before_beat
        holds_beat = is_next_beat(chain, held)
        return Restrictions(
            held_ids=frozenset([subject for subject in held if isinstance(subject, str)]),
            holds_beat=holds_beat,
            retry_ids=retry_ids,
            is_before_beat=is_before_beat or holds_beat,
        )

    def review(self, now_ms: int, connected_peers: Collection[str]) -> Review:
        """Advance all disputes to the given time, announce a beat whose dispute is final, and return such actions."""
        self._expire(now_ms)
        self.notices.expire(now_ms)
        review, settled = Review(), self.notices.settled()
        for case in self._cases.values():
            if case.repeat_at_ms <= now_ms < case.repeat_until_ms:
                case.repeat_at_ms = now_ms + REPORT_REPEAT_MS
                review.reports.append(case.reports[self._own_id])
            if not case.is_logged and is_quorum(case.directory, case.reports) and (warning := case.describe()):
                case.is_logged = True
                review.warnings.append(warning)
            if case.split_at_ms is not None:
                age_ms = now_ms - case.split_at_ms
                self._conclude(now_ms, case, _awaited(case, connected_peers, age_ms=age_ms), review)
                if case.is_held and age_ms >= HOLD_MS:
                    case.is_held = False
                    review.undecided.update(_unsettled(case, settled))
        return review

    def _conclude(self, now_ms: int, case: Case, awaited: Collection[str], review: Review) -> None:
        for subject, split in case.splits.items():
            # While a partition keeps the height undecided, each side would give up on the healthy validators of the
            # other. Together they would then drop an action that fails on one machine.
            is_due = isinstance(subject, int) or case.expires_at_ms is not None
            if is_due and subject not in case.announced and split.is_final(case.directory, awaited):
                case.announced.add(subject)
                if isinstance(subject, str):
                    review.hopeless[subject] = case.sides_of(split)
                else:
                    self.notices.announce(now_ms, subject, sides=case.sides_of(split))

    def own_failed_cases(self) -> list[Case]:
        """Return the recent blocks of this validator that have got no quorum, also at heights that are decided."""
        return [case for case in self._cases.values() if case.has_failed and case.block.proposer_id == self._own_id]

    def cases_at(self, height: int) -> list[Case]:
        """Return the blocks of a height that this validator has built or executed, except a committed one."""
        return [case for case in self._cases.values() if case.block.height == height]

    def _expire(self, now_ms: int) -> None:
        for block_hash, case in list(self._cases.items()):
            if case.expires_at_ms is not None and case.expires_at_ms <= now_ms:
                del self._cases[block_hash]


def is_next_beat(chain: ChainState, subjects: Collection[Subject]) -> bool:
    """Return whether one of the subjects is the beat that follows the chain's head."""
    beat = last_beat(chain.tree) if subjects else None
    return beat is not None and beat.due_ms in subjects


def _awaited(case: Case, connected_peers: Collection[str], *, age_ms: int) -> list[str]:
    """Return the members that may still add their weight to a side."""
    # After the hold the action is tried again, and a connection that breaks then says nothing about the old block.
    gives_up = age_ms >= WAIT_MS and case.is_held
    return [
        member.member_id
        for member in case.directory.members
        if not gives_up or member.member_id in case.reports or not member.peer_id or member.peer_id in connected_peers
    ]


def _unsettled(case: Case, settled: Mapping[Subject, Sides]) -> dict[Subject, Sides]:
    """Return the disputed work of a case that has not been set aside or postponed."""
    unsettled = {}
    for subject, split in case.splits.items():
        was_postponed = isinstance(subject, int) and subject in case.announced  # a postponement ends before the hold
        if subject not in settled and not was_postponed:
            unsettled[subject] = case.sides_of(split)
    return unsettled
