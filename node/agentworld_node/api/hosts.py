"""Which names an HTTP server on loopback answers to.

A website can have its own name lead to 127.0.0.1 (DNS rebinding). To the browser, what answers there is then part of
the website, which may read it. Only the name that was asked for tells the difference.
"""

from __future__ import annotations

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


def check_host(listens_on: str, settings: SettingsFile) -> Middleware:
    """Returns what refuses requests for names of others, where a server listens on loopback alone.

    What listens elsewhere is reached by names that nobody here knows: those of Services, or of a load balancer.
    """
    is_open = listens_on != "localhost" and not _is_address(listens_on, only_loopback=True)

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        if not is_open and not _is_ours(request, settings.content.gateway.hosts):
            raise Unauthorized(
                "this is no name of the world here",
                field="Host",
                value=request.headers["Host"],
                remedy="use localhost or an IP address, or add the name to spec.gateway.hosts of the World",
            )
        return await handler(request)

    return check


def _is_ours(request: web.Request, configured: Collection[str]) -> bool:
    found = _HOST.fullmatch(request.headers.get("Host", ""))
    if found is None:
        return False
    name = found["name"].strip("[]").rstrip(".").lower()
    # No website has a name without a dot: these are localhost and what /etc/hosts has.
    if "." not in name or name.endswith((".localhost", ".localdomain")) or _is_address(name) or name in configured:
        return True
    # A proxy on this machine may pass on its public name, with the port of its own. A browser that was led here cannot:
    # it names the port to which it has connected.
    own_port = request.transport.get_extra_info("sockname")[1] if request.transport else None
    is_passed_on = any(header in request.headers for header in _PROXY_HEADERS)
    return is_passed_on and int(found["port"] or 80) != own_port


def _is_address(name: str, *, only_loopback: bool = False) -> bool:
    try:
        return ipaddress.ip_address(name).is_loopback or not only_loopback
    except ValueError:
        return False
