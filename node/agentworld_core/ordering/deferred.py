"""Deferred actions: gossip that a follower has decoded, but not yet verified or added to its mempool.

A follower needs the actions of other gateways only if it becomes the leader. In a busy world nearly all of them are
committed within a second, so admitting them to the mempool is wasted work. The follower therefore holds them here, and
drops the ones that appear in a block. The rest are admitted when the world stops being busy, or when a proposal or a
client needs them.

Nothing here is verified. Verify an entry before reporting it to a client.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.messages import ActionEnvelope

BUSY_ACTIONS = 16
"""A follower starts to postpone verifying gossiped actions after a block or a burst of at least this many.

A quiet world has no CPU time to save.
"""
STALL_MS = 1500
"""A follower stops postponing the verification of gossiped actions after this long without progress.

Progress means that a block is executed or committed. Postponed actions count as pending work, so they start the timeout
against an unresponsive leader as early as verified ones would. This time is well below that timeout, so invalid
gossip is discarded before it can cost a consensus round.
"""
MAX_AGE_MS = 10_000
MAX_ACTIONS = 8192
MAX_BYTES = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class GossipedAction:
    """An unverified action with the peer that sent it, the number of its gossip message, and its arrival time."""

    action: ActionEnvelope
    peer_id: str
    message: int
    since_ms: int


class DeferredActions:
    """Gossiped actions whose verification a follower postpones while the world is busy.

    They are held in arrival order, and are bounded in number, size and age.
    """

    def __init__(self) -> None:
        self._entries: dict[str, GossipedAction] = {}
        self._nonces: set[tuple[str, int]] = set()
        self.bytes = 0
        self._busy_until_ms: int | None = None
        self._may_defer_burst = False

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[ActionEnvelope]:
        return (entry.action for entry in self._entries.values())

    def get(self, action_id: str) -> ActionEnvelope | None:
        """Return the deferred action that claims this id, or None. The action has not been verified."""
        entry = self._entries.get(action_id)
        return None if entry is None else entry.action

    def has_nonce_of(self, action: ActionEnvelope) -> bool:
        """Return whether a deferred action has the same actor and nonce.

        It may be a duplicate or a conflicting action.
        """
        return (action.actor_id, action.nonce) in self._nonces

    def defer(self, entries: Sequence[GossipedAction], now_ms: int) -> Sequence[GossipedAction]:
        """Defer as many of the leading entries as possible, and return the rest, which must be verified now.

        An entry that claims the id or nonce of a different deferred action is not deferred. One of the two may be
        forged, and only verification can tell which.
        """
        if not self._is_busy(now_ms):
            # Agents often act all at once after an idle period. Only one such burst is deferred between two blocks.
            # Otherwise a stream of invalid gossip would look like pending work forever, and cause timeouts.
            if not self._may_defer_burst or self._entries or len(entries) < BUSY_ACTIONS:
                return entries
            self._may_defer_burst = False
            self._busy_until_ms = now_ms + STALL_MS
        for position, entry in enumerate(entries):
            action = entry.action
            encoded, existing = encode(action), self._entries.get(action.action_id)
            if existing is not None and encode(existing.action) == encoded:
                continue
            nonce = action.actor_id, action.nonce
            is_full = len(self._entries) >= MAX_ACTIONS or self.bytes + len(encoded) > MAX_BYTES
            if existing is not None or nonce in self._nonces or is_full:
                return entries[position:]
            self._entries[action.action_id] = entry
            self._nonces.add(nonce)
            self.bytes += len(encoded)
        return ()

    def note_block(self, action_ids: Sequence[str], now_ms: int) -> int:
        """Drop the actions of a committed block, and return how many of them had been deferred.

        The size of the block also determines whether the world counts as busy, and thus whether deferring continues.
        """
        self._busy_until_ms = now_ms + STALL_MS if len(action_ids) >= BUSY_ACTIONS else None
        self._may_defer_burst = True
        return self.remove(action_ids)

    def note_execution(self, now_ms: int) -> None:
        """Keep postponing verification for longer, because the next block is being executed.

        Otherwise a slow execution would look like a stalled world. This has no effect unless the world is busy.
        """
        if self._is_busy(now_ms):
            self._busy_until_ms = now_ms + STALL_MS

    def is_due(self, now_ms: int) -> bool:
        """Return whether the deferred actions must now be verified and added to the mempool.

        That is the case if the world is no longer busy, or the oldest action has reached ``MAX_AGE_MS``.
        """
        oldest = next(iter(self._entries.values()), None)
        return oldest is not None and (not self._is_busy(now_ms) or now_ms - oldest.since_ms >= MAX_AGE_MS)

    def oldest(self, count: int, *, last_message: int) -> list[GossipedAction]:
        """Return about ``count`` of the oldest unverified actions, without removing them.

        Gossip messages are numbered on arrival, and actions from messages after ``last_message`` are left out. The
        result never ends in the middle of a message, so it may exceed ``count``. The actions of a message must be
        verified together, so that none is admitted after an earlier action of its agent was refused.
        """
        entries: list[GossipedAction] = []
        for entry in self._entries.values():
            if entry.message > last_message or (len(entries) >= count and entry.message != entries[-1].message):
                break
            entries.append(entry)
        return entries

    def remove(self, action_ids: Iterable[str]) -> int:
        """Remove the actions with these ids, and return how many of them had been deferred."""
        count = len(self._entries)
        if not count:
            return 0
        for action_id in action_ids:
            entry = self._entries.pop(action_id, None)
            if entry is not None:
                self._nonces.remove((entry.action.actor_id, entry.action.nonce))
                self.bytes -= len(encode(entry.action))
        return count - len(self._entries)

    def clear(self) -> None:
        """Remove all deferred actions."""
        self.remove(list(self._entries))

    def _is_busy(self, now_ms: int) -> bool:
        return self._busy_until_ms is not None and now_ms < self._busy_until_ms
