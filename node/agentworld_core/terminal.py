"""Escaping of untrusted text, so that it cannot inject control sequences into a terminal."""

from __future__ import annotations

import re

_CONTROLS = re.compile(r"\r(?!\n)|[\x00-\x08\x0b\x0c\x0e-\x1f\x80-\x9f\u202a-\u202e\u2066-\u2069]")
"""Matches control characters other than line endings and tabs, and bidirectional text controls."""


def visible(text: str) -> str:
    r"""Return the text with its control characters escaped, such as ``\x1b``. Line endings and tabs are kept.

    JSON that was serialized as ASCII is never changed.
    """
    return _CONTROLS.sub(_escape, text)


def printable(text: str) -> str:
    """Escape a text so that it stays on one line and hides nothing.

    Unlike ``visible``, this also escapes line breaks, tabs and zero-width characters. With these, a document could
    forge a line of a signing prompt, or make two names look the same.
    """
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def _escape(match: re.Match[str]) -> str:
    code = ord(match[0])
    return f"\\x{code:02x}" if code < 0x100 else f"\\u{code:04x}"
