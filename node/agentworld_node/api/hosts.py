"""Protect HTTP servers on loopback from DNS rebinding, by checking the Host header.

A website can make its own name resolve to 127.0.0.1. The browser then treats the local server as part of that website,
and lets its scripts read the responses. Only the Host header distinguishes such a request from a legitimate one.
"""

from __future__ import annotations

import functools
import ipaddress
import re
from collections.abc import Collection

from aiohttp import web
from aiohttp.typedefs import Middleware

from agentworld_core.errors import Unauthorized
from agentworld_node.api.requests import Handler
from agentworld_node.config_files import SettingsFile

_HOST = re.compile(r"(?P<name>\[[^]]*\]|[^:]*)(?::(?P<port>[0-9]*))?")
_PROXY_HEADERS = ("Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Host", "X-Real-IP")


def build_host_check(listens_on: str, settings: SettingsFile) -> Middleware:
    """Return a middleware that rejects requests with an unknown Host header if the server listens only on loopback.

    A server on another address accepts any host. It is reached through names that the node does not know, such as those
    of Services or load balancers.
    """
    accepts_any_host = listens_on != "localhost" and not _is_ip_address(listens_on, only_loopback=True)

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        if not accepts_any_host and not _is_allowed_host(request, settings.content.gateway.hosts):
            raise Unauthorized(
                "is not an allowed host name for this world",
                field="Host",
                value=request.headers["Host"],
                remedy="use localhost or an IP address, or add the name to spec.gateway.hosts of the World",
            )
        return await handler(request)

    return check


def _is_allowed_host(request: web.Request, configured: Collection[str]) -> bool:
    """Return whether the Host header is a local or configured name, an IP address, or set by a local proxy."""
    host = _parse_host(request.headers.get("Host", ""))
    if host is None:
        return False
    name, port, is_local = host
    if is_local or name in configured:
        return True
    # A reverse proxy on this machine may forward its public name, together with its own port. A browser in a rebinding
    # attack cannot imitate that, because it always names the port that it connected to.
    own_port = request.transport.get_extra_info("sockname")[1] if request.transport else None
    return is_proxied(request) and int(port or 80) != own_port


def is_proxied(request: web.Request) -> bool:
    """Return whether a proxy says that it has forwarded a request."""
    return any(header in request.headers for header in _PROXY_HEADERS)


@functools.lru_cache(maxsize=16)
def _parse_host(header: str) -> tuple[str, str | None, bool] | None:
    """Return the name and the port in a Host header, and whether no website can have that name."""
    match = _HOST.fullmatch(header)
    if match is None:
        return None
    name = match["name"].strip("[]").rstrip(".").lower()
    # A name without a dot cannot belong to a website. It is localhost or comes from /etc/hosts.
    is_local = "." not in name or name.endswith((".localhost", ".localdomain")) or _is_ip_address(name)
    return name, match["port"], is_local


def _is_ip_address(name: str, *, only_loopback: bool = False) -> bool:
    try:
        return ipaddress.ip_address(name).is_loopback or not only_loopback
    except ValueError:
        return False
