"""The discrete-event scheduler. It runs on virtual time, and the seed is its only source of randomness."""

from __future__ import annotations

import hashlib
import heapq
import random
from collections.abc import Callable

from tests.simulation.history import History, Mark

MAX_EVENTS = 1_000_000


class Violation(AssertionError):
    """An invariant was violated."""

    def __init__(self, invariant: str, message: str):
        super().__init__(f"{invariant}: {message}")
        self.invariant = invariant
        self.message = message


class Kernel:
    """An event queue ordered by virtual milliseconds. Simultaneous events run in an order drawn from the seed."""

    def __init__(self, seed: int, history: History):
        self.seed = seed
        self.history = history
        self.now = 0
        self.events = 0
        self.progress = 0
        self._heap: list[tuple[int, float, int, Callable[[], object]]] = []
        self._count = 0
        self._draw = self.rng("order").random
        self._digest = hashlib.sha256()
        self.reached: dict[str, int] = {}

    def rng(self, purpose: str) -> random.Random:
        """Return an independent random stream, so that an extra draw for one purpose does not affect the others."""
        return random.Random(f"{self.seed}/{purpose}")

    def after(self, delay: int, action: Callable[[], object]) -> None:
        """Schedule ``action`` to run in ``delay`` virtual milliseconds."""
        self._count += 1
        heapq.heappush(self._heap, (self.now + max(delay, 0), self._draw(), self._count, action))

    def note(self, lane: str, kind: str, text: str, *, height: int = 0) -> None:
        """Record an event in the history and the fingerprint."""
        self._digest.update(f"{self.now} {lane} {kind} {text}\n".encode())
        self.history.add(Mark(self.now, lane, kind, text, height))

    def reach(self, name: str) -> None:
        """Count that a rare state was reached, so that tests can check the simulator's coverage."""
        self.reached[name] = self.reached.get(name, 0) + 1

    def run(self, until: int, *, done: Callable[[], bool] = lambda: False) -> bool:
        """Run events until the virtual time ``until``, and return whether ``done`` holds.

        ``done`` is also checked whenever ``progress`` changes, and ends the run early.
        """
        heap, pop, seen = self._heap, heapq.heappop, self.progress
        if done():
            return True
        while heap and heap[0][0] <= until:
            self.now, _, _, action = pop(heap)
            self.events += 1
            if self.events > MAX_EVENTS:
                raise Violation("BUSY", f"{MAX_EVENTS} events and still at {self.now} ms")
            action()
            if seen != self.progress:
                seen = self.progress
                if done():
                    return True
        self.now = until
        return done()

    @property
    def digest(self) -> str:
        """A fingerprint of all recorded events, followed by the number of events that were run."""
        return f"{self._digest.hexdigest()[:32]}/{self.events}"
