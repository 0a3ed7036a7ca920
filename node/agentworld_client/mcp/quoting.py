"""Quote values for a language model.

To limit prompt injection, every value from the state or from an event passes through ``quoted``. Text that agents have
written therefore always appears in quotes on a single line, and all text outside of quotes comes from the world itself.
"""

from __future__ import annotations

import json
import re
import sys
import unicodedata
from collections.abc import Mapping
from itertools import groupby
from typing import Any

from agentworld_client.events import Event
from agentworld_client.formats.event_text import format_event

VALUE_CHARACTERS = 120
"""The default length to which ``quoted`` shortens a value."""

_NEEDS_ESCAPING = re.compile(r'[^ -~]|["<\\]')
_QUOTE_LIKE = ("QUOTATION", "DOUBLE PRIME", "DOUBLE APOSTROPHE", "DITTO", "GERSHAYIM")
_INVISIBLE = ("VARIATION SELECTOR", "FILLER", "GRAPHEME JOINER", "VOWEL INHERENT", "PATTERN BLANK")
"""Words in the Unicode names of characters that Python considers printable, although they are invisible."""


def quoted(value: Any, room: int = VALUE_CHARACTERS, kept: str = "") -> str:
    """Format a value as JSON-like text on one line, truncated to about ``room`` characters.

    Strings are quoted and escaped. A map keeps its order, and truncation does not drop its entry with the key ``kept``.
    """
    if isinstance(value, str):
        if len(value) <= max(room, 64) and not _NEEDS_ESCAPING.search(value):
            return f'"{value}"'
        text = ""
        for character in value:
            if len(text) >= max(room, 64):  # never truncate an id
                return f'"{text}"…'
            text += _escaped(character)
        return f'"{text}"'
    if not isinstance(value, dict | list | tuple):
        return str(value) if type(value) is int else json.dumps(value)
    is_map, texts = isinstance(value, dict), dict[Any, str]()
    places: Any = value if is_map else range(len(value))
    for place in sorted(places, key=lambda name: name != kept) if is_map else places:
        if room <= 0:
            break
        name = f"{quoted(place, 0)}: " if is_map else ""
        texts[place] = name + quoted(value[place], room - len(name) - 2, kept)
        room -= len(texts[place]) + 2
    parts = []
    # Each gap is counted where it is, so that a model can tell its place in a queue.
    for is_shown, group in groupby(places, key=texts.__contains__):
        run = [*group]
        parts += [texts[place] for place in run] if is_shown else [f"{len(run)} more"]
    return ("{%s}" if is_map else "[%s]") % ", ".join(parts)


def quoted_in_full(value: Any) -> str:
    """Format a value like ``quoted``, but without truncating it."""
    return quoted(value, sys.maxsize)


def _escaped(character: str) -> str:
    """Escape a character if it is invisible, could end a line or a quote or appear to, or could start a chat tag."""
    if character == "<":
        return r"\u003c"
    if character == "\x7f":
        return r"\u007f"
    if character.isascii():
        return json.dumps(character)[1:-1]
    name = unicodedata.name(character, "")
    is_deceptive = any(word in name for word in (*_QUOTE_LIKE, *_INVISIBLE))
    return character if character.isprintable() and not is_deceptive else json.dumps(character)[1:-1]


def describe_event(event: Event) -> str:
    """Format an event as one line for a model, with all of its values quoted in full."""
    return format_event(event.kind, event.payload, lambda _name, value: quoted_in_full(value))


def describe_rules(description: Mapping[str, Any]) -> list[str]:
    """Return one line with the whole docstring of each module that has one.

    A docstring is not quoted, because governance has approved it, and a model is told not to obey quoted text.
    """
    return [
        f"Rules of {module_id}: {' '.join(module['about'].split())}"
        for module_id, module in description["modules"].items()
        if isinstance(module.get("about"), str) and module["about"].strip()
    ]
