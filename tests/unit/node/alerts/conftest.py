"""A fake HTTP receiver for alerts."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web


class Receiver:
    """An HTTP server that records requests and sends a configurable response."""

    def __init__(self) -> None:
        self.requests: list[tuple[str, dict[str, str], bytes]] = []
        self.answer: dict[str, Any] = {}
        self.refused: tuple[str, ...] = ()
        """Alerts whose code starts with one of these prefixes get a 400 response."""
        self.repeats = False
        """Whether to echo the request's path and headers in a 404 response, as the error pages of some frameworks
        do.
        """
        self.url = ""

    def taken(self) -> list[str]:
        """Return the codes of all alerts received by webhook, in order."""
        return [json.loads(body)["code"] for _, _, body in self.requests]

    async def handle(self, request: web.Request) -> web.Response:
        body = await request.read()
        self.requests.append((request.path, dict(request.headers), body))
        if self.refused and json.loads(body)["code"].startswith(self.refused):
            return web.Response(status=400)
        if self.repeats:
            return web.json_response({"error": "Not Found", "path": request.path_qs, **request.headers}, status=404)
        return web.Response(**self.answer)


@pytest.fixture
async def receiver() -> AsyncIterator[Receiver]:
    """Run a receiver on a free loopback port."""
    server = Receiver()
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", server.handle)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    server.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    yield server
    await runner.cleanup()
