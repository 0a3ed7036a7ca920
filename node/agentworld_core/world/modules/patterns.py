"""Matching of kind patterns and glob patterns, without a Python loop over all patterns or all characters."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache


class KindIndex[T]:
    """Values indexed by kind patterns: ``lake.fish``, ``lake.*`` or ``*``.

    A lookup costs one dictionary access for each distinct prefix length, however many patterns there are.
    """

    __slots__ = ("_by_kind", "_by_prefix", "_prefix_lengths")

    def __init__(self, entries: Iterable[tuple[str, T]]):
        self._by_kind: dict[str, list[T]] = {}
        self._by_prefix: dict[str, list[T]] = {}
        for pattern, value in entries:
            index = self._by_prefix if pattern.endswith("*") else self._by_kind
            index.setdefault(pattern.removesuffix("*"), []).append(value)
        self._prefix_lengths = sorted({len(prefix) for prefix in self._by_prefix})

    def find(self, kind: str, *, include_catch_all: bool = True) -> list[T]:
        """Return the value of each pattern that matches a kind; the catch-all is the pattern ``*``."""
        values = [*self._by_kind.get(kind, ())]
        for length in self._prefix_lengths:
            if length > len(kind):
                break
            if length or include_catch_all:
                values += self._by_prefix.get(kind[:length], ())
        return values


def glob_matches(pattern: str, text: str) -> bool:
    """Return whether the whole text matches a pattern in which ``*`` stands for any characters and ``?`` for one.

    The parts between the stars have fixed lengths, so the leftmost match of each part is always the best one. Nothing
    is tried twice, and the cost is at most ``len(pattern) * len(text)`` character comparisons.
    """
    first, *others = _compile_glob(pattern)
    if not others:
        return first.fullmatch(text) is not None
    *middle, last = others
    match = first.match(text)
    for part in middle:
        if match is None:
            break
        match = part.search(text, match.end())
    last_start = len(text) - len(pattern.rpartition("*")[2])
    return match is not None and match.end() <= last_start and last.match(text, last_start) is not None


@lru_cache(maxsize=64 * 512)  # the most rules that the active modules can have
def _compile_glob(pattern: str) -> tuple[re.Pattern[str], ...]:
    """Compile each part between the stars. The expressions have no repetition, so they cannot backtrack."""
    expressions = [".".join(map(re.escape, part.split("?"))) for part in pattern.split("*")]
    return tuple([re.compile(expression, re.DOTALL) for expression in expressions])
