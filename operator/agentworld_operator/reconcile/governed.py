"""The parts that the reconciles of WorldModules, AgentKeys and limits have in common. All act through proposals."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.proposals.serving import GatewayWait
from agentworld_control.proposals.status import WARNING_CONDITIONS, Blocked
from agentworld_control.proposals.step import find_suspension, run_step, waiting_for_quorum
from agentworld_core.errors import AgentWorldError
from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.resources import World, parse_manifest
from agentworld_operator.errors import AlreadyExists, KubernetesError, WriteBlocked, describe_error
from agentworld_operator.kube import KubernetesApi
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.events import WARNING, EventRecord, condition_of
from agentworld_operator.reconcile.ledger_access import LedgerAccess, connect_to_ledger
from agentworld_operator.reconcile.read import resources_of
from agentworld_operator.reconcile.report import degraded_reason_of
from agentworld_operator.resources.objects import Object, is_deleting
from agentworld_operator.resources.status import conditions_of

log = logging.getLogger(__name__)


FOLLOW_UP_SECONDS = 1.0
RETRY_SECONDS = 10.0


async def list_resources(kube: KubernetesApi, kind: str, *, namespace: str, world_name: str) -> list[Object] | None:
    """Return a World's resources of one kind, without those that are being deleted.

    Return None if the CRD or the permission is missing, which the controller logs. This must not count as a deletion.
    """
    try:
        listed = resources_of(world_name, await kube.find(kind, namespace))
    except KubernetesError as error:
        if error.status not in (403, 404):
            raise
        return None
    return [raw for raw in listed if not is_deleting(raw)]


def parse_running_world(raw_world: Object | None, name: str) -> World | Blocked:
    """Return the parsed World, or the reason why its ledger must be left as it is."""
    if raw_world is None or is_deleting(raw_world):
        return Blocked(
            reason=reasons.WORLD_MISSING, message=f"World {name} does not exist in this namespace. Create it"
        )
    prefix = f"changes are not applied, because World {name}"
    invalid = Blocked(reason=reasons.INVALID_SPEC, message=f"{prefix} is invalid; see its conditions")
    try:
        world = parse_manifest(raw_world)
    except InvalidManifest:
        return invalid
    assert isinstance(world, World)
    if suspension := find_suspension(world):
        return suspension
    ready = conditions_of(raw_world).get(reasons.READY, {})
    if ready.get("reason") == reasons.INVALID_SPEC and ready.get("observedGeneration") == world.metadata.generation:
        return invalid
    if degraded_reason_of(raw_world.get("status") or {}) == reasons.RECONCILE_FAILED:
        return Blocked(reason=reasons.WORLD_NOT_READY, message=f"{prefix} fails to reconcile; see its conditions")
    return world


async def run_on_ledger[T](
    context: Context, step: Callable[..., Awaitable[T]], *, world: World, access: LedgerAccess | None, subject: str
) -> T | Blocked:
    """Call ``step`` with a client for a voting node and with ``signers``, or return why that has failed."""
    if access is None or access.world_uid != world.metadata.uid:
        return waiting_for_quorum(world)
    try:
        client = await connect_to_ledger(context, access)
        if client is None:
            return waiting_for_quorum(world)
        return await run_step(step(client, signers=access.signers), world)
    except WriteBlocked:
        raise
    except Exception as error:
        name, is_internal = f"world {world.metadata.namespace}/{world.name}", not isinstance(error, AgentWorldError)
        log.warning("%s: failed to reconcile the %s: %s", name, subject, describe_error(error), exc_info=is_internal)
        return describe_failure(error)


def is_in_grace(blocked: Blocked) -> bool:
    """Return whether a result of ``parse_running_world`` is a fault that becomes Stalled if it lasts."""
    return blocked.reason in (reasons.WORLD_MISSING, reasons.INVALID_SPEC)


def needs_help(outcome: object, wait: GatewayWait | None) -> bool:
    """Return whether a resource is Stalled at once: only an edit can help, or the gateways have had their time."""
    return (isinstance(outcome, Blocked) and outcome.stalled) or (wait is not None and wait.is_overdue)


def wait_seconds(wait: GatewayWait) -> float:
    """Return the delay until the gateways are asked again."""
    return RETRY_SECONDS if wait.is_overdue else FOLLOW_UP_SECONDS


def warning_events(previous: Mapping[str, Any], status: Mapping[str, Any]) -> list[EventRecord]:
    """Return an Event for each warning condition that is new in a status."""
    new_kinds = [kind for kind in WARNING_CONDITIONS if condition_of(status, kind) and not condition_of(previous, kind)]
    return [EventRecord(kind, str(condition_of(status, kind)["message"]), type=WARNING) for kind in new_kinds]


def describe_failure(error: Exception) -> Blocked:
    """Return the state of a resource whose reconcile has raised."""
    if isinstance(error, AlreadyExists):
        message = f"{error}. The operator retries automatically. If this persists, check which tool created it"
        return Blocked(reason=reasons.RECONCILE_FAILED, message=message)
    if isinstance(error, KubernetesError) and error.is_rejection:
        message = f"{error}. Check the namespace's quota and admission policies. The operator retries automatically"
        return Blocked(reason=reasons.OBJECTS_REFUSED, message=message)
    message = f"{describe_error(error)}. The operator retries automatically"
    return Blocked(reason=reasons.RECONCILE_FAILED, message=message)
