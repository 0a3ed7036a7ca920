"""Compute the observation of one agent of an in-process world, as a gateway does for a player."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld.chain import MemoryChain, identify_rules
from agentworld_client.description import description_of
from agentworld_client.rule_failures import RuleFailure
from agentworld_client.visibility import PlayerState
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.world.modules.module_table import ModuleTable
from agentworld_core.world.modules.views import VIEW_EVENT
from agentworld_core.world.tree import Tree

# A description is read from the code of all modules, which costs far more than a view.
_descriptions: BoundedDict[tuple[ModuleTable | None, int], dict[str, Any]] = BoundedDict(max_size=16)


def cached_description(tree: Tree) -> Mapping[str, Any]:
    """Return the description of the world in a state. It is shared, so the caller must not change it."""
    rules = identify_rules(tree)
    description = _descriptions.get(rules)
    if description is None:
        description = _descriptions[rules] = description_of(tree)
    return description


def view_of(chain: MemoryChain, agent_id: str, height: int | None = None) -> dict[str, Any]:
    """Return an agent's view after the block at ``height``, and report a view that fails like any other rule."""
    tree = chain.state_at(height)
    state = PlayerState.of(tree, chain.state.sandbox, cached_description(tree))
    view = state.view(agent_id)
    failures = []
    for module_id, text in state.failures.items():
        code, _, detail = text.partition(": ")
        failures.append(
            RuleFailure(
                height=view["height"], module_id=module_id, code=code, detail=detail, trigger=VIEW_EVENT, action_id=""
            )
        )
    chain.reporter.report_failures(failures, ())
    return view
