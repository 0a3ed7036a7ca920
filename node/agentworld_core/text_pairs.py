"""Shorten texts for display, without dividing a hash or hiding the difference between two texts."""

from __future__ import annotations

import re
from collections.abc import Sequence

_CONTEXT_LENGTH = 12
_MAX_NAME_LENGTH = 256
_WORD = re.compile(r"[A-Za-z0-9_:./=+#%?&@~-]{16,}")


def shorten_pair(one: str, other: str, *, limit: int) -> tuple[str, str]:
    """Shorten two texts to about ``limit`` characters each, and keep the first place at which they differ."""
    common = count_common(one, other)
    if one != other and max(len(one), len(other)) > limit and common > limit - _CONTEXT_LENGTH:
        cut = common - _CONTEXT_LENGTH
        start = min(_name_around(text, cut)[0] for text in (one, other))
        one, other = (f"…{text[start:]}" if start else text for text in (one, other))
        limit += cut - start
    one, other = (text if len(text) <= limit else cut_after(text, limit - 1) for text in (one, other))
    return one, other


def cut_after(text: str, length: int) -> str:
    """Replace the text after ``length`` characters with an ellipsis. A hash, key or link at the cut stays whole."""
    end = _name_around(text, length)[1]
    return text if end >= len(text) else f"{text[:end]}…"


def _name_around(text: str, cut: int) -> tuple[int, int]:
    """Return the span of the hash, key or link that a cut would divide, or else the empty span at the cut.

    These are recognized as long words with a digit or a slash.
    """
    for word in _WORD.finditer(text, max(0, cut - _MAX_NAME_LENGTH - 1), cut + _MAX_NAME_LENGTH + 1):
        if word.start() < cut < word.end() and len(word[0]) <= _MAX_NAME_LENGTH and re.search("[0-9/]", word[0]):
            return word.span()
    return cut, cut


def count_common(one: Sequence[str], other: Sequence[str]) -> int:
    """Return the length of the common start of two sequences."""
    differing = (index for index, (first, second) in enumerate(zip(one, other, strict=False)) if first != second)
    return next(differing, min(len(one), len(other)))
