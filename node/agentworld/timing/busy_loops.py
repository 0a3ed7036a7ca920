"""Stop connected agents that expect time to pass although they never wait.

On nodes, a loop that acts or reads until a deadline ends, because each request takes time. In process it takes none.
Giving a request a duration would make up a rate of trading that the program has not chosen, so the loop gets an error.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from agentworld.chain import MemoryChain
from agentworld.timing.tasks import State, Task, survey
from agentworld.timing.timekeeper import PATIENCE_SECONDS, Timekeeper
from agentworld_client.errors import EndlessWait
from agentworld_core.dataclass import dataclass

MAX_ROUNDS, MAX_ACTIONS = 1000, 10_000
"""Without time passing, an agent may submit in this many calls, and in more while all actions are fewer than this."""

MAX_READS = 10_000
"""A task that repeats a request this often is polling, even if it does not sleep."""

_LONGEST_GAP_SECONDS = 6.0  # between two requests of a loop that polls
_REMEDY = 'wait in the loop, as in `async for _ in me.events(kind="step.beat")` or `await me.wait_until(clock_ms)`'


@dataclass
class _Series:
    """The repetitions of one request by one task, at one height."""

    task: Task
    subject: str
    height: int
    first_at: float
    last_at: float
    reads: int = 1
    sleeps: int = 0
    is_probing: bool = False

    def repeat(self, now: float) -> None:
        """Count a request, and look at what the task awaits next."""
        self.reads, self.last_at = self.reads + 1, now
        if not self.is_probing:
            self.is_probing = True
            self.task.get_loop().call_soon(self._probe)

    def _probe(self) -> None:
        self.is_probing = False
        activity = survey([self.task], (), packages=()).get(self.task)
        if activity is not None and activity.state is State.SLEEPING:
            self.sleeps += 1

    def is_polling(self) -> bool:
        """Return whether the task only waits for a change. It may instead ask a model for each of many agents."""
        is_idle = 2 * self.sleeps >= self.reads or self.reads >= MAX_READS
        return is_idle and self.last_at - self.first_at >= PATIENCE_SECONDS


class BusyLoops:
    """Counts the requests that agents make while a world's time stands still."""

    def __init__(self, chain: MemoryChain, timekeeper: Timekeeper):
        self._chain, self._timekeeper = chain, timekeeper
        self._time_ms, self._actions, self._rounds = -1, 0, Counter[str]()
        self._series: _Series | None = None

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_series": None}  # it refers to a task

    def check_actions(self, actors: Sequence[str]) -> None:
        """Count a submission, given the agent of each action. Raises EndlessWait if there were too many."""
        if self._time_ms != self._chain.state.time_ms:
            self._time_ms, self._actions, self._rounds = self._chain.state.time_ms, 0, Counter()
        self._actions += len(actors)
        for actor in dict.fromkeys(actors):
            self._rounds[actor] += 1
            if self._rounds[actor] > MAX_ROUNDS and self._actions > MAX_ACTIONS and self._timekeeper.is_in_charge():
                raise EndlessWait(
                    f"{actor} has acted {self._rounds[actor] - 1:,} times while the world's clock stood still,"
                    " because time passes only when all connected agents wait",
                    remedy=f"{_REMEDY}, or call world.step(ms=...); if the rules need no time, pass beat_ms=0",
                )

    def check_read(self, subject: str) -> None:
        """Count a request for data. Raises EndlessWait if agents only poll a world that cannot change.

        One request is followed at a time, for as long as its task repeats it and no block is committed.
        """
        task = self._timekeeper.find_current_member()
        if task is None:
            return
        now, height, series = task.get_loop().time(), self._chain.state.height, self._series
        if series is None or series.height != height or now - series.last_at > _LONGEST_GAP_SECONDS:
            self._series = _Series(task, subject, height=height, first_at=now, last_at=now)
            return
        if series.task is not task or series.subject != subject:
            return
        series.repeat(now)
        if series.is_polling():
            self._series = None
            if self._timekeeper.is_in_charge() and not self._timekeeper.is_anyone_working():
                raise EndlessWait(
                    f"the program has polled {subject} for {PATIENCE_SECONDS:.0f} s while the world's clock stood"
                    " still, because time passes only when all connected agents wait, and not in asyncio.sleep",
                    remedy=_REMEDY,
                )
