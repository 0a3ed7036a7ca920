"""A segment is due when it is full, at the recovery point, or at once after a change of members or keys."""

import pytest

from agentworld_client.bucket.block_segment import MAX_SEGMENT_BYTES
from agentworld_node.backup.schedule import MAX_ARRIVALS, Arrival, Backlog, Turn

pytestmark = pytest.mark.quick


WRITER = Turn(streak=3, draw=0)


def backlog_of(*arrivals: Arrival) -> Backlog:
    backlog = Backlog(0)
    for arrival in arrivals:
        backlog.add(arrival)
    return backlog


@pytest.mark.parametrize(
    ("later", "due_at"),
    [
        (Arrival(height=11, at=105), 130),
        (Arrival(height=11, at=105, size=MAX_SEGMENT_BYTES - 1), 105),
        (Arrival(height=11, at=105, is_urgent=True), 105),
        (Arrival(height=256, at=105), 105),
        (Arrival(height=256, at=500), 130),
    ],
)
def test_the_first_reason_makes_a_segment_due(later, due_at):
    backlog = backlog_of(Arrival(height=9, at=1, is_urgent=True), Arrival(height=10, at=100, size=1), later)
    assert backlog.due_at(10, WRITER, recovery_point=30) == due_at


def test_the_last_writer_is_never_late_and_the_others_follow_within_five_seconds():
    backlog = backlog_of(Arrival(height=10, at=100))
    turns = [Turn(streak=streak, draw=draw) for streak in (3, 1, 0) for draw in (0, 1)]
    assert [backlog.due_at(10, turn, recovery_point=30) for turn in turns] == [130, 129, 130, 125, 132, 135]
    assert [backlog.due_at(10, turn, recovery_point=30, urgent_at=102) for turn in turns] == [
        102,
        102,
        102,
        102,
        102,
        103,
    ]
    assert [turn.looks_first for turn in turns] == [True, False, True, True, True, True]


def test_the_first_block_and_blocks_from_before_the_start_are_due_at_once():
    assert backlog_of(Arrival(height=1, at=7)).due_at(1, WRITER, recovery_point=30) == 7
    assert backlog_of(Arrival(height=10, at=7)).due_at(5, WRITER, recovery_point=30) == 0


def test_a_long_outage_never_makes_a_block_seem_younger():
    backlog = backlog_of(*(Arrival(height=height, at=height) for height in range(5, 3 * MAX_ARRIVALS)))
    assert len(backlog._arrivals) <= MAX_ARRIVALS
    assert backlog.waiting_since(5) == 5
    backlog.confirm(999)
    assert 900 < backlog.waiting_since(1000) <= 1000
