"""Repeat a module's call natively, to collect its prints and its traceback and to let a debugger stop in it."""

from __future__ import annotations

import ast
import bdb
import builtins
import functools
import io
import itertools
import sys
import traceback
from collections.abc import Callable, Container
from pathlib import Path
from types import CodeType
from typing import Any, NoReturn

import agentworld
from agentworld.emulation.rewriting import compile_tree
from agentworld.modules import ScriptSource
from agentworld.native import RULE_ERRORS, WorldScript, decode_input, name_files, running
from agentworld.values import reading
from agentworld_core.codec import decode_value, encode_nested, encode_ordered
from agentworld_core.values import AS_GIVEN, ITEMS_AS_GIVEN, Order
from agentworld_core.world.modules.sandbox import CallFailed, CallResult, ModuleCall

MAX_PRINTED_CHARACTERS = 65_536
_MAX_ITERATIONS = 200_000
_COUNTER = "<count iteration>"
_OUTPUT = Order(parts={"rows": ITEMS_AS_GIVEN}, rest=AS_GIVEN)
"""The order of the fields of an output and of its rows has no effect, unlike that within their values."""


class OutOfFuel(BaseException):
    """Ends the native run of a call that has exceeded a limit in the sandbox."""


class Observer:
    """Collects the prints and the errors of the native calls for one action or beat.

    With ``interactive``, ``breakpoint()`` stops and prints also go to stdout. ``on_error`` is called for the first
    error, while tables can still be read.
    """

    def __init__(
        self,
        *,
        interactive: bool = False,
        on_error: Callable[[BaseException], object] | None = None,
    ):
        self.interactive = interactive
        self.prints = io.StringIO()
        self.traceback = ""
        self.error: BaseException | None = None
        self.notes: list[str] = []
        self._on_error = on_error

    def write(self, text: str) -> None:
        """Add printed text, up to a limit."""
        room = MAX_PRINTED_CHARACTERS - self.prints.tell()
        if 0 < room <= len(text):
            self.notes.append(f"the prints were cut after {MAX_PRINTED_CHARACTERS} characters")
        self.prints.write(text[:room])
        if self.interactive:
            sys.stdout.write(text[:room])

    def repeat(self, code: ScriptSource, call: ModuleCall, result: CallResult | CallFailed) -> None:
        """Run a call natively. ``result`` is its result in the sandbox."""
        is_exhausted = isinstance(result, CallFailed) and _is_exhaustion(result)
        kernel_error = sys.exception()  # the kernel retries single rules while it handles their joint failure
        with reading(call.world):
            script = load_script(code, limited=is_exhausted)
            script.observer = self
            # A stored build may accept any value for the field `to` of an event.
            script.checks_recipients = isinstance(result, CallFailed)
            try:
                output = script.call(decode_input(call))
            except bdb.BdbQuit:
                raise
            except (*RULE_ERRORS, OutOfFuel) as error:
                _remove_context(error, kernel_error)
                self._record_error(code, script, error)
                agrees = isinstance(result, CallFailed)
            else:
                agrees = isinstance(result, CallResult) and _is_same_output(output, result)
            finally:
                script.observer = None
        if is_exhausted:
            self.notes.append(f"{code.path.name} ran out of fuel or memory, so its prints may end at another point")
        elif not agrees:
            self.notes.append(f"{code.path.name} gave another result in CPython; the outcome is that of the sandbox")

    def _record_error(self, code: ScriptSource, script: ObservedScript, error: BaseException) -> None:
        files = name_files(code.path, code.imports)
        report = traceback.TracebackException.from_exception(error)
        report.stack[:] = [frame for frame in report.stack if Path(frame.filename) in files]
        self.traceback += "".join(report.format())
        if self.error is None:
            self.error = _end_in_script(error, files)
            if self._on_error is not None:
                with running(script.latest_registry):
                    self._on_error(error)


def _remove_context(error: BaseException, unwanted: BaseException | None) -> None:
    while error.__context__ is not None and error.__context__ is not unwanted:
        error = error.__context__
    error.__context__ = None


def _is_exhaustion(failure: CallFailed) -> bool:
    is_explained = failure.text and not any(word in failure.text for word in ("MemoryError", "recursion"))
    return failure.reason_code == "out_of_fuel" or (failure.reason_code == "trap" and not is_explained)


def _is_same_output(output: dict[str, Any], result: CallResult) -> bool:
    if "new_state" in output:
        output["new_state"] = encode_ordered(output["new_state"])
    expected = decode_value(result.output, limit=len(result.output))
    return encode_nested(output, _OUTPUT) == encode_nested(expected, _OUTPUT)


def _end_in_script(error: BaseException, files: Container[Path]) -> BaseException:
    """Cut our library's frames from the end of a traceback, so that a post-mortem debugger starts in the rule."""
    entry, last = error.__traceback__, None
    while entry is not None:
        if Path(entry.tb_frame.f_code.co_filename) in files:
            last = entry
        entry = entry.tb_next
    if last is not None:
        last.tb_next = None
    return error


class ObservedScript(WorldScript):
    """A script whose rules print to an observer. Its top level is silent, because a module runs that at build time."""

    observer: Observer | None = None

    @property
    def latest_registry(self) -> agentworld.Script:
        """The registry of the last call."""
        return self._last_run

    def _run_top_level(self) -> None:
        self._builtins.update(print=self._print, breakpoint=lambda *_, **__: None)
        super()._run_top_level()
        if self.observer is not None and self.observer.interactive:
            self._builtins["breakpoint"] = builtins.breakpoint

    def _print(self, *values: object, sep: str | None = None, end: str | None = None, **_: object) -> None:
        if self.observer is not None and agentworld.script.module_id:
            print(*values, sep=sep, end=end, file=self.observer)


class _LimitedScript(ObservedScript):
    """A script that counts its iterations and calls. A trace function could do that too, but debuggers replace it."""

    def _run_top_level(self) -> None:
        self._builtins[_COUNTER] = itertools.repeat(1).__next__
        super()._run_top_level()
        # The counter is not a Python function, so a debugger does not step into it.
        self._builtins[_COUNTER] = itertools.chain(itertools.repeat(1, _MAX_ITERATIONS), iter(_stop, None)).__next__

    def _compile_file(self, path: Path, source: bytes) -> CodeType:
        tree = ast.parse(source, path)
        for node in list(ast.walk(tree)):
            count = ast.Call(ast.Name(_COUNTER, ast.Load()), [], [])
            if isinstance(node, ast.While | ast.For | ast.FunctionDef):
                node.body.insert(0, ast.copy_location(ast.Expr(count), node.body[0]))
            elif isinstance(node, ast.comprehension):
                node.ifs.insert(0, count)
        return compile_tree(ast.fix_missing_locations(tree), str(path))


def _stop() -> NoReturn:
    raise OutOfFuel(f"the call exceeds its limits in the sandbox, and was ended after {_MAX_ITERATIONS} iterations")


def load_script(code: ScriptSource, *, limited: bool = False) -> ObservedScript:
    """Return the native form of a script. With ``limited``, its loops end with OutOfFuel."""
    return _load_cached(code.path, code.source, tuple(code.imports.items()), limited=limited)


@functools.lru_cache(maxsize=16)
def _load_cached(path: Path, source: bytes, imports: tuple[tuple[str, bytes], ...], *, limited: bool) -> ObservedScript:
    return (_LimitedScript if limited else ObservedScript)(path, source, dict(imports))
