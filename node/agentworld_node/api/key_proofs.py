"""Decide whether an action shows that its sender has the key of a player token's agent.

Anyone who has seen an action can repeat it, so only a new action is a proof. An ID without a key belongs to its first
registration. The signature is checked last, and the verifier remembers a valid one for the later steps.
"""

from __future__ import annotations

from collections.abc import Sequence

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import ActionEnvelope
from agentworld_core.world.actions import AGENT_REGISTER, envelope_id
from agentworld_core.world.state import LeftRecord
from agentworld_node.api.rate_limits import MAX_FREE_REPEATS
from agentworld_node.api.screening import Screening
from agentworld_node.gateway.client_admission import SubmitResult
from agentworld_node.node import Node

MAX_REMEMBERED_REFUSALS = 4096


class KeyProofs:
    """Tells the new actions of an agent's key from repeats, forgeries and the actions of other keys."""

    def __init__(self, node: Node, screening: Screening):
        self._node, self._screening = node, screening
        self._deduplicator = node.gateway.clients.pool.deduplicator
        self._refused: BoundedDict[str, None] = BoundedDict(max_size=MAX_REMEMBERED_REFUSALS)

    def find_proof(self, actions: Sequence[ActionEnvelope], agent_id: str) -> ActionEnvelope | None:
        """Return the first new action of the agent's current key, or None if there is none or it is forged.

        This looks only at the leading actions and verifies one signature, because no credit has paid for it yet.
        """
        for action in actions[: MAX_FREE_REPEATS + 1]:
            if self._may_be_proof(action, agent_id):
                return action if self._screening.check_signature(action) is None else None
        return None

    async def search_for_proof(self, actions: Sequence[ActionEnvelope], agent_id: str) -> ActionEnvelope | None:
        """Work like ``find_proof``, but continue after a forgery."""
        candidates = [action for action in actions if self._may_be_proof(action, agent_id)]
        errors = await self._node.verifier.check_envelopes(candidates)
        return next((action for action, error in zip(candidates, errors, strict=True) if error is None), None)

    def is_repeat(self, action: ActionEnvelope, agent_id: str) -> bool:
        """Return whether the node has seen this action of the agent, or its nonce. The signature is not checked."""
        if action.actor_id != agent_id:
            return False
        return (
            not self._deduplicator.actors().nonces(agent_id, action.public_key).usable(action.nonce)
            or not self._deduplicator.filter_unseen((action,))
            or self._node.deferred.get(action.action_id) is not None
            or envelope_id(action) in self._refused
        )

    def note_result(self, action: ActionEnvelope, result: SubmitResult) -> None:
        """Remember a proven client's action that is refused permanently. Its nonce stays free, so it would look new."""
        if isinstance(result, AgentWorldError) and not result.retryable:
            self._refused[envelope_id(action)] = None

    def _may_be_proof(self, action: ActionEnvelope, agent_id: str) -> bool:
        return action.actor_id == agent_id and self._names_current_key(action) and not self.is_repeat(action, agent_id)

    def _names_current_key(self, action: ActionEnvelope) -> bool:
        actors = self._deduplicator.actors()
        if record := actors.agent(action.actor_id) or LeftRecord.read(actors.state, action.actor_id):
            return record.public_key == action.public_key
        for other in (*self._node.mempool.of_actor(action.actor_id), action):
            if other.action_kind == AGENT_REGISTER:
                return other.public_key == action.public_key
        return False
