"""Find the active modules of a World that no resource declares, for ``status.undeclaredModules``."""

from __future__ import annotations

from collections.abc import Sequence

from agentworld_control.modules.naming import choose_module_id
from agentworld_control.modules.observed import find_undeclared, observe_modules
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import KubernetesApi
from agentworld_operator.reconcile.read import resources_of
from agentworld_operator.resources.module_records import MODULE_WORLD_LABEL, recorded_ids
from agentworld_operator.status.facts import WorldFacts


async def read_undeclared(kube: KubernetesApi, facts: WorldFacts, *, previous: Sequence[str]) -> Sequence[str]:
    """Return the ids of the undeclared modules, or the ``previous`` ones if that cannot be determined now."""
    world, observed = facts.topology.world, observe_modules(facts.statuses)
    if observed is None:
        return previous
    candidates = find_undeclared(observed, world, genesis=facts.genesis)
    if not candidates:
        return []
    try:
        resources = resources_of(world.name, await kube.find("WorldModule", world.metadata.namespace))
    except KubernetesError:
        return previous  # the controller logs why this optional kind cannot be listed
    declared = set(map(choose_module_id, resources))
    candidates = [module_id for module_id in candidates if module_id not in declared]
    if set(candidates) <= set(previous):
        return candidates
    # A module that still has a record is being deactivated, or belongs to a WorldModule whose entry was renamed.
    secrets = await kube.find("Secret", world.metadata.namespace, labels={MODULE_WORLD_LABEL: world.name})
    recorded = recorded_ids(world.name, secrets)
    return [module_id for module_id in candidates if module_id not in recorded]
