"""Verified actions from peers for which the mempool has no room yet.

A gateway cannot see the actions that are still on their way from other gateways, so on slow links they accept more
together than one mempool holds. If the leader dropped an action and had room for the next one of the same agent, the
first could never be executed, because nonces must increase.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable, Iterable

from agentworld_core.codec import encode
from agentworld_core.messages import ActionEnvelope
from agentworld_core.ordering.deferred import GossipedAction

MAX_OVERFLOW_ACTIONS = 20_000
MAX_OVERFLOW_BYTES = 16 * 1024 * 1024


class Overflow:
    """A bounded queue for each peer, in arrival order."""

    def __init__(self) -> None:
        self._entries: dict[str, GossipedAction] = {}
        self._by_peer: dict[str, dict[str, GossipedAction]] = {}
        self._nonces: dict[tuple[str, bytes], list[int]] = {}  # sorted, by actor id and public key
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._entries)

    def has_earlier(self, action: ActionEnvelope) -> bool:
        """Return whether an action with a lower nonce of the same agent and key is queued."""
        nonces = self._nonces.get((action.actor_id, action.public_key))
        return nonces is not None and nonces[0] < action.nonce

    def add(self, entry: GossipedAction) -> None:
        """Queue an action unless it is queued already. Without room, drop it and leave the repeat to its gateway."""
        action = entry.action
        if action.action_id in self._entries:
            return
        size = len(encode(action))
        if len(self._entries) >= MAX_OVERFLOW_ACTIONS or self._bytes + size > MAX_OVERFLOW_BYTES:
            return
        self._entries[action.action_id] = self._by_peer.setdefault(entry.peer_id, {})[action.action_id] = entry
        bisect.insort(self._nonces.setdefault((action.actor_id, action.public_key), []), action.nonce)
        self._bytes += size

    def remove(self, action_ids: Iterable[str]) -> None:
        """Remove the actions with these ids, ignoring unknown ids."""
        for action_id in action_ids if self._entries else ():
            if (entry := self._entries.pop(action_id, None)) is None:
                continue
            key = entry.action.actor_id, entry.action.public_key
            self._bytes -= len(encode(entry.action))
            self._nonces[key].remove(entry.action.nonce)
            if not self._nonces[key]:
                del self._nonces[key]
            del self._by_peer[entry.peer_id][action_id]
            if not self._by_peer[entry.peer_id]:
                del self._by_peer[entry.peer_id]

    def drain(self, take: Callable[[GossipedAction], bool]) -> None:
        """Offer the oldest action of each peer in turn, and remove it. Skip a peer once ``take`` returns False."""
        queues = list(self._by_peer.values())
        while queues:
            queues = [queue for queue in queues if self._offer_oldest(queue, take) and queue]

    def _offer_oldest(self, queue: dict[str, GossipedAction], take: Callable[[GossipedAction], bool]) -> bool:
        action_id, entry = next(iter(queue.items()))
        if not take(entry):
            return False
        self.remove([action_id])
        return True
