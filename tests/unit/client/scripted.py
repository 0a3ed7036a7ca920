"""A fake gateway that returns scripted responses and records the requests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

from aiohttp import web
from aiohttp.test_utils import TestServer

Answer = Callable[[web.Request], Awaitable[web.StreamResponse]]


class ScriptedGateway:
    """Serves the given responses in order, and repeats the last one indefinitely.

    ``worlds`` is a list of encoded genesis documents. If it is given, requests for the genesis are served from it in
    the same way, and are not recorded. Like some proxies, it has no WebSocket, and only counts the handshakes.
    """

    def __init__(self, *answers: web.Response | Answer, worlds: Sequence[bytes] = ()):
        self.answers = list(answers)
        self.worlds = list(worlds)
        self.requests: list[tuple[str, str, bytes]] = []
        self.authorizations: list[str | None] = []
        self.handshakes = 0
        self.url = ""

    async def answer(self, request: web.Request) -> web.StreamResponse:
        if request.path.endswith("/v1/socket"):
            self.handshakes += 1
            return refusal(404, "not_found", retryable=False)
        if self.worlds and request.path == "/v1/genesis":
            return web.Response(body=self.worlds.pop(0) if len(self.worlds) > 1 else self.worlds[0])
        self.requests.append((request.method, request.raw_path, await request.read()))
        self.authorizations.append(request.headers.get("Authorization"))
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, web.Response):
            return web.Response(status=answer.status, body=answer.body, headers={"Content-Type": answer.content_type})
        return await answer(request)


def refusal(status: int, code: str, *, retryable: bool) -> web.Response:
    error = {"code": code, "message": f"it is {code}", "retryable": retryable, "field": "f", "remedy": "r"}
    return web.json_response({"error": error}, status=status)


async def hang_up(request: web.Request) -> web.StreamResponse:
    """Close the connection without a response."""
    assert request.transport is not None
    request.transport.close()
    return web.Response()


@asynccontextmanager
async def scripted(
    *answers: web.Response | Answer, worlds: Sequence[bytes] = (), port: int = 0
) -> AsyncIterator[ScriptedGateway]:
    gateway = ScriptedGateway(*answers, worlds=worlds)
    app = web.Application(client_max_size=2**26)
    app.router.add_route("*", "/{path:.*}", gateway.answer)
    async with TestServer(app, port=port) as server:
        gateway.url = str(server.make_url("")).rstrip("/")
        yield gateway
