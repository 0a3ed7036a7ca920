"""A proposer sizes its blocks from the previous ones, and steps down only when it is persistently slow."""

from types import SimpleNamespace

import pytest

from agentworld_core.ledger.assembly import Failure
from agentworld_core.ledger.deadline import TARGET_MS, DeadlineExceeded
from agentworld_core.ledger.pacing import SLOW_FOR_MS, STEP_DOWN_INTERVAL_MS, BlockSizer, SlowLeaderDetector
from agentworld_core.world.modules.sandbox import SandboxFault

pytestmark = pytest.mark.quick


def record(
    sizer: BlockSizer, count: int, *, waiting: int, ms: int = 0, overflowed: bool = False, capacity: int | None = None
) -> int | None:
    batch, execution = SimpleNamespace(actions=range(count)), SimpleNamespace(action_capacity=capacity)
    assembly = SimpleNamespace(batch=batch, execution=execution, actions_ms=ms, overflowed=overflowed)
    sizer.record(assembly, waiting=waiting)
    return sizer.limit


def test_the_next_block_is_sized_for_the_target_time():
    sizer = BlockSizer()
    assert sizer.limit is None
    assert record(sizer, 100, waiting=5000, ms=2 * TARGET_MS) == 50
    assert record(sizer, 50, waiting=5000, ms=TARGET_MS // 5) == 250
    assert record(sizer, 1, waiting=5000, ms=4 * TARGET_MS) == 1
    assert record(sizer, 0, waiting=5000) == 1
    assert record(sizer, 1, waiting=1, ms=TARGET_MS // 2) is None


def test_a_slow_block_limits_the_next_one_even_if_it_took_all_actions():
    assert record(BlockSizer(), 2800, waiting=2800, ms=2 * TARGET_MS) == 1400


def test_a_few_expensive_actions_do_not_shrink_the_first_block_of_the_next_burst():
    sizer = BlockSizer()
    assert record(sizer, 2, waiting=2, capacity=3) is None
    assert record(sizer, 500, waiting=500, capacity=1000) == 950
    assert record(sizer, 2, waiting=2, capacity=3) == 950
    assert record(sizer, 500, waiting=500, capacity=None) is None


def test_after_an_overflow_blocks_grow_slowly_at_first_and_then_double():
    sizer = BlockSizer()
    limits = [record(sizer, 2, waiting=64, overflowed=True)]
    while limits[-1] is not None:
        limits.append(record(sizer, min(limits[-1], 64), waiting=64))
    assert limits == [1, 2, 3, 4, 5, 6, 12, 24, 48, 96, None]


def step_downs(*, every_ms: int, until_ms: int, wall_ms: int, cpu_ms: int, error: Exception | None = None) -> list[int]:
    detector = SlowLeaderDetector()
    failures = [] if error is None else [Failure(action=None, module_id="", error=error)]
    return [
        now_ms
        for now_ms in range(0, until_ms, every_ms)
        if detector.should_step_down(now_ms, wall_ms=wall_ms, cpu_ms=cpu_ms, failures=failures)
    ]


def test_starved_leader_steps_down_at_most_once_per_interval():
    times = step_downs(every_ms=1000, until_ms=400_000, wall_ms=500, cpu_ms=20)
    assert times == [SLOW_FOR_MS, SLOW_FOR_MS + STEP_DOWN_INTERVAL_MS]


def test_a_leader_that_keeps_setting_actions_aside_steps_down():
    assert step_downs(every_ms=2000, until_ms=60_000, wall_ms=2000, cpu_ms=2000, error=DeadlineExceeded()) == [
        SLOW_FOR_MS
    ]


def test_a_leader_with_a_broken_sandbox_steps_down_immediately():
    assert step_downs(every_ms=2000, until_ms=60_000, wall_ms=1, cpu_ms=1, error=SandboxFault("no memory")) == [0]


@pytest.mark.slow
def test_leader_does_not_step_down_when_busy_or_after_rare_or_short_delays():
    assert step_downs(every_ms=1000, until_ms=400_000, wall_ms=900, cpu_ms=800) == []
    assert step_downs(every_ms=60_000, until_ms=4_000_000, wall_ms=900, cpu_ms=10) == []
    assert step_downs(every_ms=100, until_ms=400_000, wall_ms=80, cpu_ms=2) == []
