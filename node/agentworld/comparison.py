"""What a rule does in this Python and in a world, compared: a test must not promise what no world keeps."""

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
"""What a world allows rules in Python to answer."""


def in_both(
    rule: Callable[..., Any], given: dict[str, Any], world: StateReader, here: Callable[[], dict[str, Any]]
) -> dict[str, Any]:
    """Returns what ``here`` does, or raises it; raises AssertionError where a world does something else.

    ``given`` is the input of the call, decoded, and ``world`` what it reads. A rule whose file cannot be a module, such
    as one inside of a test, is not compared.
    """
    ours = _tried(here)
    module = _module_of(rule)
    place = None if module is None else module.place_of(rule, given)
    if module is not None and place is not None:
        asked = {**given, "ctx": {"module_id": "rules", **given["ctx"], "rule": place}}
        theirs = _tried(lambda: module.call(asked, world))
        found = _difference(ours, theirs, given)
        # What a test has put into the variables of a script is not there in a world: without it both may do the same.
        if found and _difference(_tried(lambda: module.call_here(asked, world)), theirs, given):
            cause = ours if isinstance(ours, BaseException) else None
            raise AssertionError(f"{rule.__name__}() does something else in a world: {found}") from cause
    if isinstance(ours, BaseException):
        raise ours
    return ours


class _Module:
    """A script as it is when a call begins: in the interpreter of rules, and in this one."""

    def __init__(self, path: Path, source: bytes | None, scripts: Any) -> None:
        """Raises what building or importing the script raises; ``source`` is that of ``NativeScript``."""
        module_id = scripts.module_id_of(path.name)
        files = scripts.files_of(module_id, path.name, source or path.read_bytes(), path.parent, native=True)
        used = [path.parent / name for _, name, _ in files if name[0] != "<"]
        self._contents = {file: file.read_bytes() for file in used}
        self._scripts = scripts
        self._memory, _ = scripts.run(module_id, files)
        self._native = NativeScript(path, source)

    def is_current(self) -> bool:
        """True while none of its files has changed."""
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
        """Answers the decoded input of a call by its decoded output; raises CallFailed."""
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
        """Answers the same by this interpreter."""
        with reading(world):
            return self._native.call(given)


def _code_of(function: Callable[..., Any]) -> tuple[str, int]:
    code = getattr(function, "__code__", None)
    return ("", 0) if code is None else (code.co_name, code.co_firstlineno)


_modules: dict[Path, _Module | None] = {}
"""By their files; None for a file that cannot be a module."""
_sources: dict[Path, bytes | None] = {}
"""Their texts, where parameters were set."""


def _module_of(rule: Callable[..., Any]) -> _Module | None:
    path = Path(rule.__globals__.get("__file__") or "")
    known, source = _modules.get(path), rule.__globals__.get("__source__")
    if path.suffix != ".py":
        return None
    is_new_source = _sources.get(path, b"") != source
    if is_new_source or (known and not known.is_current()):
        scripts = _scripts()
        _modules[path], _sources[path] = None, source
        with contextlib.suppress(Exception, Refused, SystemExit):  # such a file is no module, and may be a good test
            _modules[path] = _Module(path, source, scripts) if scripts else None
    return _modules.get(path)


@functools.cache
def _scripts() -> Any:
    """Returns what builds and runs scripts; says once that it is missing, and returns None."""
    try:
        from agentworld_sandbox import scripts
    except ModuleNotFoundError:
        remedy = f"to compare it with a world, install wasmtime{how_to_install('world')}"
        with contextlib.suppress(UserWarning):  # where warnings are errors
            warnings.warn(f"rules are tried in this Python alone; {remedy}", stacklevel=5)
        return None
    return scripts


def _tried(run: Callable[[], dict[str, Any]]) -> dict[str, Any] | BaseException:
    try:
        return run()
    except (Exception, Refused, SystemExit) as error:  # noqa: BLE001 - which is what a rule does
        return error


def _difference(
    ours: dict[str, Any] | BaseException, theirs: dict[str, Any] | BaseException, given: dict[str, Any]
) -> str:
    """Returns what is not the same, in a sentence; errors are, whatever they say."""
    if isinstance(theirs, BaseException):
        text = (theirs.text or theirs.reason_code) if isinstance(theirs, CallFailed) else str(theirs)
        return "" if isinstance(ours, BaseException) else f"it fails there, {text}"
    if isinstance(ours, BaseException):
        return f"it fails in this Python alone, {type(ours).__name__}: {ours}"
    here, there = _outcome(ours, given), _outcome(theirs, given)
    return next(filter(None, (_first(name, here[name], there[name]) for name in here)), "")


def _outcome(output: dict[str, Any], given: dict[str, Any]) -> dict[str, Any]:
    state = None if "refuse" in output else output.get("new_state", given["state"])
    others = {name: output.get(name) for name in ("result", "emits", "rows", "remove")}
    return {"refusal": output.get("refuse"), "state": state, **others}


def _first(name: str, here: Any, there: Any) -> str:
    """Names the first value that is not the same."""
    if repr(here) == repr(there):  # == takes 0 for False, also within lists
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
