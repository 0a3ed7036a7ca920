"""The methods of ``str`` that classify letters, for rules in CPython.

CPython follows the Unicode release of its version. A module follows its C library for letters, and Unicode 14 for
digits. The two agree on printable ASCII, which therefore keeps the built-in methods.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

from agentworld.emulation.floats import c_function


@functools.lru_cache(maxsize=2**14)
def _ask(function: str, letter: str) -> int:
    result: int = c_function(function)(ord(letter))
    return result


def _has_case(text: str, wanted: str, other: str) -> bool:
    is_other = [_ask(other, letter) and not _ask(wanted, letter) for letter in text]
    return any(_ask(wanted, letter) for letter in text) and not any(is_other)


C_METHODS: dict[str, Callable[..., Any]] = {
    "upper": lambda text: "".join([chr(_ask("towupper", letter)) for letter in text.replace("ß", "SS")]),
    "lower": lambda text: "".join([chr(_ask("towlower", letter)) for letter in text]),
    "isalpha": lambda text: all(_ask("iswalpha", letter) for letter in text),
    "isupper": lambda text: _has_case(text, "iswupper", "iswlower"),
    "islower": lambda text: _has_case(text, "iswlower", "iswupper"),
}
"""The methods that the interpreter implements in C, for a text that is not empty."""
LIBRARY_METHODS = (
    "capitalize", "casefold", "isalnum", "isdecimal", "isdigit", "isidentifier", "isnumeric", "istitle", "swapcase",
    "title",
)  # fmt: skip
"""The methods that ``agentworld_sandbox/library/_additions.py`` builds from those."""
_LEFT_TO_LIBRARY = {
    "upper": "\u0149\u0390\u03b0\u1fd2\ufb00\ufb01\ufb02\ufb03\ufb04\ufb05\ufb06",
    "lower": "\u0130\u03a3",
}
"""The letters for which ``rules_case`` in node/interpreter/types.c calls the library."""


def combine_methods(library: Mapping[Any, dict[str, Callable[..., Any]]]) -> dict[str, Callable[..., Any]]:
    """Return all methods of ``str`` that rules have to imitate, given ``METHODS`` of the library."""

    def change_case(name: str) -> Callable[[str], Any]:
        letters = frozenset(_LEFT_TO_LIBRARY[name])
        return lambda text: (C_METHODS if letters.isdisjoint(text) else library[None])[name](text)

    cases = {name: change_case(name) for name in _LEFT_TO_LIBRARY}
    return library[str] | C_METHODS | cases | {"isdigit": library[None]["isdigit"]}


def create_lookup(methods: Callable[[], dict[str, Callable[..., Any]]]) -> Callable[[Any, str], Any]:
    """Return a replacement for ``getattr``, which takes the methods of unusual texts from ``methods()``."""

    def look_up(owner: Any, name: str) -> Any:
        if type(owner) is str and not (owner.isascii() and owner.isprintable()):
            return functools.partial(methods()[name], owner)
        if owner is str:  # as in sorted(names, key=str.lower)
            return lambda text, *arguments, **keywords: look_up(str.__str__(text), name)(*arguments, **keywords)
        return getattr(owner, name)

    return look_up
