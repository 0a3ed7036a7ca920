"""Create, update and delete the Ingress and the HTTPRoute of a World.

Routes are optional in two ways. A cluster may lack the Gateway API or deny the operator access to routes, which matters
only to a World that asks for one. And the nodes do not depend on a route, so its failure never holds up their pods, a
rollout or the revocation of a token. Failures are returned as messages for the status instead.
"""

from __future__ import annotations

import logging

from agentworld_control import conditions as reasons
from agentworld_operator.errors import KubernetesError
from agentworld_operator.plan.routes import ROUTE_FIELDS, build_routes, find_gateway_refusals, hosts_of
from agentworld_operator.reconcile.apply import Applier
from agentworld_operator.reconcile.events import condition_of
from agentworld_operator.reconcile.instance import find_instance
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import Object, annotation, follower_name, genesis_config, name_of

log = logging.getLogger(__name__)

ORIGINAL_HOSTS = "agentworld.dev/original-hosts"
"""Annotation on the genesis ConfigMap of a copy, with the host names that its original was seen to serve."""


async def ensure_routes(scope: WorldScope, genesis_hash: str) -> tuple[str, ...]:
    """Apply the routes that a World asks for, delete its other routes, and return a message for each failure."""
    desired = build_routes(scope.world)
    problems: list[str] = []
    wanted = {host for route in desired.values() for host in hosts_of(route)}
    original_hosts = await _record_original_hosts(scope, genesis_hash, wanted=wanted)
    for kind in ROUTE_FIELDS:
        if kind in desired and (taken := hosts_of(desired[kind]) & original_hosts):
            del desired[kind]
            problems.append(
                f"this World is a copy and has no {kind}, because its original serves {min(taken)}. Set another host in"
                f" {ROUTE_FIELDS[kind]}. If the original is gone, remove the annotation {ORIGINAL_HOSTS} from ConfigMap"
                f" {genesis_config(scope.world.name)}"
            )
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


async def _record_original_hosts(scope: WorldScope, genesis_hash: str, *, wanted: set[str]) -> set[str]:
    """Return the wanted host names that a restored World must leave to its original in another namespace.

    An original that is not ready does not count, because this may be its recovery. The names are recorded, so that a
    forgotten drill does not get the original's clients during the next outage.
    """
    config_map, world, find_named = scope.genesis_config_map, scope.world, scope.context.find_named
    if not wanted or config_map is None or not find_instance(scope).is_restored:
        return set()
    statuses = {item["metadata"]["namespace"]: item.get("status") or {} for item in find_named("World", world.name)}
    statuses.pop(world.metadata.namespace, None)
    hosts = set(annotation(config_map, ORIGINAL_HOSTS).split())
    for kind in ROUTE_FIELDS:
        for route in find_named(kind, follower_name(world.name, "gateway")):
            status = statuses.get(route["metadata"]["namespace"], {})
            is_ready = condition_of(status, reasons.READY).get("status") == reasons.TRUE
            is_older = (
                route["metadata"]["creationTimestamp"] < scope.snapshot.raw_world["metadata"]["creationTimestamp"]
            )
            if is_ready and is_older and status.get("genesisHash") == genesis_hash:
                hosts |= hosts_of(route)
    hosts &= wanted
    await scope.applier.annotate(config_map, {ORIGINAL_HOSTS: " ".join(sorted(hosts))})
    return hosts


async def _ensure_route(scope: WorldScope, kind: str, desired: Object | None) -> list[str]:
    # A name conflict in the World's own Applier would keep the operator from creating pods.
    context, existing = scope.context, {kind: scope.applier.children[kind]}
    applier = Applier(context.kube, scope.world.metadata, existing, context.applied_versions, given=scope.applier.given)
    if desired is None:
        await applier.prune(kind, keep=())
        return [f"the API server rejected the deletion of {text}. Change that policy" for text in applier.refused]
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
