"""Limit the requests and WebSockets that are in progress with the player tokens of one agent.

Each one starts *unproven*, and moves to the agent's own share when it shows the agent's key (``key_proofs``). An
unproven request is never refused for lack of room, because it may be the owner's. The oldest one is closed instead.
Each gets GRACE_SECONDS first, or a client that keeps reconnecting would displace the owner before its first message.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from contextlib import AbstractContextManager, ExitStack

from agentworld_core.errors import Busy
from agentworld_node.api.connections import RETRY_AFTER_MS, Connection
from agentworld_node.api.shares import Share

MAX_AGENT_REQUESTS = 128
"""The proven requests that an agent may have in progress. A Python client sends up to 64 submissions at once."""
MAX_UNPROVEN_REQUESTS = 64
GRACE_SECONDS = 10.0
"""This also paces clients that reconnect when they are displaced, which costs two TLS handshakes behind a proxy."""
MAX_REQUESTS_IN_GRACE = 1024
"""The agents that exceed MAX_UNPROVEN_REQUESTS divide this number, or a dozen tokens could take all connections."""


class _Requests:
    """The requests of one agent."""

    __slots__ = ("_crowded", "proven", "timer", "unproven")

    def __init__(self, crowded: set[_Requests]) -> None:
        # All agents of the server that exceed MAX_UNPROVEN_REQUESTS.
        self._crowded = crowded
        # Each has the slot that it occupies, if any. All of them have shown the same key.
        self.proven: dict[Connection, ExitStack | None] = {}
        # Each has the end of its grace period, the oldest first.
        self.unproven: OrderedDict[Connection, float] = OrderedDict()
        self.timer: asyncio.TimerHandle | None = None

    def add_unproven(self, connection: Connection) -> None:
        self.unproven[connection] = asyncio.get_running_loop().time() + GRACE_SECONDS
        if len(self.unproven) > MAX_UNPROVEN_REQUESTS:
            self._crowded.add(self)
            limit = MAX_REQUESTS_IN_GRACE // len(self._crowded)
            for requests in list(self._crowded):
                requests.displace_oldest(limit)

    def remove(self, connection: Connection) -> None:
        self.unproven.pop(connection, None)
        if len(self.unproven) <= MAX_UNPROVEN_REQUESTS:
            self._crowded.discard(self)
        if (slot := self.proven.pop(connection, None)) is not None:
            slot.close()

    def displace_oldest(self, limit: int) -> None:
        loop = asyncio.get_running_loop()
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
        while len(self.unproven) > MAX_UNPROVEN_REQUESTS:
            oldest, grace_end = next(iter(self.unproven.items()))
            if loop.time() < grace_end and len(self.unproven) <= limit:
                self.timer = loop.call_at(grace_end, self.displace_oldest, limit)
                return
            self.remove(oldest)
            oldest.displace()


class AgentRequests:
    """The requests in progress of all agents with player tokens at one server."""

    def __init__(self) -> None:
        self._agents: dict[str, _Requests] = {}
        self._crowded: set[_Requests] = set()

    def add(self, connection: Connection) -> None:
        """Count the request of a connection as unproven, until ``prove`` or ``release`` is called."""
        name = connection.full_share.name
        if name not in self._agents:
            self._agents[name] = _Requests(self._crowded)
        self._agents[name].add_unproven(connection)

    def prove(
        self, connection: Connection, public_key: bytes, *, slot: AbstractContextManager[None] | None = None
    ) -> None:
        """Move a request to the share of the agent whose current key it has shown. Raises Busy if that share is full.

        The request occupies ``slot`` while it is proven. Requests that have shown another key become unproven again,
        so that the thief of a replaced key keeps nothing.
        """
        requests = self._agents.get(connection.full_share.name)
        if requests is None or not (connection in requests.unproven or connection in requests.proven):
            raise Busy("the request was displaced by newer ones", remedy="send it again", retry_after_ms=RETRY_AFTER_MS)
        requests.remove(connection)
        connection.set_proven_key(None)
        while requests.proven and (other := next(iter(requests.proven))).proven_key != public_key:
            requests.remove(other)
            other.set_proven_key(None)
            requests.add_unproven(other)
        try:
            if len(requests.proven) >= MAX_AGENT_REQUESTS:
                raise share_used_error(connection.full_share, MAX_AGENT_REQUESTS, "requests in progress")
            requests.proven[connection] = None if slot is None else _occupy(slot)
            connection.set_proven_key(public_key)
        finally:
            if connection.proven_key is None:
                requests.add_unproven(connection)

    def release(self, connection: Connection) -> None:
        """Stop counting the request of a connection, if it is counted."""
        name = connection.full_share.name
        if (requests := self._agents.get(name)) is not None:
            requests.remove(connection)
            if not requests.proven and not requests.unproven:
                del self._agents[name]


def _occupy(slot: AbstractContextManager[None]) -> ExitStack:
    stack = ExitStack()
    stack.enter_context(slot)
    return stack


def share_used_error(share: Share, count: int, description: str) -> Busy:
    """Return the error for a client that occupies all ``count`` slots of one kind that it may."""
    return Busy(
        f"{share.description} has reached its limit of {count} {description}",
        remedy="close some of them or wait for them to finish, then try again",
        retry_after_ms=RETRY_AFTER_MS if share.is_agent else 0,
    )
