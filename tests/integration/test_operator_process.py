"""The operator process against fake API servers: recovery from errors, shutdown, and leader failover."""

from __future__ import annotations

import asyncio
import functools
import json
import signal
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from agentworld_operator.leadership import LEASE
from tests.kube_server import KubeServer, NodeServer, network, operator
from tests.unit.core.manifests.samples import manifest
from tests.unit.node import running
from tests.unit.operator.fake_kube import FakeKube
from tests.unit.operator.fake_nodes import FakeNodes

PATIENCE = 90
"""Timeout in seconds. Only a hang reaches it, even where a process needs a minute to start."""
eventually = functools.partial(running.eventually, seconds=PATIENCE)

KINDS = {
    "/api/v1": {"pods": "Pod", "namespaces": "Namespace"},
    "/apis/apiextensions.k8s.io/v1": {"customresourcedefinitions": "CustomResourceDefinition"},
    "/apis/coordination.k8s.io/v1": {"leases": "Lease"},
    "/apis/agentworld.dev/v1alpha1": {
        "worlds": "World",
        "validators": "Validator",
        "membershipkeys": "MembershipKey",
        "worldmodules": "WorldModule",
    },
}

WATCHED = ("pods", "leases", "worlds", "validators", "membershipkeys", "worldmodules")


class ApiServer:
    """A fake API server without objects.

    A nonzero ``trouble`` is the HTTP status of every response, and ends open watches with an error event of that code.
    """

    def __init__(self) -> None:
        self._trouble = 0
        self._ended = asyncio.Event()
        self.watches = 0
        """The number of open watches."""
        self.refused = 0

    @property
    def trouble(self) -> int:
        return self._trouble

    @trouble.setter
    def trouble(self, status: int) -> None:
        self._trouble = status
        (self._ended.set if status else self._ended.clear)()

    def app(self) -> web.Application:
        app = web.Application()
        app.router.add_get("/{path:.*}", self._answer)
        return app

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        if self.trouble:
            self.refused += 1
            return web.json_response({"kind": "Status", "code": self.trouble}, status=self.trouble)
        path = request.path
        if path == "/api":
            return web.json_response({"versions": ["v1"]})
        if path == "/apis":
            named = [root.split("/")[2:] for root in KINDS if root.startswith("/apis/")]
            versions = [(group, {"groupVersion": f"{group}/{version}", "version": version}) for group, version in named]
            groups = [{"name": group, "preferredVersion": it, "versions": [it]} for group, it in versions]
            return web.json_response({"groups": groups})
        if path in KINDS:
            verbs = ["get", "list", "watch", "patch"]
            rows = [
                {"name": plural, "singularName": "", "kind": kind, "namespaced": plural in WATCHED, "verbs": verbs}
                for plural, kind in KINDS[path].items()
            ]
            return web.json_response({"resources": rows})
        if request.query.get("watch") == "true":
            return await self._watch(request)
        return web.json_response({"items": [], "metadata": {"resourceVersion": "1"}})

    async def _watch(self, request: web.Request) -> web.StreamResponse:
        stream = web.StreamResponse()
        await stream.prepare(request)
        self.watches += 1
        try:
            await self._ended.wait()
            event = {"type": "ERROR", "object": {"kind": "Status", "code": self.trouble}}
            await stream.write(json.dumps(event).encode() + b"\n")
        finally:
            self.watches -= 1
        return stream


@pytest.mark.parametrize("trouble", [401, 500])
async def test_operator_resumes_its_watches_after_api_server_errors(trouble: int, tmp_path: Path) -> None:
    api = ApiServer()
    async with TestServer(api.app()) as server, operator(str(server.make_url("")), tmp_path) as process:
        await eventually(lambda: api.watches == len(WATCHED), what="all watches")
        api.trouble = trouble
        await eventually(lambda: not api.watches and api.refused > 5, what="the trouble being noticed")
        api.trouble = 0
        await eventually(lambda: api.watches == len(WATCHED), what="all watches again")
        assert process.returncode is None
        process.send_signal(signal.SIGTERM)
        assert await asyncio.wait_for(process.wait(), PATIENCE) == 0


async def test_operator_exits_on_sigterm_before_resource_discovery_succeeds(tmp_path: Path) -> None:
    api = ApiServer()
    api.trouble = 404
    async with TestServer(api.app()) as server, operator(str(server.make_url("")), tmp_path) as process:
        await eventually(lambda: api.refused > 0, what="the first request")
        process.send_signal(signal.SIGTERM)
        assert await asyncio.wait_for(process.wait(), PATIENCE) == 0


@pytest.mark.slow
async def test_standby_takes_over_from_a_frozen_leader_which_writes_nothing_on_waking(tmp_path: Path) -> None:
    kube = FakeKube()
    api, nodes = KubeServer(kube), NodeServer([FakeNodes(kube, network=network())])
    written: list[tuple[str, str]] = []

    def phase() -> str:
        return str((kube.read("World", "aurora").get("status") or {}).get("phase"))

    def raise_generation(generation: int) -> None:
        kube.merge("MembershipKey", "aurora-0", {"spec": {"generation": generation}})

    def is_active(generation: int) -> bool:
        rows = kube.read("MembershipKey", "aurora-0")["status"]["keys"]
        return any(row["generation"] == generation and row["state"] == "Active" for row in rows)

    kube.put(manifest("World", "aurora", {"validators": {"replicas": 1}}))
    async with TestServer(api.app()) as server, nodes.running():
        url = str(server.make_url(""))
        async with operator(url, tmp_path, name="one") as one:
            await eventually(lambda: phase() == "Ready", what="the world")
            watches = api.watches
            async with operator(url, tmp_path, name="two") as two:
                await eventually(lambda: api.watches == 2 * watches, what="the one that stands by")

                def freeze(who: str, what: str) -> None:
                    written.append((who, what))
                    if LEASE not in what and one.returncode is None and not frozen.is_set():
                        assert who == "one"
                        one.send_signal(signal.SIGSTOP)
                        frozen.set()

                frozen = asyncio.Event()
                api.on_write = freeze
                raise_generation(2)
                await frozen.wait()
                await eventually(lambda: is_active(2), what="the work of the other one")
                before = len(written)
                one.send_signal(signal.SIGCONT)
                raise_generation(3)
                await eventually(lambda: is_active(3), what="more of its work")
                assert {who for who, _ in written[before:]} == {"two"}
                two.send_signal(signal.SIGTERM)
                assert await asyncio.wait_for(two.wait(), PATIENCE) == 0
                raise_generation(4)
                await eventually(lambda: is_active(4), what="the first one leading again")
