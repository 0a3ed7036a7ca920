"""The validator's timer for the beat, the periodic timer event that modules can subscribe to."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from agentworld_core.ledger.assembly import time_before_beat
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.omissions import BEAT_RETRY_MS
from agentworld_core.world.modules.module_table import last_beat
from agentworld_core.world.state import BeatRecord
from agentworld_node.time_control import TimeControl
from agentworld_util.clock import monotonic_ms, world_ms


class BeatTimer:
    """Signals when the next beat (periodic timer event) is due, so that a block is built even without actions.

    The timer measures the interval from the last block to the beat on the monotonic clock, rather than waiting for a
    wall-clock time. Validators whose clocks differ therefore agree on when a beat is due, and setting a clock back does
    not stop the world's time. In a local world, the timer also follows the time control (pause, step and speed).
    """

    def __init__(self, time_control: TimeControl | None = None) -> None:
        self.due_ms = 0
        """The world time of the timer event (beat) that is due now, or 0 if none is due.

        The next block must have at least this timestamp.
        """
        self._time_control = time_control or TimeControl()
        self._time_control.on_change = self._on_time_control_change
        self._timer: asyncio.TimerHandle | None = None
        self._last_beat: BeatRecord | None = None
        self._fire_at_ms = 0  # when the next beat is due, on the monotonic clock
        self._retry_at_ms: int | None = None  # when to retry a postponed beat, on the monotonic clock
        self._on_due: Callable[[], None] = lambda: None

    @property
    def is_postponed(self) -> bool:
        """Whether the next timer event (beat) is postponed because a proposer could not execute it."""
        return self._retry_at_ms is not None

    def postpone(self) -> None:
        """Delay the next timer event (beat) by ``BEAT_RETRY_MS``, because a proposer could not execute it.

        Until the retry, new blocks get a timestamp before the beat, so that they do not trigger it.
        """
        if self._last_beat is not None:
            self._retry_at_ms = monotonic_ms() + BEAT_RETRY_MS
            self._reschedule()
            self._on_due()

    def start(self, chain: ChainState, on_due: Callable[[], None], *, passed_ms: int = 0) -> None:
        """Schedule the timer event (beat) that follows the newest block, unless no module subscribes to beats.

        ``on_due`` is called when the beat becomes due or its schedule changes. ``passed_ms`` is the age of the newest
        block.
        """
        previous = self._last_beat
        beat = last_beat(chain.tree)
        speed = self._time_control.state.speed
        if beat is not None:
            fire_at_ms = monotonic_ms() + max(beat.due_ms - chain.time_ms - passed_ms, 0) // speed
            if beat == previous:
                # This is still the same beat. While the world's time is ahead of the clock, all blocks have the same
                # timestamp, and restarting the interval at each of them could delay the beat forever.
                fire_at_ms = min(fire_at_ms, self._fire_at_ms)
            elif previous is not None and speed > 1:
                # At increased speed, measure from the previous beat, so that the time spent on its block counts toward
                # the interval.
                fire_at_ms = min(fire_at_ms, max(self._fire_at_ms + beat.every_ms // speed, monotonic_ms()))
            self._fire_at_ms = fire_at_ms
        if beat != previous:
            self._retry_at_ms = None
        self._last_beat, self._on_due = beat, on_due
        self._reschedule()

    def block_timestamp_ms(self, chain: ChainState) -> int:
        """Return the timestamp in milliseconds for a block that is built now.

        This is normally the current world time. If a timer event (beat) is due, the timestamp is at least the beat's
        time, so that the block triggers it. If the beat is postponed, the timestamp stays before it.

        In a paused world, time advances only through the beats that the user requests by single-stepping.
        """
        now_ms = chain.time_ms if self._time_control.state.paused else world_ms(chain)
        time_ms = max(now_ms, self.due_ms)
        if self.is_postponed and not self.due_ms:
            return time_before_beat(chain, time_ms)
        return time_ms

    @property
    def max_accepted_ms(self) -> int:
        """The timestamp up to which a proposed block is accepted even if it is far ahead of this node's clock.

        This is the time of the timer event (beat) that is due on this node, or 0 if none is due. The nodes of a local
        world share one machine and trust each other's timers, so they accept the next beat even before it is due.
        """
        if self._time_control.is_enabled and self._last_beat is not None:
            return self._last_beat.due_ms
        return self.due_ms

    def _on_time_control_change(self) -> None:
        """Reschedule the beat after the world has been paused, resumed or stepped, or its speed has changed."""
        if self._last_beat is not None:
            interval_ms = self._last_beat.every_ms // self._time_control.state.speed
            self._fire_at_ms = min(self._fire_at_ms, monotonic_ms() + interval_ms)
            self._reschedule()
            self._on_due()

    def _reschedule(self) -> None:
        """Restart the timer for the next timer event (beat), and mark no beat as due until it fires.

        In a paused world, the timer runs only if the user has requested that beat by single-stepping.
        """
        if self._timer is not None:
            self._timer.cancel()
        self.due_ms = 0
        self._timer = None
        beat, control = self._last_beat, self._time_control.state
        if beat is not None and (not control.paused or beat.beat < control.beat):
            scheduled_ms = control.open_ms if control.paused else self._fire_at_ms
            fire_at_ms = max(scheduled_ms, self._retry_at_ms or 0)
            seconds = max(fire_at_ms - monotonic_ms(), 0) / 1000
            self._timer = asyncio.get_running_loop().call_later(seconds, self._fire, beat.due_ms)

    def _fire(self, due_ms: int) -> None:
        # If the time control has just changed, its callback has already rescheduled the timer.
        if not self._time_control.reload():
            self.due_ms = due_ms
            self._on_due()
