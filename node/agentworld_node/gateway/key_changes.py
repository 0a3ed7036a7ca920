"""Keep the actions of an agent's new key from getting lost while the nodes commit the change at different times.

A client uses its new key as soon as one node has committed the change. Another node may still be a moment behind, and
would refuse that key. If it dropped the first action and admitted the second, the first could never be executed,
because nonces must increase.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from agentworld_core.errors import AgentWorldError, Busy
from agentworld_core.messages import ActionEnvelope
from agentworld_core.ordering.deferred import GossipedAction
from agentworld_core.ordering.mempool import RETRY_AFTER_MS
from agentworld_core.world.actions import ActorCache
from agentworld_core.world.agent_keys import AGENT_BANNED, AGENT_REKEY, WRONG_KEY

MAX_EARLY_ACTIONS = 1024
MAX_EARLY_BYTES = 1024 * 1024
MAX_EARLY_AGE_MS = 10_000


def is_key_error(error: AgentWorldError | None) -> bool:
    """Return whether a change of the agent's key could make the action valid that was refused with this error."""
    return error is not None and error.reason in (WRONG_KEY, AGENT_BANNED)


def awaited_key_error(action: ActionEnvelope, pending: Iterable[ActionEnvelope]) -> Busy | None:
    """Return a retryable error if one of the agent's ``pending`` actions makes the action's key the current one."""
    if not any(other.action_kind == AGENT_REKEY and action.public_key in other.payload_cbor for other in pending):
        return None
    message = f"the {AGENT_REKEY} action for this key is not committed on this node yet"
    return Busy(message, field="public_key", remedy="try again", retry_after_ms=RETRY_AFTER_MS)


def expected_nonce(actors: ActorCache, action: ActionEnvelope) -> int:
    """Return the argument ``next_nonce`` of ``Mempool.add``.

    A new key has used no nonce, and clients send it all the actions that have waited for the change at once. The value
    1 makes the mempool wait for lower nonces, as it does when a program starts.
    """
    next_free = actors.nonces(action.actor_id, action.public_key).next_free
    return next_free or int(actors.agent(action.actor_id) is not None)


class EarlyActions:
    """The latest gossiped actions that this node has refused for their key, although a peer had accepted them."""

    def __init__(self) -> None:
        self._entries: deque[GossipedAction] = deque()
        self._bytes = 0

    def add(self, entry: GossipedAction) -> None:
        """Keep an action whose signature is valid, and drop the oldest ones that exceed the limits."""
        self._entries.append(entry)
        self._bytes += len(entry.action.payload_cbor)
        while len(self._entries) > MAX_EARLY_ACTIONS or self._bytes > MAX_EARLY_BYTES:
            self._bytes -= len(self._entries.popleft().action.payload_cbor)

    def take(self, now_ms: int) -> list[GossipedAction]:
        """Remove all actions, and return the recent ones in arrival order."""
        entries, self._entries, self._bytes = self._entries, deque(), 0
        return [entry for entry in entries if now_ms - entry.since_ms <= MAX_EARLY_AGE_MS]
