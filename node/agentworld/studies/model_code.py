"""Recognize an edit of a model that has no ``name``, such as a scripted function.

A sweep's hash of a function cannot serve, because it covers all state. A model often has state that does not affect its
answers, such as a client, a log or a counter, and a study must still resume. Only code and constants count here.
"""

from __future__ import annotations

import functools
import inspect
import numbers
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import FunctionType

from agentworld.compiled_code import hash_code, list_instructions
from agentworld.studies.models import Model, name_of
from agentworld.sweeps.sources import is_in_library
from agentworld_core.hashing import content_id


def hash_models(models: Iterable[Model]) -> dict[str, str]:
    """Return a hash for each function name among the agents' models. A model with its own ``name`` has none."""
    hashes: dict[str, str] = {}
    descriptions: dict[int, str] = {}
    for model in models:
        if getattr(model, "name", None):
            continue
        if id(model) not in descriptions:
            function = model if inspect.isroutine(getattr(model, "func", model)) else type(model).__call__
            descriptions[id(model)] = ascii([*_describe(function, set())])
        name = name_of(model)
        hashes[name] = content_id(f"{hashes.get(name)} {descriptions[id(model)]}".encode())
    return hashes


def _describe(value: object, seen: set[FunctionType]) -> Iterator[str]:
    parts: Iterable[object] = ()
    if isinstance(value, str | numbers.Number):
        yield str(value)
    elif isinstance(value, tuple):
        parts = value
    elif isinstance(value, functools.partial):
        parts = value.func, value.args, *value.keywords.items()
    elif inspect.ismethod(value):
        parts = [value.__func__]
    elif isinstance(value, FunctionType) and value not in seen:
        seen.add(value)
        if is_in_library(value.__code__.co_filename):
            parts = [getattr(value, "__wrapped__", None)]
        else:
            parts = hash_code(value.__code__), value.__defaults__, *_list_variables(value)
    for part in parts:
        yield from _describe(part, seen)


def _list_variables(function: FunctionType) -> list[tuple[str, object]]:
    """Return the keyword defaults of a function, and the outer variables that it reads and never assigns."""
    steps = [*list_instructions(function.__code__)]
    variables = {step.argval: function.__globals__.get(step.argval) for step in steps if step.opname == "LOAD_GLOBAL"}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            variables[name] = cell.cell_contents
    for step in steps:
        if step.opname in ("STORE_GLOBAL", "STORE_DEREF"):
            variables.pop(step.argval, None)
    return [*variables.items(), *(function.__kwdefaults__ or {}).items()]
