"""The built-in names and standard modules of rules in CPython.

A standard module keeps CPython's faster implementation of each name that behaves as in a rule module. The other names
are replaced, if possible by running the file in ``agentworld_sandbox/library`` that a rule module contains.
"""

from __future__ import annotations

import builtins
import collections
import functools
import importlib.util
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib import resources
from types import ModuleType
from typing import Any, NoReturn

from agentworld.emulation import floats, missing, sets, text, views
from agentworld.emulation.errors import NotReproducible
from agentworld.emulation.hashing import hash_of
from agentworld.emulation.rewriting import compile_script

_FROM_LIBRARY = {
    "itertools": ("batched",),
    "math": ("dist", "sumprod"),
    "statistics": (
        "StatisticsError", "fmean", "mean", "median", "median_high", "median_low", "mode", "multimode", "pstdev",
        "pvariance", "quantiles", "stdev", "variance",
    ),
}  # fmt: skip
"""The names whose behavior or existence depends on the version of CPython."""


class Counter(collections.Counter[Any]):
    """A counter whose total of floats does not depend on the version of CPython."""

    def total(self) -> Any:
        return floats.compensated_sum(self.values())


def _keep_counter(operation: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap an operator of ``collections.Counter``, which returns that class even for a subclass."""

    def apply(*operands: Any) -> Any:
        result = operation(*operands)
        return Counter(result) if isinstance(result, collections.Counter) else result

    return apply


for _name in ("__add__", "__sub__", "__or__", "__and__", "__pos__", "__neg__"):
    setattr(Counter, _name, _keep_counter(getattr(collections.Counter, _name)))


def _count_values(data: Iterable[Any]) -> Mapping[Any, int]:
    return collections.Counter(iter(data))


_ONLY_FOR_THE_BUILD = ("early_format", "early_repr", "early_str", "rest")
_REPLACEMENTS: dict[str, Mapping[str, Any]] = {
    "collections": {"Counter": Counter},
    "math": {**floats.MATH_FUNCTIONS, "fsum": floats.fsum},
}
_C_MODULES: dict[str, Mapping[str, Any]] = {
    "_expressions": {"integer": lambda value: +operator.index(value)} | dict.fromkeys(_ONLY_FOR_THE_BUILD),
    "_statistics": {"count_values": _count_values, "exact_sums": floats.exact_sums, "fsum": floats.fsum},
    "umath": vars(importlib.import_module("math")),
    "builtins": {},  # the additions assign names that CPython has already
}
"""The interpreter's own modules that the library imports."""


def create_builtins(import_local: Callable[[str], ModuleType | None]) -> dict[str, Any]:
    """Return the built-in names for a script. ``import_local`` returns one of its own modules by name, or None."""

    def import_module(
        name: str, scope: Any = None, local_scope: Any = None, members: Sequence[str] = (), level: int = 0
    ) -> ModuleType:
        if level:
            name = importlib.util.resolve_name("." * level + name, scope["__package__"])
        if module := import_local(name):
            if not members:  # ``import a.b`` binds the package
                return import_local(name.partition(".")[0]) or module
            for member in getattr(module, "__all__", ()) if "*" in members else members:
                if "__path__" in vars(module) and not hasattr(module, member):
                    import_local(f"{name}.{member}")
            return module
        if name == "builtins":
            return _create_module(name, names)
        if name in _FROM_LIBRARY or name in _REPLACEMENTS:
            return _load_standard_module(name)
        return __import__(name, scope, local_scope, members)

    names = vars(builtins) | {
        "__import__": import_module,
        "frozenset": sets.FrozenSet,
        "hash": hash_of,
        "id": _reject_id,
        "pow": floats.power,
        "print": _print,
        "set": sets.Set,
        "sum": floats.compensated_sum,
        "<by rank>": sets.call_by_rank,
        "<member>": missing.get_member,
        "<power>": floats.power,
        "<set>": sets.Set,
        "<set literal>": sets.create_literal,
        "<sliced>": missing.check_sliced,
        "<text method>": text.create_lookup(_load_text_methods),
        "<view>": views.wrap_view,
        "<view method>": views.wrap_view_method,
    }
    return names


def _print(*values: object, **options: Any) -> None:
    builtins.print(*values, **options)  # noqa: T201 - looked up late, because a test may replace it


def _reject_id(_value: object) -> NoReturn:
    raise NotReproducible("id() is a memory address, which differs between runs; use a name or a number of your own")


def _create_module(name: str, members: Mapping[str, Any]) -> ModuleType:
    module = ModuleType(name)
    vars(module).update(members)
    return module


@functools.cache
def _load_standard_module(name: str) -> ModuleType:
    library = _run_library_file(name) if name in _FROM_LIBRARY else {}
    members = {member: library[member] for member in _FROM_LIBRARY.get(name, ())}
    return _create_module(name, {**vars(importlib.import_module(name)), **members, **_REPLACEMENTS.get(name, {})})


@functools.cache
def _load_text_methods() -> dict[str, Callable[..., Any]]:
    return text.combine_methods(_run_library_file("_additions")["METHODS"])


def _run_library_file(name: str) -> dict[str, Any]:
    """Execute a file of the rules' standard library, and return its global variables."""

    def import_own_module(module: str) -> ModuleType | None:
        if module == "_unicode_digits":
            return _create_module(module, _run_library_file(module))
        return _create_module(module, _C_MODULES[module]) if module in _C_MODULES else None

    source = (resources.files("agentworld_sandbox") / "library" / f"{name}.py").read_bytes()
    variables = {"__name__": name, "__builtins__": create_builtins(import_own_module)}
    exec(compile_script(source, f"<{name}>"), variables)  # noqa: S102 - this is our own file
    return variables
