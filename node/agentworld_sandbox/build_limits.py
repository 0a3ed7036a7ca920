"""The limits of building a script, and the errors for them (docs/reference/limits.md#size-of-a-script)."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from agentworld_core.codec import encode_value
from agentworld_core.errors import InvalidField
from agentworld_core.messages import MAX_CODE_BYTES, MAX_MANIFEST_BYTES

BUILD_MEMORY_BYTES = 256 * 1024 * 1024
"""The memory of a build. Its heap has 16 MiB, and the rest is for the compiler (see node/interpreter/heap.c)."""
_TOP_LEVEL_FUEL = 2_000_000_000
_FUEL_PER_SOURCE_BYTE = 10_000
"""Several times the fuel that compiling needs, so that a long script is not taken for a slow one."""
_SNAPSHOT_BYTES = 6 * 1024 * 1024
"""The maximum size of the memory snapshot. The rest of a call's memory limit is left for the call itself."""
_VERSION_BYTES = 16
"""Room in the manifest for the longer version numbers of later deployments."""
_LESS_DATA = (
    "write the entries of a table as tuples instead of dicts, "
    "or move the table out of the script into rows, as with World(..., rows=...)"
)


def find_build_fuel(texts: Collection[bytes]) -> int:
    """Return the fuel for compiling some files and running their top levels."""
    return _TOP_LEVEL_FUEL + _FUEL_PER_SOURCE_BYTE * sum(map(len, texts))


def check_source_size(name: str, texts: Collection[bytes]) -> None:
    """Raise InvalidField for files that no module could contain. Checking their code would take minutes."""
    if (size := sum(map(len, texts))) > MAX_CODE_BYTES:
        message = f"{name} and its imports have {size} bytes, but a module has at most {MAX_CODE_BYTES}"
        raise InvalidField(message, remedy=_LESS_DATA)


def check_snapshot_size(name: str, memory: bytes) -> None:
    """Raise InvalidField if the code and the data of a script leave too little memory for its calls."""
    if len(memory) > _SNAPSHOT_BYTES:
        raise explain_full_memory(name)


def explain_full_memory(name: str) -> InvalidField:
    """Return the error for a script whose code and top-level data need too much memory."""
    message = f"{name} needs more than {_SNAPSHOT_BYTES} bytes of memory for its code and its top-level data"
    return InvalidField(message, remedy=_LESS_DATA)


def check_module_size(name: str, code: bytes, manifest: Mapping[str, Any]) -> None:
    """Raise InvalidField if no world would accept the code or the manifest of a built script."""
    if len(code) > MAX_CODE_BYTES:
        message = f"{name} builds to a module of {len(code)} bytes, but the limit is {MAX_CODE_BYTES}"
        raise InvalidField(message, remedy=_LESS_DATA)
    if len(encode_value(dict(manifest))) + _VERSION_BYTES > MAX_MANIFEST_BYTES:
        message = f"the kinds for which {name} has rules do not fit into a manifest of {MAX_MANIFEST_BYTES} bytes"
        remedy = 'shorten them, handle several with a pattern such as @on("shop.*"), or move some to another script'
        raise InvalidField(message, remedy=remedy)


def explain_failed_compilation(file: str) -> InvalidField:
    """Return the error for a file at which the compiler has run out of stack, fuel or names."""
    remedy = "split its most deeply nested expression or longest chain of calls into statements, or use fewer names"
    return InvalidField(f"{file} is too complex to compile", remedy=remedy)


def explain_slow_top_level(name: str, place: str, fuel: int) -> InvalidField:
    """Return the error for top-level code that has run out of fuel. ``place`` is its line, if that is known."""
    message = f"the top-level code of {name} did not finish within {fuel} fuel"
    remedy = "if the loop ends at all, compute its result in your own program, and write it into the script"
    return InvalidField(f"{place}: {message}" if place else message, remedy=remedy)
