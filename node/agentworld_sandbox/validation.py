"""Decide whether a module is valid.

A dry run records this verdict in a block, so it must depend on the code alone. It is therefore reached before the code
is compiled, which can also fail because of the machine.
"""

from __future__ import annotations

from agentworld_core.world.modules.sandbox import (
    HOST_FUNCTIONS,
    MAX_MEMORY_BYTES,
    MAX_TABLE_ELEMENTS,
    MEMORY,
    PAGE_BYTES,
    InvalidModule,
    check_exports,
    read_declarations,
    sections_of,
)
from agentworld_sandbox import binary

MAX_IMPORTS = 1_000
"""The most imports from protocol version 6 on. A module can import the same function many times."""
_I32 = 0x7F


def check_declarations(code: bytes) -> None:
    """Raise InvalidModule unless valid WebAssembly has the exports, imports and initial sizes that a call needs."""
    check_exports(code, ())
    declared = read_declarations(code)
    for name, type_index in zip(declared.import_names, declared.functions, strict=False):
        if declared.types[type_index] != ((_I32,) * HOST_FUNCTIONS[name], (_I32,)):
            message = f"must import agentworld.{name} as a function of {HOST_FUNCTIONS[name]} i32 that returns an i32"
            raise InvalidModule(message, field="imports")
    for section, body in sections_of(code):
        if section not in (binary.TABLE, binary.MEMORY) or not body.number():
            continue
        if section == binary.TABLE:
            body.value_type()
        body.byte()  # whether a maximum follows
        size = body.number()
        if section == binary.TABLE and size > MAX_TABLE_ELEMENTS:
            raise InvalidModule(f"may start with at most {MAX_TABLE_ELEMENTS} elements", field="table", value=size)
        if section == binary.MEMORY and size * PAGE_BYTES > MAX_MEMORY_BYTES:
            message = f"may start with at most {MAX_MEMORY_BYTES} bytes"
            raise InvalidModule(message, field=MEMORY, value=size * PAGE_BYTES)


def check_import_count(count: int) -> None:
    """Raise InvalidModule if a module's number of imports exceeds MAX_IMPORTS."""
    if count > MAX_IMPORTS:
        raise InvalidModule(f"exceeds the limit of {MAX_IMPORTS} per module", field="imports", value=count)
