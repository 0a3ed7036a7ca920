"""An index of the cache of a call in CPython, which finds the rows that the call has added.

A rule that steps a population may ask for the length or a range of a table once for each agent. Searching the whole
cache each time would take quadratic time, so the index looks only at the entries that are new since its last use.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from itertools import islice
from typing import Any

from agentworld_core.world.modules.sandbox import Readable

_FEW_KEYS = 32
"""Inserting this many keys one by one is faster than sorting all keys again."""


class CacheIndex:
    """Follows the dicts ``now`` and ``had`` of a ``Reading``. It relies on ``now`` never losing a key."""

    def __init__(self, now: dict[str, Any], had: dict[str, bytes | None], world: Readable):
        self._now, self._had, self._world = now, had, world
        self.log: list[str] = []
        """The keys of the cache. The writer appends a cached key again whenever it replaces the row."""
        self._logged = 0
        self._unknown: list[str] = []  # the sorted keys that were not known to exist in the state
        self._indexed = 0
        self._growths: dict[str, tuple[int, int]] = {}  # the growth and the position in the log, by prefix
        self._counted: dict[str, bool] = {}  # whether each row existed when it was last counted

    def find_added(self, start: str, end: str) -> list[str]:
        """Return the sorted keys of a range that have a value, and are not known to exist in the state."""
        now, had, unknown = self._now, self._had, self._unknown
        keys = [key for key in islice(reversed(now), len(now) - self._indexed) if had.get(key) is None]
        self._indexed = len(now)
        if len(keys) > _FEW_KEYS:
            unknown += keys
            unknown.sort()
        else:
            for key in keys:
                insort(unknown, key)
        in_range = unknown[bisect_left(unknown, start) : bisect_left(unknown, end)]
        return [key for key in in_range if now[key] is not None and had.get(key) is None]

    def count_growth(self, prefix: str) -> int:
        """Return the net number of rows that were added under a table's key prefix."""
        self.log += islice(reversed(self._now), len(self._now) - self._logged)
        self._logged = len(self._now)
        growth, position = self._growths.get(prefix, (0, 0))
        for key in self.log[position:]:
            if not key.startswith(prefix):
                continue
            existed = self._counted[key] if key in self._counted else self._is_stored(key)
            exists = self._counted[key] = self._now[key] is not None
            if exists != existed:
                growth += 1 if exists else -1
        self._growths[prefix] = growth, len(self.log)
        return growth

    def _is_stored(self, key: str) -> bool:
        return (self._had[key] if key in self._had else self._world.read(key.encode())) is not None
