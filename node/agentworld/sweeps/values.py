"""Hash a value so that the hash is the same in every process.

Neither ``repr`` nor ``pickle`` can serve. ``repr`` abbreviates arrays and shows addresses. A pickle depends on the
order of sets and on which strings are shared, and has only the name of a function. This module therefore walks a value
itself, and takes objects apart as ``pickle`` does. If in doubt it gives equal values different hashes, which only
repeats a run.
"""

from __future__ import annotations

import copyreg
import functools
import hashlib
import inspect
import logging
import os
import sys
import threading
from collections import ChainMap
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from dataclasses import field
from pathlib import PurePath
from types import FunctionType, MappingProxyType, ModuleType
from typing import Any, cast

from agentworld.compiled_code import hash_code
from agentworld.modules import ScriptSource
from agentworld.sweeps.sources import is_installed
from agentworld.world import World
from agentworld_core.dataclass import dataclass

CACHED_FUNCTION: type[Any] = type(functools.cache(len))
_DESCRIPTORS = (property, staticmethod, classmethod, functools.cached_property)
_STATELESS = (type(threading.Lock()), type(threading.RLock()))


@dataclass
class Hasher:
    """Hashes values, and collects the user's functions, caches and modules among their parts in ``found``.

    Paths are taken relative to ``root``, so that a project can move. An object with hidden state, such as a socket,
    counts only with its type, and is described in ``problems``. Unless it is a lock, it sets ``has_hidden``.
    """

    own_package: str
    root: str
    found: list[Any] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    has_hidden: bool = False
    has_objects: bool = False

    def hash(self, value: object, *trail: str) -> str:
        return _Walk(self, list(trail), {}, 0).hash(value).hex()

    def is_own(self, namespace: Mapping[str, Any]) -> bool:
        """Return whether a module is the user's. The model's package is, even if it is installed."""
        name = str(namespace.get("__name__"))
        file = namespace.get("__file__") or next(iter(namespace.get("__path__") or ()), None)
        return name.partition(".")[0] == self.own_package or not is_installed(name, file)


class _Walk:
    """Hashes one value. ``trail`` names the way to the current part."""

    def __init__(self, hasher: Hasher, trail: list[str], seen: MutableMapping[int, tuple[int, object]], count: int):
        self._hasher, self.trail, self._seen, self._count = hasher, trail, seen, count
        self._hash = hashlib.sha256()

    def hash(self, value: object) -> bytes:
        self._add(value)
        return self._hash.digest()

    def _write(self, tag: str, data: bytes = b"") -> None:
        self._hash.update(f"{tag} {len(data)} ".encode())
        self._hash.update(data)

    def _add(self, value: Any) -> None:
        kind = type(value)
        if value is None or kind in (bool, float, complex):
            self._write(kind.__name__, repr(value).encode())
        elif kind is int:
            self._write("int", hex(value).encode())
        elif kind is str:
            is_inside = (value + os.sep).startswith(self._hasher.root + os.sep)
            text = value.removeprefix(self._hasher.root) if is_inside else value
            self._write("inside" if is_inside else "str", text.encode(errors="surrogatepass"))
        elif kind in (bytes, bytearray):
            self._write(kind.__name__, value)
        elif kind is tuple:
            self._add_items("tuple", value)
        elif id(value) in self._seen:
            self._write(f"seen {self._seen[id(value)][0]}")
        else:
            # The entry keeps a temporary object alive, so that no other object gets its address.
            self._seen[id(value)] = self._count, value
            self._hasher.has_objects |= not (callable(value) or isinstance(value, ModuleType | PurePath))
            self._count += 1
            try:
                self._add_object(value)
            except Exception as error:  # noqa: BLE001 - __reduce__ may raise anything
                self._hasher.has_hidden |= kind not in _STATELESS
                self._hasher.problems.append(f"{', which uses '.join(self.trail[:8])} cannot be identified ({error})")
                self._write("hidden", kind.__name__.encode())

    def _add_items(self, tag: str, items: Sequence[object]) -> None:
        self._write(f"{tag} {len(items)}")
        for item in items:
            self._add(item)

    def _add_named(self, values: Mapping[str, object]) -> None:
        self._write(f"named {len(values)}")
        for name, value in values.items():
            self.trail.append(name)
            self._add((name, value))
            self.trail.pop()

    def _add_object(self, value: Any) -> None:
        if isinstance(value, ModuleType):
            self._add_items("module", [value.__name__])
            self._hasher.found.append(value)
        elif isinstance(value, PurePath):
            self._add_items("path", [str(value)])
        elif (name := self._find_library_name(value)) is not None:
            self._add_items("library", name)
        elif isinstance(value, FunctionType):
            self._add_function(value)
        elif (kind := type(value)) is list:
            self._add_items("list", value)
        elif kind in (dict, MappingProxyType):
            self._add_items(kind.__name__, list(value.items()))
        elif isinstance(value, set | frozenset):
            # An item does not see the objects in the other items, so their order has no effect.
            hashes = [_Walk(self._hasher, self.trail, ChainMap({}, self._seen), self._count).hash(x) for x in value]
            self._add_items("set", [kind, getattr(value, "__dict__", None), *sorted(hashes)])
        elif kind is CACHED_FUNCTION:
            self._add_items("cached", [value.__wrapped__])
            self._hasher.found.append(value)
        elif isinstance(value, type):
            self._add_class(value)
        else:
            self._add_items("object", self._take_apart(value))

    def _take_apart(self, value: Any) -> Sequence[object]:
        """Return the values that determine an object. Raises TypeError if it has hidden state, as a socket does."""
        if isinstance(value, World):
            return type(value), value._identify()  # noqa: SLF001
        if isinstance(value, ScriptSource):
            return ScriptSource, value.path.name, value.source, sorted(value.imports.items())
        if isinstance(value, _DESCRIPTORS):
            return type(value), [getattr(value, name, None) for name in ("fget", "fset", "fdel", "__func__", "func")]
        if isinstance(value, logging.Logger):  # its name differs in a worker if it is that of the script
            return (logging.Logger,)
        if inspect.ismethod(value):
            return type(value), value.__func__, value.__self__
        if type(value) is object and len(self.trail) == 1:
            raise TypeError("an object() has only an address")
        reduce = copyreg.dispatch_table.get(type(value))
        parts: Any = value.__reduce_ex__(4) if reduce is None else reduce(value)
        if isinstance(parts, str):  # the name of a global
            return type(value), parts, getattr(value, "__wrapped__", None)
        parts = [list(part) if isinstance(part, Iterator) else part for part in parts]
        if len(parts) > 2 and type(parts[2]) is dict:
            parts[2] = {name: item for name, item in parts[2].items() if not self._is_cached_view(value, name, item)}
        return cast("list[object]", parts)

    def _is_cached_view(self, owner: object, name: object, item: object) -> bool:
        """Return whether an attribute is an object that a library creates on first use, such as a graph's ``edges``.

        Merely reading it would otherwise change the key. Any other cached value counts, because it can be assigned.
        """
        view = inspect.getattr_static(type(owner), str(name), None)
        if not isinstance(view, functools.cached_property):
            return False
        library = view.func.__module__.partition(".")[0]
        return type(item).__module__.partition(".")[0] == library and not self._hasher.is_own(view.func.__globals__)

    def _add_function(self, function: FunctionType) -> None:
        if hasattr(function, "dispatch") and hasattr(function, "registry"):  # singledispatch, without its cache
            self._add(function.registry)
            return
        code = function.__code__
        self._add_items("function", [hash_code(code)])
        variables = {"a default value": (function.__defaults__, function.__kwdefaults__), **vars(function)}
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            if cell != type(cell)():  # an empty cell is a variable that was never assigned
                variables[name] = cell.cell_contents
        self._add_named(variables)
        self._hasher.found.append(function)

    def _add_class(self, kind: type) -> None:
        self._add_items("class", [kind.__qualname__, kind.__bases__])
        # Python and libraries keep caches in attributes such as __slotnames__ and _value2member_map_.
        attributes = {
            name: value
            for name, value in vars(kind).items()
            if isinstance(value, (FunctionType, *_DESCRIPTORS))
            or not (name[0] == name[-1] == "_" or name == "_abc_impl")
        }
        # The functions for annotations refer to those caches.
        self._add_named({name: value for name, value in attributes.items() if not name.startswith("__annotate")})

    def _find_library_name(self, value: Any) -> tuple[object, ...] | None:
        """Return the name of a library's class or function, including a bound one such as ``random.choice``."""
        if not callable(value):
            return None
        module_name = getattr(value, "__module__", None) or type(getattr(value, "__self__", None)).__module__
        module = sys.modules.get(module_name)
        # The module of Cython's own classes has no file, like a notebook.
        if not str(module_name).startswith("_cython_") and (module is None or self._hasher.is_own(vars(module))):
            return None
        if isinstance(value, type) and "<locals>" not in value.__qualname__:
            return module_name, value.__qualname__
        name = getattr(value, "__name__", "")
        return (module_name, name) if getattr(module, "__dict__", {}).get(name) is value else None
