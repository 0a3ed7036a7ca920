"""Compute the hash that a value has in ``python.wasm``, which decides its place in a set."""

from __future__ import annotations

import dataclasses
import functools
import math
from typing import Any

from agentworld.emulation.errors import NotReproducible

# These two are the internal representation of None, and the start of the hash of a frozenset in micropython.patch.
_NONE = 6
_FROZENSET = 82_704


def hash_of(value: Any) -> int:
    """Return a value's hash, a signed integer of 31 bits. Raises NotReproducible if the hash is a memory address."""
    if type(value) is str:
        return _hash_text(value)
    return (_hash_other(value) + 2**30) % 2**31 - 2**30


def _hash_other(value: Any) -> int:
    if isinstance(value, range):
        value = (len(value), value.start, value.step)[: min(len(value), 2) + 1]
    method: Any = type(value).__hash__
    if method is int.__hash__:
        return int(value)
    if method is tuple.__hash__:
        return _hash_tuple(value)
    if method is str.__hash__ or method is bytes.__hash__:
        return _hash_text(value)
    if method is float.__hash__ or method is complex.__hash__:
        return _hash_float(value.real) ^ _hash_float(value.imag)
    if method is frozenset.__hash__:
        return _FROZENSET + sum(map(hash_of, frozenset.__iter__(value)))
    if value is None:
        return _NONE
    if method is None:
        raise TypeError(f"unhashable type: '{type(value).__name__}'")
    if not hasattr(method, "__code__"):
        raise NotReproducible(
            f"the order of a set of {type(value).__name__} objects depends on memory addresses; "
            "sort it by a unique key, or use a list or a dict"
        )
    if dataclasses.is_dataclass(value) and method.__code__.co_filename == "<string>":  # the decorator generated it
        fields = [field for field in dataclasses.fields(value) if (field.compare if field.hash is None else field.hash)]
        return _hash_tuple(tuple(getattr(value, field.name) for field in fields))
    return int(method(value))


def _hash_float(number: float) -> int:
    return int(number) if math.isfinite(number) else 0


@functools.lru_cache(maxsize=2**16)
def _hash_text(text: str | bytes) -> int:
    result = 5381
    for byte in text.encode(errors="surrogatepass") if isinstance(text, str) else text:
        result = (result * 33 ^ byte) & 0xFFFF
    return result or 1


def _hash_tuple(items: tuple[Any, ...]) -> int:
    result = 0x345678
    for item in items:
        result = (result * 1_000_003 ^ hash_of(item)) & 0xFFFF_FFFF
    return result
