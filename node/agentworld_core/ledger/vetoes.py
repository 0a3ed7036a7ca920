"""Vetoes, which keep an action that was set aside out of the ledger until its sender submits it again.

A validator that has missed the notices still has the action, and would propose it. The other validators therefore
prevote no new block that has an action which they have announced. A gateway repeats an action only while its sender is
still waiting, or after a new submission. A veto thus ends when the action arrives again.

Times are milliseconds of a monotonic clock.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from agentworld_core.bounded_dict import BoundedDict

MAX_VETOES = 8192
RESEND_WAIT_MS = 20_000
"""A gateway repeats a pending action within this time. Afterwards, a copy that is still vetoed has no gateway."""
KEEP_MS = 3_600_000
"""The time after which a veto is forgotten. The copies in other mempools have expired long before, by default."""


class Vetoes:
    """The vetoed actions. A veto is *firm* at first, because a gateway may be about to report the action as dropped."""

    def __init__(self) -> None:
        self._firm_until_ms: BoundedDict[str, int] = BoundedDict(max_size=MAX_VETOES)

    def __len__(self) -> int:
        return len(self._firm_until_ms)

    def __contains__(self, action_id: str) -> bool:
        return action_id in self._firm_until_ms

    def __iter__(self) -> Iterator[str]:
        return iter(self._firm_until_ms)

    def add(self, action_id: str, *, firm_until_ms: int) -> None:
        """Veto an action, or extend the time for which its veto is firm."""
        self._firm_until_ms[action_id] = max(firm_until_ms, self._firm_until_ms.pop(action_id, firm_until_ms))

    def is_firm(self, now_ms: int, action_id: str) -> bool:
        """Return whether the action would stay vetoed even if it arrived again now."""
        return now_ms < self._firm_until_ms.get(action_id, now_ms)

    def is_abandoned(self, now_ms: int, action_id: str) -> bool:
        """Return whether no gateway has repeated a vetoed action, although there was time for it."""
        return now_ms >= self._firm_until_ms[action_id] + RESEND_WAIT_MS

    def note_resent(self, now_ms: int, action_ids: Iterable[str]) -> bool:
        """End the vetoes of the actions that have arrived again, unless they are firm. Return whether one has ended."""
        count = len(self)
        for action_id in action_ids:
            if action_id in self._firm_until_ms and not self.is_firm(now_ms, action_id):
                del self._firm_until_ms[action_id]
        return len(self) < count

    def expire(self, now_ms: int) -> None:
        """Forget the oldest vetoes."""
        while self and next(iter(self._firm_until_ms.values())) + KEEP_MS <= now_ms:
            self._firm_until_ms.popitem(last=False)
