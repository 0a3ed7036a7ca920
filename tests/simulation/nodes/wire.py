"""One direction of a simulated connection with a limited rate.

Like the real transport, it splits messages into frames. Consensus messages, requests and other gossip take turns. Among
each of these, the shortest message goes first, but the messages of one topic keep their order.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass

FRAME_BYTES = 4096
OVERHEAD_BYTES = 100
"""The headers of a message, from IP to the topic."""
CONSENSUS, REQUESTS, GOSSIP = range(3)
TURNS = ((CONSENSUS, REQUESTS, GOSSIP), (REQUESTS, CONSENSUS, GOSSIP)) * 2 + ((GOSSIP, CONSENSUS, REQUESTS),)


@dataclass(eq=False)
class Transfer:
    """A message on a wire. ``topic`` is empty for a request or a response."""

    topic: str
    payload: bytes
    deliver: Callable[[], None]
    on_progress: Callable[[], None]
    sent: int = 0

    @property
    def remaining(self) -> int:
        return len(self.payload) + OVERHEAD_BYTES - self.sent

    @property
    def queue(self) -> int:
        if not self.topic:
            return REQUESTS
        return CONSENSUS if "consensus." in self.topic else GOSSIP


class Wire:
    """The messages that have not arrived yet, and the order of their frames."""

    def __init__(self) -> None:
        self.is_sending = False
        self.last_arrival = 0.0
        self.undelivered: list[Transfer] = []
        self.partly_received: set[Transfer] = set()
        self._turns = itertools.cycle(TURNS)
        self._oldest_first = itertools.cycle((False, False, False, True))

    def carries(self, topic: str, payload: bytes) -> bool:
        """Return whether an identical gossip message has not arrived yet."""
        return bool(topic) and any(other.topic == topic and other.payload == payload for other in self.undelivered)

    def next_frame(self) -> tuple[Transfer, int] | None:
        """Take the next frame, and return its message and its size. Return None if everything is sent."""
        heads: dict[object, Transfer] = {}
        for transfer in self.undelivered:
            if transfer.remaining:
                heads.setdefault(transfer.topic or transfer, transfer)
        if not heads:
            return None
        by_queue = ([head for head in heads.values() if head.queue == queue] for queue in next(self._turns))
        ready = next(filter(None, by_queue))
        transfer = ready[0] if next(self._oldest_first) else min(ready, key=lambda head: head.remaining)
        size = min(transfer.remaining, FRAME_BYTES)
        transfer.sent += size
        return transfer, size
