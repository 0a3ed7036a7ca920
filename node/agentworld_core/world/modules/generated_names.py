"""The names that the build of a Python module writes into a script's source. A script cannot use their prefix."""

from __future__ import annotations

import re

RESERVED_PREFIX = "_agentworld_"
SCRIPT_SETTING = b"\nimport agentworld as _agentworld\n_agentworld.script."
"""The start of a statement that the build appends to a script, in order to configure the rule API."""

_EARLIER_NAMES = {
    **{name: f"_{name}" for name in ("Rest", "Star", "merge", "spread", "typed")},
    "object": "object",
    **dict.fromkeys(("f", "r", "s"), ""),  # they take the text of a field in an f-string early
}
"""Each name without the prefix, and what releases up to 0.5.0 wrote in its place."""
STAR_IMPORT_GUARD = re.compile(rb"_own_names_of_script = \{[^}\n]*\}; |; globals\(\)\.update\(_own_names_of_script\)")
"""The statements around ``from agentworld import *`` in the modules that releases up to 0.6.0 have built."""
_GENERATED = re.compile(f"{RESERVED_PREFIX}({'|'.join(_EARLIER_NAMES)})\\b".encode())


def generated_name(name: str) -> str:
    """Return a name of the table with its prefix."""
    if name not in _EARLIER_NAMES:
        raise KeyError(name)
    return RESERVED_PREFIX + name


def earlier_name(name: str) -> str:
    """Return what releases up to 0.5.0 wrote for a name of the table."""
    return _EARLIER_NAMES[name]


def with_earlier_names(text: bytes) -> bytes:
    """Return a built source as releases up to 0.5.0 would have built it, so that the two can be compared."""
    return _GENERATED.sub(lambda match: _EARLIER_NAMES[match[1].decode()].encode(), text)


def comparable_source(text: bytes) -> bytes:
    """Return a built source in a form that does not depend on the release that has built it."""
    return with_earlier_names(STAR_IMPORT_GUARD.sub(b"", text))
