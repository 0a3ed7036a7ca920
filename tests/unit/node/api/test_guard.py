"""The guard denies by default. tests/integration/node/test_access_control.py checks every route against every role."""

import asyncio
from unittest.mock import Mock

import aiohttp
from aiohttp import web

from agentworld_core.errors import Unauthenticated
from agentworld_node.api import guard
from agentworld_node.api.server import OPENAPI_OPERATION, OPERATIONS, http_server
from agentworld_node.metrics import Metrics
from tests.waiting import eventually


async def test_every_route_declares_a_role(node):
    served = {route.handler for route in node.server.app.router.routes()}
    declared = [operation.route.handler for operation in (*OPERATIONS, OPENAPI_OPERATION)]
    assert served == set(declared)
    assert len(declared) == len(served), "the guard finds a role by handler, so two routes must not share one"


async def test_a_route_without_a_role_is_refused_even_in_an_open_world(node):
    async def forgotten(_request):
        return web.Response(text="secret")

    server = http_server(node.node)
    server.app.router.add_get("/v1/forgotten", forgotten)
    await server.setup()
    await web.TCPSite(server, "127.0.0.1", 0).start()
    try:
        async with aiohttp.request("GET", f"http://127.0.0.1:{server.addresses[0][1]}/v1/forgotten") as response:
            assert (response.status, (await response.json())["error"]["code"]) == (403, "unauthorized")
    finally:
        await server.cleanup()


async def test_other_tasks_run_while_the_guard_checks_many_requests_again(monkeypatch):
    """After a change of the policy, every player token needs a new signature check."""
    monkeypatch.setattr(guard, "RECHECK_INTERVAL_SECONDS", 0)
    monkeypatch.setattr(guard.Guard, "_current_client", Mock(side_effect=Unauthenticated("is revoked")))
    checker, aborted, progress = (
        guard.Guard({}, Mock(), Metrics(), settings=Mock(), is_banned=bool, has_secrets=bool),
        set(),
        [],
    )

    def abort(number):
        if not aborted:
            asyncio.get_running_loop().call_soon(lambda: progress.append(len(aborted)))
        aborted.add(number)

    connections = [Mock(abort=lambda number=number: abort(number), on_revoked=None) for number in range(100)]
    checker._in_progress = {Mock(): {connection} for connection in connections}
    task = asyncio.create_task(checker.end_revoked_requests())
    await eventually(lambda: len(aborted) == 100)
    task.cancel()
    assert progress[0] < 100
