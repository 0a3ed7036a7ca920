"""A simulated network that drops, duplicates, corrupts, delays and reorders frames, and can be partitioned."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence

from tests.simulation.history import Frame, Leg, Sent
from tests.simulation.kernel import Kernel
from tests.simulation.scenario import NetworkConditions

SLOWEST_LINK_MS = 150
Deliver = Callable[[str, Frame], str]


UNSIGNED = ("get-votes", "report")
"""Frames that only the transport protects. TLS would detect their damage, so they are never garbled."""


class Net:
    """Delivers frames between named endpoints ("ends").

    A frame is a kind and bytes, so the codec is always exercised.
    """

    def __init__(self, kernel: Kernel, conditions: NetworkConditions):
        self._kernel = kernel
        self._rng = kernel.rng("net")
        self._draw = self._rng.random
        self._ends: dict[str, Deliver] = {}
        self._others: dict[str, list[str]] = {}
        self._cut: set[tuple[str, str]] = set()
        self._clogged: dict[str, int] = {}
        self._extra: dict[tuple[str, str], int] = {}
        self._flushes = 0
        self.set_conditions(conditions)

    def attach(self, end: str, deliver: Deliver) -> None:
        """Add an endpoint.

        ``deliver`` is called with the sender and the frame. It returns a note for the history, such as an error code,
        or "".
        """
        for other in self._ends if self._conditions.uneven else ():
            self._extra[other, end] = self._rng.randrange(SLOWEST_LINK_MS)
            self._extra[end, other] = self._rng.randrange(SLOWEST_LINK_MS)
        self._ends[end] = deliver
        self._others = {one: [other for other in self._ends if other != one] for one in self._ends}

    @property
    def ends(self) -> list[str]:
        """All endpoints, in the order in which they were attached."""
        return list(self._ends)

    def set_conditions(self, conditions: NetworkConditions) -> None:
        """Set the conditions for frames that are sent from now on."""
        self._conditions = conditions
        self._lost = conditions.loss
        self._repeated = self._lost + conditions.repeat
        self._garbled = self._repeated + conditions.garble

    def split(self, groups: Sequence[Sequence[str]]) -> None:
        """Partition the network into groups. An endpoint may be in several groups, and is isolated if it is in none."""
        together = {(one, other) for group in groups for one in group for other in group}
        self.cut(
            ((one, other) for one in self._ends for other in self._others[one] if (one, other) not in together),
            description=" | ".join(" ".join(sorted(group)) for group in groups),
        )

    def cut(self, links: Iterable[tuple[str, str]], *, description: str) -> None:
        """Block exactly these directed links, and open all others."""
        self._cut = set(links)
        self._kernel.note("net", "cut", description)

    def clog(self, end: str, until: int) -> None:
        """Delay all frames to an endpoint until the virtual time ``until``."""
        self._clogged[end] = until
        self._kernel.note("net", "clog", f"what is for {end} waits until {until}")

    def join(self) -> None:
        """Remove all partitions and clogs."""
        if self._cut or self._clogged:
            self._cut = set()
            self._clogged = {}
            self._kernel.note("net", "joins", "")

    def flush(self) -> None:
        """Drop every frame that is in flight."""
        self._flushes += 1

    def broadcast(self, source: str, frame: Frame) -> None:
        """Send a frame to all other endpoints."""
        kernel = self._kernel
        sent = kernel.history.send(kernel.now, source, frame) if kernel.history.full else None
        for end in self._others[source]:
            self._leave(source, end, frame, sent)

    def send(self, source: str, target: str, frame: Frame) -> None:
        """Send a frame to one endpoint."""
        kernel = self._kernel
        self._leave(
            source, target, frame, kernel.history.send(kernel.now, source, frame) if kernel.history.full else None
        )

    def _leave(self, source: str, target: str, frame: Frame, sent: Sent | None) -> None:
        if self._cut and (source, target) in self._cut:
            if sent is not None:
                sent.legs.append(Leg(target, None, "cut off"))
            return
        fate = self._draw()
        if fate < self._lost:
            if sent is not None:
                sent.legs.append(Leg(target, None, "lost"))
            return
        copies = 1
        if fate < self._repeated:
            copies = 2
        elif fate < self._garbled and frame[0] not in UNSIGNED:
            frame = (frame[0], self._garble(frame[1]))
        conditions = self._conditions
        for _ in range(copies):
            low, high = conditions.latency
            if conditions.slow and self._draw() < conditions.slow:
                low, high = high, conditions.slowest
            delay = low + int(self._draw() * (high - low + 1))
            if self._extra:
                delay += self._extra.get((source, target), 0)
            if self._clogged:
                delay = max(delay, self._clogged.get(target, 0) - self._kernel.now)
            leg = None
            if sent is not None:
                leg = Leg(target, self._kernel.now + delay)
                sent.legs.append(leg)
            self._kernel.after(delay, functools.partial(self._arrive, source, target, frame, leg, self._flushes))

    def _arrive(self, source: str, target: str, frame: Frame, leg: Leg | None, flushes: int) -> None:
        fate = self._ends[target](source, frame) if flushes == self._flushes else "lost"
        if leg is not None and fate:
            leg.fate = fate

    def _garble(self, data: bytes) -> bytes:
        place = self._rng.randrange(len(data) + 1)
        if self._draw() < 0.3:
            return data[:place]
        return data[:place] + bytes([self._rng.randrange(256)]) + data[place + 1 :]
