"""Build the status of a WorldModule, for the operator and the supervisor."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld_control import conditions
from agentworld_control.conditions import READY, RECONCILING, STALLED, Condition, false, kstatus_conditions, true
from agentworld_control.modules.plan import Deployment
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.module_spec import REAPPLY_ANNOTATION

_REAPPLY = f"change the source, or set the annotation {REAPPLY_ANNOTATION} to a new value"
_DEACTIVATE = "run `agentworld module deactivate {} --reason TEXT`, or recreate the WorldModule to keep the module"
_STALLED_MESSAGES = {
    conditions.DRIFTED: "the module was changed by hand at height {height}, and {active}; to deploy again, {reapply}",
    conditions.PROPOSAL_REJECTED: "proposal {proposal} was rejected ({detail}); to propose again, {reapply}",
    conditions.DRY_RUN_FAILED: "the dry run of proposal {proposal} failed: {detail}; fix the cause or the source",
    conditions.DEPLOYMENT_REFUSED: "the world refused the change: {detail}; to retry, {reapply}",
}


@dataclass(frozen=True)
class Blocked:
    """The reason why a deployment cannot start. It is ``stalled`` if waiting does not help."""

    reason: str
    message: str
    stalled: bool = False


def module_status(
    outcome: Deployment | Blocked,
    *,
    source_hash: str = "",
    generation: int,
    previous: Mapping[str, Any],
    now_ms: int,
    download: str = "",
) -> dict[str, Any]:
    """Return the status that replaces ``previous``. It equals ``previous`` if nothing has changed.

    ``source_hash`` identifies the desired source, and is shown once that source is active. ``download`` is a command
    that fetches the built module, for holders of offline keys.
    """
    before = {row["type"]: row for row in previous.get("conditions") or ()}
    found = module_conditions(outcome, download=download)
    return {
        "observedGeneration": generation,
        **module_fields(outcome, previous, source_hash=source_hash),
        "conditions": conditions.serialize_conditions(found, before, now_ms=now_ms),
    }


def module_fields(outcome: Deployment | Blocked, previous: Mapping[str, Any], *, source_hash: str) -> dict[str, Any]:
    """Return the fields of a status that describe the active code and the current change."""
    if isinstance(outcome, Blocked):
        fields = {name: previous.get(name) for name in ("version", "sourceHash", "sinceHeight")}
    else:
        active_hash = previous.get("sourceHash") if previous.get("version") == outcome.version else None
        fields = {
            "version": outcome.version or None,
            "sourceHash": source_hash if outcome.reason == conditions.ACTIVE else active_hash,
            "sinceHeight": outcome.since_height if outcome.version else None,
            "proposal": outcome.proposal or None,
            "forClients": list(outcome.for_clients) or None,
            "missingSignatures": list(outcome.missing_signatures) or None,
        }
    return {name: value for name, value in fields.items() if value is not None}


def module_conditions(outcome: Deployment | Blocked, *, download: str = "") -> list[Condition]:
    """Return the conditions Ready, Reconciling and Stalled of a WorldModule."""
    if isinstance(outcome, Blocked):
        return _blocked_conditions(outcome)
    message = describe_deployment(outcome, download=download)
    if outcome.is_done:
        return [true(READY, outcome.reason, message), *kstatus_conditions()]
    return _blocked_conditions(Blocked(outcome.reason, message, outcome.reason in _STALLED_MESSAGES))


def _blocked_conditions(blocked: Blocked) -> list[Condition]:
    if blocked.reason in (conditions.HIBERNATED, conditions.PAUSED):
        # The active code is unknown, but deployment tools would wait forever for a Ready condition that is not True.
        return [false(RECONCILING, blocked.reason, blocked.message), false(STALLED)]
    ready = false(READY, blocked.reason, blocked.message)
    return [ready, *kstatus_conditions(reconciling=ready, stalled=ready if blocked.stalled else None)]


def describe_deployment(state: Deployment, *, download: str = "") -> str:
    """Describe the state of a deployment, and the remedy if it cannot continue automatically."""
    active = f"{state.module_id} {state.version} is active" if state.version else f"{state.module_id} is not active"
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
    commands = [f"{command} --key KEY.pem" for command in state.commands]
    if state.needs_download and download:
        commands.insert(0, download)
    run = f"with AGENTWORLD_GATEWAY set to the world's gateway: {' && '.join(commands)}"
    if state.reason == conditions.APPROVAL_PENDING:
        return f"{subject} has passed its dry run; set spec.approval to Automatic, or run {run}"
    if not state.needed_signatures:
        return f"{subject} waits for a holder of a governance key, who runs {run}"
    signers = f"{state.needed_signatures} of {', '.join(state.missing_signatures)}"
    return f"{subject} still needs the signatures of {signers}; a key holder runs {run}"
