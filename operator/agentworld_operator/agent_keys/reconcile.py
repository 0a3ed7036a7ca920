"""Reconcile of all AgentKeys of one World. It is level-triggered, and may be killed at any write."""

from __future__ import annotations

import functools
import logging
from collections.abc import Sequence

from agentworld_control import conditions as reasons
from agentworld_control.agent_keys.assign import KeyAssigner
from agentworld_control.agent_keys.plan import KeyChange, Plan
from agentworld_control.agent_keys.requests import Request, build_request, find_duplicates
from agentworld_control.agent_keys.status import (
    describe_unregistered,
    is_stopped,
    key_fields,
    ready_condition,
    reuse_conditions,
)
from agentworld_control.proposals.serving import GatewayHeights, GatewayWait, wait_for_gateways, was_served
from agentworld_control.proposals.status import SUSPENDED_REASONS, Blocked
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.resources import AgentKey, parse_manifest
from agentworld_core.manifests.statuses import AgentKeyStatus
from agentworld_operator.errors import KubernetesError
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.events import WARNING, EventRecord, proposal_events
from agentworld_operator.reconcile.governed import (
    FOLLOW_UP_SECONDS,
    RETRY_SECONDS,
    list_resources,
    needs_help,
    parse_running_world,
    run_on_ledger,
    wait_seconds,
    warning_events,
)
from agentworld_operator.reconcile.last_valid import read_active_world
from agentworld_operator.reconcile.ledger_access import LedgerAccess, poll_gateways
from agentworld_operator.reconcile.report import write_status
from agentworld_operator.resources.objects import Object, name_of
from agentworld_operator.resources.status import fit_to_schema
from agentworld_operator.status.kstatus import status_with_progress
from agentworld_operator.status.proposals import progress_of

log = logging.getLogger(__name__)

# Only an edit of the AgentKey or of its World can end these states, apart from a proposal made by hand.
_SETTLED_REASONS = (
    reasons.KEY_ASSIGNED,
    reasons.AGENT_BANNED,
    reasons.DRIFTED,
    reasons.PROPOSAL_REJECTED,
    *SUSPENDED_REASONS,
)


@dataclass(frozen=True, kw_only=True)
class KeysOutcome:
    """The result of a reconcile for the controller: whether work is left, and when to continue with it."""

    is_settled: bool = True
    requeue_seconds: float | None = None


async def reconcile_agent_keys(
    context: Context, namespace: str, *, world_name: str, access: LedgerAccess | None, assigner: KeyAssigner
) -> KeysOutcome:
    """Bring the AgentKeys of one World into effect as far as is possible now, and write their statuses.

    A World without AgentKeys is visited too, because the proposal of a deleted one may still be open.
    """
    listed = await list_resources(context.kube, "AgentKey", namespace=namespace, world_name=world_name)
    if listed is None:
        return KeysOutcome()
    listed.sort(key=lambda raw: (raw["metadata"]["creationTimestamp"], name_of(raw)))
    requests, blocked = _parse_requests(listed)
    world = parse_running_world(await read_active_world(context, namespace, world_name), world_name)
    if isinstance(world, Blocked):
        result: Plan | Blocked = world
    else:
        unblocked = [request for name, request in requests.items() if name not in blocked]
        step = functools.partial(assigner.assign, requests=unblocked, world=world)
        result = await run_on_ledger(context, step, world=world, access=access, subject="AgentKeys")

    delays = [FOLLOW_UP_SECONDS] if isinstance(result, Plan) and result.actions else []
    gateways: GatewayHeights | None = None
    for raw in listed:
        name, previous = name_of(raw), raw.get("status") or {}
        outcome = blocked.get(name) or (
            result if isinstance(result, Blocked) else result.changes[requests[name].agent_id]
        )
        height = outcome.done_height if isinstance(outcome, KeyChange) else None
        if gateways is None and height is not None and not was_served(height, previous):
            gateways = await poll_gateways(context, access)
        if wait := wait_for_gateways(height, gateways, previous=previous, now_ms=context.now_ms()):
            delays.append(wait_seconds(wait))
        try:
            await _report(context, raw, outcome, requests.get(name), wait=wait)
        except KubernetesError as error:
            log.warning("failed to write the status of AgentKey %s/%s: %s", namespace, name, error)
            delays.append(RETRY_SECONDS)
        if outcome.reason not in _SETTLED_REASONS:
            delays.append(RETRY_SECONDS)
    is_unchecked = isinstance(result, Blocked) and result.reason not in (*SUSPENDED_REASONS, reasons.WORLD_MISSING)
    return KeysOutcome(is_settled=not delays and not is_unchecked, requeue_seconds=min(delays, default=None))


def _parse_requests(listed: Sequence[Object]) -> tuple[dict[str, Request], dict[str, Blocked]]:
    """Return the request of each valid AgentKey, and the state of each invalid or duplicate one, by name."""
    resources, requests, blocked = [], {}, {}
    for raw in listed:
        try:
            resource = parse_manifest(raw)
        except InvalidManifest as error:
            blocked[name_of(raw)] = Blocked(reasons.INVALID_SPEC, str(error), stalled=True)
        else:
            assert isinstance(resource, AgentKey)
            resources.append(resource)
            requests[resource.name] = build_request(resource, raw.get("status") or {})
    return requests, blocked | find_duplicates(resources)


async def _report(
    context: Context, stored: Object, outcome: KeyChange | Blocked, request: Request | None, *, wait: GatewayWait | None
) -> None:
    """Write the status of an AgentKey if it has changed. An invalid one has no ``request``."""
    previous = stored.get("status") or {}
    ready = ready_condition(outcome, wait=wait)
    status = {} if request is None else key_fields(outcome, request, previous, wait=wait)
    warnings = [] if request is None else reuse_conditions(outcome, request, previous)
    progress = progress_of(
        ready,
        is_stopped=request is not None and is_stopped(outcome, request),
        is_stalled=needs_help(outcome, wait),
    )
    status |= status_with_progress(stored, [ready, *warnings], progress, now_ms=context.now_ms())
    events = [*proposal_events(previous, status), *warning_events(previous, status)]
    if request is not None and status.get("registered") is False and "registered" not in previous:
        events.append(EventRecord(reasons.AGENT_NOT_REGISTERED, describe_unregistered(request.agent_id), type=WARNING))
    await write_status(context, stored, fit_to_schema(AgentKeyStatus, status), events)
