"""Files and arguments of the command line: read whole, within a limit, ``-`` for standard input."""

from __future__ import annotations

import functools
import os
import sys
from pathlib import Path
from typing import BinaryIO

from agentworld_core.codec_plans import is_unicode
from agentworld_core.errors import InvalidField

STANDARD_INPUT = Path("-")
MAX_BYTES = 256 * 1024 * 1024


def read_file(path: Path, *, field: str | None = None, most: int = MAX_BYTES) -> bytes:
    """Returns the bytes of a file; raises InvalidField about the field, or about the path where none is named."""
    named = {"field": field, "value": path} if field is not None else {"field": source_name(path)}
    try:
        if path == STANDARD_INPUT:
            data = _whole(sys.stdin.buffer)
        else:
            with path.open("rb") as file:
                data = file.read(most + 1)
    except OSError as error:
        raise InvalidField(f"cannot be read: {error.strerror}", **named) from error
    if len(data) > most:
        raise InvalidField(f"is larger than {most} bytes", **named, remedy="split it")
    return data


@functools.lru_cache(maxsize=1)
def _whole(stream: BinaryIO) -> bytes:
    """Returns all of standard input, the same at each call."""
    return stream.read(MAX_BYTES + 1)


def source_name(path: Path) -> str:
    """Returns what messages call a file."""
    return "standard input" if path == STANDARD_INPUT else str(path)


def typed_text(argument: str, *, field: str) -> str:
    """Returns an argument as it was typed: terminals send UTF-8, also where the locale names another encoding."""
    try:
        return os.fsencode(argument).decode()
    except UnicodeError:
        if is_unicode(argument):
            return argument
        remedy = "set the terminal to UTF-8, or give a file"
        raise InvalidField("is not text in UTF-8", field=field, value=ascii(argument), remedy=remedy) from None
