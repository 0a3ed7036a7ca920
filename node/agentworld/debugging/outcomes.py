"""Summarize the events and the receipt of an action or a beat as an outcome."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from agentworld.debugging.results import Outcome
from agentworld_core.codec import decode_value
from agentworld_core.errors import MalformedEncoding
from agentworld_core.messages import Receipt, WorldEvent
from agentworld_core.world.events import ACTION_REJECTED, STEP_STARTED
from agentworld_core.world.modules import apply as kinds
from agentworld_core.world.modules.state_records import ModuleStateRecord, RowRecord
from agentworld_core.world.tree import Tree

_IMPLIED_KINDS = (STEP_STARTED, kinds.STEP_BEAT, kinds.ACTION_TAKEN, ACTION_REJECTED)


def build_outcome(before: Tree, events: Iterable[WorldEvent], receipt: Receipt | None) -> Outcome:
    """Return the outcome of an action, or of a beat if there is no receipt. Event ids are left out."""
    failures, shown, changes = [], [], {}
    for event in events:
        payload: Any = event.payload
        module_id = payload.get("module_id", "")
        if event.kind == kinds.MODULE_CALL_FAILED:
            failures.append((module_id, payload["code"], payload["detail"]))
        elif event.kind == kinds.MODULE_STATE_UPDATED:
            old = ModuleStateRecord.read(before, module_id) or ModuleStateRecord(b"")
            changes[ModuleStateRecord.key(module_id)] = decode_or_keep(old.state), decode_or_keep(payload["state"])
        elif event.kind == kinds.MODULE_ROWS_CHANGED:
            for name, row in payload["rows"].items():
                key = RowRecord.key(module_id, name)
                changes[key] = decode_or_keep(before.get(key)), row
        elif event.kind == kinds.MODULE_EMITTED:
            shown.append((payload["kind"], payload["payload"]))
        elif event.kind not in _IMPLIED_KINDS:
            shown.append((event.kind, {name: value for name, value in payload.items() if name != "trace_id"}))
    return Outcome(
        code=receipt.code if receipt else "",
        message=receipt.message if receipt else "",
        results=receipt.results if receipt and isinstance(receipt.results, dict) else {},
        failures=tuple(failures),
        events=tuple(shown),
        changes={key.decode(): pair for key, pair in sorted(changes.items()) if repr(pair[0]) != repr(pair[1])},
    )


def decode_or_keep(data: bytes | None) -> Any:
    """Decode a value. The state of a compiled module and the payload of a refused action can be any bytes."""
    try:
        return decode_value(data) if data else None
    except MalformedEncoding:
        return data
