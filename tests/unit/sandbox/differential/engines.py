"""Run generated cases in CPython 3.11, in the sandbox's interpreter and in the fast mode's emulation."""

from __future__ import annotations

import ast
import functools
import re
import warnings
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from agentworld.emulation.environment import create_builtins
from agentworld.emulation.errors import NotReproducible
from agentworld.emulation.rewriting import compile_script
from agentworld_core.codec import decode_value, encode_value
from agentworld_core.world.modules.sandbox import CallFailed
from agentworld_core.world.modules.script_names import Namespace
from agentworld_sandbox import scripts
from tests.unit.sandbox.differential.reference import run_in_reference

MODULES = ("bisect", "collections", "copy", "functools", "heapq", "itertools", "json", "math", "statistics")
"""The modules of the manual that have functions of values. ``dataclasses`` and ``typing`` work on classes."""
NOT_REPRODUCIBLE = "!NotReproducible"

IMPORTS = f"""\
import {", ".join(MODULES)}
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
"""
_SHOW = """
ERRORS = (
    KeyError, IndexError, ZeroDivisionError, OverflowError, ValueError, TypeError, AttributeError, StopIteration,
    NotImplementedError, RuntimeError, NameError, LookupError, MemoryError, Exception,
)

def name_error(error):
    return "!" + [kind for kind in ERRORS if isinstance(error, kind)][0].__name__

def show(value, depth=0):
    if value is None or isinstance(value, (bool, int, float, complex, str, bytes, bytearray, range)):
        return repr(value)
    if depth > 3:
        return "..."
    if callable(value):
        return "callable"
    name = type(value).__name__
    if isinstance(value, dict):
        return name + show(list(value.items()), depth)
    if isinstance(value, (set, frozenset)):
        return name + "{" + ", ".join(sorted([show(item, depth + 1) for item in value])) + "}"
    if not isinstance(value, (list, tuple, deque)):
        try:
            name, value = "iterable", iter(value)
        except TypeError:
            return "object"
    name += str(value.maxlen) if isinstance(value, deque) else ""
    return name + "(" + ", ".join([show(item, depth + 1) for _, item in zip(range(12), value)]) + ")"
"""
_RULE = """
from agentworld import on

@on("x.run")
def run(state, action):
    return [outcome(*case).encode() for case in action.payload["cases"]]
"""
_BATCH = 250
_NEWER_MEMBERS = re.compile(r"\.(is_integer|batched|sumprod)\b")
"""Rules have these members, but CPython 3.11 has not. Their reference is the Python that runs the tests."""


class Case(NamedTuple):
    """A piece of code for a report, and the arguments with which its script's function ``outcome`` runs it."""

    code: str
    arguments: Sequence[Any]


class Result(NamedTuple):
    """The outcomes of a case. An exception is written as ``!KeyError``."""

    code: str
    cpython: str
    sandbox: str
    fast: str


@functools.cache
def is_refused(source: str) -> bool:
    """Return whether the build refuses this code, which may use ``IMPORTS``."""
    text = (IMPORTS + source).encode()
    return bool(scripts._check_file("x.py", text, Namespace(ast.parse(text)), native=False).errors)


def run_cases(source: str, cases: Sequence[Case]) -> Iterator[Result]:
    """Run the cases of a script, which may use ``IMPORTS``, ``show`` and ``name_error``, in all three ways."""
    source = IMPORTS + _SHOW + source
    plain = iter(run_in_reference(source, [case.arguments for case in cases]))
    newer: dict[str, Any] = {}
    fast: dict[str, Any] = {"__builtins__": create_builtins(lambda _: None), "__name__": "x"}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        exec(source, newer)
        exec(compile_script(source.encode(), "x.py"), fast)
        memory, _ = scripts.run("x", scripts.collect_files("x", "x.py", (source + _RULE).encode(), None))
        for start in range(0, len(cases), _BATCH):
            batch = cases[start : start + _BATCH]
            for case, in_sandbox in zip(batch, _run_in_sandbox(memory, batch), strict=True):
                try:
                    in_fast_mode = fast["outcome"](*case.arguments)
                except NotReproducible:
                    in_fast_mode = NOT_REPRODUCIBLE
                in_cpython = next(plain)
                if _NEWER_MEMBERS.search(case.code):
                    in_cpython = newer["outcome"](*case.arguments)
                yield Result(case.code, in_cpython, in_sandbox, in_fast_mode)


def _run_in_sandbox(memory: bytes, cases: Sequence[Case]) -> list[str]:
    payload = {"cases": [list(case.arguments) for case in cases]}
    action = {"action_id": "", "actor_id": "", "kind": "x.run", "payload": payload}
    data = encode_value({"ctx": {"floats": True}, "state": b"", "action": encode_value(action)})
    try:
        output = decode_value(scripts.call(memory, data, fuel=3 * 10**8).output)
    except CallFailed as failed:
        if len(cases) == 1:
            return [f"!{failed.reason_code}"]
        half = len(cases) // 2
        return _run_in_sandbox(memory, cases[:half]) + _run_in_sandbox(memory, cases[half:])
    return [text.decode(errors="replace") for text in output["result"]]
