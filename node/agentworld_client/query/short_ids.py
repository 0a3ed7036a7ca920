"""Parse IDs and hashes as people paste them, and define the errors of a lookup by their first digits."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from agentworld_client.source import NOT_INDEXED
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.ids import HASH_LENGTH

MIN_DIGITS = 8
MAX_CANDIDATES = 5
ELLIPSIS = "..."
"""Marks a shortened hash that would otherwise be read as a height. One hash in 43 has no letter in 8 digits."""

_DIGITS = re.compile(rf"[0-9a-f]{{{MIN_DIGITS},{HASH_LENGTH}}}")
_HEIGHT = re.compile(r"[0-9]{1,19}|[0-9]{1,3}(,[0-9]{3}){1,5}")
_PUNCTUATION = " \t\r\n\"'`\u2018\u2019\u201c\u201d#,;:.…()[]<>"


class AmbiguousId(InvalidField):
    """Several IDs start with the given digits. ``candidates`` has some of them."""

    def __init__(self, digits: str, candidates: Collection[str], *, field: str):
        self.candidates = sorted(candidates)[:MAX_CANDIDATES]
        remedy = f"give more digits, as in {' or '.join(self.candidates)}"
        super().__init__("is the start of several IDs", field=field, value=digits, remedy=remedy, reason="ambiguous")

    def as_dict(self) -> dict[str, object]:
        """Return the error with its ``candidates``."""
        return super().as_dict() | {"candidates": self.candidates}


class NotIndexed(NotFound):
    """An ID is not in the index of a source, which does not cover the blocks before ``first_height``."""

    def __init__(self, message: str, *, first_height: int, field: str, value: object, remedy: str | None = None):
        message = f"{message}, but the blocks before height {first_height} may not have been searched"
        super().__init__(message, field=field, value=value, remedy=remedy, reason=NOT_INDEXED)
        self.first_height = first_height

    def as_dict(self) -> dict[str, object]:
        """Return the error with its ``first_height``."""
        return super().as_dict() | {"first_height": self.first_height}


def clean_id(text: str) -> str:
    """Return a pasted ID in lower case, without quotes, an ellipsis or other punctuation around it."""
    return text.strip(_PUNCTUATION).lower().removeprefix("0x")


def is_id_prefix(text: str) -> bool:
    """Return whether a text is a full ID or hash, or enough of its first digits for a lookup."""
    return _DIGITS.fullmatch(text) is not None


def parse_id(text: str, *, field: str) -> str:
    """Return the digits of a pasted ID or hash, which may be shortened. Raises InvalidField for any other text."""
    digits = clean_id(text)
    if not is_id_prefix(digits):
        remedy = f"give its {HASH_LENGTH} hex digits, or at least the first {MIN_DIGITS}"
        raise InvalidField("is not an ID or a hash", field=field, value=text, remedy=remedy)
    return digits


def parse_height(text: str) -> int | None:
    """Return the number in a pasted text such as ``#1,200``, or None. Digits before an ellipsis are not a number."""
    digits = text.strip(_PUNCTUATION)
    if "…" in text or ELLIPSIS in text or not _HEIGHT.fullmatch(digits):
        return None
    return int(digits.replace(",", ""))


def key_range(digits: str) -> tuple[bytes, bytes]:
    """Return the lowest and the highest ID that start with some digits, as keys of an index."""
    return bytes.fromhex(digits.ljust(HASH_LENGTH, "0")), bytes.fromhex(digits.ljust(HASH_LENGTH, "f"))


def only_match(digits: str, matches: Collection[str], *, field: str) -> str | None:
    """Return the one ID that starts with ``digits``, or None if there is none. Raises AmbiguousId for several."""
    if len(matches) > 1:
        raise AmbiguousId(digits, matches, field=field)
    return next(iter(matches), None)


def match_among(text: str, ids: Iterable[str], *, field: str) -> str | None:
    """Return the one of ``ids`` that starts with a pasted text, or None. Raises AmbiguousId for several."""
    digits = clean_id(text)
    return only_match(digits, [full_id for full_id in ids if full_id.startswith(digits)], field=field)
