"""Stop connected agents that expect time to pass although they never wait.

On nodes, a loop that acts or reads until a deadline ends, because each request takes time. In process it takes none.
Giving a request a duration would make up a rate of trading that the program has not chosen, so the loop gets an error.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence

from agentworld.chain import MemoryChain
from agentworld.timing.timekeeper import PATIENCE_SECONDS, Timekeeper
from agentworld_client.errors import EndlessWait

MAX_ROUNDS, MAX_ACTIONS = 1000, 10_000
"""Without time passing, an agent may submit in this many calls, and in more while all actions are fewer than this."""

_LONGEST_GAP_SECONDS = 6.0  # between two requests of a loop that polls
_REMEDY = 'wait in the loop, as in `async for _ in me.events(kind="step.beat")` or `await me.wait_until(clock_ms)`'


class BusyLoops:
    """Counts the requests that agents make while a world's time stands still."""

    def __init__(self, chain: MemoryChain, timekeeper: Timekeeper):
        self._chain, self._timekeeper = chain, timekeeper
        self._time_ms, self._actions, self._rounds = -1, 0, Counter[str]()
        self._read: tuple[int, str] | None = None
        self._first_read_at = self._last_read_at = 0.0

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
        """Count a request for data. Raises EndlessWait if agents only poll a world that cannot change."""
        if not self._timekeeper.is_member():
            return
        now, read = asyncio.get_running_loop().time(), (self._chain.state.height, subject)
        if self._read is None or self._read[0] != read[0] or now - self._last_read_at > _LONGEST_GAP_SECONDS:
            self._read, self._first_read_at = read, now
        elif self._read != read:
            return
        self._last_read_at = now
        if now - self._first_read_at < PATIENCE_SECONDS:
            return
        self._read = None
        if self._timekeeper.is_in_charge() and not self._timekeeper.is_anyone_working():
            raise EndlessWait(
                f"the program has polled {subject} for {PATIENCE_SECONDS:.0f} s while the world's clock stood still,"
                " because time passes only when all connected agents wait for the world, and not in asyncio.sleep",
                remedy=_REMEDY,
            )
