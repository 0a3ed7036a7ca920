"""Execute the most common actions of a fast world without the kernel.

An action qualifies if its kind is not built in, one script handles it, and no module subscribes to the events that the
kernel emits for it. All that the kernel would do is then to check the nonce, call the rules and store their changes.

This file decides nothing else. If the rule fails, removes an agent, emits an event that a module receives, or comes
near a limit, its output is handed to the kernel, which treats it as that of any module.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import agentworld
from agentworld import Action, Refused, _MissingField
from agentworld.event_kinds import BUILT_IN_ACTION_KINDS
from agentworld.fast.actions import NO_PAYLOAD, FastAction
from agentworld.fast.draft import FastDraft
from agentworld.fast.encoding import NESTING, read, write
from agentworld.fast.journal import Changes, FastBlock, Outcome, Rows
from agentworld.fast.scripts import FastSandbox, ResidentScript, encode_output, failure_of
from agentworld.native import RULE_ERRORS
from agentworld.values import Reading, alone, asking, calls
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import encode_value
from agentworld_core.ids import is_kind
from agentworld_core.world.events import ACTION_REJECTED
from agentworld_core.world.modules.apply import (
    ACTION_TAKEN,
    MODULE_EMITTED,
    MODULE_ROWS_CHANGED,
    MODULE_STATE_UPDATED,
    change_rows,
)
from agentworld_core.world.modules.manifest import POST_ACTION, POST_EVENT, PRE_ACTION, ModuleManifest
from agentworld_core.world.modules.module_table import ModuleTable
from agentworld_core.world.modules.output import (
    MAX_NOTES,
    MAX_RESULT_BYTES,
    MAX_ROW_BYTES,
    MAX_ROWS,
    RULE_DECISION,
    is_kernel_kind,
)
from agentworld_core.world.modules.sandbox import MAX_STATE_BYTES
from agentworld_core.world.modules.state_reader import StateReader
from agentworld_core.world.modules.state_records import ModuleStateRecord, RowTotals

_OWN_EVENTS = (ACTION_TAKEN, ACTION_REJECTED, MODULE_STATE_UPDATED, MODULE_ROWS_CHANGED)
_EMPTY_STATE = encode_value({})
# Together with the largest state and result, these stay below the 256 KiB of a script's output.
_MAX_CHANGED_ROWS = 32
_MAX_EMITS_BYTES = 32 * 1024
_MAX_CACHED = 1024
_MAX_CACHED_PAYLOAD_BYTES = 64


class _CurrentAction(Action):
    """The action that a rule receives. One object serves consecutive actions of a kind, because that is cheaper."""

    source: FastAction

    def __init__(self, kind: str, time_ms: int):
        self.actor, self.kind, self.time_ms = "", kind, time_ms
        self.payload = asking({}, _MissingField)

    @property
    def id(self) -> str:  # type: ignore[override]
        """The id of the action, which takes two hashes and which few rules read."""
        return self.source.action_id


_CurrentAction.__name__ = Action.__name__  # error messages name the class


class _Route:
    """The script that handles a kind of action. ``rule(state, action)`` calls all its rules for that kind."""

    def __init__(self, kind: str, module: ModuleManifest, resident: ResidentScript):
        self.module, self.resident, self.script = module, resident, resident.script
        self.prefix = f"row/{module.module_id}/"
        self.first_state = encode_value(self.script.first)
        self._rules = self.script._find_rules(self.script.actions, kind)  # noqa: SLF001
        self._accepted: set[bytes] = set()
        self.rule: Callable[[Any, Any], Any] = self._call_all
        self.first_rule = self._rules[0][1]
        declaration = self.script.payloads.get(kind)
        if len(self._rules) == 1 and not (declaration and declaration[2]):  # float fields are converted in each call
            self.rule = self._call_with_fields if declaration else self.first_rule

    def _call_all(self, state: Any, action: _CurrentAction) -> Any:
        return self.script._call_rules(self._rules, state, action)  # noqa: SLF001

    def _call_with_fields(self, state: Any, action: _CurrentAction) -> Any:
        """Call a rule that declares its fields. Checking them costs more than most rules, so it is done once."""
        data = action.source.payload_cbor
        if data in self._accepted:
            return self.first_rule(state, action, **action.payload)
        result = self._call_all(state, action)
        if len(self._accepted) < _MAX_CACHED and len(data) <= _MAX_CACHED_PAYLOAD_BYTES:
            self._accepted.add(data)
        return result


class Shortcut:
    """Executes actions directly on a draft. ``digest`` is that of the world's seed."""

    def __init__(self, draft: FastDraft, table: ModuleTable, sandbox: FastSandbox, digest: bytes):
        self._draft, self._table, self._sandbox, self._digest = draft, table, sandbox, digest
        self._routes: BoundedDict[str, _Route | None] = BoundedDict(max_size=_MAX_CACHED)
        self._unheard_kinds: set[str] = set()
        self._is_observed = any(table.subscribers_of(POST_EVENT, (kind,)) for kind in _OWN_EVENTS)

    def admits(self, action: FastAction) -> bool:
        """Return whether an action will reach its rule on this path. A gateway would then accept it too."""
        actor = self._draft.actors.get(action.actor_id)
        if actor is None or actor.agent is not action.agent or action.nonce < actor.next_nonce:
            return False
        return self._route_of(action.action_kind) is not None

    def execute(self, block: FastBlock) -> int:
        """Execute a block's next actions up to the first that needs the kernel, and return how many events they had."""
        with alone:
            previous = agentworld.script
            reader = StateReader(self._draft)
            calls.append(reading := Reading(reader))
            reading.had = self._draft.rows  # no row changes during a call, so all calls can share it
            try:
                return self._execute(block, reading, reader)
            finally:
                calls.pop()
                agentworld.script = previous

    def _execute(self, block: FastBlock, reading: Reading, reader: StateReader) -> int:  # noqa: C901, PLR0912, PLR0915
        """Run the loop of ``execute``. It is one function with local variables, because it decides the mode's speed."""
        draft, digest, time_ms = self._draft, self._digest, block.time_ms
        actors, stored, now = draft.actors, draft.rows, reading.now
        store_rows, mark_unsaved = stored.update, draft.unsaved_rows.update
        actions, outcomes, counts = block.actions, block.outcomes, block.counts
        current_kind, old_state, events = "", b"", 0
        route: Any = None
        script: Any = None
        rule: Any = None
        trigger: Any = None
        outcome: Outcome | None
        for position in range(len(outcomes), len(actions)):
            action = actions[position]
            if type(action) is not FastAction:
                break
            agent, kind, nonce = action.agent, action.action_kind, action.nonce
            if kind != current_kind:
                if (route := self._route_of(kind)) is None:
                    break
                current_kind, rule, old_state = kind, route.rule, self._state_of(route)
                trigger = _CurrentAction(kind, time_ms)
                script = agentworld.script = route.script
                script.cause, script.refusals, script.emits, script.removed = "", [], [], {}
                script.rule = route.first_rule
                block.modules[kind] = route.module.module_id
            actor_id = agent.actor_id
            actor = actors.get(actor_id)
            if (actor is None or actor.agent is not agent) and (actor := draft.hold(agent)) is None:
                break
            if nonce < actor.next_nonce or (actor.kind != kind and not actor.select(kind, digest)):
                break
            count = actor.count

            now.clear()
            reading.last_row = ""
            script.chance = actor.chance_prefix + b"%d\0" % count
            script.draw = 0
            trigger.source, trigger.actor = action, actor_id
            if action.payload_cbor is not NO_PAYLOAD or trigger.payload:
                trigger.payload = asking(read(action.payload_cbor)[0], _MissingField)
            state = {} if old_state is _EMPTY_STATE else read(old_state)[0]
            try:
                result = rule(state, trigger)
            except RULE_ERRORS as error:
                if not self._note_refusal(route, kind, error):
                    break
                result = None

            if script.refusals:
                outcome = script.refusals[0][:MAX_NOTES]
                script.refusals, script.emits, script.removed = [], [], {}
                events += 1
            else:
                rows: Rows = {}
                is_update = True  # whether the rule has only changed existing rows of its own, within their limit
                for key, row in now.items():
                    data = write(row, NESTING)
                    try:
                        old = stored[key]
                    except KeyError:  # the rule has written the row without reading it
                        old = draft.row(key)
                    if row is None or old is None or data is None:  # deleted, new, or not plain data
                        if row is not None or old is not None:
                            rows[key], is_update = data, False
                    elif data != old:
                        rows[key] = data
                        if len(data) > MAX_ROW_BYTES:
                            is_update = False
                if reader.used:  # only then can the rule have seen, and changed in place, data that is not its own
                    reader.used = False
                    is_update = is_update and all(key.startswith(route.prefix) for key in rows)
                data = old_state if old_state is _EMPTY_STATE and not state else write(state, NESTING)
                is_plain = data == old_state and result is None and not script.emits and not script.removed
                if is_update and is_plain and len(now) <= _MAX_CHANGED_ROWS:
                    store_rows(rows)
                    mark_unsaved(rows)
                    outcome = rows
                    events += 2 if rows else 1
                else:
                    outcome = self._store(route, rows, data, old_state, result, is_update=is_update)
                    if outcome is None:
                        self._hand_over(route, state, old_state, result)
                        break
                    old_state = outcome.state or old_state
                    events += outcome.event_count
            outcomes.append(outcome)
            counts.append(count)
            actor.count = count + 1
            actor.next_nonce = nonce + 1
        return events

    def _note_refusal(self, route: _Route, kind: str, error: BaseException) -> bool:
        """Return whether an error refuses the action, as in ``Script.call``. Otherwise prepare the rule's failure."""
        refusals = route.script.refusals
        if isinstance(error, Refused):
            refusals.append(str(error))
        elif isinstance(error, _MissingField):
            refusals.append(route.script.describe_missing(kind, error.args[0]))
        elif not refusals or not isinstance(error, Exception):
            self._sandbox.prepared = failure_of(route.resident, error)
            return False
        return True

    def _store(
        self, route: _Route, rows: Rows, state: bytes | None, old_state: bytes, result: Any, *, is_update: bool
    ) -> Changes | None:
        """Store the changes of a rule and return them. Return None, and change nothing, if the kernel must decide."""
        draft, script, module_id, now = self._draft, route.script, route.module.module_id, calls[-1].now
        if script.removed or state is None or len(state) > MAX_STATE_BYTES:
            return None
        if len(rows) > _MAX_CHANGED_ROWS or len(now) > MAX_ROWS or not (is_update or self._accepts(route, rows)):
            return None
        emits = result_data = None
        if result is not None and (
            (result_data := write(result, NESTING)) is None or len(result_data) > MAX_RESULT_BYTES
        ):
            return None
        if script.emits and (emits := self._encode_emits(route)) is None:
            return None
        event_count = 1 + len(script.emits)
        script.emits = []
        if state != old_state:
            draft.put(ModuleStateRecord(state), module_id)
            event_count += 1
        if rows:
            event_count += 1
        if is_update:
            draft.rows.update(rows)
            draft.unsaved_rows.update(rows)
        else:
            rows = {key: None if now[key] is None else data for key, data in rows.items()}
            change_rows(draft, module_id, {key[len(route.prefix) :]: data for key, data in rows.items()})
        return Changes(rows, None if state == old_state else state, emits, result_data, event_count)

    def _accepts(self, route: _Route, rows: Rows) -> bool:
        """Return whether the kernel would certainly accept these new, changed and deleted rows."""
        totals = self._draft.record(RowTotals, route.module.module_id) or RowTotals()
        return totals.count + len(rows) <= route.module.limits.max_rows and all(
            data is not None and len(data) <= MAX_ROW_BYTES and key.startswith(route.prefix)
            for key, data in rows.items()
        )

    def _encode_emits(self, route: _Route) -> bytes | None:
        """Encode the events of a rule. Return None if one is invalid, or if a module may receive it."""
        emits = route.script.emits
        data = write(emits, NESTING)
        if data is None or len(data) > _MAX_EMITS_BYTES or len(emits) > route.module.limits.max_emits:
            return None
        for emitted in emits:
            kind = emitted["kind"]
            if type(kind) is not str:
                return None
            if kind not in self._unheard_kinds:
                if not is_kind(kind) or is_kernel_kind(kind) or kind == RULE_DECISION:
                    return None
                if self._table.subscribers_of(POST_EVENT, (MODULE_EMITTED, kind)):
                    return None
                if len(self._unheard_kinds) < _MAX_CACHED:
                    self._unheard_kinds.add(kind)
        return data

    def _hand_over(self, route: _Route, state: Any, old_state: bytes, result: Any) -> None:
        """Prepare the output of the rule that has just run, for the kernel's call of its module."""
        try:
            self._sandbox.prepared = encode_output(route.script._build_output(state, result, None), old_state)  # noqa: SLF001
        except Exception as error:  # noqa: BLE001 - the kernel reports it as the failure of the rule
            self._sandbox.prepared = failure_of(route.resident, error)

    def _state_of(self, route: _Route) -> bytes:
        record = self._draft.record(ModuleStateRecord, route.module.module_id)
        state = route.first_state if record is None or not record.state else record.state
        return _EMPTY_STATE if state == _EMPTY_STATE else state

    def _route_of(self, kind: str) -> _Route | None:
        if kind not in self._routes:
            self._routes[kind] = self._find_route(kind)
        return self._routes[kind]

    def _find_route(self, kind: str) -> _Route | None:
        table = self._table
        if self._is_observed or kind in BUILT_IN_ACTION_KINDS or not table.handles(kind):
            return None
        subscribers = table.subscribers_of(POST_ACTION, (kind,))
        if len(subscribers) != 1 or table.subscribers_of(PRE_ACTION, (kind,)):
            return None
        module = subscribers[0][0]
        resident = self._sandbox.scripts.get(module.wasm_hash)
        if resident is None or not resident.is_resident or resident.script.migrations is not None:
            return None
        return _Route(kind, module, resident)
