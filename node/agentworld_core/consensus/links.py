"""Adapt consensus to the links between the validators: the timeouts to their delay, and the blocks to their speed.

All of this is local to one node, and affects only when it gives up a round and how much it proposes. It never affects
whether a block is valid.
"""

from __future__ import annotations

from collections.abc import Mapping

from agentworld_core.membership.directory import quorum_weight
from agentworld_core.messages import Directory

MAX_ROUND_TRIP_MS = 5000
"""Longer round trips do not extend a timeout further. A faulty proposer can delay its answers to pings at will."""


def value_of_quorum(directory: Directory, values: Mapping[str, int]) -> int:
    """Return the lowest value that the members of some quorum do not exceed, such as the round trip to a quorum.

    Faulty members cannot raise the result while the others form a quorum. If the members in ``values`` form none, this
    returns their highest value.
    """
    ranked = sorted(
        (values[member.member_id], member.weight) for member in directory.members if member.member_id in values
    )
    missing_weight, result = quorum_weight(directory), 0
    for value, weight in ranked:
        if missing_weight <= 0:
            break
        missing_weight, result = missing_weight - weight, value
    return result


SHORTEST_LIFETIME_MS = 60_000
SMALL_PREVIEW_ACTIONS = 128
"""A preview with at most this many action ids fits into the first packets that TCP sends without waiting."""


class PreviewGate:
    """Decides whether a block preview saves more time than it costs.

    A preview saves one execution of the block. A large one delays the proposal behind it by about a round trip, because
    TCP starts slowly after each pause. Only the shortest recent round trip counts, as a busy CPU lengthens the rest.
    """

    def __init__(self) -> None:
        self._round_trip_ms = self._expires_ms = 0

    def note_round_trip(self, now_ms: int, round_trip_ms: int) -> None:
        """Record the current round trip to a quorum."""
        if round_trip_ms <= self._round_trip_ms or now_ms >= self._expires_ms:
            self._round_trip_ms, self._expires_ms = round_trip_ms, now_ms + SHORTEST_LIFETIME_MS

    def pays_off(self, action_count: int, *, execution_ms: int) -> bool:
        """Return whether to send the preview of a block that is expected to execute for ``execution_ms``."""
        return action_count <= SMALL_PREVIEW_ACTIONS or execution_ms >= self._round_trip_ms


TARGET_MS = 3000
"""On congested links, a proposer sizes its blocks so that they are decided within this time."""
MIN_BLOCK_BYTES = 32 * 1024
"""Smaller blocks would spend more of a link on votes and round trips than on actions."""
LIMIT_LIFETIME_MS = 60_000
"""A limit that no block has confirmed for this long is dropped, because the links may have recovered."""


class TransferSizer:
    """Limits the bytes of a proposer's blocks while the links to a quorum cannot deliver them in time.

    A block shrinks the limit only if it was slow and the links were congested meanwhile. Smaller blocks would not help
    against an absent validator, a long round trip or a slow CPU. Each quick block that fills the limit doubles it.
    """

    def __init__(self, *, max_bytes: int):
        self._max_bytes = max_bytes
        self._limit = max_bytes
        self._expires_ms = 0
        self._proposed: tuple[int, int] | None = None  # the time and size of the undecided proposal
        self._was_congested = False

    def limit(self, now_ms: int) -> int:
        """Return the greatest size of the next proposal in bytes."""
        return self._limit if now_ms < self._expires_ms else self._max_bytes

    def is_limited(self, now_ms: int) -> bool:
        """Return whether the links are known to be too slow for blocks of the full size."""
        return self.limit(now_ms) < self._max_bytes

    def note_proposed(self, now_ms: int, size: int) -> None:
        """Record that this node has sent a proposal of ``size`` bytes."""
        self._proposed, self._was_congested = (now_ms, size), False

    def note_congestion(self) -> None:
        """Record that data is piling up on the links to a quorum."""
        self._was_congested = True

    def note_finished(self, now_ms: int) -> None:
        """Update the limit from this node's last proposal, because its height is decided or its round has failed."""
        if self._proposed is None:
            return
        (proposed_ms, size), self._proposed = self._proposed, None
        took_ms, limit = now_ms - proposed_ms, self.limit(now_ms)
        if self._was_congested and took_ms > TARGET_MS:
            limit = max(MIN_BLOCK_BYTES, min(limit, size * TARGET_MS // took_ms))
        elif 2 * size < limit:
            return  # a small block says nothing about the limit
        elif not self._was_congested or 2 * took_ms < TARGET_MS:
            limit = min(2 * limit, self._max_bytes)
        self._limit, self._expires_ms = limit, now_ms + LIMIT_LIFETIME_MS
