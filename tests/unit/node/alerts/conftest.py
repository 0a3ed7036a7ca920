"""A web server that takes alerts, or does not."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web


class Receiver:
    """A web server that notes requests and answers as it is told."""

    def __init__(self) -> None:
        self.requests: list[tuple[str, dict[str, str], bytes]] = []
        self.answer: dict[str, Any] = {}
        self.refused: tuple[str, ...] = ()
        """How the codes of alerts begin that it answers with 400."""
        self.repeats = False
        """Answers with what it was asked, as the errors of some frameworks do."""
        self.url = ""

    def taken(self) -> list[str]:
        """The codes of the alerts that webhooks have sent."""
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
    """The server, running."""
    found = Receiver()
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", found.handle)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    found.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    yield found
    await runner.cleanup()
