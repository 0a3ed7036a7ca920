"""A proposer's measurements across blocks: the work of actions, how many to try next, and whether it is too slow."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from agentworld_core.ledger.assembly import Assembly, Failure
from agentworld_core.ledger.block import Execution
from agentworld_core.ledger.deadline import TARGET_MS, TIMEOUT_MS
from agentworld_core.messages import ActionEnvelope
from agentworld_core.ordering.work_shares import WORK_PER_MS
from agentworld_core.world.modules.sandbox import SandboxFault

FUEL_PERCENT = 95
"""The proposer sizes blocks to use this share of a block's fuel (its WebAssembly execution budget).

The rest absorbs differences between actions.
"""
MIN_FUEL_SAMPLE = 16
"""Without a backlog, the fuel of a block with fewer actions is ignored, because they may not be typical."""
EVENT_WORK = 10_000
"""The work of encoding, hashing and storing an event, in fuel. The kernel charges none for it."""


def measure_work(execution: Execution) -> list[int]:
    """Return the work in fuel of each action of a block. The list is empty in a world without modules."""
    executed = zip(execution.action_fuel, execution.receipts, strict=False)
    return [fuel + EVENT_WORK * receipt.event_count for fuel, receipt in executed]


def measure_lost_work(assembly: Assembly) -> list[tuple[ActionEnvelope, int]]:
    """Return the actions that the proposer has left out of a block after a timeout, each with its work in fuel."""
    timed_out = [failure.action for failure in assembly.failures if failure.timed_out]
    return [(action, TIMEOUT_MS * WORK_PER_MS) for action in timed_out if action is not None]


class BlockSizer:
    """Estimates how many actions the proposer should try to execute in its next block.

    If the execution exceeds a limit, the proposer must repeat it with fewer actions. Without an estimate, a busy
    proposer would execute every block twice.

    Time and fuel (the WebAssembly execution budget) are measured in each block. The limits on a block's module calls
    and bytes are rarely reached, so the sizer adapts to them only after a block has exceeded one.
    """

    def __init__(self) -> None:
        self._limit_by_time: int | None = None
        self._limit_by_fuel: int | None = None
        self._limit_by_cost: int | None = None
        self._overflowed_at = 0

    @property
    def limit(self) -> int | None:
        """The number of actions to try in the next block, or None for no limit."""
        return min(filter(None, (self._limit_by_time, self._limit_by_fuel, self._limit_by_cost)), default=None)

    def record(self, assembly: Assembly, *, waiting: int) -> None:
        """Update the estimate from a block that was just built.

        ``waiting`` is the number of actions that were ready.
        """
        count = len(assembly.batch.actions)
        if not count:
            return
        took_all = count >= waiting
        if took_all and assembly.actions_ms <= TARGET_MS // 2:
            # The time of a small block is mostly overhead, and would give an estimate that is far too low. An older
            # estimate is dropped, because the load of the machine changes.
            self._limit_by_time = None
        else:
            self._limit_by_time = max(1, count * TARGET_MS // max(assembly.actions_ms, 1))
        # The estimate of the fuel outlasts a backlog. Otherwise the first block of every burst would be executed twice.
        if not took_all or count >= MIN_FUEL_SAMPLE:
            capacity = assembly.execution.action_capacity
            self._limit_by_fuel = None if capacity is None else max(1, capacity * FUEL_PERCENT // 100)
        if assembly.overflowed:
            self._overflowed_at = count + 1
            self._limit_by_cost = max(1, count * 3 // 4)
        elif took_all:
            self._limit_by_cost = None
        elif self._limit_by_cost is not None and count >= self._limit_by_cost:
            # Grow slowly near the size that overflowed, and double once the actions have clearly become cheaper.
            if count >= 2 * self._overflowed_at:
                self._limit_by_cost += count
            else:
                self._limit_by_cost += count // 16 + 1


SLOW_BUILD_MS = 300
MIN_CPU_PERCENT = 20
"""Building a block counts as starved of CPU if the process got less than this share of one core.

Builds shorter than ``SLOW_BUILD_MS`` never count.
"""
# A leader steps down after this many slow builds within SLOW_WINDOW_MS, if they span at least SLOW_FOR_MS.
SLOW_BUILDS = 5
SLOW_FOR_MS = 20_000
SLOW_WINDOW_MS = 120_000
STEP_DOWN_INTERVAL_MS = 300_000
"""A node steps down at most this often. If all validators are equally slow, a change of leader only costs time."""


def is_starved(*, wall_ms: int, cpu_ms: int) -> bool:
    """Return whether work took long (``wall_ms``) while the process got only a small share of CPU time (``cpu_ms``)."""
    return wall_ms >= SLOW_BUILD_MS and cpu_ms * 100 < wall_ms * MIN_CPU_PERCENT


class SlowLeaderDetector:
    """Decides when the leader should hand over its lease, because another validator may build blocks faster.

    The leader steps down after repeated slow builds. A build counts as slow if an action or timer event could not be
    executed, or if the process was starved of CPU. A long build alone does not count: expensive actions take as long on
    every validator.

    If its WebAssembly sandbox is faulty, the leader steps down immediately. It would otherwise keep delaying actions
    that other validators can execute.
    """

    def __init__(self) -> None:
        self._slow_at_ms: deque[int] = deque()
        self._stepped_down_at_ms: int | None = None

    def should_step_down(self, now_ms: int, *, wall_ms: int, cpu_ms: int, failures: Sequence[Failure]) -> bool:
        """Record a finished block build, and return whether the leader should give up its lease now."""
        if not (failures or is_starved(wall_ms=wall_ms, cpu_ms=cpu_ms)):
            return False
        slow_at_ms = self._slow_at_ms
        slow_at_ms.append(now_ms)
        while slow_at_ms[0] < now_ms - SLOW_WINDOW_MS:
            slow_at_ms.popleft()
        is_persistent = len(slow_at_ms) >= SLOW_BUILDS and now_ms - slow_at_ms[0] >= SLOW_FOR_MS
        if not (is_persistent or any(isinstance(failure.error, SandboxFault) for failure in failures)):
            return False
        if self._stepped_down_at_ms is not None and now_ms < self._stepped_down_at_ms + STEP_DOWN_INTERVAL_MS:
            return False
        self._stepped_down_at_ms = now_ms
        return True
