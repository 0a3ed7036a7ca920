"""The active modules of a world as its nodes report them, for the operator and the supervisor.

A control plane's own records can be lost, and say nothing about whether the rules work. These reports cover both gaps.
Nothing here makes a resource unready, because any player can make a faulty rule fail, and because modules may be
published without a manifest.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Iterator, Mapping

from agentworld_client.nodes.status import ActiveModule, NodeStatus
from agentworld_control import conditions as reasons
from agentworld_control.conditions import Condition, StoredConditions, true
from agentworld_core.access import Role
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.resources import World
from agentworld_core.manifests.world_spec import WorldSpec
from agentworld_core.messages import Genesis, manifest_of, split_modules
from agentworld_util.text import listing

MODULE_CONDITIONS = (reasons.RULES_FAILING, reasons.SECRETS_EXPOSED)
MAX_DESCRIBED_FAILURES = 4
_FAILURE_REMEDY = "Correct the rules; `agentworld events module.call_failed` shows the full errors"
_FUEL_REMEDY = "If a rule only needs more fuel, raise spec.governance.fuelLimit of the World"
_VIEW_REMEDY = "The log of a gateway has the full error of a view"


@dataclass(frozen=True)
class ObservedModules:
    """The modules that are active at ``height``, by id."""

    height: int
    active: Mapping[str, ActiveModule]


def observe_modules(statuses: Mapping[str, NodeStatus]) -> ObservedModules | None:
    """Merge the reports of the nodes that are in sync. Return None if none of them reports its modules.

    The failures of all nodes count. Only a gateway runs views, and a new node has not seen the earlier blocks.
    """
    current = [status for _, status in sorted(statuses.items()) if status.in_sync and status.modules is not None]
    if not current:
        return None
    newest = max(current, key=lambda status: status.head.height)
    reports = [module for status in current for module in status.modules or ()]
    active = {}
    for module in newest.modules or ():
        same_version = [report for report in reports if _activation(report) == _activation(module)]
        rules = dict.fromkeys(rule for report in same_version for rule in report.failing_rules)
        active[module.module_id] = dataclasses.replace(module, failing_rules=tuple(rules))
    return ObservedModules(newest.head.height, active)


def _activation(module: ActiveModule) -> tuple[str, str, int]:
    return module.module_id, module.version, module.since_height


def describe_failures(modules: Iterable[ActiveModule]) -> str:
    """Return a message about the failing rules of modules, or an empty string if there are none."""
    failing = [module for module in modules if module.failing_rules]
    if not failing:
        return ""
    per_module = max(1, MAX_DESCRIBED_FAILURES // len(failing))
    parts = []
    for module in failing[:MAX_DESCRIBED_FAILURES]:
        texts = [rule.describe() for rule in module.failing_rules[:per_module]]
        if omitted := module.failing_rules[per_module:]:
            texts.append(f"and {len(omitted)} more")
        parts.append(f"module {module.module_id} {module.version}: {'; '.join(texts)}")
    if others := [module.module_id for module in failing[MAX_DESCRIBED_FAILURES:]]:
        parts.append(f"Rules also fail in {listing(others)}")
    parts.append(_FAILURE_REMEDY)
    if any(rule.code == "out_of_fuel" and rule.trigger != "view" for item in failing for rule in item.failing_rules):
        parts.append(_FUEL_REMEDY)
    if any(rule.trigger == "view" for module in failing for rule in module.failing_rules):
        parts.append(_VIEW_REMEDY)
    return ". ".join(parts)


def check_modules(spec: WorldSpec, statuses: Mapping[str, NodeStatus], before: StoredConditions) -> Iterator[Condition]:
    """Yield the World's conditions RulesFailing and SecretsExposed if they apply. They stay while nodes are behind."""
    observed = observe_modules(statuses)
    if observed is not None:
        modules = observed.active.values()
        messages = [describe_failures(modules), _describe_exposed_secrets(spec, modules, statuses)]
    elif any(status.in_sync for status in statuses.values()):
        return  # these nodes are too old to report their modules, so they would never end a condition
    else:
        messages = [before.get(kind, {}).get("message", "") for kind in MODULE_CONDITIONS]
    yield from (true(kind, kind, message) for kind, message in zip(MODULE_CONDITIONS, messages, strict=True) if message)


def _describe_exposed_secrets(
    spec: WorldSpec, modules: Iterable[ActiveModule], statuses: Mapping[str, NodeStatus]
) -> str:
    """Return a message if anyone can read the views' states or the private tables, or else an empty string."""
    access = spec.gateway.access
    if Role(access.anonymous).includes(Role.READ):
        reader, remedy = "every client", "Set spec.gateway.access.anonymous to None or Player"
    elif spec.network.peers != "Members":
        reader, remedy = "every node that connects to a peer port", "Set spec.network.peers to Members"
    elif open_nodes := sorted(name for name, status in statuses.items() if not status.access_revision):
        reader, remedy = f"every client of {listing(open_nodes)}", "Let these nodes restart with the access policy"
    else:
        return ""
    with_secrets = [module.module_id for module in modules if {"state", "rows"} & {*module.hides}]
    return (
        f"the rules of {listing(with_secrets)} keep secrets, which {reader} can read. {remedy}" if with_secrets else ""
    )


def find_undeclared(
    observed: ObservedModules, world: World, *, genesis: Genesis | None, managed: Collection[str] = ()
) -> list[str]:
    """Return the ids of the active modules that are neither genesis modules nor ``managed`` by a WorldModule."""
    declared = {*managed, *(module.module_id for module in world.spec.genesis.modules)}
    if genesis is not None:
        declared |= {str(manifest_of(module, "module")["module_id"]) for module in split_modules(genesis.modules)[0]}
    return sorted(observed.active.keys() - declared)


def describe_undeclared(module_ids: Collection[str]) -> str:
    """Return a message about active modules that no manifest declares."""
    return (
        f"these modules are active, but no manifest declares them: {listing(sorted(module_ids), limit=20)}. If that is"
        " not intended, create a WorldModule, or run `agentworld module deactivate MODULE --reason TEXT`"
    )
