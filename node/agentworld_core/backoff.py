"""Exponential backoff: retry delays that double after each failure, up to a maximum.

This module only computes delays, in whichever unit the caller uses. The caller sleeps, and adds jitter if needed.
"""

from __future__ import annotations

# A failure count can grow without limit, and a large power of two would overflow a float.
_MAX_DOUBLINGS = 32


def backoff_delay[Number: (int, float)](failures: int, *, initial: Number, maximum: Number) -> Number:
    """Return the delay after a number of consecutive failures, which must be at least 1.

    The delay is ``initial`` after the first failure and doubles with each further one. It never exceeds ``maximum``.
    """
    return min(initial * (1 << min(failures - 1, _MAX_DOUBLINGS)), maximum)


class Backoff:
    """The delay of one retry loop. The loop waits for ``delay``, and then calls ``increase``.

    The caller may raise ``delay``, for example to honor a Retry-After header. Doubling continues from that value.
    Callers that count failures anyway can use ``backoff_delay`` instead.
    """

    def __init__(self, *, initial: float, maximum: float):
        self._initial = initial
        self._maximum = maximum
        self.delay = initial

    def increase(self) -> None:
        """Double the delay, up to the maximum."""
        self.delay = min(2 * self.delay, self._maximum)

    def reset(self) -> None:
        """Return to the initial delay, typically after a success."""
        self.delay = self._initial
