"""Read the input of commands: size-limited files, where ``-`` means standard input, and text arguments."""

from __future__ import annotations

import functools
import os
import sys
from pathlib import Path
from typing import BinaryIO

from agentworld_core.errors import InvalidField
from agentworld_core.values import is_unicode

STANDARD_INPUT = Path("-")
MAX_BYTES = 256 * 1024 * 1024


def read_file(path: Path, *, field: str | None = None, max_bytes: int = MAX_BYTES) -> bytes:
    """Return the content of a file, or of standard input for ``-``.

    Raises InvalidField if it is unreadable or larger than ``max_bytes``. The error names ``field``, or the file if no
    field is given.
    """
    error_fields = {"field": field, "value": path} if field is not None else {"field": source_name(path)}
    try:
        if path == STANDARD_INPUT:
            data = _read_stdin_once(sys.stdin.buffer)
        else:
            with path.open("rb") as file:
                data = file.read(max_bytes + 1)
    except OSError as error:
        raise InvalidField(f"cannot be read: {error.strerror}", **error_fields) from error
    if len(data) > max_bytes:
        raise InvalidField(f"is larger than {max_bytes} bytes", **error_fields, remedy="split it into smaller files")
    return data


@functools.lru_cache(maxsize=1)
def _read_stdin_once(stream: BinaryIO) -> bytes:
    """Read all of standard input. The result is cached, because the stream can be read only once."""
    return stream.read(MAX_BYTES + 1)


def source_name(path: Path) -> str:
    """Return the name of an input for error messages: its path, or "standard input"."""
    return "standard input" if path == STANDARD_INPUT else str(path)


def decode_argument(argument: str, *, field: str) -> str:
    """Return a command-line argument decoded as UTF-8, which terminals send even if the locale names another encoding.

    Text that is not UTF-8 but is valid in the locale's encoding is returned unchanged. Otherwise this raises
    InvalidField.
    """
    try:
        return os.fsencode(argument).decode()
    except UnicodeError:
        if is_unicode(argument):
            return argument
        remedy = "set the terminal's encoding to UTF-8, or pass a file instead"
        raise InvalidField("is not valid UTF-8", field=field, value=ascii(argument), remedy=remedy) from None
