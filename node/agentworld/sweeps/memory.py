"""Hash the variables and caches that a model can reach at the start of a sweep.

No hook has seen where these values came from: a command line, a notebook's cell, or a file that was read earlier. They
are therefore compared themselves. Code that looks a name up at run time can reach every variable of a module.

A function's cache counts with its content, unless an earlier sweep has filled it from inputs that are still current.
Those inputs then take its place, so that a process with a warm cache and one with a cold cache share their results.
If those inputs have changed, the cache is emptied again.
"""

from __future__ import annotations

import argparse
import dataclasses
import dis
import functools
import gc
import importlib.util
import itertools
import os
import re
import sys
from collections.abc import Mapping, Sequence
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any
from weakref import WeakKeyDictionary

from agentworld.compiled_code import list_instructions
from agentworld.sweeps.inputs import PATH_KINDS, UNKNOWN, Input, Inputs, find_on_disk, hash_source, hash_text
from agentworld.sweeps.sources import MAIN_MODULES, find_spec, list_namespaces
from agentworld.sweeps.values import CACHED_FUNCTION, Hasher

_DYNAMIC_IMPORTS = {"import_module", "__import__", "resolve_name"}
_EMPTY_VALUES: tuple[object, ...] = (None, [], {}, set())
_DYNAMIC_GLOBALS = {"globals", "eval", "exec"}
_INTERPRETER_VARIABLE = re.compile(r"__\w+__|_+|_i*\d*|_[iod]h|In|Out|exit|quit|get_ipython|@.*")
_filled_caches: WeakKeyDictionary[Any, tuple[str, str, Inputs]] = WeakKeyDictionary()
"""For each cached function, its content after a sweep, its version before, and the inputs of that sweep."""


class Memory:
    """The ``inputs`` of a model that are in this process's memory.

    ``imported`` names the variables that a worker gets by importing a module, and not from the caller.
    ``problems`` describes objects with hidden state.
    """

    def __init__(self, model: object):
        self.model = function = model
        while isinstance(function, functools.partial):
            function = function.func
        module = str(getattr(function, "__module__", ""))
        namespace = getattr(function, "__globals__", None) or getattr(sys.modules.get(module), "__dict__", {})
        self.root: str = os.path.dirname(os.path.abspath(namespace.get("__file__") or "notebook"))
        self.model_name = getattr(function, "__qualname__", type(function).__qualname__)
        self.inputs: Inputs = {}
        self.imported: set[Input] = set()
        self.problems: list[str] = []
        self._hasher = Hasher(module.partition(".")[0], self.root)
        self._visited: dict[tuple[int, str], object] = {}
        self._caches: dict[Any, str] = {}
        self._unresolved: list[Any] = []
        self._parameters: dict[str, object] = {}
        self.empty_values = {Hasher("", "").hash(value) for value in _EMPTY_VALUES}

    def add_model(self) -> None:
        self.inputs["model", "code, closure or bound arguments"] = self.add(self.model, "the model")

    def add(self, value: object, place: str) -> str:
        """Return the hash of a value, and add the variables that its code can reach."""
        digest = self._hash(value, place)
        if self._hasher.found and value is not self.model:
            self._parameters[digest] = value
        while self._hasher.found:
            found = self._hasher.found.pop()
            if not self._is_new(found, ""):
                continue
            if isinstance(found, CACHED_FUNCTION):
                self._caches[found] = self._hash(_list_cached(found))
                self._unresolved.append(found)
            elif isinstance(found, ModuleType):
                self._add_namespace(vars(found))
            elif self._hasher.is_own(found.__globals__):
                self._add_globals(found)
        self._resolve_caches()
        return digest

    def may_be_large(self) -> bool:
        """Return whether ``has_changed`` may take too long for a call after each run."""
        return self._hasher.has_objects

    def has_changed(self) -> bool:
        """Return whether a run may have left a value in a variable or a cache."""
        now = Memory(self.model)
        now.add_model()
        for value in self._parameters.values():
            now.add(value, "a parameter")
        return now.inputs != self.inputs or UNKNOWN in now.inputs.values()

    def explain_caches(self, inputs: Inputs) -> None:
        """Remember that the current content of the caches was computed from ``inputs``."""
        for function, version in self._caches.items():
            content = self._hash_content(function)
            if content != version:
                _filled_caches[function] = content, version, self.inputs | inputs

    def _hash(self, value: object, *trail: str) -> str:
        """Hash a value. Without a trail, the model may never use it, so hidden state is no reason to refuse it."""
        self._hasher.problems.clear()
        self._hasher.has_hidden = False
        digest = self._hasher.hash(value, *trail)
        if trail:
            self.problems += self._hasher.problems
        return UNKNOWN if self._hasher.has_hidden else digest

    def _is_new(self, owner: object, name: str) -> bool:
        is_new = (id(owner), name) not in self._visited
        self._visited[id(owner), name] = owner
        return is_new

    def _put(self, item: Input, version: str) -> None:
        other = self.inputs.get(item, version)  # closures and reloaded modules can share a name
        self.inputs[item] = UNKNOWN if UNKNOWN in (other, version) else version
        if self.inputs[item] not in (UNKNOWN, other):
            self.inputs[item] = hash_text((other, version))

    def _hash_content(self, function: Any) -> str:
        return Hasher(self._hasher.own_package, self.root).hash(_list_cached(function))

    def _resolve_caches(self) -> None:
        """Add the caches. This comes last, because a cached value may stem from a variable that has changed since."""
        while self._unresolved:
            function = self._unresolved.pop()
            after, before, inputs = _filled_caches.get(function, ("", "", {}))
            is_explained = bool(after) and self._hash_content(function) == after
            if is_explained and all(itertools.starmap(self._is_current, inputs.items())):
                self._caches[function] = before
                self.inputs |= {item: inputs[item] for item in inputs if item[0] in (*PATH_KINDS, "service")}
            elif is_explained and before in self.empty_values:
                function.cache_clear()
                self._caches[function] = before
            self._put(("cache", getattr(function, "__qualname__", "a function")), self._caches[function])

    def _is_current(self, item: Input, version: str | None) -> bool:
        if item[0] in PATH_KINDS:
            return find_on_disk(*item) == version
        return version != UNKNOWN and (item[0] != "variable" or self.inputs.get(item, version) == version)

    def _add_namespace(self, namespace: Mapping[str, Any]) -> None:
        if self._hasher.is_own(namespace):
            names = list(itertools.filterfalse(_INTERPRETER_VARIABLE.fullmatch, namespace))
            for name in names:
                self._add_variable(namespace, name)
            self.inputs["model", f"list of the names in {namespace.get('__name__')}"] = hash_text(sorted(names))

    def _add_variable(self, namespace: Mapping[str, Any], name: str, *trail: str) -> None:
        if name in ("__name__", "__file__") or not self._is_new(namespace, name):
            return
        module = str(namespace.get("__name__"))
        item = "variable", f"{'__main__' if module in MAIN_MODULES else module}.{name}"
        name, _, field = name.partition(".")
        value = vars(namespace[name])[field] if field else namespace.get(name)
        self._put(item, self._hash(value, *trail) if name in namespace else "undefined")
        is_imported = module == "__mp_main__" or getattr(sys.modules.get(module), "__dict__", None) is namespace
        if is_imported and name in namespace:
            self.imported.add(item)

    def _add_globals(self, function: FunctionType) -> None:
        namespace, steps = function.__globals__, list(list_instructions(function.__code__))
        if namespace.get("__name__") in MAIN_MODULES and "__file__" in namespace and self._is_new(namespace, ""):
            self.inputs["model", "script"] = hash_source(namespace["__file__"])
            if namespace["__name__"] == "__mp_main__":
                self.imported.add(("model", "script"))
        for index, step in enumerate(steps):
            if step.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
                self._add_reference(namespace, steps[index:])
            elif step.opname == "IMPORT_NAME":
                name = "." * steps[index - 2].argval + step.argval
                self._add_import(name, namespace.get("__package__"), members=steps[index - 1].argval)
        names = {step.argval for step in steps if step.opcode in dis.hasname}
        if any(namespace.get(name) is importlib.import_module for name in names):
            names.add("import_module")
        if names & _DYNAMIC_IMPORTS or names >= {"sys", "modules"}:
            self._add_all_modules()
        if names >= {"sys", "modules"}:
            self._add_namespace(namespace)

    def _add_all_modules(self) -> None:
        files = {name: other for name, other in list_namespaces().items() if other.get("__file__")}
        names = sorted(name for name in files.keys() - MAIN_MODULES if self._hasher.is_own(files[name]))
        self._hasher.found += [sys.modules[name] for name in names]
        self.inputs["model", "list of imported modules"] = hash_text(names)

    def _add_reference(self, namespace: Mapping[str, Any], steps: Sequence[dis.Instruction]) -> None:
        """Add the variable that an expression such as ``settings.prices.FEE`` reads."""
        name, depth, is_own = steps[0].argval, 1, self._hasher.is_own
        if name in _DYNAMIC_GLOBALS:
            self._add_namespace(namespace)
        for step in itertools.takewhile(lambda step: step.opname in ("LOAD_ATTR", "LOAD_METHOD"), steps[1:]):
            module = namespace.get(name)
            if not isinstance(module, ModuleType) or step.argval not in vars(module) or not is_own(vars(module)):
                break
            self._put(("variable", f"{namespace.get('__name__')}.{name}.__name__"), module.__name__)
            namespace, name, depth = vars(module), step.argval, depth + 1
        owner, attribute = namespace.get(name), steps[depth]
        is_record = type(owner) in (argparse.Namespace, SimpleNamespace) or dataclasses.is_dataclass(type(owner))
        if is_record and attribute.opname == "LOAD_ATTR" and attribute.argval in getattr(owner, "__dict__", ()):
            name += f".{attribute.argval}"  # its other fields may differ between jobs
        self._add_variable(namespace, name, "the model", name)

    def _add_import(self, name: str, package: str | None, *, members: Sequence[str] | None) -> None:
        """Add a module that a function imports in its body. A program may have changed its variables already."""
        try:
            name = importlib.util.resolve_name(name, package)
            spec = find_spec(name)
            outcome = "found" if spec else "missing"
            if spec and self._hasher.is_own({"__name__": name, "__file__": spec.origin if spec.has_location else None}):
                module = __import__(name, fromlist=members or ())
                for member in members or ():
                    self._add_variable(vars(module), member, "the model", member)
                if not members or "__getattr__" in vars(module):
                    self._hasher.found.append(module)
        except Exception as error:  # noqa: BLE001 - a run that reaches the import gets the error itself
            outcome = type(error).__name__
        self.inputs["model", f"import of {name}"] = outcome


def _list_cached(function: Any) -> list[object]:
    """Return the arguments and results in a ``functools`` cache, which only the garbage collector can list."""
    if not function.cache_info().currsize:
        return []
    parts = [part for part in gc.get_referents(function) if part is not vars(function)]
    # A bounded cache lists its entries one by one, and has a dict of internal links to them.
    values = [next(iter(part.values()), None) if type(part) is dict else None for part in parts]
    return [part for part, value in zip(parts, values, strict=True) if type(value).__name__ != "_lru_list_elem"]
