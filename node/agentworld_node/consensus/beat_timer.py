"""Timer of a validator for the next beat of the world."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from agentworld_client.util.clock import monotonic_ms, world_ms
from agentworld_core.ledger.assembly import time_before_beat
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.omissions import BEAT_RETRY_MS
from agentworld_core.world.modules.module_table import last_beat
from agentworld_core.world.state import BeatRecord
from agentworld_node.time_control import HeldTime


class BeatTimer:
    """Says when time alone makes the next block.

    It waits by how long it is from the last block to the beat, and not until a time of day. So validators whose clocks
    differ agree when a beat is due, and a clock that is set back does not stop the time of the world.
    """

    def __init__(self, held: HeldTime | None = None) -> None:
        self.due_ms = 0
        """Time of the beat that the next block is to have; 0 while none is due."""
        self._held = held or HeldTime()
        self._held.on_change = self._hold_changed
        self._timer: asyncio.TimerHandle | None = None
        self._last: BeatRecord | None = None
        self._at_ms = 0  # by the monotonic clock
        self._retry_at_ms: int | None = None  # by the monotonic clock, while the beat is postponed
        self._on_due: Callable[[], None] = lambda: None

    @property
    def is_postponed(self) -> bool:
        """Whether a proposer has postponed the next beat."""
        return self._retry_at_ms is not None

    def postpone(self) -> None:
        """Stop waiting for the next beat until it is tried again. Until then, new blocks get a time before the beat."""
        if self._last is not None:
            self._retry_at_ms = monotonic_ms() + BEAT_RETRY_MS
            self._set()
            self._on_due()

    def start(self, chain: ChainState, on_due: Callable[[], None], *, passed_ms: int = 0) -> None:
        """Waits for the beat after the newest block, which is ``passed_ms`` old, if a module asks for beats."""
        before, last, speed = self._last, last_beat(chain.tree), self._held.now.speed
        if last is not None:
            at_ms = monotonic_ms() + max(last.due_ms - chain.time_ms - passed_ms, 0) // speed
            if last == before:  # blocks that are ahead of the clock all have one time, and must not put the beat off
                at_ms = min(at_ms, self._at_ms)
            elif before is not None and speed > 1:  # the time that its block took is part of a beat
                at_ms = min(at_ms, max(self._at_ms + last.every_ms // speed, monotonic_ms()))
            self._at_ms = at_ms
        if last != before:
            self._retry_at_ms = None
        self._last, self._on_due = last, on_due
        self._set()

    def block_ms(self, chain: ChainState) -> int:
        """Returns the time of a block that is made now: in a pause it moves by the beats of steps alone."""
        time_ms = max(chain.time_ms if self._held.now.paused else world_ms(chain), self.due_ms)
        return time_before_beat(chain, time_ms) if self.is_postponed and not self.due_ms else time_ms

    @property
    def accepted_ms(self) -> int:
        """Time up to which a block may be ahead of the clock for its beat; nodes of one machine trust each other's."""
        return self._last.due_ms if self._held.is_local and self._last is not None else self.due_ms

    def _hold_changed(self) -> None:
        if self._last is not None:
            self._at_ms = min(self._at_ms, monotonic_ms() + self._last.every_ms // self._held.now.speed)
            self._set()
            self._on_due()

    def _set(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.due_ms, self._timer, last, hold = 0, None, self._last, self._held.now
        if last is not None and (not hold.paused or last.beat < hold.beat):
            at_ms = max(hold.open_ms if hold.paused else self._at_ms, self._retry_at_ms or 0)
            seconds = max(at_ms - monotonic_ms(), 0) / 1000
            self._timer = asyncio.get_running_loop().call_later(seconds, self._fire, last.due_ms)

    def _fire(self, due_ms: int) -> None:
        if not self._held.look():
            self.due_ms = due_ms
            self._on_due()
