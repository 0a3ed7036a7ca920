"""Read the source and the description that the build has embedded in a module. Nothing that is read is executed."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from agentworld_core.world.modules.provenance import has_reserved_names
from agentworld_core.world.modules.sandbox import DESCRIPTION, custom_section, sections_of

_MAX_MEMORY_BYTES = 8 * 1024 * 1024
# The build allocates the import path, the name and the text of each file in a row. Each follows a small 8-byte number.
_GAP = rb"\0+[^\0][\0-\xff]{0,2}?\0{5,7}"
_FILE = re.compile(rb"\0{7}([^\0]{1,250}\.py)" + _GAP + rb"([^\0]{1,250})" + _GAP + rb"([^\0]*)")


class EmbeddedFile(NamedTuple):
    """A file of the user, with its name in errors. ``text`` has no comments, and is adapted for MicroPython."""

    name: str
    text: bytes


@functools.lru_cache(maxsize=16)
def read_files(code: bytes) -> Mapping[str, EmbeddedFile]:
    """Return the user's files in a module by import path, the script first. The paths and names are untrusted."""
    from agentworld_sandbox import binary, images  # they need wasmtime, which is optional

    data = b"".join(body.rest() for section, body in sections_of(code) if section == binary.DATA)
    if not data:
        return {}
    memory = images.read_memory(data, limit=_MAX_MEMORY_BYTES).rstrip(b"\0") + bytes(8)
    files: dict[str, EmbeddedFile] = {}
    for path, name, text in _FILE.findall(memory):
        files.setdefault(path.decode(errors="replace"), EmbeddedFile(name.decode(errors="replace"), text))
    return {path: file for path, file in files.items() if not file.name.startswith("<")}


def restore_files(code: bytes) -> dict[str, bytes]:
    """Return source files from which a module can be built again, by name, the script first."""
    from agentworld_sandbox.restoring import restore_source

    is_earlier = not has_reserved_names(code)
    return {file.name: restore_source(file.text, is_earlier=is_earlier) for file in read_files(code).values()}


def read_entry(code: bytes, key: str) -> dict[str, Any]:
    """Return a map from a module's description, or an empty one."""
    try:
        return dict(json.loads(custom_section(code, DESCRIPTION))[key])
    except ValueError, LookupError, TypeError, RecursionError:
        return {}  # the description is optional, and the kernel does not validate it
