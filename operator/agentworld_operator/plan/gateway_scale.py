"""Leave the number of gateways to others, such as a HorizontalPodAutoscaler, if a World does not declare it.

The operator then omits ``replicas`` when it applies the Deployment. The API server keeps a number that others have set,
and otherwise uses 1. The number 0 is the exception, because an autoscaler never scales up from it. Only hibernation may
set 0, and at any other time the operator replaces it with 1.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from agentworld_core.manifests.resources import World
from agentworld_core.manifests.world_spec import MAX_FOLLOWERS
from agentworld_operator.resources.objects import Object


def declares_gateway_count(raw_world: Mapping[str, Any]) -> bool:
    """Return whether a World sets ``spec.gateway.replicas``. The parsed World has the default in its place."""
    return "replicas" in ((raw_world.get("spec") or {}).get("gateway") or {})


def with_gateway_count(world: World, deployment: Object | None) -> World:
    """Return a copy of a World with the number of gateways that its Deployment has been scaled to.

    The disruption budget and the conditions then count the gateways that should actually run.
    """
    replicas = min((deployment or {}).get("spec", {}).get("replicas") or 1, MAX_FOLLOWERS)
    gateway = dataclasses.replace(world.spec.gateway, replicas=replicas)
    return dataclasses.replace(world, spec=dataclasses.replace(world.spec, gateway=gateway))


def release_gateway_count(desired: Object, live: Object | None) -> None:
    """Remove ``replicas`` from the desired Deployment, unless it is being scaled to 0 or from 0."""
    if desired["spec"]["replicas"] and (live is None or live["spec"]["replicas"]):
        del desired["spec"]["replicas"]
