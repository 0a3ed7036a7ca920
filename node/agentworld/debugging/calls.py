"""The two passes over the module calls of one action or beat.

The first pass runs in the sandbox, with all limits, and decides the outcome. The second gives the kernel the same
results again, so that the state is right for each call, and repeats the calls of local scripts natively. It knows which
calls the kernel will retry rule by rule, and can therefore run each rule exactly once.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from agentworld.debugging.observing import Observer
from agentworld.modules import ScriptSource
from agentworld_core.codec import decode_value, encode_ordered, encode_value
from agentworld_core.messages import WorldEvent
from agentworld_core.world.modules.output import kinds_of
from agentworld_core.world.modules.sandbox import CallFailed, CallResult, ModuleCall, Sandbox, SandboxWrapper


class FirstPass(SandboxWrapper):
    """Runs calls in the sandbox, and keeps their decoded contexts and their results. It offers no speculation.

    Without a seed, the random numbers for an event depend on its id, which shifts if an edited rule emits more or
    fewer events. The Nth event of a kind therefore reaches modules with the id of the Nth ``recorded`` one.
    """

    def __init__(self, sandbox: Sandbox):
        super().__init__(sandbox)
        self.calls: list[tuple[ModuleCall, dict[str, Any], CallResult | CallFailed]] = []
        self._recorded_ids: dict[tuple[str, ...], list[int]] = defaultdict(list)
        self._events: Sequence[WorldEvent] = ()
        self._counts = Counter[tuple[str, ...]]()
        self._ids: dict[int, int] = {}

    @property
    def called(self) -> set[str]:
        """The ids of the modules that were called."""
        return {context.get("module_id", "") for _, context, _ in self.calls}

    def align(self, events: Sequence[WorldEvent], recorded: Sequence[WorldEvent]) -> None:
        """Set the growing list of the run's events, and the events that they correspond to."""
        self._events = events
        for event in recorded:
            self._recorded_ids[kinds_of(event)].append(event.event_id)

    def call(self, call: ModuleCall) -> CallResult:
        given: Any = decode_value(call.input, limit=len(call.input))
        if given.get("event"):
            event: Any = decode_value(given["event"], limit=len(call.input))
            event["event_id"] = self._recorded_id(event["event_id"])
            call = replace(call, input=encode_value({**given, "event": encode_ordered(event)}))
        try:
            result = self._sandbox.call(call)
        except CallFailed as failure:
            self.calls.append((call, given.get("ctx", {}), failure))
            raise
        self.calls.append((call, given.get("ctx", {}), result))
        return result

    def _recorded_id(self, event_id: int) -> int:
        for event in self._events[len(self._ids) :]:
            kinds = kinds_of(event)
            recorded, count = self._recorded_ids[kinds], self._counts[kinds]
            self._ids[event.event_id] = recorded[count] if count < len(recorded) else event.event_id
            self._counts[kinds] += 1
        return self._ids[event_id]


class SecondPass(SandboxWrapper):
    """Returns the results of the first pass, and shows the calls of ``scripts``, by module id, to an observer."""

    def __init__(self, first: FirstPass, scripts: Mapping[str, ScriptSource], observer: Observer):
        super().__init__(first)
        self._calls = first.calls
        self._scripts = scripts
        self._observer = observer
        self._position = 0

    def call(self, call: ModuleCall) -> CallResult:
        original, context, result = self._calls[self._position]
        self._position += 1
        following = [later.get("rule") for _, later, _ in self._calls[self._position : self._position + 2]]
        is_retried = len(following) == 2 and following[0] == {} and following[1]
        only_lists_rules = context.get("rule") == {}
        script = self._scripts.get(context.get("module_id", ""))
        if script is not None and not is_retried and not only_lists_rules:
            self._observer.repeat(script, replace(original, world=call.world), result)
        if isinstance(result, CallFailed):
            raise result
        return result
