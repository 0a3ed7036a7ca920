"""Create, update and delete the Ingress and the HTTPRoute of a World.

Routes are optional in two ways. A cluster may lack the Gateway API or deny the operator access to routes, which matters
only to a World that asks for one. And the nodes do not depend on a route, so its failure never holds up their pods, a
rollout or the revocation of a token. Failures are returned as messages for the status instead.
"""

from __future__ import annotations

import logging

from agentworld_operator.errors import KubernetesError
from agentworld_operator.plan.routes import ROUTE_FIELDS, build_routes, find_gateway_refusals
from agentworld_operator.reconcile.apply import Applier
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import Object, name_of

log = logging.getLogger(__name__)


async def ensure_routes(scope: WorldScope) -> tuple[str, ...]:
    """Apply the routes that a World asks for, delete its other routes, and return a message for each failure."""
    desired = build_routes(scope.world)
    problems: list[str] = []
    for kind in ROUTE_FIELDS:
        if list_error := scope.snapshot.unlisted.get(kind):
            if kind in desired:
                problems.append(_describe_failure(kind, list_error))
            elif not list_error.is_rejection:
                log.warning("cannot check for an unused %s of World %s: %s", kind, scope.world.name, list_error)
            continue
        try:
            problems += await _ensure_route(scope, kind, desired.get(kind))
        except KubernetesError as error:  # for example, the admission webhook of an Ingress controller is down
            problems.append(_describe_failure(kind, error))
    return tuple(problems)


async def _ensure_route(scope: WorldScope, kind: str, desired: Object | None) -> list[str]:
    # A name conflict in the World's own Applier would keep the operator from creating pods.
    context, existing = scope.context, {kind: scope.applier.children[kind]}
    applier = Applier(context.kube, scope.world.metadata, existing, context.applied_versions)
    if desired is None:
        await applier.prune(kind, keep=())
        return []
    stored = await applier.ensure(desired)
    field = ROUTE_FIELDS[kind]
    if applier.foreign:
        message = (
            f"{kind} {name_of(desired)} exists and does not belong to this World, so the operator does not modify it."
            f" Give it another name, or remove {field} to keep using it"
        )
        return [message]
    if applier.refused:
        return [f"the API server rejected {applier.refused[0]}. Correct {field}, or the policy that rejects it"]
    return [] if stored is None else find_gateway_refusals(stored)


def _describe_failure(kind: str, error: KubernetesError) -> str:
    field = ROUTE_FIELDS[kind]
    if error.status == 404:
        return f"{field} is set, but the cluster has no {kind} v1. Install the Gateway API's CRDs, or remove the field"
    if error.status == 403:
        return (
            f"the operator may not manage the {kind} of {field}. Set the Helm value rbac.routes to true, or add the"
            " permissions in docs/operations/operator.md to its role"
        )
    return f"the {kind} of {field} cannot be updated: {error.message}. The operator retries automatically"
