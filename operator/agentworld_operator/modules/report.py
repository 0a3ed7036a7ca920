"""Write the status of a WorldModule, and post the Events for its transitions."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.modules.plan import Deployment
from agentworld_control.modules.status import Blocked, module_conditions, module_fields
from agentworld_core.manifests.statuses import WorldModuleStatus
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.events import NORMAL, WARNING, EventRecord, condition_of
from agentworld_operator.reconcile.report import write_status
from agentworld_operator.resources.objects import Object
from agentworld_operator.resources.status import base_status, fit_to_schema, without_empty
from agentworld_operator.status.kstatus import Progress, status_with_progress

_ANNOUNCED_REASONS = (reasons.ACTIVE, reasons.APPROVAL_PENDING, reasons.SIGNATURES_MISSING)
_REASONS_WITH_GRACE = (reasons.WORLD_MISSING, reasons.SOURCE_MISSING, reasons.RECONCILE_FAILED)
"""The faults that stall only if they last. An object may be applied a moment later, and a retry may succeed."""


async def report_module(
    context: Context, stored: Object, outcome: Deployment | Blocked, *, source_hash: str = "", download: str = ""
) -> None:
    """Write the status of a WorldModule if it has changed. ``download`` is the command that fetches its build."""
    previous = stored.get("status") or {}
    status = module_fields(outcome, previous, source_hash=source_hash)
    if isinstance(outcome, Blocked) and outcome.reason in _REASONS_WITH_GRACE and not outcome.stalled:
        ready = reasons.false(reasons.READY, outcome.reason, outcome.message)
        status |= status_with_progress(stored, [ready], Progress(faults=[ready]), now_ms=context.now_ms())
    else:
        status |= base_status(stored, module_conditions(outcome, download=download), now_ms=context.now_ms())
    status["summary"] = _summarize(status)
    event = _event_for(status)
    events = [event] if event is not None and event != _event_for(previous) else []
    await write_status(context, stored, fit_to_schema(WorldModuleStatus, status), events)


def _summarize(status: Mapping[str, Any]) -> dict[str, str]:
    """Return the values for the columns of ``kubectl get``, which cannot shorten a field itself."""
    first, *others = status.get("forClients") or [""]
    changes = textwrap.shorten(first, 48, placeholder="...")
    if others:
        changes += f" (+{len(others)} more)"
    return without_empty({"sourceHash": status.get("sourceHash", "")[:12], "forClients": changes})


def _event_for(status: Mapping[str, Any]) -> EventRecord | None:
    """Return the Event that announces a status, or None for an intermediate step."""
    ready = condition_of(status, reasons.READY)
    is_stalled = condition_of(status, reasons.STALLED).get("status") == reasons.TRUE
    if not is_stalled and ready.get("reason") not in _ANNOUNCED_REASONS:
        return None
    return EventRecord(str(ready.get("reason")), str(ready.get("message")), type=WARNING if is_stalled else NORMAL)
