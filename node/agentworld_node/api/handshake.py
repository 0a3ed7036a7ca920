"""The opening handshake of a WebSocket: its origin, the credentials of a browser, and the response.

A browser cannot set the headers of a handshake. It therefore offers its tokens as subprotocols, as it does with the
Kubernetes API. Unlike a URL, they do not appear in the logs of proxies. The server never selects or logs them.
"""

from __future__ import annotations

import base64
import hashlib
import re

from aiohttp import web

from agentworld_core.errors import InvalidField, Unauthorized

PROTOCOL_HEADER = "Sec-WebSocket-Protocol"
VERSION_HEADER, VERSION = "Sec-WebSocket-Version", "13"
SUBPROTOCOL = "agentworld.v1"
TOKEN_PREFIX = "agentworld.token."  # noqa: S105 - a prefix, not a secret
"""The prefix of the subprotocol that replaces the Authorization header. The token follows in base64url."""
PLAYER_TOKEN_PREFIX = "agentworld.player-token."  # noqa: S105 - a prefix, not a secret
"""The prefix of the subprotocol that replaces PLAYER_TOKEN_HEADER."""

_KEY = re.compile(r"[A-Za-z0-9+/]{22}==")
_KEY_SUFFIX = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
_DEFAULT_PORTS = {"http": ":80", "https": ":443"}


def offered_token(request: web.Request, prefix: str) -> str | None:
    """Return the token in the subprotocol with this prefix, or None. Raises InvalidField if it is malformed."""
    for name in _list_header(request, PROTOCOL_HEADER):
        if name.startswith(prefix):
            text = name.removeprefix(prefix)
            try:
                return base64.b64decode(text + "=" * (-len(text) % 4), altchars="-_", validate=True).decode()
            except ValueError:
                remedy = f"append the token to {prefix} in base64url without padding"
                raise InvalidField("contains a malformed token", field=PROTOCOL_HEADER, remedy=remedy) from None
    return None


def check_origin(request: web.Request) -> None:
    """Raise Unauthorized if another website has opened the WebSocket.

    Browsers block the POST requests of other websites because of our content types, but they allow any WebSocket. A
    script cannot add X-Forwarded-Host to a handshake, so that header comes from a proxy.
    """
    origin = request.headers.get("Origin")
    if origin is None:
        return
    scheme, _, authority = origin.lower().partition("://")
    hosts = [request.headers.get("Host", ""), *request.headers.get("X-Forwarded-Host", "").split(",")]
    port = _DEFAULT_PORTS.get(scheme, "")
    if not authority or authority.removesuffix(port) not in [host.strip().lower().removesuffix(port) for host in hosts]:
        raise Unauthorized(
            "is another website, which may not open a WebSocket to this world",
            field="Origin",
            value=origin,
            remedy="use the world's own page. A proxy must keep the Host header or set X-Forwarded-Host",
        )


def build_handshake_response(request: web.Request) -> web.StreamResponse:
    """Return the response that accepts a WebSocket. Raises InvalidField if the request is not a valid handshake."""
    headers = request.headers
    options = [option.lower() for option in _list_header(request, "Connection")]
    is_upgrade = headers.get("Upgrade", "").lower() == "websocket" and "upgrade" in options
    if request.method != "GET" or not is_upgrade or request.body_exists:
        raise InvalidField(
            "must be websocket, in a GET request without a body",
            field="Upgrade",
            remedy="use a WebSocket client, and a proxy that forwards upgrades, or send POST /v1/actions instead",
        )
    if (version := ", ".join(headers.getall(VERSION_HEADER, ()))) != VERSION:
        raise InvalidField(f"must be {VERSION}", field=VERSION_HEADER, value=version or None)
    if not _KEY.fullmatch(key := ", ".join(headers.getall("Sec-WebSocket-Key", ()))):
        raise InvalidField("must be 16 bytes in base64", field="Sec-WebSocket-Key", value=key)
    digest = hashlib.sha1(f"{key}{_KEY_SUFFIX}".encode(), usedforsecurity=False).digest()
    fields = {
        "Upgrade": "websocket",
        "Connection": "upgrade",
        "Sec-WebSocket-Accept": base64.b64encode(digest).decode(),
    }
    if SUBPROTOCOL in _list_header(request, PROTOCOL_HEADER):
        fields[PROTOCOL_HEADER] = SUBPROTOCOL
    response = web.StreamResponse(status=101, headers=fields)
    response.force_close()
    return response


def _list_header(request: web.Request, header: str) -> list[str]:
    return [name.strip() for line in request.headers.getall(header, ()) for name in line.split(",")]
