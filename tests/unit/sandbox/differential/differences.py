"""The one list of the differences between rules and CPython. A test compares it with the manual.

Each entry has the first words of its item in docs/reference/modules.md, and says which generated results it covers.
An entry without such a function has no generated case.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import NamedTuple

from tests.unit.sandbox.differential.engines import NOT_REPRODUCIBLE, Result

_FLOAT = re.compile(r"\d+\.\d+(?:e[-+]\d+)?")
_WRONG_TYPE = ("!TypeError", "!AttributeError")


class Difference(NamedTuple):
    """``is_imitated`` says that the fast mode must still have the sandbox's outcome."""

    start: str
    covers: Callable[[Result], object] = lambda _: False
    is_imitated: bool = True


def _fails(code: str, *errors: str) -> Callable[[Result], object]:
    return lambda result: result.sandbox.startswith(errors) and re.search(code, result.code)


def _has_other_digits(result: Result) -> bool:
    if not re.search(r"\*\*|\bpow\(|math\.(?!sqrt|fsum|hypot|dist|fmod|remainder|ldexp)", result.code):
        return False
    pairs = zip(_FLOAT.findall(result.cpython), _FLOAT.findall(result.sandbox), strict=False)
    is_close = all(math.isclose(float(left), float(right), rel_tol=1e-12, abs_tol=1e-15) for left, right in pairs)
    return is_close and _FLOAT.sub("", result.cpython) == _FLOAT.sub("", result.sandbox)


def _has_other_default_text(result: Result) -> bool:
    shows_address = re.search(r"<(function|built-in|generator|\w+ object)|OrderedDict\(\[", result.cpython)
    return bool(shows_address) and not result.sandbox.startswith("!")


def _has_other_class(result: Result) -> bool:
    outcomes = result.cpython, result.sandbox
    if re.match(r"bisect\.\w+\((a=)?\((\{\}|\{[^}]*:|Ordered|Counter|default)", result.code):
        return result.sandbox == "!TypeError"
    return all(text.startswith("!") for text in outcomes) and any(text.startswith(_WRONG_TYPE) for text in outcomes)


def _notices_replaced_keys(result: Result) -> bool:
    """Return whether a loop has stopped where CPython's went on, after it had visited the same items."""
    if not result.sandbox.startswith("!RuntimeError KEYS"):
        return False
    visited, in_cpython = (text.partition("| [")[2].partition("]")[0] for text in (result.sandbox, result.cpython))
    return in_cpython.startswith(visited)


def _restarts_deque(result: Result) -> bool:
    return "c = deque" in result.code and "rest = iter" in result.code and result.cpython.startswith("!RuntimeError")


def _depends_on_version(result: Result) -> bool:
    return result.cpython.startswith(("!TypeError", "!Overflow")) and bool(
        re.search(r"splitlines|reverse=", result.code)
    )


def _follows_newer_cpython(result: Result) -> bool:
    """Return whether the fast mode has an outcome that CPython has changed since 3.11."""
    if re.match(r"functools\.cached_property|bisect\.", result.code):
        return result.fast in _WRONG_TYPE
    if re.search(r"\.fromhex\(|\.replace\(.*count=|^map\(.*strict=|^math\.nextafter\(.*steps=", result.code):
        return result.sandbox == "!TypeError"  # newer types and keywords
    if re.search(r"\.issubset\(\((iter\(|\(letter)", result.code):
        return result.fast.partition(" |")[0] == result.sandbox.partition(" |")[0]  # it reads less of an iterator
    # A real operand is no longer converted to a complex number, which affects signed zeros and infinities.
    return "complex" in result.code and bool(re.search(r"\b0\.0|\(0\)|False|inf|nan", result.code))


def _has_huge_size(result: Result) -> bool:
    if result.sandbox == "!MemoryError":
        return len(result.cpython) > 2**23
    is_huge = re.search(r"2\*\*(31|70)|\(-?NOW\)", result.code) and not re.search(r"\)\[\(|^range\(", result.code)
    return bool(is_huge) and "!OverflowError" in (result.cpython, result.sandbox)


def _is_unsupported_complex(result: Result) -> bool:
    if "complex" not in result.code:
        return False
    is_refused = _fails(r"^complex\(.*(real|imag)=|f'|format", "!TypeError")(result)
    return bool(
        is_refused or _fails(r"(\*\*|pow).*(inf|nan)|(inf|nan).*\*\*", "!")(result) or _has_other_digits(result)
    )


DIFFERENCES = (
    Difference("Sets have another order"),
    Difference(
        "The keys or items of a dict",
        _fails(
            r"\) ?[-&|^]=? \(\{.*(keys|items)\(\)\)|[-&|^]= \(\{|items\(\)\)( & |\.isdisjoint\()\(\[\[", "!TypeError"
        ),
    ),
    Difference("`sum` compensates"),
    Difference("The last digits", lambda result: "complex" not in result.code and _has_other_digits(result)),
    Difference("`statistics` has", _fails(r"^statistics.*(inf|nan)", "!ValueError")),
    Difference("A few letters"),
    Difference("These are missing", _fails(r"\.(hex|fromhex|mapping)\b", "!AttributeError")),
    Difference("`math.log` "),
    Difference("A loop fails", lambda result: _notices_replaced_keys(result) or _restarts_deque(result), False),
    Difference("The recursion limit"),
    Difference("Sizes and counts", _has_huge_size, False),
    Difference("A call with an argument of the wrong type", _has_other_class, False),
    Difference("Where the versions of CPython", _depends_on_version, False),
    Difference("The text of an exception", _has_other_default_text, False),
    Difference("Encodings are", is_imitated=False),
    Difference("Complex numbers", _is_unsupported_complex, False),
    Difference("`copy` cannot", _fails(r"copy\(\((iter\(|\(letter)", "!TypeError"), False),
    Difference(
        "`nsmallest`",
        lambda result: re.search(r"largest|smallest", result.code) and "nan" in result.code,
        False,
    ),
    Difference("Special methods"),
    Difference("Classes and functions"),
)


def find_difference(result: Result) -> Difference | None:
    return next((difference for difference in DIFFERENCES if difference.covers(result)), None)


def explain(result: Result) -> str | None:
    """Return what is wrong with a result, or None if it keeps the promise."""
    if result.cpython == result.sandbox == result.fast:
        return None
    difference = None if result.cpython == result.sandbox else find_difference(result)
    if result.cpython != result.sandbox and difference is None:
        return "the sandbox differs from CPython"
    if result.fast in (result.sandbox, NOT_REPRODUCIBLE) or (difference and not difference.is_imitated):
        return None
    if result.cpython == result.sandbox and _follows_newer_cpython(result):
        return None
    in_fast_mode = find_difference(result._replace(cpython=result.fast))
    return None if in_fast_mode and not in_fast_mode.is_imitated else "the fast mode differs from the sandbox"
