"""A fair, bounded queue for gossiped actions that have not been decoded yet."""

from __future__ import annotations

import asyncio
import dataclasses
from collections import OrderedDict, deque

from agentworld_core.dataclass import dataclass

MAX_QUEUED_MESSAGES = 1024
MAX_QUEUED_BYTES = 16 * 1024 * 1024
MAX_VERIFY_BATCH_BYTES = 192 * 1024
"""Queued gossip is verified in batches of up to this size, to amortize the fixed cost of the thread handoff."""


@dataclass(eq=False)
class _ClientMessages:
    """The queued messages of one client of a peer, each with its arrival number, and their total size."""

    messages: deque[tuple[int, bytes]] = dataclasses.field(default_factory=deque)
    size: int = 0


class GossipQueue:
    """A queue of undecoded gossip messages, bounded in count and size, that serves clients round-robin.

    A client is identified by the peer that sent the message, and the client number that this peer has announced. The
    messages of one client keep their order. A message may hold actions of several agents, so reordering could make a
    later nonce overtake an earlier one.
    """

    def __init__(self) -> None:
        self._clients: OrderedDict[tuple[str, int], _ClientMessages] = OrderedDict()
        self._arrivals = 0
        self._count = 0
        self._bytes = 0
        self._not_empty = asyncio.Event()

    def make_room(self, peer_id: str, payload: bytes, *, client: int = 0) -> int:
        """Evict the newest messages of clients with a larger share until ``payload`` fits, and return how many.

        The payload may still not fit if its own client has the largest share. Evicted actions are not lost, because the
        node that accepted them gossips them again.
        """
        dropped = 0
        while self._clients and not self._fits(payload):
            own = self._clients.get((peer_id, client)) or _ClientMessages()
            if self._count >= MAX_QUEUED_MESSAGES:
                client_key = max(self._clients, key=lambda client_key: len(self._clients[client_key].messages))
                has_larger_share = len(self._clients[client_key].messages) > len(own.messages) + 1
            else:
                client_key = max(self._clients, key=lambda client_key: self._clients[client_key].size)
                has_larger_share = self._clients[client_key].size > own.size + len(payload)
            if not has_larger_share:
                break
            self._release(client_key, self._clients[client_key].messages.pop()[1])
            dropped += 1
        return dropped

    def put(self, peer_id: str, payload: bytes, *, client: int = 0) -> bool:
        """Queue a peer's gossip message. Return False, without queuing it, if the queue is full."""
        if not self._fits(payload):
            return False
        queued = self._clients.get((peer_id, client))
        if queued is None:
            queued = self._clients[peer_id, client] = _ClientMessages()
        queued.messages.append((self._arrivals, payload))
        queued.size += len(payload)
        self._arrivals += 1
        self._count += 1
        self._bytes += len(payload)
        self._not_empty.set()
        return True

    async def take(self) -> list[tuple[str, bytes]]:
        """Wait for a message, then remove and return a batch of (peer id, payload) pairs in arrival order.

        The batch is chosen round-robin among the clients. It holds at most ``MAX_VERIFY_BATCH_BYTES``, but at least one
        message.
        """
        while not self._clients:
            self._not_empty.clear()
            await self._not_empty.wait()
        batch: list[tuple[int, str, bytes]] = []
        size = 0
        while self._clients:
            client_key, queued = next(iter(self._clients.items()))
            arrival, payload = queued.messages[0]
            size += len(payload)
            if batch and size > MAX_VERIFY_BATCH_BYTES:
                break
            batch.append((arrival, client_key[0], payload))
            queued.messages.popleft()
            self._clients.move_to_end(client_key)
            self._release(client_key, payload)
        return [(peer_id, payload) for _, peer_id, payload in sorted(batch)]

    def _fits(self, payload: bytes) -> bool:
        return self._count < MAX_QUEUED_MESSAGES and self._bytes + len(payload) <= MAX_QUEUED_BYTES

    def _release(self, client_key: tuple[str, int], payload: bytes) -> None:
        """Update the counters after a message has been removed from a client's queue, and delete the queue if empty."""
        queued = self._clients[client_key]
        queued.size -= len(payload)
        self._count -= 1
        self._bytes -= len(payload)
        if not queued.messages:
            del self._clients[client_key]
