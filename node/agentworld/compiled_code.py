"""Identify and read a function's compiled code. Sweeps and studies use this to notice that a model was edited."""

from __future__ import annotations

import dis
import hashlib
from collections.abc import Iterator
from types import CodeType


def list_instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions of compiled code, including those of nested functions."""
    yield from (step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG")
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from list_instructions(constant)


def hash_code(code: CodeType) -> str:
    """Return the hash of compiled code, without its file name and line numbers, which change in a notebook."""
    return hashlib.sha256(_describe_constant(code).encode()).hexdigest()


def _describe_constant(value: object) -> str:
    if isinstance(value, CodeType):
        arguments = value.co_argcount, value.co_posonlyargcount, value.co_kwonlyargcount, value.co_flags
        names = value.co_name, value.co_names, value.co_varnames, value.co_freevars, value.co_cellvars
        return f"code{_describe_constant((arguments, names, value.co_code, value.co_exceptiontable, value.co_consts))}"
    if isinstance(value, tuple):
        return f"({','.join(map(_describe_constant, value))})"
    if isinstance(value, frozenset):  # its own order differs between processes
        return f"{{{','.join(sorted(map(_describe_constant, value)))}}}"
    return ascii(value)
