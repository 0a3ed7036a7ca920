"""Text of others as a terminal shows it, without obeying it."""

from __future__ import annotations

import re

_CONTROLS = re.compile(r"\r(?!\n)|[\x00-\x08\x0b\x0c\x0e-\x1f\x80-\x9f\u202a-\u202e\u2066-\u2069]")
"""Control characters, but for those that end lines and columns, and what turns the direction of the text behind it."""


def visible(text: str) -> str:
    r"""Returns a text with its control characters written out, such as ``\x1b``; JSON documents stay as they are."""
    return _CONTROLS.sub(_written_out, text)


def printable(text: str) -> str:
    """Escape a text so that it stays on one line and hides nothing.

    Unlike ``visible``, this also escapes line breaks, tabs and zero-width characters. With these, a document could
    forge a line of a signing prompt, or make two names look the same.
    """
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def _written_out(found: re.Match[str]) -> str:
    code = ord(found[0])
    return f"\\x{code:02x}" if code < 0x100 else f"\\u{code:04x}"
