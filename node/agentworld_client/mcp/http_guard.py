"""Authenticate the HTTP requests of the MCP server, at their start and for as long as they are open."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable, Callable, Collection
from typing import Any, Protocol

from agentworld_core.access import parse_bearer_token

RECHECK_SECONDS = 1.0
_INVALID_REQUEST = -32600  # the error code of JSON-RPC

_Message = dict[str, Any]
_Receive = Callable[[], Awaitable[_Message]]
_Send = Callable[[_Message], Awaitable[None]]


class User(Protocol):
    """The part of the MCP library's authenticated user that the guard reads."""

    username: str


class HttpGuard:
    """An ASGI application that passes the requests with a valid token and host on to ``app``.

    ``authenticate`` returns the user of a token, or None. ``token_source`` completes the sentence "with a token ...".
    """

    def __init__(
        self,
        app: Callable[[Any, Any, Any], Awaitable[None]],
        authenticate: Callable[[str], User | None],
        *,
        hosts: Collection[str],
        token_source: str,
    ):
        self._app, self._authenticate = app, authenticate
        self._hosts, self._token_source = hosts, token_source

    async def __call__(self, scope: dict[str, Any], receive: _Receive, send: _Send) -> None:
        """Answer one request."""
        if scope["path"] == "/healthz":  # The kubelet sends no token, and the pod's address as the host.
            await _send_json(send, 200, {"serving": True})
            return
        if scope["path"].startswith("/.well-known/"):  # A 401 would send a client's OAuth discovery in circles.
            await _refuse(send, 404, f"this server has no OAuth; use a bearer token {self._token_source}")
            return
        headers = {name: value.decode("latin-1") for name, value in scope["headers"]}
        host = re.sub(r":\d+$", "", headers.get(b"host", "")).lower()
        token = parse_bearer_token(headers.get(b"authorization", ""))
        user = None if token is None else self._authenticate(token)
        if token is None or user is None:
            await self._ask_for_token(send, was_sent=token is not None)
        elif host not in self._hosts:
            await _refuse(send, 421, f"the host {host!r} is not allowed; pass it to `agentworld mcp --allow-host`")
        else:
            exchange = _Exchange(receive, send, is_allowed=lambda: self._is_user(token, user))
            await self._app({**scope, "user": user}, exchange.receive, exchange.send)  # a session belongs to its user
            if exchange.is_revoked and not exchange.has_started:
                await self._ask_for_token(send, was_sent=True)
            elif exchange.is_revoked and not exchange.has_ended:
                await send({"type": "http.response.body"})

    def _is_user(self, token: str, user: User) -> bool:
        current = self._authenticate(token)
        return current is not None and current.username == user.username

    async def _ask_for_token(self, send: _Send, *, was_sent: bool) -> None:
        message = f"send the header `Authorization: Bearer TOKEN`, with a token {self._token_source}"
        await _refuse(send, 401, message, challenge=b'Bearer error="invalid_token"' if was_sent else b"Bearer")


class _Exchange:
    """The messages of one request. Once its token is revoked, the application sees a client that has disconnected.

    The MCP library then cancels the tool call or ends the stream. Until it does, its output is dropped.
    """

    def __init__(self, receive: _Receive, send: _Send, *, is_allowed: Callable[[], bool]):
        self._receive, self._send, self._is_allowed = receive, send, is_allowed
        self.is_revoked = self.has_started = self.has_ended = False

    async def receive(self) -> _Message:
        receiving = asyncio.ensure_future(self._receive())
        try:
            while not self.is_revoked:
                await asyncio.wait([receiving], timeout=RECHECK_SECONDS)
                if receiving.done():
                    return receiving.result()
                self._recheck()
            return {"type": "http.disconnect"}
        finally:
            receiving.cancel()

    async def send(self, message: _Message) -> None:
        is_last = message["type"] == "http.response.body" and not message.get("more_body")
        if not is_last:  # a JSON answer was complete when its headers were sent, and they have announced its length
            self._recheck()
        if not self.is_revoked:
            self.has_started, self.has_ended = True, is_last
            await self._send(message)

    def _recheck(self) -> None:
        self.is_revoked = self.is_revoked or not self._is_allowed()


async def _refuse(send: _Send, status: int, message: str, *, challenge: bytes = b"") -> None:
    """Answer an HTTP request with a JSON-RPC error, because clients show no other text."""
    error = {"code": _INVALID_REQUEST, "message": message}
    await _send_json(send, status, {"jsonrpc": "2.0", "id": None, "error": error}, challenge=challenge)


async def _send_json(send: _Send, status: int, body: dict[str, Any], *, challenge: bytes = b"") -> None:
    headers = [(b"content-type", b"application/json")]
    if challenge:
        headers.append((b"www-authenticate", challenge))
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": json.dumps(body).encode()})
