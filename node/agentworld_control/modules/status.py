"""Build the status of a WorldModule, for the operator and the supervisor."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld_client.nodes.status import ActiveModule
from agentworld_control import conditions
from agentworld_control.conditions import DEGRADED, READY, TRUE, Condition, false, true
from agentworld_control.modules.observed import ObservedModules, describe_failures
from agentworld_control.modules.plan import Deployment
from agentworld_control.proposals.serving import GatewayWait
from agentworld_control.proposals.status import (
    SUSPENDED_REASONS,
    Blocked,
    describe_commands,
    describe_wait,
    local_conditions,
)
from agentworld_core.manifests.module_spec import REAPPLY_ANNOTATION
from agentworld_core.world.modules.provenance import describe_missing_fixes

_REAPPLY = f"change the source, or set the annotation {REAPPLY_ANNOTATION} to a new value"
_DEACTIVATE = "run `agentworld module deactivate {} --reason TEXT`, or recreate the WorldModule to keep the module"
_STALLED_MESSAGES = {
    conditions.DRIFTED: "the module was changed by hand at height {height}, and {active}; to deploy again, {reapply}",
    conditions.PROPOSAL_REJECTED: "proposal {proposal} was rejected ({detail}); to propose again, {reapply}",
    conditions.DRY_RUN_FAILED: "the dry run of proposal {proposal} failed: {detail}; fix the cause or the source",
    conditions.DEPLOYMENT_REFUSED: "the world refused the change: {detail}; to retry, {reapply}",
}


def module_status(
    outcome: Deployment | Blocked,
    *,
    source_hash: str = "",
    generation: int,
    previous: Mapping[str, Any],
    now_ms: int,
    download: str = "",
    module_id: str = "",
    observed: ObservedModules | None = None,
    wait: GatewayWait | None = None,
) -> dict[str, Any]:
    """Return the status of a local WorldModule that replaces ``previous``. They are equal if nothing has changed.

    ``source_hash`` identifies the desired source, and is shown once that source is active. ``download`` is a command
    that fetches the built module, for holders of offline keys.
    """
    before = {row["type"]: row for row in previous.get("conditions") or ()}
    fields = module_fields(
        outcome, previous, source_hash=source_hash, module_id=module_id, observed=observed, wait=wait
    )
    ready = ready_condition(outcome, download=download, wait=wait)
    is_stalled = outcome.stalled if isinstance(outcome, Blocked) else outcome.reason in _STALLED_MESSAGES
    found = local_conditions(ready, is_stopped=ready.reason in SUSPENDED_REASONS, is_stalled=is_stalled)
    found += degraded_conditions(fields, previous, module_id=module_id, observed=observed)
    found += security_conditions(fields)
    rows = conditions.serialize_conditions(found, before, now_ms=now_ms)
    return {"observedGeneration": generation, **fields, "conditions": rows}


def module_fields(
    outcome: Deployment | Blocked,
    previous: Mapping[str, Any],
    *,
    source_hash: str,
    module_id: str = "",
    observed: ObservedModules | None = None,
    wait: GatewayWait | None = None,
) -> dict[str, Any]:
    """Return the fields of a status that describe the active code and the current change."""
    fields: dict[str, Any]
    if isinstance(outcome, Deployment):
        fields = _active_fields(outcome.version, outcome.since_height, previous) | {
            "builtBy": outcome.built_by or None,
            "progressDeadline": None if wait is None else wait.deadline,
            "proposal": outcome.proposal or None,
            "forClients": list(outcome.for_clients) or None,
            "buildWarnings": list(outcome.build_warnings) or None,
            "missingSignatures": list(outcome.missing_signatures) or None,
        }
        if outcome.reason == conditions.ACTIVE:
            fields["sourceHash"] = source_hash
    elif observed is not None and observed.height >= previous.get("sinceHeight", 0):
        # A blocked deployment has not read the ledger, in which the module may have changed since the last status.
        module = observed.active.get(module_id, ActiveModule())
        fields = _active_fields(module.version, module.since_height, previous)
    else:
        fields = {name: previous.get(name) for name in ("version", "sourceHash", "builtBy", "sinceHeight")}
    if isinstance(outcome, Blocked) and outcome.reason not in (conditions.BUILDING, conditions.BUILD_FAILED):
        fields["buildWarnings"] = previous.get("buildWarnings")  # a paused or unreachable world has fixed nothing
    return {name: value for name, value in fields.items() if value is not None}


def _active_fields(version: str, since_height: int, previous: Mapping[str, Any]) -> dict[str, Any]:
    if not version:
        return {}
    known = previous if previous.get("version") == version else {}
    origin = {name: known.get(name) for name in ("sourceHash", "builtBy")}
    return {"version": version, **origin, "sinceHeight": since_height}


def version_of_source(status: Mapping[str, Any], source_hash: str) -> str:
    """Return the version that a status shows as built from this source, or an empty string."""
    return str(status.get("version", "")) if status.get("sourceHash") == source_hash else ""


def ready_condition(outcome: Deployment | Blocked, *, download: str = "", wait: GatewayWait | None = None) -> Condition:
    """Return the condition Ready of a WorldModule."""
    if isinstance(outcome, Blocked):
        return false(READY, outcome.reason, outcome.message)
    create = true if outcome.is_done else false
    ready = create(READY, outcome.reason, describe_deployment(outcome, download=download))
    return ready if wait is None else wait.hold_back(ready)


def security_conditions(fields: Mapping[str, Any]) -> list[Condition]:
    """Return the condition SecurityFixMissing if it applies to the active code in ``fields``."""
    release = fields.get("builtBy", "")
    faults = describe_missing_fixes(release)
    if not faults:
        return []
    message = (
        f"version {fields['version']} was built by release {release}, in which {faults}. To rebuild Python source with"
        f" the release of the World's nodes, set the annotation {REAPPLY_ANNOTATION} to a new value. If the source is a"
        " .wasm file, replace it with a new result of `agentworld module build`"
    )
    return [true(conditions.SECURITY_FIX_MISSING, conditions.SECURITY_FIX_MISSING, message)]


def degraded_conditions(
    fields: Mapping[str, Any], previous: Mapping[str, Any], *, module_id: str, observed: ObservedModules | None
) -> list[Condition]:
    """Return the condition Degraded for the version in ``fields``, or nothing if its health is unknown."""
    activation = fields.get("version"), fields.get("sinceHeight")
    module = None if observed is None else observed.active.get(module_id)
    if module is not None and (module.version, module.since_height) == activation:
        message = describe_failures([module])
        return [true(DEGRADED, conditions.RULES_FAILING, message) if message else false(DEGRADED)]
    if (previous.get("version"), previous.get("sinceHeight")) != activation:
        return []
    # A known failure stays visible while the nodes do not report.
    rows = [row for row in previous.get("conditions") or () if (row["type"], row["status"]) == (DEGRADED, TRUE)]
    return [true(DEGRADED, row["reason"], row["message"]) for row in rows]


def describe_deployment(state: Deployment, *, download: str = "") -> str:
    """Describe the state of a deployment, and the remedy if it cannot continue automatically."""
    active = f"{state.module_id} {state.version} is active" if state.version else f"{state.module_id} is not active"
    if state.reason == conditions.DRY_RUN_FAILED and not state.proposal:
        return f"the dry run failed: {state.detail}"
    if state.reason in _STALLED_MESSAGES:
        # A deleted WorldModule has neither a source nor annotations.
        reapply = _DEACTIVATE.format(state.module_id) if state.is_deactivation else _REAPPLY
        return _STALLED_MESSAGES[state.reason].format(
            height=state.since_height, active=active, proposal=state.proposal, detail=state.detail, reapply=reapply
        )
    if state.is_done:
        return f"{active} since height {state.since_height}" if state.version else active
    subject = f"proposal {state.proposal}" if state.proposal else "the change"
    if state.reason == conditions.DEPLOYING:
        return f"{subject} is in progress; {active}"
    if state.reason == conditions.APPROVAL_PENDING:
        return f"{subject} has passed its dry run; set spec.approval to Automatic, or run {describe_commands(state)}"
    return describe_wait(subject, state, download=download if state.needs_download else "")
