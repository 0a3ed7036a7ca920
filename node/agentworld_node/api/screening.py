"""The checks that the actions of a player must pass before the gateway sees them."""

from __future__ import annotations

from collections.abc import Sequence

from agentworld_core.access import Client, other_agent_error
from agentworld_core.errors import AgentWorldError, Unauthorized
from agentworld_core.messages import ActionEnvelope
from agentworld_core.world.modules.governance import GOVERNANCE_FIELDS
from agentworld_node.node import Node


async def screen_actions(node: Node, actions: Sequence[ActionEnvelope], client: Client) -> list[AgentWorldError | None]:
    """Return the error with which each action of a player is refused before the gateway sees it, or None.

    The gateway answers an action with a known id from its records, without verifying the signature. A player could use
    that to test guesses of another agent's sealed move, and to read its receipt.
    """
    errors = await node.verifier.check_envelopes(actions)
    return [
        error or other_agent_error(client, action.actor_id) or _refuse_governance(action)
        for action, error in zip(actions, errors, strict=True)
    ]


def _refuse_governance(action: ActionEnvelope) -> Unauthorized | None:
    """Return an error for a governance action. A proposal's dry run executes the author's code on the real state."""
    if action.action_kind not in GOVERNANCE_FIELDS:
        return None
    return Unauthorized(
        "is a governance action, which the role Player cannot submit",
        field="action_kind",
        value=action.action_kind,
        remedy="use a token with the role Submit",
    )
