"""Differential testing of a rule: run it in CPython and in MicroPython, and compare the outcomes.

The two interpreters differ in details, such as the order of sets. Without this check, a unit test could pass for a rule
that behaves differently in a world.
"""

from __future__ import annotations

import contextlib
import functools
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

from agentworld import Refused
from agentworld.native import NativeScript
from agentworld.values import reading
from agentworld_client.util.extras import how_to_install
from agentworld_core.codec import decode_value, encode_value
from agentworld_core.world.modules.manifest import POST_ACTION, POST_EVENT, REDUCER, SYSTEM_LIMITS, ModuleManifest
from agentworld_core.world.modules.output import ACTION, Trigger, parse_output
from agentworld_core.world.modules.sandbox import CallFailed
from agentworld_core.world.modules.state_reader import StateReader
from agentworld_core.world.state import MAX_PROTOCOL_VERSION

_RULES = ModuleManifest(
    module_id="rules", name="", version="", kind=REDUCER, role="", wasm_hash="",
    exports=(), subscriptions=(), required_caps=(), limits=SYSTEM_LIMITS,
)  # fmt: skip
"""A manifest with the system limits, against which a rule's output is validated as a world would validate it."""


def in_both(
    rule: Callable[..., Any], given: dict[str, Any], world: StateReader, here: Callable[[], dict[str, Any]]
) -> dict[str, Any]:
    """Run a rule in CPython by calling ``here``, check it against MicroPython, and return or raise its outcome.

    ``given`` is the decoded input of the call, and ``world`` is the state that the rule can read. Raises AssertionError
    if the outcomes differ. The check is skipped for a rule whose file cannot be built, such as a rule inside a test
    file.
    """
    ours = _tried(here)
    module = _module_of(rule)
    place = None if module is None else module.place_of(rule, given)
    if module is not None and place is not None:
        asked = {**given, "ctx": {"module_id": "rules", **given["ctx"], "rule": place}}
        theirs = _tried(lambda: module.call(asked, world))
        found = _difference(ours, theirs, given)
        # The test may have patched the script's variables, which MicroPython does not see. Report a difference only if
        # a fresh copy of the script differs too.
        if found and _difference(_tried(lambda: module.call_here(asked, world)), theirs, given):
            cause = ours if isinstance(ours, BaseException) else None
            raise AssertionError(f"{rule.__name__}() does something else in a world: {found}") from cause
    if isinstance(ours, BaseException):
        raise ours
    return ours


class _Module:
    """A script loaded into both interpreters, in the state that it has at the start of a call."""

    def __init__(self, path: Path, source: bytes | None, scripts: Any) -> None:
        """Load the script, or raise its build or import error. ``source``, if given, replaces the file's content."""
        module_id = scripts.module_id_of(path.name)
        files = scripts.files_of(module_id, path.name, source or path.read_bytes(), path.parent, native=True)
        used = [path.parent / name for _, name, _ in files if name[0] != "<"]
        self._contents = {file: file.read_bytes() for file in used}
        self._scripts = scripts
        self._memory, _ = scripts.run(module_id, files)
        self._native = NativeScript(path, source)

    def is_current(self) -> bool:
        """Return whether the script and the files that it imports are unchanged since they were loaded."""
        return all(file.is_file() and file.read_bytes() == known for file, known in self._contents.items())

    def place_of(self, rule: Callable[..., Any], given: dict[str, Any]) -> int | dict[str, int] | None:
        """Return the value of ``rule`` in a call's context that selects this function, or None if there is none."""
        if "rule" in given["ctx"]:  # a migration, which the caller selects by marking all others as finished
            migrations = self._native.script.migrations
            declared = [_code_of(one.function) for one in migrations.declared] if migrations else []
            return given["ctx"]["rule"] if _code_of(rule) in declared else None
        listened = self._native.script.actions if "action" in given else self._native.script.events
        kind = given["action" if "action" in given else "event"]["kind"]
        codes = [_code_of(function) for _, function in listened.get(kind, [])]
        return codes.index(_code_of(rule)) if _code_of(rule) in codes else None

    def call(self, given: dict[str, Any], world: StateReader) -> dict[str, Any]:
        """Call the script in MicroPython with decoded input, and return the decoded output. Raises CallFailed."""
        data = {name: part if name == "ctx" else encode_value(part) for name, part in given.items()}
        encoded = self._scripts.call(self._memory, encode_value(data), world).output
        noun, stage = (ACTION, POST_ACTION) if "action" in given else ("event", POST_EVENT)
        trigger = Trigger(noun=noun, id="", kinds=(), document={}, caused_by="")
        # This raises the error that a world would report.
        may_carry = isinstance(given["ctx"]["rule"], dict)
        parse_output(_RULES, encoded, stage=stage, trigger=trigger, rules=MAX_PROTOCOL_VERSION, may_carry=may_carry)
        output: Any = decode_value(encoded)
        return {**output, **({"new_state": decode_value(output["new_state"])} if "new_state" in output else {})}

    def call_here(self, given: dict[str, Any], world: StateReader) -> dict[str, Any]:
        """Call a fresh copy of the script in CPython with decoded input, and return the decoded output."""
        with reading(world):
            return self._native.call(given)


def _code_of(function: Callable[..., Any]) -> tuple[str, int]:
    """Identify a function by its name and first line, which stay the same when its script is executed again."""
    code = getattr(function, "__code__", None)
    return ("", 0) if code is None else (code.co_name, code.co_firstlineno)


_modules: dict[Path, _Module | None] = {}
"""The loaded scripts by path. None marks a file that cannot be built."""
_sources: dict[Path, bytes | None] = {}
"""For each loaded script, its source with the parameters applied, or None if it was imported normally."""


def _module_of(rule: Callable[..., Any]) -> _Module | None:
    """Return the script that defines a rule, reloading it if it has changed, or None if it cannot be built."""
    path = Path(rule.__globals__.get("__file__") or "")
    known, source = _modules.get(path), rule.__globals__.get("__source__")
    if path.suffix != ".py":
        return None
    is_new_source = _sources.get(path, b"") != source
    if is_new_source or (known and not known.is_current()):
        scripts = _scripts()
        _modules[path], _sources[path] = None, source
        # the file may be a valid test that is not a rule script
        with contextlib.suppress(Exception, Refused, SystemExit):
            _modules[path] = _Module(path, source, scripts) if scripts else None
    return _modules.get(path)


@functools.cache
def _scripts() -> Any:
    """Import and return ``agentworld_sandbox.scripts``. If wasmtime is missing, warn once and return None."""
    try:
        from agentworld_sandbox import scripts
    except ModuleNotFoundError:
        remedy = f"to compare it with a world, install wasmtime{how_to_install('world')}"
        with contextlib.suppress(UserWarning):  # raised if the program treats warnings as errors
            warnings.warn(f"rules are tried in this Python alone; {remedy}", stacklevel=5)
        return None
    return scripts


def _tried(run: Callable[[], dict[str, Any]]) -> dict[str, Any] | BaseException:
    """Call a function, and return its result or the exception that it raised."""
    try:
        return run()
    except (Exception, Refused, SystemExit) as error:  # noqa: BLE001 - a rule can raise anything
        return error


def _difference(
    ours: dict[str, Any] | BaseException, theirs: dict[str, Any] | BaseException, given: dict[str, Any]
) -> str:
    """Describe the first difference between two outcomes, or return an empty string if there is none.

    Any two exceptions count as equal, because the interpreters word their errors differently.
    """
    if isinstance(theirs, BaseException):
        text = (theirs.text or theirs.reason_code) if isinstance(theirs, CallFailed) else str(theirs)
        return "" if isinstance(ours, BaseException) else f"it fails there, {text}"
    if isinstance(ours, BaseException):
        return f"it fails in this Python alone, {type(ours).__name__}: {ours}"
    here, there = _outcome(ours, given), _outcome(theirs, given)
    return next(filter(None, (_first(name, here[name], there[name]) for name in here)), "")


def _outcome(output: dict[str, Any], given: dict[str, Any]) -> dict[str, Any]:
    """Return the parts of a call's output that are compared, under the names that the error message uses."""
    state = None if "refuse" in output else output.get("new_state", given["state"])
    others = {name: output.get(name) for name in ("result", "emits", "rows", "remove")}
    return {"refusal": output.get("refuse"), "state": state, **others}


def _first(name: str, here: Any, there: Any) -> str:
    """Describe the first nested value that differs between CPython and MicroPython, or return an empty string."""
    if repr(here) == repr(there):  # == would treat 0 and False as equal, also inside lists
        return ""
    if isinstance(here, dict) and isinstance(there, dict) and here.keys() == there.keys():
        pairs = [(key, here[key], there[key]) for key in here]
    elif isinstance(here, list) and isinstance(there, list) and sorted(map(repr, here)) == sorted(map(repr, there)):
        return f"{name} has another order there; sort a set before you go through it"
    elif isinstance(here, list) and isinstance(there, list) and len(here) == len(there):
        pairs = [(index, *both) for index, both in enumerate(zip(here, there, strict=True))]
    else:
        return f"{name} is {there!r} there and {here!r} in this Python"
    return next(filter(None, (_first(f"{name}.{key}", one, other) for key, one, other in pairs)), "")
