"""Decoding of user-supplied text and JSON, with errors that give the line, the column and a remedy.

Text is UTF-8 or UTF-16, with or without a byte order mark, and with any line endings. Other encodings, duplicate keys,
and numbers that cannot be represented exactly are rejected. An error for bad text or syntax quotes none of it, because
the file may hold a token or a key.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from agentworld_core.errors import InvalidField
from agentworld_core.values import is_unicode

FloatParser = Callable[[str], Any]
_MAX_EXCERPT_LENGTH = 40
_SPACE = re.compile(r"[ \t\r\n]*")
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|[{}\[\],:]|[^\s{}\[\],:"]+')
_SURROGATE_ESCAPE = re.compile(r"\\u[dD][89a-fA-F]")


def decode_text(data: bytes, *, field: str) -> str:
    """Decode the content of a text file as ``json.loads`` does, and normalize its line endings to line feeds.

    Raises InvalidField with the line of the first undecodable byte.
    """
    try:
        text = data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding).count("\n") + 1
        problem = f"is not text in UTF-8 or UTF-16: line {line} has an invalid byte"
        raise InvalidField(problem, field=field, remedy="save the file as plain text in UTF-8") from None
    # Files that were joined with `cat` have a byte order mark at the start of each part.
    return re.sub(r"(?m)^\ufeff", "", re.sub(r"\r\n?", "\n", text))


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
        problem = f"is not JSON: {format_position(text, rest)}: unexpected data after the end of the document"
        raise InvalidField(problem, field=field, remedy="provide exactly one document")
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
        problem = f"is not JSON: line {error.lineno}, column {error.colno}: {error.msg.removesuffix(' at')}"
        remedy = "write JSON with straight double quotes, and without comments or trailing commas"
        raise InvalidField(problem, field=field, remedy=remedy) from None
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
    previous = None
    for token in _TOKEN.finditer(text, start, end):
        word = token[0]
        if word in "{[":
            keys.append(set())
        elif word in "}]":
            keys.pop()
        elif word == ":" and previous:
            if (key := json.loads(previous[0])) in keys[-1]:
                return _error_at(previous, ("this key appears twice in the same object", "remove the duplicate"), field)
            keys[-1].add(key)
        elif word[0] == '"':
            if _SURROGATE_ESCAPE.search(word) and not is_unicode(json.loads(word)):
                remedy = "write both halves of the surrogate pair, or the character itself"
                return _error_at(token, ("this string contains an unpaired Unicode surrogate", remedy), field)
        elif word not in (",", "true", "false", "null") and (diagnosis := _number_problem(word, parse_float)):
            return _error_at(token, diagnosis, field)
        previous = token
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


def _error_at(token: re.Match[str], diagnosis: tuple[str, str], field: str) -> InvalidField:
    """Build the error for an unsupported token. ``diagnosis`` is the pair of the problem and its remedy."""
    problem, remedy = diagnosis
    message = f"{format_position(token.string, token.start())}: {problem}"
    return InvalidField(message, field=field, value=token[0][:_MAX_EXCERPT_LENGTH], remedy=remedy)
