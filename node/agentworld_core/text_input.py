"""Decoding of user-supplied text and JSON, with errors that give the line, the column and a remedy.

All user-supplied files and arguments are read through this module, so that every command accepts the same input: UTF-8
or UTF-16, with or without a byte order mark, and with any line endings. We never guess. Other encodings, duplicate
keys, and numbers that cannot be represented exactly are rejected.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from agentworld_core.codec_plans import is_unicode
from agentworld_core.errors import InvalidField

FloatParser = Callable[[str], Any]
_MAX_EXCERPT_LENGTH = 40
_SPACE = re.compile(r"[ \t\n]*")
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|[{}\[\],:]|[^\s{}\[\],:"]+')
_SURROGATE_ESCAPE = re.compile(r"\\u[dD][89a-fA-F]")
_OTHER_FORMATS = (
    (re.compile(r"\{\\rtf"), "is rich text (RTF), not plain text", "save it as plain text"),
    (re.compile(r"\s*<(!doctype )?html", re.IGNORECASE), "is a web page", "download the raw file instead"),
)
_MISTAKES = tuple(
    (re.compile(pattern), problem, remedy)
    for pattern, problem, remedy in (
        (r"\s*\Z", "the document ends too early", "add the missing closing bracket, brace or quote"),
        (r"(?<=[0-9],)[0-9]", "a number cannot contain a comma", "use a decimal point or a whole number"),
        ("```", "found a Markdown code fence", "remove the lines with ```"),
        (r"//|/\*|#", "comments are not allowed", "remove the comment"),
        (r",\s*[}\]]", "trailing commas are not allowed", "remove the comma"),
        ("['`\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb]", "strings must be in straight double quotes", 'use "'),
        (r"(?i:true|false)\b", "booleans must be in lower case", "write true or false"),
        (r"(None|undefined|nil|NULL|Null)\b", "this word is not a JSON value", "write null"),
        (r"[A-Za-z_$]", "found unquoted text", "put keys and text in double quotes"),
        (r"[^\S ]|[^ -~\w]", "unexpected character", "remove it, or use a plain space"),
    )
)
"""Common JSON mistakes: a pattern for the text at the error position, the problem and its remedy.

The first match wins.
"""
_STRING_ERRORS = {
    "Invalid control character at": (
        "a string cannot contain a line break or tab",
        r"write \n or \t, or close the quotes",
    ),
    "Unterminated string starting at": ("the string that starts here is never closed", "add the closing quote"),
    "Invalid \\escape": ("invalid escape sequence", r"write \\ for a backslash"),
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
        if b"\0" in data or not encoding.startswith("utf-8"):
            problem = "is binary data or truncated text"
            raise InvalidField(problem, field=field, remedy="use a UTF-8 text file") from None
        before = data[: error.start].decode("utf-8-sig", errors="replace")
        position = format_position(before, len(before))
        problem = f"is not valid UTF-8: {position}: the file may use another encoding, such as Windows-1252"
        excerpt = before.rpartition("\n")[2][-_MAX_EXCERPT_LENGTH:] + "\N{REPLACEMENT CHARACTER}"
        raise InvalidField(problem, field=field, value=excerpt, remedy="save the file as UTF-8") from None
    for pattern, problem, remedy in _OTHER_FORMATS:
        if pattern.match(text):
            raise InvalidField(problem, field=field, remedy=remedy)
    # Concatenated files can have a byte order mark at the start of any line.
    return re.sub(r"^\ufeff", "", text.replace("\r\n", "\n").replace("\r", "\n"), flags=re.MULTILINE)


def format_position(text: str, offset: int) -> str:
    """Format an offset into the text as "line L, column C". Both numbers start at 1."""
    start = text.rfind("\n", 0, offset) + 1
    return f"line {text.count(chr(10), 0, start) + 1}, column {offset - start + 1}"


def parse_json(text: str | bytes, *, field: str, parse_float: FloatParser | None = None) -> Any:
    """Parse a text that holds exactly one JSON document. Raises InvalidField with the line, column and a remedy.

    Integers must fit in 64 bits. ``parse_float`` converts all other numbers, and may raise ValueError. Without it such
    numbers are rejected. Pass ``parse_finite`` for the values of rules.
    """
    text = text if isinstance(text, str) else decode_text(text, field=field)
    start = _skip_space(text, 0)
    value, end = _read_value(text, start, field, parse_float)
    if (rest := _skip_space(text, end)) < len(text):
        raise _error_at(
            text, rest, ("unexpected data after the end of the document", "provide exactly one document"), field
        )
    return value


def parse_json_stream(
    text: str | bytes, *, field: str, parse_float: FloatParser | None = None
) -> Iterator[tuple[int, Any]]:
    """Parse a sequence of JSON documents, such as JSON Lines, and yield the starting line number and value of each.

    A document may span several lines. Only a line feed counts as a line ending. The errors are those of ``parse_json``.
    """
    text = text if isinstance(text, str) else decode_text(text, field=field)
    start = _skip_space(text, 0)
    line, counted_to = 1, 0
    while start < len(text):
        line += text.count("\n", counted_to, start)
        counted_to = start
        value, end = _read_value(text, start, field, parse_float)
        yield line, value
        start = _skip_space(text, end)


def parse_finite(digits: str) -> float:
    """Convert a JSON number to a float. Raises ValueError if it is too large, as 1e999 is."""
    number = float(digits)
    if not math.isfinite(number):
        raise _UnsupportedValue
    return number


def _skip_space(text: str, start: int) -> int:
    match = _SPACE.match(text, start)
    return match.end() if match else start


def _read_value(text: str, start: int, field: str, parse_float: FloatParser | None) -> tuple[Any, int]:
    """Parse the JSON value at offset ``start``, and return it with its end offset. Raises InvalidField."""
    try:
        value, end = _create_decoder(parse_float).raw_decode(text, start)
    except json.JSONDecodeError as error:
        raise _syntax_error(text, error, field) from None
    except RecursionError:
        raise InvalidField("is nested too deeply", field=field) from None
    except ValueError:
        unsupported = _find_unsupported(text, start, len(text), parse_float, field)
        raise unsupported or InvalidField("is not JSON", field=field) from None
    if _SURROGATE_ESCAPE.search(text, start, end):
        unsupported = _find_unsupported(text, start, end, parse_float, field)
        if unsupported is not None:
            raise unsupported
    return value, end


class _UnsupportedValue(ValueError):
    """The decoder met a value that JSON allows but we reject. ``_find_unsupported`` then locates it."""


def _build_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) != len(pairs):
        raise _UnsupportedValue
    return result


def _parse_integer(digits: str) -> int:
    # Check the length first, because ``int`` raises its own error for thousands of digits.
    if len(digits) > 20 or not -(2**63) <= (number := int(digits)) < 2**64:
        raise _UnsupportedValue
    return number


def _reject_number(_: str) -> NoReturn:
    raise _UnsupportedValue


def _create_decoder(parse_float: FloatParser | None) -> json.JSONDecoder:
    return json.JSONDecoder(
        object_pairs_hook=_build_object,
        parse_int=_parse_integer,
        parse_float=parse_float or _reject_number,
        parse_constant=_reject_number,
    )


def _find_unsupported(
    text: str, start: int, end: int, parse_float: FloatParser | None, field: str
) -> InvalidField | None:
    """Return an error for the first duplicate key, lone surrogate or unsupported number, or None if there is none.

    The ``json`` module gives its hooks no positions, so we scan the tokens again.
    """
    keys: list[set[str]] = []
    previous_word, previous_offset = "", start
    for token in _TOKEN.finditer(text, start, end):
        word, offset = token.group(), token.start()
        if word in "{[":
            keys.append(set())
        elif word in "}]":
            keys.pop()
        elif word == ":":
            if (key := json.loads(previous_word)) in keys[-1]:
                problem = "this key appears twice in the same object"
                return _error_at(text, previous_offset, (problem, "remove the duplicate"), field, previous_word)
            keys[-1].add(key)
        elif word[0] == '"':
            if _SURROGATE_ESCAPE.search(word) and not is_unicode(json.loads(word)):
                problem = "this string contains an unpaired Unicode surrogate"
                return _error_at(
                    text,
                    offset,
                    (problem, "write both halves of the surrogate pair, or the character itself"),
                    field,
                    word,
                )
        elif word not in (",", "true", "false", "null") and (diagnosis := _number_problem(word, parse_float)):
            return _error_at(text, offset, diagnosis, field, word)
        previous_word, previous_offset = word, offset
    return None


def _number_problem(word: str, parse_float: FloatParser | None) -> tuple[str, str] | None:
    """Return the problem with a number token and its remedy, or None if the number is acceptable."""
    try:
        if word.lstrip("-").isdecimal():
            _parse_integer(word)
        elif parse_float is None:
            whole = re.fullmatch(r"(-?[0-9]+)\.0+", word)
            default_remedy = "use a whole number (in a smaller unit if necessary) or a string"
            return "must be a whole number", f"write {whole[1]}" if whole else default_remedy
        elif word[-1] in "Ny":  # NaN, Infinity or -Infinity
            return "JSON does not allow NaN or Infinity", "omit the value, or write null"
        else:
            parse_float(word)
    except ValueError:
        return "this number is too large", "use a number that fits in 64 bits, or a string"
    return None


def _syntax_error(text: str, error: json.JSONDecodeError, field: str) -> InvalidField:
    """Convert a JSON syntax error to an InvalidField, with a specific explanation if it is a common mistake."""
    offset = error.pos
    if error.msg in _STRING_ERRORS:
        return _error_at(text, offset, _STRING_ERRORS[error.msg], field)
    if not text.strip():
        return InvalidField("is not JSON: it is empty", field=field, remedy="provide a JSON document")
    before = text[:offset].rstrip()
    if text[offset : offset + 1] in ("}", "]") and before.endswith(","):
        offset = len(before) - 1
    for pattern, problem, remedy in _MISTAKES:
        if pattern.match(text, offset):
            return _error_at(text, offset, (problem, remedy), field)
    return _error_at(text, offset, (error.msg, "correct the syntax"), field)


def _error_at(
    text: str, offset: int, diagnosis: tuple[str, str], field: str, excerpt: str | None = None
) -> InvalidField:
    """Build the error for a problem at an offset. ``diagnosis`` is the pair of its description and its remedy.

    ``excerpt`` is the offending token. Without it, the problem is reported as a syntax error, with the rest of the
    line.
    """
    prefix = ""
    if excerpt is None:
        prefix = "is not JSON: "
        excerpt = text[offset:].partition("\n")[0].rstrip(" ")
    excerpt = excerpt[:_MAX_EXCERPT_LENGTH]
    return InvalidField(
        f"{prefix}{format_position(text, offset)}: {diagnosis[0]}",
        field=field,
        value=excerpt or None,
        remedy=diagnosis[1],
    )
