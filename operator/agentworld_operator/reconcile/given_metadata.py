"""Keep the administrator's labels and annotations up to date on the existing objects of a World.

Pods are left out: they get theirs from their template, so that a change is tested and rolled out like any edit.
"""

from __future__ import annotations

from collections.abc import Iterator

from agentworld_core.planning.topology import VALIDATOR_LABEL
from agentworld_operator.plan.pods import claim_metadata
from agentworld_operator.reconcile.apply import Applier
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.module_records import MODULE_WORLD_LABEL
from agentworld_operator.resources.objects import Object, is_deleting, label

_MODULE_KINDS = ("Secret", "ConfigMap", "ServiceAccount", "NetworkPolicy")


async def sync_given_metadata(scope: WorldScope) -> None:
    """Set the current labels and annotations, and remove the former ones, also while the World is hibernated."""
    outdated = [(live, patch) for live, patch in _plan_patches(scope) if patch and not is_deleting(live)]
    if not outdated:
        return
    # The objects of modules are not cached, so they are listed only when another object shows a change. They come
    # first, so that this sign remains if the operator is killed in between.
    await _sync_module_objects(scope)
    for live, patch in outdated:
        await scope.applier.try_patch(live, {"metadata": patch})


def _plan_patches(scope: WorldScope) -> Iterator[tuple[Object, Object]]:
    applier = scope.applier
    for kind, objects in applier.children.items():
        if objects and kind not in Applier.TEMPLATED_KINDS:
            yield from ((live, applier.given.patch_for(live)) for live in applier.owned(kind).values())
    volumes = {validator.name: validator.spec.storage for validator in scope.topology.validators}
    for claim in applier.owned("PersistentVolumeClaim").values():
        name = label(claim, VALIDATOR_LABEL)
        if name in volumes:
            yield claim, claim_metadata(volumes[name]).patch_for(claim)
        elif name.removeprefix(f"{scope.world.name}-").isdecimal():  # the retained volume of a former replica
            yield claim, claim_metadata(scope.world.spec.validators.template.storage).patch_for(claim)


async def _sync_module_objects(scope: WorldScope) -> None:
    context, world, given = scope.context, scope.world.metadata, scope.applier.given
    # The World's own Applier would add these objects to its children, and prune them.
    applier = Applier(context.kube, world, {}, context.applied_versions)
    for kind in _MODULE_KINDS:
        for live in await context.kube.find(kind, world.namespace, labels={MODULE_WORLD_LABEL: world.name}):
            if patch := given.patch_for(live):
                await applier.try_patch(live, {"metadata": patch})
    scope.applier.refused += applier.refused
