"""The share proxy: a reverse proxy in the supervisor that forwards guests' requests to the world's gateway.

The gateway itself listens only on loopback. Every request needs the secret of a share link, either in its path or in a
cookie, and only an allowlist of paths is forwarded. No client is trusted because of its IP address, so putting another
proxy in front of this one does not bypass the check.
"""

from __future__ import annotations

import hmac
import re
import socket
import ssl
import sys
from collections.abc import Callable, Mapping

import aiohttp
from aiohttp import web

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

GUEST_SOURCE_ADDRESS = "127.0.0.2"
"""The source address of the requests that are forwarded to the gateway.

The gateway's limits are per address, so guests cannot use up the share of local programs. Only Linux has this address
by default.
"""
YEAR_SECONDS = 365 * 24 * 3600
# While a guest does not read, the connection to the gateway buffers up to one read from its socket.
UPSTREAM_BUFFER_BYTES = 256 * 1024 + 2 * READ_BUFFER_BYTES

_LINK = re.compile(r"/invite/(?P<secret>[^/.]*)[^/]*(?P<path>/.*)?")
# The paths that every guest may read.
_READABLE_PATHS = re.compile(
    r"/|/page/[^/]+|/openapi\.json|/v1/(actions|blobs|blocks|consensus|description|directories|events|evidence|genesis"
    r"|head|revocations|state|status|time|timeline|writer)(/.*)?"
)
_FORWARDED_HEADERS = ("Accept", "Accept-Encoding", "Agentworld-Nonce", "Content-Type", "Last-Event-ID")
_NOT_INVITED_PAGE = """<!doctype html>
<meta name=viewport content="width=device-width"><meta name=color-scheme content="light dark">
<p>You need an invitation link to open this world, and yours may no longer be valid. Ask the host for a new link."""


class ShareProxy:
    """A reverse proxy that gives guests with a valid share link restricted access to the world's gateway.

    ``secrets`` has two entries: ``look`` allows reading, and ``play`` also allows submitting actions. ``gateway``
    returns the gateway's current URL.
    """

    def __init__(self, secrets: Mapping[str, str], gateway: Callable[[], str]):
        self._secrets, self._gateway = secrets, gateway
        self._cookie_name = ""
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
        """Check the secret in a guest's link or cookie, and forward the request if that secret permits it."""
        link = _LINK.fullmatch(request.rel_url.raw_path)
        secret = link["secret"] if link else request.cookies.get(self._cookie_name, "")
        path = (link["path"] or "/") if link else request.rel_url.raw_path
        presented = secret.encode(errors="replace")
        permission = next(
            (name for name, expected in self._secrets.items() if hmac.compare_digest(presented, expected.encode())),
            None,
        )
        if permission is None and path == "/":
            return web.Response(text=_NOT_INVITED_PAGE, content_type="text/html", status=403)
        if permission is None:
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
        if (request.method, path) == ("POST", "/v1/actions"):
            if permission != "play":
                raise Unauthorized("this link only allows watching", remedy="ask the host for the link to play")
        elif request.method not in ("GET", "HEAD") or not _READABLE_PATHS.fullmatch(path):
            raise Unauthorized(
                "is not available to guests",
                field="path",
                value=path,
                remedy="send the request from the machine that runs the world",
            )
        return await self._forward(request, path, permission)

    async def _forward(self, request: web.Request, path: str, permission: str) -> web.StreamResponse:
        """Forward a request to the gateway, and stream the response back within the connection's memory budget."""
        # Forward the raw path. Decoding or normalizing it could produce a different path from the one that was allowed.
        url = type(request.rel_url)(f"{self._gateway()}{path}?{request.rel_url.raw_query_string}", encoded=True)
        headers = {name: request.headers[name] for name in _FORWARDED_HEADERS if name in request.headers} | {
            "Via": "1.1 door"
        }
        body = await self._limits.body(request) if request.method == "POST" else None
        response = web.StreamResponse()
        try:
            async with self._session.request(request.method, url, headers=headers, data=body) as upstream:
                response.set_status(upstream.status)
                response.headers.update(upstream.headers)
                response.headers.update({"Agentworld-May": permission, "Cache-Control": "no-store"})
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
