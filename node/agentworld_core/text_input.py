"""Decoding of user-supplied text and JSON, with errors that give the line, the column and a remedy.

All user-supplied files and arguments are read through this module, so that every command accepts the same input: UTF-8
or UTF-16, with or without a byte order mark, and with any line endings. We never guess. Other encodings, duplicate
keys, and numbers that cannot be represented exactly are rejected.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from agentworld_core.codec_plans import is_unicode
from agentworld_core.errors import InvalidField

Fraction = Callable[[str], Any]
_SHOWN = 40
_SPACE = re.compile(r"[ \t\n]*")
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|[{}\[\],:]|[^\s{}\[\],:"]+')
_HALF_PAIR = re.compile(r"\\u[dD][89a-fA-F]")
_OTHER_FORMATS = (
    (re.compile(r"\{\\rtf"), "is rich text (RTF), not plain text", "save it as plain text"),
    (re.compile(r"\s*<(!doctype )?html", re.IGNORECASE), "is a web page", "download the file itself, the raw one"),
)
_MISTAKES = tuple(
    (re.compile(pattern), says, remedy)
    for pattern, says, remedy in (
        (r"\s*\Z", "the document ends too early", "close what is open: a bracket, a brace, or a quote"),
        (r"(?<=[0-9],)[0-9]", "a number has no comma in it", "write a decimal point, or a whole number"),
        ("```", "this is a fence of Markdown, no JSON", "remove the lines with ```"),
        (r"//|/\*|#", "JSON has no comments", "remove it"),
        (r",\s*[}\]]", "the last item has a comma behind it", "remove the comma"),
        ("['`\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb]", "JSON puts text in straight double quotes", 'use "'),
        (r"(?i:true|false)\b", "JSON has true and false in lower case only", "write true or false"),
        (r"(None|undefined|nil|NULL|Null)\b", "JSON does not know this word", "write null"),
        (r"[A-Za-z_$]", "this is not in double quotes", "put keys and text in double quotes"),
        (r"[^\S ]|[^ -~\w]", "this character has no place here", "remove it, or use a plain space"),
    )
)
"""Common JSON mistakes: a pattern for the text at the error position, the problem and its remedy.

The first match wins.
"""
_IN_TEXT = {
    "Invalid control character at": (
        "text cannot have a line break or tab in it",
        r"write \n or \t, or close the quotes",
    ),
    "Unterminated string starting at": ("the quote that opens here is never closed", "close it"),
    "Invalid \\escape": ("a backslash begins what JSON does not know", r"write \\ for a backslash"),
}
"""Maps the ``json`` module's messages for errors inside strings to our description and remedy."""


def decode_text(data: bytes, *, field: str) -> str:
    """Decode the content of a text file, and normalize its line endings to line feeds.

    Raises InvalidField if the data is binary, RTF or HTML, or with the position of the first undecodable byte.
    """
    # This recognizes byte order marks, and also UTF-16 and UTF-32 without one, by their zero bytes.
    encoding = json.detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        if b"\0" in data:
            says = "is not text, but binary data or cut off"
            raise InvalidField(says, field=field, remedy="give a text file in UTF-8") from None
        before = data[: error.start].decode("utf-8-sig")
        says = (
            f"is not text in UTF-8: {place(before, len(before))}: another encoding, such as Windows-1252, begins here"
        )
        shown = before.rpartition("\n")[2][-_SHOWN:] + "\N{REPLACEMENT CHARACTER}"
        raise InvalidField(says, field=field, value=shown, remedy="save the file as UTF-8") from None
    for pattern, says, remedy in _OTHER_FORMATS:
        if pattern.match(text):
            raise InvalidField(says, field=field, remedy=remedy)
    # Concatenated files can have a byte order mark at the start of any line.
    return re.sub(r"^\ufeff", "", text.replace("\r\n", "\n").replace("\r", "\n"), flags=re.MULTILINE)


def place(text: str, offset: int) -> str:
    """Format an offset into the text as "line L, column C". Both numbers start at 1."""
    start = text.rfind("\n", 0, offset) + 1
    return f"line {text.count(chr(10), 0, start) + 1}, column {offset - start + 1}"


def parse_json(text: str | bytes, *, field: str, fraction: Fraction | None = None) -> Any:
    """Parse a text that holds exactly one JSON document. Raises InvalidField with the line, column and a remedy.

    Integers must fit in 64 bits. ``parse_float`` converts all other numbers, and may raise ValueError. Without it such
    numbers are rejected, because the ledger cannot store them.
    """
    text = text if isinstance(text, str) else decode_text(text, field=field)
    start = _skip_space(text, 0)
    value, end = _read_value(text, start, field, fraction)
    if (rest := _skip_space(text, end)) < len(text):
        raise _refusal(text, rest, ("the document has ended before this", "give one document"), field)
    return value


def parse_json_stream(text: str | bytes, *, field: str, fraction: Fraction | None = None) -> Iterator[tuple[int, Any]]:
    """Parse a sequence of JSON documents, such as JSON Lines, and yield the starting line number and value of each.

    A document may span several lines. Only a line feed counts as a line ending. The errors are those of ``parse_json``.
    """
    text = text if isinstance(text, str) else decode_text(text, field=field)
    start = _skip_space(text, 0)
    line, counted = 1, 0
    while start < len(text):
        line, counted = line + text.count("\n", counted, start), start
        value, end = _read_value(text, start, field, fraction)
        yield line, value
        start = _skip_space(text, end)


def _skip_space(text: str, start: int) -> int:
    found = _SPACE.match(text, start)
    return found.end() if found else start


def _read_value(text: str, start: int, field: str, fraction: Fraction | None) -> tuple[Any, int]:
    """Parse the JSON value at offset ``start``, and return it with its end offset. Raises InvalidField."""
    try:
        value, end = _decoder(fraction).raw_decode(text, start)
    except json.JSONDecodeError as error:
        raise _syntax_error(text, error, field) from None
    except RecursionError:
        raise InvalidField("is nested too deep", field=field) from None
    except ValueError:
        raise _unfit(text, start, len(text), fraction, field) or InvalidField("is not JSON", field=field) from None
    if _HALF_PAIR.search(text, start, end) and (unfit := _unfit(text, start, end, fraction, field)):
        raise unfit
    return value, end


class _Unfit(ValueError):
    """The decoder met a value that JSON allows but we reject. ``_find_unsupported`` then locates it."""


def _distinct(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) != len(pairs):
        raise _Unfit
    return found


def _integer(digits: str) -> int:
    # Check the length first, because ``int`` raises its own error for thousands of digits.
    if len(digits) > 20 or not -(2**63) <= (number := int(digits)) < 2**64:
        raise _Unfit
    return number


def _refuse(_: str) -> NoReturn:
    raise _Unfit


def _decoder(fraction: Fraction | None) -> json.JSONDecoder:
    return json.JSONDecoder(
        object_pairs_hook=_distinct, parse_int=_integer, parse_float=fraction or _refuse, parse_constant=_refuse
    )


def _unfit(text: str, start: int, end: int, fraction: Fraction | None, field: str) -> InvalidField | None:
    """Return an error for the first duplicate key, lone surrogate or unsupported number, or None if there is none.

    The ``json`` module gives its hooks no positions, so we scan the tokens again.
    """
    keys: list[set[str]] = []
    last, last_at = "", start
    for token in _TOKEN.finditer(text, start, end):
        word, at = token.group(), token.start()
        if word in "{[":
            keys.append(set())
        elif word in "}]":
            keys.pop()
        elif word == ":":
            if (key := json.loads(last)) in keys[-1]:
                return _refusal(text, last_at, ("this key stands twice in one object", "keep one of them"), field, last)
            keys[-1].add(key)
        elif word[0] == '"':
            if _HALF_PAIR.search(word) and not is_unicode(json.loads(word)):
                says = "this text holds half a character: a surrogate without its other half"
                return _refusal(text, at, (says, "write the whole character"), field, word)
        elif word not in (",", "true", "false", "null") and (found := _number_fault(word, fraction)):
            return _refusal(text, at, found, field, word)
        last, last_at = word, at
    return None


def _number_fault(word: str, fraction: Fraction | None) -> tuple[str, str] | None:
    """Return the problem with a number token and its remedy, or None if the number is acceptable."""
    try:
        if word.lstrip("-").isdecimal():
            _integer(word)
        elif fraction is None:
            whole = re.fullmatch(r"(-?[0-9]+)\.0+", word)
            usual = "use whole numbers, of a smaller unit where needed, or text"
            return "must be a whole number", f"write {whole[1]}" if whole else usual
        elif word[-1] in "Ny":
            return "JSON has no such number", "leave it out, or write null"
        else:
            fraction(word)
    except ValueError:
        return "this number is too large", "use one of at most 64 bits, or text"
    return None


def _syntax_error(text: str, error: json.JSONDecodeError, field: str) -> InvalidField:
    """Convert a JSON syntax error to an InvalidField, with a specific explanation if it is a common mistake."""
    at = error.pos
    if error.msg in _IN_TEXT:
        return _refusal(text, at, _IN_TEXT[error.msg], field)
    if not text.strip():
        return InvalidField("is not JSON: it is empty", field=field, remedy="give a document")
    before = text[:at].rstrip()
    if text[at : at + 1] in ("}", "]") and before.endswith(","):
        at = len(before) - 1
    for pattern, says, remedy in _MISTAKES:
        if pattern.match(text, at):
            return _refusal(text, at, (says, remedy), field)
    return _refusal(text, at, (error.msg, "correct it"), field)


def _refusal(text: str, at: int, found: tuple[str, str], field: str, shown: str | None = None) -> InvalidField:
    """Build the error for a problem at an offset. ``diagnosis`` is the pair of its description and its remedy.

    ``excerpt`` is the offending token. Without it, the problem is reported as a syntax error, with the rest of the
    line.
    """
    begin = "is not JSON: " if shown is None else ""
    shown = (text[at:].partition("\n")[0].rstrip(" ") if shown is None else shown)[:_SHOWN]
    return InvalidField(f"{begin}{place(text, at)}: {found[0]}", field=field, value=shown or None, remedy=found[1])
