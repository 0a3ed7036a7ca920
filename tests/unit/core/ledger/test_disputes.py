"""The rule by which validators find, hold and announce the work that they disagree about."""

import dataclasses
from collections.abc import Sequence

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.hashing import content_id
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.disagreement import Disagreement, compare_reports, find_split
from agentworld_core.ledger.dispute_notices import (
    MAX_MESSAGE_BYTES,
    MAX_SUBJECTS,
    NOTICE_REPEAT_MS,
    NOTICE_VALID_MS,
    ActionDisputed,
    Dispute,
    DisputeNotice,
    DisputeSide,
    NoticeBoard,
    describe_sides,
)
from agentworld_core.ledger.disputes import HOLD_MS, KEEP_MS, UNRESTRICTED, WAIT_MS, Case, DisputeTracker, Restrictions
from agentworld_core.ledger.execution_report import (
    ALONE_BUDGET_MS,
    DIGEST_BYTES,
    FAILED,
    ExecutionReport,
    alone_digest,
    create_report,
    in_order_digest,
)
from agentworld_core.ledger.omissions import SET_ASIDE_MS
from agentworld_core.membership.directory import CRASH
from agentworld_core.messages import Directory
from agentworld_core.ordering.mempool import BatchLimits, Mempool, MempoolLimits
from agentworld_core.world.modules.sandbox import SandboxFault
from tests.unit.core.ledger.chains import Chain, make_genesis
from tests.unit.core.ledger.module_chain import module_chain
from tests.unit.core.world.agents import action, register

pytestmark = pytest.mark.quick


FOUR = make_genesis().directory
FOUR = dataclasses.replace(
    FOUR, members=tuple(dataclasses.replace(member, peer_id=f"peer-{member.member_id}") for member in FOUR.members)
)
EVERYONE = ("a", "b", "c", "d")
ACTION_ID = content_id(b"action")
SIDES = (DisputeSide(("a", "b"), ("one engine",), False), DisputeSide(("c", "d"), ("another",), False))


def digests(letters: str) -> bytes:
    """Return one digest per letter. ``!`` is a failed execution, and a space adds nothing."""
    return b"".join(FAILED if letter == "!" else letter.encode() * DIGEST_BYTES for letter in letters.strip())


def report(
    result: str, *, start: str = "s", in_order: str = "", baseline: str = "b", alone: str = ""
) -> ExecutionReport:
    return ExecutionReport(content_id(b"block"), "engine", *map(digests, (result, start, in_order, baseline, alone)))


def weighted(*weights: int) -> Directory:
    members = [dataclasses.replace(member, weight=weight) for member, weight in zip(FOUR.members, weights, strict=True)]
    return dataclasses.replace(FOUR, members=tuple(members))


def two_sides(one: ExecutionReport, other: ExecutionReport, *, count: int, has_beat: bool = False) -> Disagreement:
    reports = {"a": one, "b": one, "c": other, "d": other}
    found = compare_reports(FOUR, reports, action_count=count, can_postpone_beat=has_beat)
    assert found is not None
    return found


@pytest.mark.parametrize(
    ("directory", "results", "awaited", "expected"),
    [
        (FOUR, "xxxy", "abcd", "agreed"),
        (FOUR, "xxx!", "abcd", "agreed"),
        (FOUR, "xx  ", "abcd", "agreed"),
        (FOUR, "xxyy", "abcd", "final"),
        (FOUR, "xx!!", "abcd", "final"),
        (FOUR, "!!! ", "abcd", "final"),
        (FOUR, "xyz ", "abcd", "final"),
        (FOUR, "xy  ", "abcd", "open"),
        (FOUR, "!   ", "abcd", "open"),
        (FOUR, "xxy ", "abcd", "open"),
        (FOUR, "xxy ", "abc", "final"),
        (weighted(4, 1, 1, 1), "xxyy", "abcd", "agreed"),
        (weighted(4, 1, 1, 1), "xyyy", "abcd", "final"),
        (weighted(4, 1, 1, 1), " xyz", "abcd", "open"),
        (dataclasses.replace(weighted(2, 1, 1, 1), fault_model=CRASH), "xxyy", "abcd", "agreed"),
        (dataclasses.replace(FOUR, fault_model=CRASH), "xxyy", "abcd", "final"),
    ],
)
def test_a_split_is_final_only_if_no_result_can_get_a_quorum(directory, results, awaited, expected):
    split = find_split(directory, dict(zip(EVERYONE, map(digests, results), strict=True)))
    if expected == "agreed":
        assert split is None
    else:
        assert split is not None
        assert split.is_final(directory, list(awaited)) == (expected == "final")


class TestComparison:
    def test_nothing_is_disputed_if_a_quorum_agrees_on_the_block(self):
        reports = {name: report("x", alone=name) for name in "abc"} | {"d": report("y", alone="d")}
        assert compare_reports(FOUR, reports, action_count=1, can_postpone_beat=False) is None

    def test_only_actions_that_differ_alone_are_blamed(self):
        found = two_sides(
            report("x", in_order="abcd", alone="abcd"), report("y", in_order="aXYZ", alone="aXcZ"), count=4
        )
        assert (list(found.actions), found.retry_count, found.retry_before_beat) == ([1, 3], 1, False)

    def test_an_action_that_agrees_in_its_place_is_not_blamed_for_differing_alone(self):
        found = two_sides(report("x", in_order="abc", alone="abc"), report("y", in_order="abZ", alone="aYZ"), count=3)
        assert (list(found.actions), found.retry_count) == ([2], 2)

    def test_the_block_is_cut_before_an_action_that_differs_only_in_order(self):
        found = two_sides(
            report("x", in_order="abcd", alone="abcd"), report("y", in_order="abcZ", alone="abcd"), count=4
        )
        assert (found.actions, found.retry_count) == ({}, 3)

    def test_an_action_beyond_the_time_budget_is_not_blamed(self):
        found = two_sides(report("x", in_order="ab", alone="ab"), report("!", in_order="a", alone="a"), count=2)
        assert (found.actions, found.retry_count) == ({}, 1)

    def test_the_block_is_halved_if_only_its_roots_differ(self):
        assert two_sides(report("x", in_order="abcd"), report("y", in_order="abcd"), count=4).retry_count == 2

    def test_a_first_action_that_differs_only_after_the_beat_is_proposed_without_it(self):
        one, other = report("x", in_order="ab", alone="ab"), report("y", in_order="XY", alone="ab")
        found = two_sides(one, other, count=2, has_beat=True)
        assert (found.actions, found.beat, found.retry_count, found.retry_before_beat) == ({}, None, 1, True)

    def test_a_differing_beat_blames_no_action(self):
        one, other = report("x", in_order="a", alone="a"), report("y", start="S", in_order="X", alone="a")
        found = two_sides(one, other, count=1, has_beat=True)
        assert (found.actions, found.beat, found.retry_before_beat) == ({}, found.block, True)

    def test_a_differing_baseline_blames_neither_actions_nor_the_beat(self):
        one, other = report("x", alone="ab"), report("y", start="S", baseline="B", alone="XY")
        found = two_sides(one, other, count=2, has_beat=True)
        assert (found.actions, found.beat, found.is_unavoidable) == ({}, None, True)


class TestReport:
    def test_a_fault_is_located_and_does_not_change_the_digests_before_it(self):
        chain = module_chain()
        state = chain.state
        bundle = chain.propose(register("eve"), action("eve", "agent.move", {"to": [1, 1]}, 1), register("fay"))
        healthy = create_report(state, bundle.block, batch=bundle.batch, engine="e", now_ms=lambda: 0)

        def fail(_call: object) -> None:
            raise SandboxFault("injected")

        state.sandbox.call = fail
        faulty = create_report(state, bundle.block, batch=bundle.batch, engine="e", now_ms=lambda: 0)
        assert (faulty.result, faulty.start, faulty.alone) == (FAILED, healthy.start, healthy.alone)
        expected = [in_order_digest(healthy, 0), FAILED, FAILED]
        assert [in_order_digest(faulty, position) for position in range(3)] == expected
        assert FAILED not in (healthy.result, in_order_digest(healthy, 2))

    def test_the_first_action_is_executed_alone_even_if_the_time_is_up(self):
        chain = Chain()
        bundle, times = chain.propose(register("eve"), register("fay")), iter([0, ALONE_BUDGET_MS])
        created = create_report(chain.state, bundle.block, batch=bundle.batch, engine="e", now_ms=times.__next__)
        assert [len(alone_digest(created, position)) for position in range(2)] == [DIGEST_BYTES, 0]


class Validator:
    """The tracker of validator a, after it has executed a block with a good and a contested action."""

    def __init__(self, *, differs: bool = False):
        chain = Chain(make_genesis(FOUR))
        self.state = chain.state
        bundle = chain.propose(register("eve"), register("fay"))
        self.good, self.bad = (item.action_id for item in bundle.batch.actions)
        self.block_hash = block_hash_of(bundle.block)
        self.case = Case(chain=self.state, block=bundle.block, batch=bundle.batch, differs=differs)
        self.tracker = DisputeTracker("a")
        self.tracker.note_block(0, self.block_hash, case=self.case)

    def hear(self, now_ms: int = 0, **results: str) -> None:
        for name, result in results.items():
            heard = report(result, in_order=f"g{result}", alone=f"g{result}")
            self.tracker.add_report(now_ms, name, report=dataclasses.replace(heard, block_hash=self.block_hash))

    def announced(self, now_ms: int, connected: Sequence[str] = EVERYONE) -> list[str]:
        self.tracker.note_committed(now_ms, 1, block_hash=content_id(b"another"))
        return list(self.tracker.review(now_ms, [f"peer-{name}" for name in connected]).hopeless)


class TestTracker:
    def test_a_validator_that_differs_reports_at_once(self):
        it = Validator(differs=True)
        assert it.tracker.next_to_report() is it.case

    def test_a_liar_causes_no_work_for_a_block_that_is_committed(self):
        it = Validator()
        it.hear(d="y")
        assert it.tracker.next_to_report() is None
        it.tracker.note_committed(0, 1, block_hash=it.block_hash)
        assert it.tracker.is_idle

    def test_a_failed_block_is_reported_on_only_if_it_is_contested_and_recent(self):
        it = Validator()
        it.tracker.note_committed(0, 1, block_hash=content_id(b"another"))
        assert it.tracker.next_to_report() is None
        it.hear(d="y")
        assert it.tracker.next_to_report() is it.case
        it.tracker.review(KEEP_MS, [])
        assert it.tracker.is_idle

    def test_an_action_is_held_on_a_split_and_released_when_a_quorum_agrees(self):
        it = Validator()
        it.hear(a="x", d="y")
        held = Restrictions(held_ids=frozenset([it.bad]), retry_ids=frozenset([it.good]))
        assert it.tracker.restrictions(it.state) == held
        assert not held.allows(it.state, it.case.batch)
        assert it.bad in str(it.tracker.describe(1))
        it.hear(b="x", c="x")
        assert (it.tracker.restrictions(it.state), it.tracker.describe(1)) == (UNRESTRICTED, None)

    def test_two_against_two_is_announced_at_once(self):
        it = Validator()
        it.hear(a="x", b="x", c="y", d="y")
        assert it.announced(0) == [it.bad]

    def test_two_against_one_is_announced_after_the_wait_if_the_fourth_is_down(self):
        it = Validator()
        it.hear(a="x", b="x", c="y")
        assert (it.announced(WAIT_MS - 1, "bc"), it.announced(WAIT_MS, "bc")) == ([], [it.bad])

    def test_a_partition_that_halts_the_world_does_not_turn_one_fault_into_a_drop(self):
        it = Validator()
        it.hear(a="x", b="!")
        assert not it.tracker.review(WAIT_MS, ["peer-b"]).hopeless
        assert it.announced(WAIT_MS + 1) == []

    def test_a_liar_and_a_silent_connected_validator_only_delay_an_action(self):
        it = Validator()
        it.hear(a="x", b="x", c="y")
        assert it.announced(WAIT_MS) == []
        assert list(it.tracker.review(HOLD_MS, ["peer-d"]).undecided) == [it.bad]
        assert not it.tracker.restrictions(it.state).held_ids
        assert it.announced(HOLD_MS + 1, "bc") == []

    def test_a_second_report_and_the_report_of_a_stranger_are_ignored(self):
        it = Validator()
        it.hear(a="x", b="x")
        it.hear(b="y", z="y")
        assert it.tracker.restrictions(it.state) == UNRESTRICTED


def test_no_action_overtakes_a_held_or_excluded_one_of_its_agent():
    first, second, other = register("eve"), action("eve", "agent.move", {"to": [1, 1]}, 1), register("fay")
    retry = Restrictions(retry_ids=frozenset([second.action_id, other.action_id]))
    assert retry.select([first, second, other]) == [other]
    mempool = Mempool(MempoolLimits(), BatchLimits(max_actions=1))
    for pending in (first, second, other):
        mempool.add(pending)
    mempool.held_ids = frozenset([first.action_id])
    assert mempool.take_batch(0) == (other,)
    mempool.remove([other.action_id])
    assert not mempool.is_ready(0)


class TestNotices:
    def receive(self, board: NoticeBoard, now_ms: int, author_id: str, sides: tuple[DisputeSide, ...] = SIDES) -> dict:
        notice = DisputeNotice((Dispute((ACTION_ID,), None, sides),))
        return board.receive(now_ms, notice, author_id=author_id, directory=FOUR)

    def test_a_quorum_settles_an_action_once_and_outweighs_the_sides_of_a_liar(self):
        board = NoticeBoard()
        assert (
            self.receive(board, 0, "a", SIDES[:1]) == self.receive(board, 0, "b") == self.receive(board, 0, "b") == {}
        )
        assert self.receive(board, 0, "c") == {ACTION_ID: SIDES}
        assert self.receive(board, 0, "d") == {}
        board.expire(SET_ASIDE_MS)
        assert board.is_idle

    def test_an_old_notice_does_not_count(self):
        board = NoticeBoard()
        self.receive(board, 0, "a")
        assert self.receive(board, NOTICE_VALID_MS, "b") == self.receive(board, NOTICE_VALID_MS, "c") == {}

    def test_a_notice_is_repeated_and_fits_into_a_message(self):
        board = NoticeBoard()
        for number in range(MAX_SUBJECTS + 1):
            sides = (DisputeSide((f"v{number}",), ("e" * 64,), False),)
            board.announce(0, content_id(b"%d" % number), sides=sides)
        notice = board.take_due_notice(0)
        assert decode(DisputeNotice, encode(notice), limit=MAX_MESSAGE_BYTES) == notice
        assert (board.take_due_notice(1), board.take_due_notice(NOTICE_REPEAT_MS)) == (None, notice)

    def test_the_error_names_the_sides(self):
        error = ActionDisputed(ACTION_ID, SIDES).as_dict()
        assert (error["code"], error["reason"]) == ("set_aside", "disagreement")
        assert "a, b (one engine) against c, d (another)" in str(error["message"])

    def test_the_text_of_a_peer_is_sanitized_and_bounded(self):
        side = DisputeSide(tuple("abcdef"), ("x\n\x1b[2J",), True)
        assert describe_sides((side,)) == "a, b, c, d and 2 more (x???2J; the execution failed)"
        assert describe_sides((side,) * 9).endswith("against 5 more")
