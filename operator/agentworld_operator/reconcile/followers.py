"""Reconcile the Deployments of the followers: the gateways and observers, which follow the world and do not vote.

Kubernetes replaces their pods, so the operator only decides when a Deployment gets a new pod template:

- An edit of the World is applied immediately.
- A new default image, which comes with a chart upgrade and affects all Worlds, waits for this World's rollout turn.
  So does the access file of pods that were created without one.
- A template that differs only because the operator's code has changed is applied with the next of these two changes.
  So is a new default pull secret, unless a pod cannot pull its image without it.

While ``spec.updateStrategy`` holds rollouts, only a Deployment without a ready pod gets a new template. The
same applies to a Deployment without an access file, until the first certificate has been issued.
"""

from __future__ import annotations

import enum
from functools import partial

from agentworld_operator.plan import services
from agentworld_operator.plan.gateway_scale import declares_gateway_count, release_gateway_count
from agentworld_operator.plan.pod_base import lacks_pull_secret
from agentworld_operator.plan.pod_state import IN_PLACE_STRATEGY, is_rolling, replaces_in_place
from agentworld_operator.plan.pods import follower_deployment, follower_hash
from agentworld_operator.plan.requested import has_only_former_defaults
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import (
    MOUNTS_REVISION,
    TEMPLATE_HASH,
    Object,
    annotation,
    name_of,
)


class TemplateChange(enum.Enum):
    """Whether a reconcile has applied or postponed a new pod template for a gateway or observer Deployment."""

    NONE = enum.auto()
    """The template needs no rollout."""
    APPLIED = enum.auto()
    """The Deployment got a new template in this reconcile."""
    EDIT_DEFERRED = enum.auto()
    """An edit of the World waits until ``spec.updateStrategy`` allows it, or for the first certificate."""
    IMAGE_DEFERRED = enum.auto()
    """A new default image is postponed by ``spec.updateStrategy``, or because too many other Worlds are updating."""


async def ensure_followers(scope: WorldScope, config_revision: str) -> dict[str, TemplateChange]:
    """Apply the Deployments of the gateways and observers, and return how each template was handled, by name.

    ``config_revision`` is a hash of the nodes' ConfigMap. Setting it on the pods makes the kubelet refresh their files.
    """
    applier, kinds = scope.applier, services.follower_kinds(scope.topology)
    changes = {}
    has_peers = any(name in scope.backend.peer_ids for name in scope.validators)
    if has_peers and not applier.foreign:
        for kind in kinds:
            desired, change = _plan_deployment(scope, kind)
            changes[name_of(desired)] = change
            await applier.ensure(desired)
    await applier.prune("Deployment", [objects.follower_name(scope.world.name, kind) for kind in kinds])
    for kind in kinds:
        for pod in applier.pods_of(kind):
            await applier.try_annotate(pod, {MOUNTS_REVISION: config_revision})
    return changes


def _plan_deployment(scope: WorldScope, kind: str) -> tuple[Object, TemplateChange]:
    """Return the Deployment to apply now, which keeps its current pod template if a change must wait."""
    desired = follower_deployment(scope.topology, kind, scope.context.settings.image)
    live = scope.applier.get_owned("Deployment", name_of(desired))
    if kind == "gateway" and not declares_gateway_count(scope.snapshot.raw_world):
        release_gateway_count(desired, live)
    if live is None:
        return desired, TemplateChange.NONE
    if replaces_in_place(live):
        desired["spec"]["strategy"] = IN_PLACE_STRATEGY
    live_hash = annotation(live, TEMPLATE_HASH)
    if live_hash == annotation(desired, TEMPLATE_HASH) or not live["spec"].get("replicas"):
        return desired, TemplateChange.NONE

    live_template, image = live["spec"]["template"], scope.context.settings.image
    spec_hash, compute_hash = live_hash.partition(".")[0], partial(follower_hash, scope.topology, kind)
    if spec_hash == compute_hash(image):
        deferred, is_due = TemplateChange.NONE, False
    elif has_only_former_defaults(live_template, spec_hash, default=image, compute_hash=compute_hash):
        # A Deployment that is already rolling, perhaps to an image that does not exist, needs no turn.
        is_due = scope.context.turns.has(scope.qualified_name) or is_rolling(live)
        deferred = TemplateChange.IMAGE_DEFERRED
    else:
        deferred, is_due = TemplateChange.EDIT_DEFERRED, True
    is_due = is_due or any(lacks_pull_secret(pod, scope.world, image) for pod in scope.applier.pods_of(kind))

    has_ready_pods = bool((live.get("status") or {}).get("readyReplicas"))
    is_held = scope.rollout_hold is not None
    if is_due and not (is_held and has_ready_pods):
        return desired, TemplateChange.APPLIED
    desired["spec"]["template"] = live_template
    desired["metadata"]["annotations"][TEMPLATE_HASH] = live_hash
    return desired, deferred
