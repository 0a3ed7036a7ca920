"""Check the seeds that programs pass.

Keys and random numbers follow from a seed's text, so that text must identify the seed. All generators of NumPy print
alike, and would give the same run. The text of a set or of ``random.Random`` differs between processes, so its run
could not be repeated.
"""

from __future__ import annotations

import ast
import dataclasses
import datetime
import enum
import functools
import numbers
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import PurePath
from typing import Any, NamedTuple

from agentworld_client.scripts.script_calls import RANDOM_FUNCTIONS, certain_spellings
from agentworld_core.errors import InvalidField
from agentworld_util.numpy_values import library_of

_CONSTANT_TYPES = (
    str | bytes | numbers.Number | range | enum.Enum | PurePath | uuid.UUID | datetime.date | datetime.timedelta | None
)
_REMEDIES = {
    "integers": "draw one, as in seed=generator.integers(2**63)",
    "getrandbits": "draw one, as in seed=generator.getrandbits(63)",
    "randint": "draw one, as in seed=generator.randint(2**31)",
    "random_raw": "draw one, as in seed=generator.random_raw()",
    "generate_state": "draw one, as in seed=sequence.generate_state(1)[0]",
    "tolist": "pass array.tolist(), which batch_run sweeps and World takes as one seed",
    "isdisjoint": "pass sorted(...) of it",
}
"""The remedy for a refused seed, by the name of a method that it has."""


def parse_seed(seed: Any) -> Any:
    """Return a seed in a form that cannot change later. Raises InvalidField unless its text identifies it."""
    if not _has_exact_text(seed):
        remedy = next((text for method, text in _REMEDIES.items() if hasattr(seed, method)), "pass one such as seed=7")
        message = f"must be an integer or a string, not a value of type {type(seed).__name__}"
        raise InvalidField(message, field="seed", remedy=remedy)
    return seed if isinstance(seed, _CONSTANT_TYPES) else str(seed)


def _has_exact_text(seed: Any) -> bool:
    if isinstance(seed, _CONSTANT_TYPES | bytearray):
        return True
    if isinstance(seed, list | tuple | dict):
        return all(map(_has_exact_text, seed.items() if isinstance(seed, dict) else seed))
    if dataclasses.is_dataclass(type(seed)) and repr(seed) != object.__repr__(seed):
        return all(field.repr and _has_exact_text(getattr(seed, field.name)) for field in dataclasses.fields(seed))
    if library_of(seed) != "numpy":
        return False
    if hasattr(seed, "entropy"):  # a SeedSequence prints its entropy and its place among the spawned ones
        return _has_exact_text(seed.entropy)
    # NumPy rounds the floats of an array, and leaves out the middle of a long one.
    return (
        hasattr(seed, "dtype") and seed.dtype.kind in ("biuSU" if seed.ndim else "biufSUM") and "..." not in str(seed)
    )


class SeedUse(NamedTuple):
    """How a world got its seed: whether the call passed one, the seed in effect, and whether its rules may draw."""

    is_given: bool
    seed: str
    may_draw: bool


_collected: ContextVar[list[SeedUse] | None] = ContextVar("collected_seeds", default=None)


@contextmanager
def collect_seeds() -> Iterator[list[SeedUse]]:
    """Collect a SeedUse for each world and fork that is created inside this context."""
    collected: list[SeedUse] = []
    token = _collected.set(collected)
    try:
        yield collected
    finally:
        _collected.reset(token)


def note_seed(seed: str, *, is_given: bool, sources: Iterable[bytes]) -> None:
    """Tell ``collect_seeds`` about a new world. ``sources`` has the files of its rules, and is read only if needed."""
    if (collected := _collected.get()) is not None:
        collected.append(SeedUse(is_given, seed, any(map(_may_draw, sources))))


@functools.lru_cache(maxsize=256)
def _may_draw(source: bytes) -> bool:
    """Return whether a file of rules refers to a function that draws random numbers."""
    try:
        tree = ast.parse(source)
    except SyntaxError, ValueError:  # the build has accepted the script, so this import never runs
        return False
    spellings = {spelling for function in RANDOM_FUNCTIONS for spelling in certain_spellings(tree, function)}
    return any(ast.unparse(node) in spellings for node in ast.walk(tree) if isinstance(node, ast.Name | ast.Attribute))
