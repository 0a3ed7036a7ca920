"""Report the failed rules of an in-process world.

A node only records a failure as an event. A test or an experiment rarely checks for these events, so a model whose
rules fail at every beat would still produce plausible results.
"""

from __future__ import annotations

import ast
import inspect
import re
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any, cast

from agentworld.modules import ACCEPTS_MISTAKES
from agentworld_client.rule_failures import RuleFailed, RuleFailedWarning, RuleFailure
from agentworld_core.errors import AgentWorldError, NotFound
from agentworld_core.messages import BlockBundle, Receipt, WorldEvent
from agentworld_core.world.modules.apply import MODULE_CALL_FAILED, STEP_BEAT
from agentworld_core.world.modules.execution import MAX_CASCADE
from agentworld_core.world.modules.fuel import (
    MAX_FUEL_LIMIT,
    MAX_LARGE_FUEL_LIMIT,
    MAX_LARGE_MEMORY_BYTES,
    fuel_limit_of,
)
from agentworld_core.world.modules.output import ACTION, kinds_of
from agentworld_core.world.modules.rule_schema import rules_triggered_by
from agentworld_core.world.tree import Tree

MAX_FAILURES_SHOWN = 10

_LINE_NUMBER = re.compile(r", line \d+")
_LIBRARY_PACKAGES = ("agentworld", "agentworld_client", "agentworld_util", "asyncio")
_collected: ContextVar[list[Warning] | None] = ContextVar("collected_warnings", default=None)


class Reporter:
    """Reports likely mistakes in an in-process world, such as a rule that fails or a mistyped name.

    They cause errors, or only warnings without ``strict``. ``scripts`` maps the ids of Python modules to their
    paths and sources, so that a report can name the rule.
    """

    def __init__(self, *, strict: bool = False, scripts: Mapping[str, tuple[Path, bytes]] | None = None):
        self.strict = strict
        self._accepts_mistakes = ACCEPTS_MISTAKES.get()
        self._scripts = scripts or {}
        self._rule_names: dict[tuple[str, str], str] = {}
        # Python normally shows a warning once per calling module. A notebook cell that creates the same broken world
        # again would then run silently, so each world has its own registry.
        self._registry: dict[Any, Any] = {}

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_registry": {}}

    def report_failures(self, failures: Sequence[RuleFailure], receipts: Sequence[Receipt]) -> None:
        """Raise RuleFailed, or issue a RuleFailedWarning, if there are any failures."""
        if not failures:
            return
        text = self.describe(failures)
        if self.strict:
            raise RuleFailed(f"at height {failures[0].height}, {text}", failures, receipts)
        # The text has no height, so that a failure which repeats at every beat is shown only once.
        text += "\nThe world continues without the changes of that call. Remove strict=False to get an error instead."
        warn(RuleFailedWarning(text, failures, receipts), self._registry)

    def report_undelivered(self, undelivered: Sequence[tuple[str, str]], receipts: Sequence[Receipt]) -> None:
        """Report events that a module did not receive, because a chain of events causing events grew too long.

        Each entry of ``undelivered`` is the kind of the event and the id of the module. Only the first is named.
        """
        if undelivered:
            kind, module_id = undelivered[0]
            message = (
                f"the event {kind} was not delivered to {module_id}, because events can cause each other only "
                f"{MAX_CASCADE} levels deep; end the chain sooner, or continue it at the next beat"
            )
            self.report_mistake(RuleFailed(message, (), receipts))

    def report_mistake(self, error: AgentWorldError) -> None:
        """Raise an error, or warn about it. The rules of a recorded study may have any mistake but an unknown name."""
        if self.strict and (isinstance(error, NotFound) or not self._accepts_mistakes):
            raise error
        warn(UserWarning(str(error)), self._registry)

    def describe(self, failures: Sequence[RuleFailure]) -> str:
        """Describe the first failure at each source line, because a thousand agents may fail at the same one."""
        places: dict[tuple[str, ...], RuleFailure] = {}
        for failure in failures:
            place = (failure.module_id, failure.code, failure.trigger, *_LINE_NUMBER.findall(failure.detail))
            places.setdefault(place, failure)
        lines = [self._describe_one(failure) for failure in list(places.values())[:MAX_FAILURES_SHOWN]]
        if len(places) > MAX_FAILURES_SHOWN:
            lines.append(f'{len(places) - MAX_FAILURES_SHOWN} more are in world.events("{MODULE_CALL_FAILED}")')
        return "\n".join(lines)

    def _describe_one(self, failure: RuleFailure) -> str:
        trigger = "at a beat" if failure.trigger == STEP_BEAT else f"on {failure.trigger}"
        text = f"module {failure.module_id} failed {trigger} ({failure.code})"
        if failure.detail:
            text += f": {failure.detail}"
        if "MemoryError" in failure.detail:
            text += (
                f"; a higher fuel_limit gives a call more memory: up to 64 MiB, and above {MAX_FUEL_LIMIT:_} up to "
                f"{MAX_LARGE_MEMORY_BYTES >> 30} GiB"
            )
        if _LINE_NUMBER.search(failure.detail) or failure.module_id not in self._scripts:
            return text
        # Most limits are checked after the call, so the interpreter cannot name a line. The kernel names the rule only
        # for an event, where it calls each rule alone. For an action, list the rules that were called.
        key = failure.module_id, failure.trigger
        if key not in self._rule_names:
            self._rule_names[key] = _describe_rules(*self._scripts[failure.module_id], failure.trigger)
        return text + self._rule_names[key]


def exceeds_fuel_or_memory(code: str, detail: str) -> bool:
    """Return whether a call has failed at a limit that rules in CPython do not have."""
    return code in ("out_of_fuel", "step_limit_exceeded") or "MemoryError" in detail


def find_limit_remedy(failures: Sequence[RuleFailure], tree: Tree) -> str | None:
    """Return the remedy if a replay has failed at a limit that rules in CPython do not have, and None otherwise."""
    if not any(exceeds_fuel_or_memory(failure.code, failure.detail) for failure in failures):
        return None
    return describe_limit_remedy(tree)


def describe_limit_remedy(tree: Tree) -> str:
    """Return the remedy for a replay that has run out of fuel or memory. ``tree`` is a state of the replay."""
    cause, limit = "rules in CPython have no limit on fuel or memory", fuel_limit_of(tree)
    if limit < MAX_LARGE_FUEL_LIMIT:
        return f"{cause}, so repeat the run with a fuel_limit above {limit:_}"
    return f"{cause}, and fuel_limit cannot be higher; do less in one call, such as a part of the agents at each beat"


def find_failures(
    bundle: BlockBundle, events: Sequence[WorldEvent], places: Mapping[tuple[str, str], str]
) -> list[RuleFailure]:
    """Return the failed module calls of a block, each with the kind of action or event that triggered it.

    ``places`` is ``Execution.failure_places``. The line at which a call ran out of fuel is added to its detail.
    """
    reports = [event for event in events if event.kind == MODULE_CALL_FAILED]
    if not reports:
        return []
    kinds = {(ACTION, action.action_id): action.action_kind for action in bundle.batch.actions}
    kinds |= {("event", str(event.event_id)): kinds_of(event)[-1] for event in events}
    failures = []
    for report in reports:
        payload = cast("dict[str, str]", report.payload)
        noun, trigger_id, _ = payload["trace_id"].split("-", 2)
        place = places.get((payload["trace_id"], payload["detail"]))
        failure = RuleFailure(
            height=bundle.block.height,
            module_id=payload["module_id"],
            code=payload["code"],
            detail=f"{payload['detail']}\n  stopped at: {place}" if place else payload["detail"],
            trigger=kinds.get((noun, trigger_id), f"{noun} {trigger_id}"),
            action_id=report.caused_by,
        )
        failures.append(failure)
    return failures


def warn(warning: Warning, registry: dict[Any, Any]) -> None:
    """Issue a warning that points to the calling line of the user's program.

    Inside ``collect_warnings``, the warning is collected instead. ``registry`` records the warnings that were already
    shown.
    """
    collected = _collected.get()
    if collected is not None:
        if not any(other.args == warning.args for other in collected):
            collected.append(warning)
        return
    frame = inspect.currentframe()
    assert frame is not None
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARY_PACKAGES:
        frame = frame.f_back
    module = frame.f_globals.get("__name__", "<string>")
    warnings.warn_explicit(warning, type(warning), frame.f_code.co_filename, frame.f_lineno, module, registry)


@contextmanager
def collect_warnings() -> Iterator[list[Warning]]:
    """Collect the distinct warnings of worlds instead of issuing them. Unlike catch_warnings, this is thread-safe."""
    collected: list[Warning] = []
    token = _collected.set(collected)
    try:
        yield collected
    finally:
        _collected.reset(token)


def _describe_rules(path: Path, source: bytes, kind: str) -> str:
    """Return a line of text for each rule of a script that subscribes to a kind."""
    tree = ast.parse(source)
    rules = rules_triggered_by(tree, kind)
    return "".join(f'\n  rule: File "{path.name}", line {rule.lineno}, in {rule.name}' for rule in rules)
