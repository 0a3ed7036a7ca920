"""Tests of kopf's watches against an HTTP server that sends bad events and errors."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import AsyncMock

import aiohttp
import pytest
from aiohttp import web

from agentworld_operator import app
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import KINDS
from agentworld_operator.settings import Settings
from agentworld_operator.watch_requests import PrepareWatch, WatchRequests
from tests.unit.operator.test_clients import connection_to, served

pytestmark = pytest.mark.quick


FIRST = {"watch": "true", "sendInitialEvents": "true", "resourceVersionMatch": "NotOlderThan"}
BOOKMARK = {"type": "BOOKMARK", "object": {"metadata": {"resourceVersion": "7"}}}


class Watcher:
    """Sends watch requests as kopf does, to a server that answers with ``status`` and ``body``."""

    session: aiohttp.ClientSession
    address: str

    def __init__(self) -> None:
        self.status, self.body = 200, ""
        self.queries: list[dict[str, str]] = []

    async def answer(self, request: web.Request) -> web.Response:
        self.queries.append(dict(request.query))
        return web.Response(status=self.status, text=self.body)

    async def watch(self, parameters: dict[str, str], namespace: str | None = None) -> list[Any]:
        url = f"http://{self.address}{KINDS['WorldModule'].path(namespace)}"
        async with self.session.get(url, params=parameters) as response:
            return [json.loads(line) async for line in response.content.iter_chunked(1024)]


@asynccontextmanager
async def watching(prepare: PrepareWatch) -> AsyncIterator[Watcher]:
    watcher = Watcher()
    async with (
        served(watcher.answer) as watcher.address,
        aiohttp.ClientSession(middlewares=[WatchRequests(prepare)]) as watcher.session,
    ):
        yield watcher


@pytest.mark.parametrize("namespace", [None, "alpha", "namespaces"])
async def test_a_new_watch_starts_from_the_list_and_a_continued_one_needs_none(namespace):
    prepare = AsyncMock(return_value="7")
    async with watching(prepare) as watcher:
        assert await watcher.watch(FIRST, namespace) == [BOOKMARK]
        assert await watcher.watch({"watch": "true", "resourceVersion": "9"}, namespace) == []
    assert watcher.queries == [{"watch": "true", "resourceVersion": version} for version in "79"]
    prepare.assert_awaited_once_with("WorldModule", namespace)


async def test_an_overloaded_api_server_gets_no_list_for_each_attempt():
    prepare = AsyncMock(return_value="7")
    async with watching(prepare) as watcher:
        watcher.status = 429
        await watcher.watch(FIRST)
        watcher.status = 200
        assert (await watcher.watch(FIRST), prepare.await_count) == ([BOOKMARK], 1)
        assert (await watcher.watch(FIRST), prepare.await_count) == ([BOOKMARK], 2)


async def test_a_failed_list_raises_the_error_that_kopf_retries():
    async with watching(AsyncMock(side_effect=KubernetesError("cannot decode", status=500))) as watcher:
        with pytest.raises(aiohttp.ClientConnectionError, match="cannot decode"):
            await watcher.watch(FIRST)


async def test_kopf_gets_neither_a_deep_event_nor_an_error_that_stops_its_other_watches(caplog):
    async with watching(AsyncMock(return_value="7")) as watcher:
        deep = '{"object": {"spec": ' + "[" * 5000 + "]" * 5000 + ', "kind": "WorldModule"}, "type": "ADDED"}\n'
        watcher.body = deep + '{"type": "ERROR", "object": {"code": 500, "message": "cannot decode"}}\n'
        _, added, error = await watcher.watch(FIRST)
    assert (added["type"], added["object"]["kind"], error["object"]["code"]) == ("ADDED", "WorldModule", 410)
    assert "cannot decode" in caplog.text


async def test_the_check_names_the_address_that_does_not_answer_and_stops(monkeypatch, capsys):
    finished = asyncio.Event()

    async def hang(_request: web.Request) -> web.Response:
        await finished.wait()
        return web.Response()

    async with served(hang) as address:
        monkeypatch.setattr(app, "connect", AsyncMock(return_value=connection_to(address, timeout_seconds=0.05)))
        code = await app._check(Settings())
        finished.set()
    (line,) = capsys.readouterr().out.splitlines()
    assert code == 1
    assert f"no response from the API server at {address} " in line
    assert "networkPolicy.apiServerPorts" in line
