"""Track the rules that fail, for the node's status, log and metrics.

The text of a failure can quote private state, as a KeyError does. Only its file, line, function and exception type are
kept. The full text stays in the event ``module.call_failed``, which players cannot read.

A successful call leaves no event, so a recovery is inferred: the action, event or view that failed last has occurred
again without a failure, or a beat at which the rule was due has passed. A failure also ends with its module's version.
"""

from __future__ import annotations

import dataclasses
import json
import logging
import math
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import Any, cast

from agentworld_client.description import description_of
from agentworld_client.nodes.status import ActiveModule, FailingRule
from agentworld_client.scripts.fuel_advice import with_remedy
from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.block import Execution
from agentworld_core.messages import BlockBundle, WorldEvent
from agentworld_core.world.modules.apply import MODULE_CALL_FAILED, STEP_BEAT
from agentworld_core.world.modules.output import kinds_of
from agentworld_core.world.modules.state_records import ActiveRecord, PreviousRecord
from agentworld_core.world.tree import Tree
from agentworld_util.clock import unix_ms

log = logging.getLogger(__name__)

BEAT, EVENT, ACTION, VIEW = TRIGGERS = "beat", "event", "action", "view"
"""The causes of a call, in the order of a report. A failing beat comes first, because it affects the whole world."""

MAX_PER_TRIGGER = 4
"""The number of failures kept for each module and trigger, so that bad actions cannot displace a failing beat."""
QUIET_MS = 30_000
"""The minimum duration of a report. Without it, alternating good and bad actions would keep changing the status."""
EXPIRY_MS = 3_600_000
"""The duration of a report whose action, event or view does not occur again."""
MAX_LOG_LINES = 32
"""The number of lines that one version of a module may log within ``EXPIRY_MS``."""
_UNKNOWN_PERIOD_BEATS = 300
"""The number of beats for which a single failure is reported if the module does not describe its intervals."""

_PLACE = re.compile(r'File "[\w ./-]{1,100}", line \d{1,7}(?:, in \w{1,64})?(?=: |$)')
_ERROR_TYPE = re.compile(r": (?!trap$)(\w{1,64})(?=:| \(|$)")
_LINE = re.compile(r", line \d+")


@dataclass(frozen=True, kw_only=True)
class Failure:
    """The latest failed call at one place of a module. Only ``rule`` may be reported."""

    module_id: str
    activation: str  #: the module's version and the height of its activation
    rule: FailingRule
    time_ms: int
    subject: str = ""  #: the kind of the action or event, or the agent of a view; rules may build a kind from secrets
    beat: int = 0
    period: int = 0  #: a multiple of the number of beats between two calls of the rule; 0 if that is unknown
    has_recovered: bool = False

    @property
    def key(self) -> tuple[str, ...]:
        """The identity of the failure. A loop runs out of fuel at any of its lines, so that line does not count."""
        rule = self.rule
        place = _LINE.sub("", rule.place) if rule.code == "out_of_fuel" else rule.place
        return self.module_id, self.activation, rule.trigger, rule.code, place, rule.error

    @property
    def next_beat(self) -> int:
        """A later beat by which a beat rule has run again."""
        return self.beat + (self.period or min(self.beat, _UNKNOWN_PERIOD_BEATS))

    def is_current(self, now_ms: int) -> bool:
        """Return whether the failure must still be reported."""
        if self.has_recovered:
            return now_ms < self.time_ms + QUIET_MS
        return self.rule.trigger == BEAT or now_ms < self.time_ms + EXPIRY_MS


class FailingRules:
    """The recent failures of the active modules. ``stored`` is the value of ``encoded`` before a restart."""

    def __init__(self, stored: str = "[]"):
        self._failures = {failure.key: failure for failure in _decode(stored)}  # the most recent one is last
        self._logged_ms: dict[tuple[str, ...], int] = {}
        self._height = 0
        self._encoded = ""
        self.totals = Counter[str]()
        """The number of failed calls since the node started, by module id."""

    @property
    def encoded(self) -> str:
        """The failures as text, for storage."""
        if not self._encoded:
            self._encoded = json.dumps([dataclasses.asdict(failure) for failure in self._failures.values()])
        return self._encoded

    def report(self, tree: Tree) -> tuple[ActiveModule, ...]:
        """Return the active modules of a state, each with its failing rules."""
        modules, now_ms = [], unix_ms()
        for key, _ in tree.items(ActiveRecord.key("")):
            module_id = key.decode().partition("/")[2]
            module = _read_module(tree, module_id)
            failing = self.current(module_id, _activation_of(module), now_ms=now_ms)
            modules.append(dataclasses.replace(module, failing_rules=failing))
        return tuple(modules)

    def current(self, module_id: str, activation: str, *, now_ms: int) -> tuple[FailingRule, ...]:
        """Return the failing rules of one activation of a module, in a stable order."""
        failures = [item for key, item in sorted(self._failures.items()) if key[:2] == (module_id, activation)]
        rules = [failure.rule for failure in failures if failure.is_current(now_ms)]
        return tuple(sorted(rules, key=lambda rule: TRIGGERS.index(rule.trigger)))

    def record_block(self, bundle: BlockBundle, execution: Execution) -> None:
        """Record the failures and recoveries of a committed block. A repeated call for a block has no effect."""
        if bundle.block.height <= self._height:
            return
        self._height = bundle.block.height
        self._drop_ended()
        if not all(failure.has_recovered for failure in self._failures.values()):
            # The failures of this block are added afterward, and undo the recoveries that have not happened.
            self._note_block(bundle, execution)
        reports = [event for event in execution.events if event.kind == MODULE_CALL_FAILED]
        if reports:
            self.totals.update(_payload_of(event)["module_id"] for event in reports)
            for failure, remedy in _find_failures(bundle, execution, reports):
                self.add(self._with_period(failure, execution), where=f"block {bundle.block.height}: ", remedy=remedy)

    def record_view(self, tree: Tree, agent_id: str, failures: Mapping[str, str]) -> None:
        """Record the result of an agent's views of a state. ``failures`` is ``PlayerState.failures``."""
        self.note_successes(VIEW, (agent_id,))
        self.totals.update(failures.keys())
        for module_id, failure in failures.items():
            activation, rule = _activation_of(_read_module(tree, module_id)), parse_view_failure(failure)
            self._keep(
                Failure(module_id=module_id, activation=activation, rule=rule, time_ms=unix_ms(), subject=agent_id)
            )

    def add(self, failure: Failure, *, where: str = "", remedy: str = "") -> None:
        """Record a failure, and log it unless it was logged recently."""
        self._keep(failure)
        if not self._may_log(failure):
            return
        rule = failure.rule
        if rule.code == "out_of_fuel" and rule.place:
            log.warning("%smodule %s ran out of fuel at %s; %s", where, failure.module_id, rule.place, remedy)
        else:
            hint = f"`agentworld events {MODULE_CALL_FAILED}` shows the error"
            log.warning("%smodule %s: %s; %s", where, failure.module_id, rule.describe(), hint)

    def note_successes(self, trigger: str, subjects: Collection[str]) -> None:
        """Record that actions or events of these kinds, or the views of these agents, have been handled."""
        for failure in list(self._failures.values()):
            if failure.rule.trigger == trigger and failure.subject in subjects:
                self._mark_recovered(failure)

    def note_beat(self, beat: int) -> None:
        """Record that the beat with this number has been handled."""
        for failure in list(self._failures.values()):
            if failure.rule.trigger == BEAT and beat >= failure.next_beat:
                self._mark_recovered(failure)

    def _with_period(self, failure: Failure, execution: Execution) -> Failure:
        """Add the period to the first failure of a beat rule. Later ones skip this, because it reads the code."""
        if failure.rule.trigger != BEAT or failure.key in self._failures:
            return failure
        description = description_of(execution.chain.tree)["modules"].get(failure.module_id, {})
        return dataclasses.replace(failure, period=period_at(failure.beat, description))

    def _drop_ended(self) -> None:
        """Forget the failures that are no longer reported. Those of beats stay, to reveal the period of their rule."""
        now_ms = unix_ms()
        for failure in list(self._failures.values()):
            if failure.rule.trigger != BEAT and not failure.is_current(now_ms):
                del self._failures[failure.key]
                self._encoded = ""

    def _note_block(self, bundle: BlockBundle, execution: Execution) -> None:
        results = zip(bundle.batch.actions, execution.receipts, strict=True)
        self.note_successes(ACTION, {action.action_kind for action, receipt in results if receipt.ok})
        self.note_successes(EVENT, {kinds_of(event)[-1] for event in execution.events})
        for event in execution.events:
            if event.kind == STEP_BEAT:
                self.note_beat(_payload_of(event)["beat"])

    def _mark_recovered(self, failure: Failure) -> None:
        if not failure.has_recovered:
            self._failures[failure.key] = dataclasses.replace(failure, has_recovered=True)
            self._encoded = ""

    def _keep(self, failure: Failure) -> None:
        """Store a failure, and drop those of the module's earlier versions and the oldest one above the limit."""
        previous = self._failures.pop(failure.key, None)
        if previous is not None:
            # A rule with @every_beat(N) runs only at multiples of N, so N divides the number of each failed beat.
            period = math.gcd(previous.period or previous.beat, failure.beat)
            failure = dataclasses.replace(failure, rule=previous.rule, period=period)
        same_module = [item for item in self._failures.values() if item.module_id == failure.module_id]
        outdated = [item for item in same_module if item.activation != failure.activation]
        rivals = [item for item in same_module if item not in outdated and item.rule.trigger == failure.rule.trigger]
        for item in [*outdated, *rivals[::-1][MAX_PER_TRIGGER - 1 :]]:
            del self._failures[item.key]
        self._failures[failure.key] = failure
        self._encoded = ""

    def _may_log(self, failure: Failure) -> bool:
        """Return whether a failure may be logged now, and count it against the limit if so."""
        now_ms = unix_ms()
        self._logged_ms = {key: time_ms for key, time_ms in self._logged_ms.items() if now_ms < time_ms + EXPIRY_MS}
        logged = [key for key in self._logged_ms if key[:2] == (failure.module_id, failure.activation)]
        if failure.key in logged or len(logged) >= MAX_LOG_LINES:
            return False
        self._logged_ms[failure.key] = now_ms
        return True


def period_at(beat: int, description: Mapping[str, Any]) -> int:
    """Return a multiple of the intervals of a module's rules that run at a beat, or 0 if they are unknown."""
    intervals = description.get("beat_intervals")
    if not isinstance(intervals, list):  # the author of a compiled module can write anything
        return 0
    return math.lcm(*(beats for beats in intervals if type(beats) is int and beats > 0 and beat % beats == 0))


def parse_failure(trigger: str, code: str, text: str) -> FailingRule:
    """Extract the parts of a failure's text that cannot quote the state. Only Python rules have such parts."""
    place = _PLACE.match(text)
    if place is None:
        return FailingRule(trigger=trigger, code=code)
    error = _ERROR_TYPE.match(text, place.end()) if code == "trap" else None
    return FailingRule(trigger=trigger, code=code, place=place[0], error=error[1] if error else "")


def parse_view_failure(failure: str) -> FailingRule:
    """Apply ``parse_failure`` to a value of ``PlayerState.failures``."""
    code, _, text = failure.partition(": ")
    return parse_failure(VIEW, code, text)


def _find_failures(
    bundle: BlockBundle, execution: Execution, reports: list[WorldEvent]
) -> Iterator[tuple[Failure, str]]:
    """Yield the last failure of a block at each place. Lack of fuel comes with the kernel's remedy."""
    action_kinds = {action.action_id: action.action_kind for action in bundle.batch.actions}
    events = {str(event.event_id): event for event in execution.events}
    latest: dict[tuple[str, FailingRule], tuple[str, int, str]] = {}
    for payload in map(_payload_of, reports):
        noun, trigger_id, _ = payload["trace_id"].split("-", 2)
        event = None if noun == ACTION else events.get(trigger_id)
        if event is None:
            trigger, subject, beat = noun, action_kinds.get(trigger_id, ""), 0
        elif event.kind == STEP_BEAT:
            trigger, subject, beat = BEAT, "", _payload_of(event)["beat"]
        else:
            trigger, subject, beat = EVENT, kinds_of(event)[-1], 0
        # A block cannot record the line at which a call ran out of fuel, because it depends on the engine.
        text = execution.failure_places.get((payload["trace_id"], payload["detail"]), payload["detail"])
        remedy = with_remedy(" ".join(payload["detail"].split())) if payload["code"] == "out_of_fuel" else ""
        latest[payload["module_id"], parse_failure(trigger, payload["code"], text)] = subject, beat, remedy
    # A node that catches up must not take old failures for new ones, and a sped-up world is ahead of the clock.
    time_ms = min(bundle.block.timestamp_ms, unix_ms())
    for (module_id, rule), (subject, beat, remedy) in latest.items():
        activation = _activation_of(_read_module(execution.chain.tree, module_id))
        failure = Failure(
            module_id=module_id, activation=activation, rule=rule, time_ms=time_ms, subject=subject, beat=beat
        )
        yield failure, remedy


def _payload_of(event: WorldEvent) -> Mapping[str, Any]:
    return cast("Mapping[str, Any]", event.payload)


def _read_module(tree: Tree, module_id: str) -> ActiveModule:
    active, previous = ActiveRecord.read(tree, module_id), PreviousRecord.read(tree, module_id)
    version = "" if active is None else active.version
    return ActiveModule(module_id=module_id, version=version, since_height=0 if previous is None else previous.tick)


def _activation_of(module: ActiveModule) -> str:
    return f"{module.version}@{module.since_height}"


def _decode(stored: str) -> list[Failure]:
    try:
        return [Failure(**{**item, "rule": FailingRule(**item["rule"])}) for item in json.loads(stored)]
    except (ValueError, TypeError, KeyError) as error:
        log.warning("ignoring the stored list of failing rules, which this release cannot read: %r", error)
        return []
