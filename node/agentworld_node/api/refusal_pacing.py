"""Slow down a player who ignores refusals.

A refusal uses up none of the other limits, so a client that repeats it at once could keep the server busy. Each refusal
therefore costs credits, and is answered late while its client is in debt. The delay grows with the debt, so that more
connections do not bring more refusals. The first refusals are never delayed, and neither is a successful request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from aiohttp import web

from agentworld_core.access import PLAYER_TOKEN_HEADER, Role
from agentworld_core.ordering.rate import RateLimit, RateLimiter
from agentworld_node.api.connections import Connection, connection_of
from agentworld_node.api.handshake import PROTOCOL_HEADER
from agentworld_node.api.rate_limits import CREDIT_BYTES, MAX_DELAY_MS
from agentworld_node.api.shares import Share
from agentworld_util.clock import monotonic_ms

REFUSAL_RATE = RateLimit(per_second=200, burst=1024)
REQUEST_CREDITS = 10
"""The cost of a refused request or socket. A message costs one credit, and so does each KiB of either."""
MAX_CREDITS = 256
MAX_CLIENTS = 4096
DELAYED_REQUEST_BYTES = 8 * 1024
"""The memory of a request whose refusal is delayed, besides its headers and the body of its response."""


class RefusedBatch(web.Response):
    """A response that refuses every action of a list, although its status is 200."""


class RefusalPacer:
    """Counts the refusals of each player at one server."""

    def __init__(self) -> None:
        self._limiter = RateLimiter(REFUSAL_RATE, max_sources=MAX_CLIENTS)

    def charge_message(self, share: Share, size: int) -> float:
        """Count a refused action from a WebSocket, and return the seconds by which to delay its result."""
        return self._charge(share.name, 1 + size // CREDIT_BYTES) if share.is_player else 0.0

    def charge_socket(self, share: Share) -> float:
        """Count a WebSocket that has sent invalid data, and return the seconds by which to delay its close."""
        return self._charge(share.name, REQUEST_CREDITS) if share.is_player else 0.0

    @web.middleware
    async def delay_refusals(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Delay the error response to a client in debt. List this before ``errors_as_json``, to see every error."""
        connection = connection_of(request)
        response = await handler(request)
        is_refusal = response.status >= 400 or isinstance(response, RefusedBatch)
        if not is_refusal or not isinstance(response, web.Response):
            return response
        name = _find_payer(request, connection, status=response.status)
        if name and (seconds := self._charge(name, REQUEST_CREDITS + request.content.total_bytes // CREDIT_BYTES)):
            account = connection.account
            if request.content.at_eof():
                account.charge("body", 0)
            account.waits_for_client = True  # a request that needs the memory must not wait for the whole delay
            account.charge("handler", DELAYED_REQUEST_BYTES + (response.content_length or 0))
            async with connection.while_connected():
                await asyncio.sleep(seconds)
        return response

    def _charge(self, name: str, cost: int) -> float:
        now_ms = monotonic_ms()
        delay_ms = self._limiter.wait_ms(name, now_ms=now_ms, count=0)
        if delay_ms < MAX_DELAY_MS:  # an unlimited debt would last long after the client has been corrected
            self._limiter.borrow(name, now_ms=now_ms, count=min(cost, MAX_CREDITS))
        return min(delay_ms, MAX_DELAY_MS) / 1000


def _find_payer(request: web.Request, connection: Connection, *, status: int) -> str | None:
    """Return the name under which a refused request counts, or None for a trusted client or a failed probe."""
    if connection.share.is_player:
        return connection.share.name
    if status >= 500 or (connection.client is not None and connection.client.role is not Role.NONE):
        return None
    # A revoked ticket names no agent, and its address may be that of a proxy, which the other players use too.
    credentials = tuple(map(request.headers.get, ("Authorization", PLAYER_TOKEN_HEADER, PROTOCOL_HEADER)))
    return f"{connection.share.name} with {hash(credentials)}"
