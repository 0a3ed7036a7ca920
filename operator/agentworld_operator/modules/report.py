"""Write the status of a WorldModule, and post the Events for its transitions."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.modules.observed import ObservedModules
from agentworld_control.modules.plan import Deployment
from agentworld_control.modules.status import degraded_conditions, module_fields, ready_condition, security_conditions
from agentworld_control.proposals.serving import GatewayWait
from agentworld_control.proposals.status import SUSPENDED_REASONS, Blocked
from agentworld_core.manifests.statuses import WorldModuleStatus
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.events import WARNING, EventRecord, condition_of, proposal_events
from agentworld_operator.reconcile.governed import needs_help, warning_events
from agentworld_operator.reconcile.report import degraded_reason_of, write_status
from agentworld_operator.resources.objects import Object
from agentworld_operator.resources.status import fit_to_schema, without_empty
from agentworld_operator.status.kstatus import status_with_progress
from agentworld_operator.status.proposals import progress_of


async def report_module(
    context: Context,
    stored: Object,
    outcome: Deployment | Blocked,
    *,
    source_hash: str = "",
    download: str = "",
    module_id: str = "",
    observed: ObservedModules | None = None,
    wait: GatewayWait | None = None,
) -> None:
    """Write the status of a WorldModule if it has changed. ``download`` is the command that fetches its build."""
    previous = stored.get("status") or {}
    status = module_fields(
        outcome, previous, source_hash=source_hash, module_id=module_id, observed=observed, wait=wait
    )
    ready = ready_condition(outcome, download=download, wait=wait)
    conditions = [ready, *degraded_conditions(status, previous, module_id=module_id, observed=observed)]
    conditions += security_conditions(status)
    progress = progress_of(ready, is_stopped=ready.reason in SUSPENDED_REASONS, is_stalled=needs_help(outcome, wait))
    status |= status_with_progress(stored, conditions, progress, now_ms=context.now_ms())
    status["summary"] = _summarize(status)
    events = [*proposal_events(previous, status), *_failure_events(previous, status), *warning_events(previous, status)]
    await write_status(context, stored, fit_to_schema(WorldModuleStatus, status), events)


def _failure_events(previous: Mapping[str, Any], status: Mapping[str, Any]) -> list[EventRecord]:
    """Return an Event if the rules of a version have started to fail. Further failures only change the condition."""
    was_failing = degraded_reason_of(previous) and previous.get("version") == status.get("version")
    if was_failing or not degraded_reason_of(status):
        return []
    return [EventRecord(reasons.RULES_FAILING, str(condition_of(status, reasons.DEGRADED)["message"]), type=WARNING)]


def _summarize(status: Mapping[str, Any]) -> dict[str, str]:
    """Return the values for the columns of ``kubectl get``, which cannot shorten a field itself."""
    first, *others = status.get("forClients") or [""]
    changes = textwrap.shorten(first, 48, placeholder="...")
    if others:
        changes += f" (+{len(others)} more)"
    return without_empty({"sourceHash": status.get("sourceHash", "")[:12], "forClients": changes})
