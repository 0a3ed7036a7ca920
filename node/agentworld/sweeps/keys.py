"""Compute the key of a run: a hash of its model, seed and parameters that is the same in every process.

Neither ``repr`` nor ``pickle`` can serve. ``repr`` abbreviates arrays and shows addresses. A pickle depends on the
order of sets and on which strings are shared, and has only the name of a function. This module therefore walks a value
itself, and takes objects apart as ``pickle`` does. From a function of the user, it follows the global names that the
code mentions. If in doubt it gives equal values different keys, which only repeats a run.
"""

from __future__ import annotations

import copyreg
import dis
import functools
import hashlib
import importlib
import importlib.metadata
import importlib.util
import inspect
import pickle
import sys
from collections import ChainMap, Counter
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from types import CodeType, FunctionType, MappingProxyType, ModuleType
from typing import Any, NamedTuple, cast

from agentworld.file_tracking import Origin
from agentworld.modules import ScriptSource
from agentworld.sweeps.sources import CodeVersions, find_version, hash_code, hash_source, is_installed
from agentworld.world import World

_DESCRIPTORS = (property, staticmethod, classmethod, functools.cached_property)


class Keys(NamedTuple):
    """The key of each run, with the code and the rule files of worlds that the keys cover."""

    runs: list[str]
    versions: CodeVersions
    origins: set[Origin | None]


def compute_keys(model: object, runs: Sequence[Mapping[str, Any]]) -> Keys:
    """Return the keys of a sweep's runs. Raises ValueError if the model or a parameter cannot be identified."""
    keys = Keys([], {}, set())
    function = model
    while isinstance(function, functools.partial):
        function = function.func
    own_package = str(getattr(function, "__module__", "")).partition(".")[0]

    def identify(value: object, place: str) -> bytes:
        walk = _Walk(keys, own_package, [place], {})
        try:
            return walk.hash(value)
        except (TypeError, ValueError, RuntimeError, NotImplementedError, pickle.PicklingError) as error:
            raise ValueError(
                f"results cannot be kept, because {', which uses '.join(walk.trail[:8])} cannot be identified "
                f"({error}); create that object inside the model, from plain values such as numbers and strings"
            ) from error

    code = identify((importlib.metadata.version("agent-world"), sys.version_info[:2], model), "the model")
    values = {id(value): (name, value) for run in runs for name, value in run.items()}
    hashes = {address: identify(value, f"the parameter {name}") for address, (name, value) in values.items()}
    repeats = Counter[str]()
    for run in runs:
        inputs = repr((code, sorted((name, hashes[id(value)]) for name, value in run.items())))
        repeats[inputs] += 1  # equal runs are replicates, which differ if the model calls a language model
        keys.runs.append(hashlib.sha256(f"{inputs}{repeats[inputs]}".encode()).hexdigest())
    return keys


class _Walk:
    """Hashes one value. After an error, ``trail`` names the way to the part that caused it."""

    def __init__(self, keys: Keys, own_package: str, trail: list[str], seen: MutableMapping[int, tuple[int, object]]):
        self.trail = trail
        self._keys, self._own_package, self._seen = keys, own_package, seen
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
            self._write("str", value.encode(errors="surrogatepass"))
        elif kind in (bytes, bytearray):
            self._write(kind.__name__, value)
        elif kind is tuple:
            self._add_items("tuple", value)
        elif id(value) in self._seen:
            self._write(f"seen {self._seen[id(value)][0]}")
        else:
            # The entry keeps a temporary object alive, so that no other object gets its address.
            self._seen[id(value)] = len(self._seen), value
            self._add_object(value)

    def _add_items(self, tag: str, items: Sequence[object]) -> None:
        self._write(f"{tag} {len(items)}")
        for item in items:
            self._add(item)

    def _add_named(self, values: Mapping[str, object], names: Sequence[str] = ()) -> None:
        """Add variables. Of a module among them, add the attributes that are in ``names``."""
        self._write(f"named {len(values)}")
        for name, value in values.items():
            with self._inside(name):
                self._add((name, value))
                if isinstance(value, ModuleType) and self._is_own(vars(value)):
                    prefix = f"{value.__name__}."
                    attributes = {key: vars(value)[key] for key in names if key in vars(value)}
                    for key, attribute in attributes.items():
                        # Modules may import each other, so only a submodule is searched with all names again.
                        is_submodule = isinstance(attribute, ModuleType) and attribute.__name__.startswith(prefix)
                        self._add_named({key: attribute}, names if is_submodule else [n for n in names if n != key])

    @contextmanager
    def _inside(self, name: str) -> Iterator[None]:
        self.trail.append(name)
        yield
        self.trail.pop()

    def _add_object(self, value: Any) -> None:
        kind = type(value)
        if kind is list:
            self._add_items("list", value)
        elif kind in (dict, MappingProxyType):
            self._add_items(kind.__name__, list(value.items()))
        elif isinstance(value, set | frozenset):
            hashes = [self._branch().hash(item) for item in value]
            self._add_items("set", [kind, getattr(value, "__dict__", None), *sorted(hashes)])
        elif isinstance(value, ModuleType):
            is_own = self._is_own(vars(value))
            self._add_items("module", [self._source_of(vars(value)) if is_own else _describe_library(value.__name__)])
        elif (name := self._find_library_name(value)) is not None:
            self._add_items("library", name)
        elif isinstance(value, FunctionType):
            self._add_function(value)
        elif isinstance(value, type):
            self._add_class(value)
        else:
            self._add_items("object", self._take_apart(value))

    def _branch(self) -> _Walk:
        return _Walk(self._keys, self._own_package, self.trail, _Layer(self._seen))

    def _take_apart(self, value: Any) -> Sequence[object]:
        """Return the values that determine an object. Raises TypeError if it has hidden state, as a socket does."""
        if isinstance(value, World):
            return type(value), _describe_world(value)
        if isinstance(value, ScriptSource):
            self._keys.origins.add(value.origin)
            return ScriptSource, value.path.name, value.source, sorted(value.imports.items())
        if isinstance(value, _DESCRIPTORS):
            return type(value), [getattr(value, name, None) for name in ("fget", "fset", "fdel", "__func__", "func")]
        if inspect.ismethod(value):
            return type(value), value.__func__, value.__self__
        if type(value) is object and len(self.trail) == 1:
            raise TypeError("an object() has only an address")
        reduce = copyreg.dispatch_table.get(type(value))
        parts: Any = value.__reduce_ex__(4) if reduce is None else reduce(value)
        if isinstance(parts, str):  # the name of a global, such as a function with functools.cache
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
        return type(item).__module__.partition(".")[0] == library and not self._is_own(view.func.__globals__)

    def _add_function(self, function: FunctionType) -> None:
        code, namespace = function.__code__, function.__globals__
        self._add_items("function", [hash_code(code)])
        variables = {"a default value": (function.__defaults__, function.__kwdefaults__), **vars(function)}
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            if cell != type(cell)():  # an empty cell is a variable that was never assigned
                variables[name] = cell.cell_contents
        instructions = list(_list_instructions(code))
        if self._is_own(namespace):
            self._add(self._source_of(namespace, function.__qualname__))
            used = [step.argval for step in instructions if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")]
            variables |= {name: namespace[name] for name in used if name in namespace}
            variables |= self._import_own_modules(instructions, namespace.get("__package__"))
        self._add_named(variables, sorted({step.argval for step in instructions if step.opcode in dis.hasname}))

    def _import_own_modules(self, instructions: Sequence[dis.Instruction], package: str | None) -> dict[str, object]:
        """Import the user's modules that a function imports in its body, and return them by a description."""
        modules: dict[str, object] = {}
        for index, step in enumerate(instructions):
            if step.opname != "IMPORT_NAME":
                continue
            level, members = instructions[index - 2].argval, instructions[index - 1].argval
            name = importlib.util.resolve_name("." * level + step.argval, package)
            top = name.partition(".")[0]
            spec = None if top == "__main__" else importlib.util.find_spec(top)
            if spec and self._is_own({"__name__": top, "__file__": spec.origin if spec.has_location else None}):
                modules[f"the import of {name}"] = __import__(name, fromlist=members or ())
        return modules

    def _add_class(self, kind: type) -> None:
        namespace = getattr(sys.modules.get(kind.__module__), "__dict__", {})
        self._add_items("class", [kind.__qualname__, self._source_of(namespace), kind.__bases__])
        # Python and libraries keep caches in attributes such as __slotnames__ and _value2member_map_.
        attributes = {
            name: value
            for name, value in vars(kind).items()
            if isinstance(value, (FunctionType, *_DESCRIPTORS))
            or not (name[0] == name[-1] == "_" or name == "_abc_impl")
        }
        self._add_named(attributes)

    def _is_own(self, namespace: Mapping[str, Any]) -> bool:
        """Return whether a module's code is part of the keys. The model's package is, even if it is installed."""
        name = str(namespace.get("__name__"))
        return name.partition(".")[0] == self._own_package or not is_installed(name, namespace.get("__file__"))

    def _source_of(self, namespace: Mapping[str, Any], function: str = "") -> str | None:
        """Return the hash of a module's file, and note the versions that workers must have."""
        module = str(namespace.get("__name__"))
        # The script of the caller is not the __main__ of a worker.
        if module != "__main__" and "__file__" in namespace:
            for name in ("", function):
                self._keys.versions[module, name] = find_version(namespace, name)
        return hash_source(namespace)

    def _find_library_name(self, value: Any) -> tuple[object, ...] | None:
        """Return the name of a library's class or function, including a bound one such as ``random.choice``."""
        if not callable(value):
            return None
        module_name = getattr(value, "__module__", None) or type(getattr(value, "__self__", None)).__module__
        module = sys.modules.get(module_name)
        if module is None or self._is_own(vars(module)):
            return None
        if isinstance(value, type) and "<locals>" not in value.__qualname__:
            return _describe_library(module_name), value.__qualname__
        name = getattr(value, "__name__", "")
        return (_describe_library(module_name), name) if vars(module).get(name) is value else None


class _Layer(ChainMap[int, tuple[int, object]]):
    """The objects seen in one item of a set. The other items do not see them, so the order of items has no effect."""

    def __init__(self, parent: MutableMapping[int, tuple[int, object]]):
        super().__init__({}, parent)

    def __len__(self) -> int:
        return sum(map(len, self.maps))


def _list_instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from (step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG")
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_instructions(constant)


def _describe_library(module: str) -> tuple[str, str]:
    package = sys.modules.get(module.partition(".")[0])
    return module, str(getattr(package, "__dict__", {}).get("__version__"))


def _describe_world(world: World) -> tuple[object, ...]:
    """Return the settings, rules, history and state of a world, without its caches and the paths of its files."""
    # A fork builds the postponed modules of its parent, whose key must be the same before and after that.
    world._build_postponed()  # noqa: SLF001
    inner = vars(world)
    chain = inner["_chain"]
    settings = [inner[name] for name in ("_seed", "_native", "_fast", "_record")]
    scripts = [script.code for _, script in sorted(inner["_scripts"].items())]
    # The blocks of a fast world have no hashes.
    history = [events for _, events, _ in chain.blocks] if inner["_fast"] else chain.state.block_hash
    position = world.steps, world.height, world.time_ms
    return settings, chain.reporter.strict, scripts, chain.state.genesis_hash, history, position, chain.state.state_root
