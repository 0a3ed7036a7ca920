"""The caches of a resident script: ``functools.cache``, and functions that keep their results in a global dict.

A module forgets their entries after each call, and so does a fast world, with one exception. The results of a top-level
function that depends only on immutable arguments and on constants are kept, because no rule can tell the difference.
"""

from __future__ import annotations

import ast
import functools
import marshal
import operator
from collections.abc import Callable, Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import agentworld
from agentworld.fast.memory import SCALARS, Memory

_Function = Callable[..., Any]
_PLAIN = frozenset({int, str, bytes, type(None)})
"""The types whose values are the same if they are equal, unlike ``(1, 2)`` and ``(1.0, 2)``, or 0.0 and -0.0."""
_PURE_API = ("sha256", "refuse", "Refused")  # a call that raises leaves no entry
_IMPURE_IDS = {
    id(vars(agentworld)[name]) for name in agentworld.__all__ if name not in _PURE_API and name in vars(agentworld)
}


class _Policy(NamedTuple):
    """The arguments of ``lru_cache``, which decide when two calls share a result."""

    size: int | None
    is_typed: bool

    def create_key(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if kwargs or self.is_typed:
            return _Policy, args, *kwargs.items(), *map(type, (*args, *kwargs.values()) if self.is_typed else ())
        return args[0] if len(args) == 1 and type(args[0]) is int else args

    def store(self, entries: dict[Any, Any], key: Any, result: Any) -> Any:
        """Make a result the most recent entry, evict the oldest one of a full cache, and return the result."""
        if self.size:
            entries.pop(key, None)
            if len(entries) == self.size:
                del entries[next(iter(entries))]
        entries[key] = result
        return result


_UNLIMITED = _Policy(None, is_typed=False)


class Caches:
    """The caches of one script. ``module`` is the ``functools`` that it imports."""

    def __init__(self, memory: Memory):
        self._memory = memory
        self._is_top_level = True
        self._policies: dict[_Function, _Policy] = {}
        self._dependents: dict[int, list[Callable[[], object]]] = {}
        self.module = ModuleType("functools")
        vars(self.module).update(vars(functools), cache=self._cache, lru_cache=self._lru_cache)

    def keep_pure_results(self) -> None:
        """Let the results of pure functions outlast a call. Call it once, after ``Memory.record``."""
        self._is_top_level = False
        pure = []
        for definition in self._memory.uses.functions:
            try:
                memo = _find_memo(definition)
            except RecursionError:  # a sum of hundreds of terms is too deep to compare with the usual forms
                memo = None
            if memo and not set(self._memory.uses.of(memo)) <= set(ast.walk(definition)):
                memo = None
            for namespace in self._memory.namespaces.values():
                function = namespace.get(definition.name)
                if not isinstance(function, FunctionType):
                    continue
                is_memo = memo and function.__code__.co_firstlineno == definition.lineno
                if (is_memo or function in self._policies) and (inputs := self._find_pure_inputs(function, memo)):
                    pure.append((definition.name, function, inputs))
        for name, function, inputs in pure:
            self._keep_results(name, function, inputs)

    def _lru_cache(self, maxsize: Any = 128, typed: bool = False) -> Any:
        if callable(maxsize):
            return self._cache(maxsize, _Policy(128, typed))
        size = None if maxsize is None else max(operator.index(maxsize), 0)
        return functools.partial(self._cache, policy=_Policy(size, typed))

    def _cache(self, function: _Function, policy: _Policy = _UNLIMITED) -> _Function:
        """Return a function that caches its results like that of a module, until the end of the call."""
        first, results, memory = dict[Any, Any](), dict[Any, Any](), self._memory

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if policy.size == 0:
                return function(*args, **kwargs)
            key, entries = policy.create_key(args, kwargs), first if self._is_top_level else results
            if not results and not self._is_top_level:
                memory.pending.append(results.clear)
                if policy.size and first:  # the results of the top level take up room
                    results.update({old: memory.lend(result) for old, result in first.items()})
            if key in entries:
                return policy.store(entries, key, entries[key]) if policy.size else entries[key]
            is_from_top_level = not policy.size and key in first
            result = memory.lend(first[key]) if is_from_top_level else function(*args, **kwargs)
            return policy.store(entries, key, result)

        if self._is_top_level and not memory.namespaces and policy.size != 0:
            self._policies[call] = policy
        return call

    def _find_pure_inputs(self, function: _Function, memo: str | None) -> list[Any] | None:
        """Return all objects that a function can reach, or None if one of them can differ between calls."""
        memory, seen = self._memory, set[int]()
        inputs = memory.walk([function])
        for value in inputs:
            if id(value) in seen:
                continue
            seen.add(id(value))
            is_api = (
                value is agentworld or id(value) in _IMPURE_IDS or isinstance(value, agentworld.Rows | agentworld.View)
            )
            if is_api or id(value) in memory.changeable:
                return None
            if isinstance(value, FunctionType) and memory.is_own(value):
                names = set(_find_names(value.__code__)) - {memo}
                is_rebound = any(id(cell) in memory.changeable for cell in value.__closure__ or ())
                is_in_open_module = any(
                    isinstance(other, ModuleType) and vars(other) is value.__globals__
                    for other in memory.changeable.values()
                )
                if is_rebound or is_in_open_module or "agentworld" in names:
                    return None
                inputs += memory.walk(map(value.__globals__.get, names))
        return inputs[1:] or [None]

    def _keep_results(self, name: str, function: Any, inputs: list[Any]) -> None:  # noqa: C901 - closures are fast
        memory, is_lending = self._memory, False
        is_memo = function not in self._policies
        compute = function if is_memo else function.__wrapped__
        may_change = functools.cache(functools.partial(memory.uses.may_change_result, name))
        current, policy = dict[Any, Any](), self._policies.get(function, _UNLIMITED)
        size, is_typed = policy

        def call_carefully(*args: Any, **kwargs: Any) -> Any:
            """Share a result between equal arguments within a call, but only between the same ones across calls."""
            is_special = kwargs or is_typed or (args and type(args[0]) is int and not is_memo)
            key = policy.create_key(args, kwargs) if is_special else args
            if key in current:
                return policy.store(current, key, current[key]) if size else current[key]
            if is_lending and len(current) == size:  # a result that is evicted must not return with a rule's changes
                cached.cache_clear()
                spelled.cache_clear()
            values = (*args, *kwargs.values())
            if _PLAIN.issuperset(map(type, values)):
                result = cached(*args, **kwargs)
            else:
                result = spelled(_spell(values), *args, **kwargs)
            if not current:
                memory.pending.append(current.clear)
            result = memory.lend(result) if is_lending else result
            return policy.store(current, key, result) if size else current.setdefault(key, result)

        def add_plain_entry(*args: Any, **kwargs: Any) -> Any:
            if _PLAIN.issuperset(map(type, (*args, *kwargs.values()))):
                return check(compute(*args, **kwargs), cached)
            self._replace(cached, call_carefully)
            memory.pending.append(cached.cache_clear)
            return call_carefully(*args, **kwargs)

        def add_spelled_entry(spelling: object, /, *args: Any, **kwargs: Any) -> Any:
            if spelling is None:
                memory.pending.append(spelled.cache_clear)
            return check(compute(*args, **kwargs), spelled)

        def check(result: Any, cache: Any) -> Any:
            nonlocal is_lending
            if type(result) is list and _consists_of(tuple(result), (tuple,)) and not may_change(0):
                pass  # this is the usual mutable result, and the general test takes longer than most functions
            elif not _consists_of(result, (tuple, frozenset, list, dict, set)):
                memory.pending.append(cache.cache_clear)
            elif type(result) not in SCALARS and memory.select(result, may_change):
                memory.lend(result)
                if not is_lending:
                    is_lending = True
                    self._replace(cached, call_carefully)
                    memory.repeat(self._dependents.get(id(function), []))  # they may read a changed result
            return result

        # CPython tells a single argument 1 from 1.0 without ``typed``, which would slow down every hit.
        needs_types = not isinstance(compute, FunctionType) or compute.__code__.co_argcount != 1
        cached = functools.lru_cache(size, typed=needs_types)(functools.wraps(compute)(add_plain_entry))
        spelled = functools.lru_cache(size)(add_spelled_entry)
        for value in inputs:
            if isinstance(value, FunctionType):
                self._dependents.setdefault(id(value), []).extend([cached.cache_clear, spelled.cache_clear])
        self._replace(function, cached)

    def _replace(self, old: _Function, new: _Function) -> None:
        for namespace in self._memory.namespaces.values():
            namespace.update({name: new for name, value in namespace.items() if value is old})


def _spell(values: tuple[Any, ...]) -> bytes | str | None:
    """Return a key that tells equal values of different types apart, or None if the values may change."""
    try:
        return marshal.dumps(values, 2)  # later versions depend on the identity of the objects
    except ValueError:  # a named tuple, or another object
        return repr(values) if _consists_of(values, (tuple, frozenset)) else None


def _consists_of(value: Any, containers: tuple[type, ...], depth: int = 0) -> bool:
    """Return whether a value has only scalars and containers of the given types."""
    if type(value) in SCALARS:
        return True
    if depth > 16 or not issubclass(type(value), containers):
        return False
    if isinstance(value, list | dict) and type(value) not in (list, dict):  # reading a defaultdict can change it
        return False
    items = [*value, *value.values()] if isinstance(value, dict) else value
    return SCALARS.issuperset(map(type, items)) or all(_consists_of(item, containers, depth + 1) for item in items)


def _find_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _find_names(constant)


@functools.lru_cache(maxsize=1024)
def _find_memo(function: ast.FunctionDef) -> str | None:
    """Return the name of the dict in which a function keeps its results by its arguments, if it has a usual form."""
    if not isinstance(function.body[-1], ast.Return) or not any(isinstance(node, ast.If) for node in function.body):
        return None  # a sweep repeats the slow comparison below for each parameter value
    nodes = list(ast.walk(function))
    parameters = [node.arg for node in ast.walk(function.args) if isinstance(node, ast.arg)]
    assigned = [node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]
    if set(parameters) & set(assigned):
        return None
    body = function.body[1:] if ast.get_docstring(function) else function.body
    key = ", ".join(parameters)
    match body:
        case [ast.Assign(targets=[ast.Name(id=name)], value=value), *rest]:
            if ast.unparse(value) == f"({key})" and assigned.count(name) == 1:
                key, body = name, rest
    text = "\n".join(map(ast.unparse, body))
    operand = f"({key})" if "," in key else key
    for store in (node for node in nodes if isinstance(node, ast.Assign)):
        target = next((node for node in store.targets if isinstance(node, ast.Subscript)), None)
        result = ast.unparse(body[-1]).removeprefix("return ")
        if target is None or ast.unparse(target.slice) != operand:
            continue
        memo, entry = ast.unparse(target.value), ast.unparse(target)
        ending = f"{ast.unparse(store)}\nreturn {result}"
        is_stored = result in map(ast.unparse, [*store.targets, store.value])
        guards = [f"if {operand} in {memo}:\n    return {entry}\n"]
        guards += [f"{result} = {memo}.get({operand})\nif {result} is not None:\n    return {result}\n"]
        if isinstance(last := body[-2:][0], ast.If) and last.body[-1] is store:
            guards = [f"{result} = {memo}.get({operand})\nif {result} is None:\n"]
            guards += [f"if {operand} not in {memo}:\n"] if result == entry else []
        for guard in guards:
            is_only_use = memo not in text.replace(guard, "", 1).removesuffix(ending) + ast.unparse(store.value)
            if is_stored and is_only_use and guard in text and text.endswith(ending):
                return memo
    return None
