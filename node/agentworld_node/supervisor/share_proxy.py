"""The share proxy: a reverse proxy in the supervisor that forwards guests' requests to the world's gateway.

The gateway itself listens only on loopback. Every request needs the secret of a share link, either in its path or in a
cookie. No client is trusted because of its IP address, so putting another proxy in front of this one does not bypass
the check.

The proxy does not decide which routes a guest may use. It forwards each request with the role of its link as a limit,
and the gateway's guard applies that role as it applies the role of a token. A guest's ticket is passed on in a
header of its own, and the guard then limits the guest to the ticket's agent.

The proxy verifies no ticket. It remembers the agent that the gateway has named for one, and from then on applies its
own limits to that agent instead of the guest's address, which a tunnel makes the same for all guests.
"""

from __future__ import annotations

import re
import socket
import ssl
import sys
from collections.abc import Callable, Mapping
from functools import partial

import aiohttp
from aiohttp import web

from agentworld_client.credentials import Endpoint
from agentworld_client.player_requests import SIGNATURE_HEADERS
from agentworld_client.util.clock import unix_ms
from agentworld_core.access import (
    PLAYER_TOKEN_HEADER,
    ROLE_LIMIT_HEADER,
    Client,
    ClientRules,
    Role,
    TokenGrant,
    parse_bearer_token,
    token_digest,
)
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.errors import NotAvailable, Unauthorized
from agentworld_node.api.connections import (
    READ_BUFFER_BYTES,
    BoundedRunner,
    bounded_memory,
    connection_of,
    pieces,
    write_piece,
)
from agentworld_node.api.limits import (
    MAX_BODY_BYTES,
    ApiLimits,
    StalledReaderMonitor,
    create_server_logger,
    while_serving,
)
from agentworld_node.api.requests import errors_as_json
from agentworld_node.api.shares import GUEST_AGENT_HEADER, GUEST_HEADER, GUEST_SOURCE_ADDRESS

MAX_KNOWN_TICKETS = 10_000
YEAR_SECONDS = 365 * 24 * 3600
# While a guest does not read, the connection to the gateway buffers up to one read from its socket.
UPSTREAM_BUFFER_BYTES = 256 * 1024 + 2 * READ_BUFFER_BYTES

_LINK = re.compile(r"/invite/(?P<secret>[^/.]*)[^/]*(?P<path>/.*)?")
_LINK_ROLES = {"look": Role.READ, "play": Role.SUBMIT, "player": Role.PLAYER}
# Authorization and the role limit must never be listed, because the proxy sets them itself.
_FORWARDED_HEADERS = (
    "Accept",
    "Accept-Encoding",
    "Agentworld-Nonce",
    "Content-Type",
    "Last-Event-ID",
    *SIGNATURE_HEADERS,
)
_NOT_INVITED_PAGE = """<!doctype html>
<meta name=viewport content="width=device-width"><meta name=color-scheme content="light dark">
<p>You need an invitation link to open this world, and yours may no longer be valid. Ask the host for a new link."""


class ShareProxy:
    """A reverse proxy that gives guests with a valid share link restricted access to the world's gateway.

    ``secrets`` has an entry for each link: ``look`` has the role Read, ``play`` has Submit, and ``player`` has Player.
    ``gateway`` returns the gateway's current endpoint.
    """

    def __init__(self, secrets: Mapping[str, str], gateway: Callable[[], Endpoint]):
        grants = [
            TokenGrant(name=name, role=_LINK_ROLES[name].value, digest=token_digest(secret))
            for name, secret in secrets.items()
        ]
        self._links, self._gateway = ClientRules(tokens=tuple(grants)), gateway
        self._cookie_name = ""
        self._agents_by_digest: BoundedDict[str, str] = BoundedDict(max_size=MAX_KNOWN_TICKETS)
        self._limits, readers = ApiLimits(), StalledReaderMonitor()
        connector = aiohttp.TCPConnector(
            limit=0, local_addr=(GUEST_SOURCE_ADDRESS, 0) if sys.platform == "linux" else None
        )
        self._session = aiohttp.ClientSession(
            connector=connector,
            auto_decompress=False,
            timeout=aiohttp.ClientTimeout(),
            skip_auto_headers=_FORWARDED_HEADERS,
            read_bufsize=READ_BUFFER_BYTES,
        )
        app = web.Application(middlewares=[bounded_memory, errors_as_json], client_max_size=MAX_BODY_BYTES)
        app.router.add_route("*", "/{path:.*}", self._handle)
        app.on_response_prepare.append(readers.track)
        app.cleanup_ctx.append(while_serving(readers.watch))
        self._runner = BoundedRunner(
            app, access_log=None, logger=create_server_logger(), shutdown_timeout=0.1, handler_cancellation=True
        )

    async def open(self, listener: socket.socket, context: ssl.SSLContext | None) -> None:
        """Start serving on a listening socket, with TLS unless ``context`` is None."""
        # The name includes the port, because browsers send a cookie to all ports of a host.
        self._cookie_name = f"agentworld-{listener.getsockname()[1]}"
        await self._runner.setup()
        await web.SockSite(self._runner, listener, ssl_context=context).start()

    async def close(self) -> None:
        """Stop serving and close all connections, including event streams."""
        await self._runner.cleanup()
        await self._session.close()

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        """Check the secret in a guest's link or cookie, and forward the request if that secret is valid."""
        link = _LINK.fullmatch(request.rel_url.raw_path)
        secret = link["secret"] if link else request.cookies.get(self._cookie_name, "")
        path = (link["path"] or "/") if link else request.rel_url.raw_path
        grant = self._links.find_grant(secret, now_ms=unix_ms())
        if grant is None and path == "/":
            return web.Response(text=_NOT_INVITED_PAGE, content_type="text/html", status=403)
        if grant is None:
            raise Unauthorized(
                "a valid invitation link is required to access this world", remedy="ask the host for a new link"
            )
        if link and path == "/":
            # Move the secret into a cookie and redirect, so that it leaves the address bar and no script can read it.
            response = web.Response(status=303, headers={"Location": "../../" if link["path"] else "../"})
            response.set_cookie(
                self._cookie_name, secret, max_age=YEAR_SECONDS, secure=True, httponly=True, samesite="Lax"
            )
            return response
        ticket = parse_bearer_token(request.headers.get("Authorization", "")) or ""
        if agent_id := self._agents_by_digest.get(token_digest(ticket)):
            connection_of(request).identify(Client(role=Role.PLAYER, agent_id=agent_id))
        forward = partial(self._forward, path=path, role=grant.role, ticket=ticket)
        return await self._limits.count_agent_requests(request, forward)

    async def _forward(self, request: web.Request, *, path: str, role: str, ticket: str) -> web.StreamResponse:
        """Forward a request to the gateway, and stream the response back within the connection's memory budget."""
        body = await self._limits.body(request) if request.method == "POST" else None
        gateway = self._gateway()
        # Forward the raw path, so that the gateway routes the request exactly as the guest has sent it.
        url = type(request.rel_url)(f"{gateway.url}{path}?{request.rel_url.raw_query_string}", encoded=True)
        headers = {name: request.headers[name] for name in _FORWARDED_HEADERS if name in request.headers}
        headers |= {"Via": "1.1 door", ROLE_LIMIT_HEADER: role, GUEST_HEADER: request.remote or ""}
        if ticket:
            headers[PLAYER_TOKEN_HEADER] = ticket
        if gateway.credentials.token:
            headers["Authorization"] = f"Bearer {gateway.credentials.token}"
        response, tls = web.StreamResponse(), gateway.credentials.tls or True
        try:
            async with self._session.request(
                request.method, url, headers=headers, data=body, ssl=tls, allow_redirects=False
            ) as upstream:
                response.set_status(upstream.status)
                response.headers.update(upstream.headers)
                if agent_id := response.headers.pop(GUEST_AGENT_HEADER, ""):
                    self._agents_by_digest[token_digest(ticket)] = agent_id
                response.headers["Cache-Control"] = "no-store"
                response.headers.popall("Transfer-Encoding", None)
                await response.prepare(request)
                account = connection_of(request).account
                async for data in upstream.content.iter_any():
                    account.charge("handler", len(data) + UPSTREAM_BUFFER_BYTES)
                    for piece in pieces([data]):
                        await write_piece(request, response, piece)
                    data = piece = b""  # noqa: PLW2901 (a quiet stream would keep both)
                    account.charge("handler", 0)
        except aiohttp.ClientError as error:
            if not response.prepared:
                raise NotAvailable("the gateway is not responding", remedy="try again in a few seconds") from error
            if request.transport is not None:
                request.transport.abort()  # a truncated response must not look complete
        return response
