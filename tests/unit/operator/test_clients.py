"""Tests of the operator's clients for the API server and the nodes, against HTTP servers on loopback."""

import asyncio
import dataclasses
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from kubernetes.aio import client

from agentworld_client.errors import GatewayError
from agentworld_core.codec import decode
from agentworld_core.messages import Revocation
from agentworld_operator.errors import AlreadyExists, Conflict, KubernetesError, NotLeading
from agentworld_operator.fence import fenced
from agentworld_operator.kube import KubernetesApi, connect, create_api
from agentworld_operator.reconcile.context import node_client

pytestmark = pytest.mark.quick


Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
STATEMENT = Revocation(world_id="w", key_id="0" * 32, reason="r", revoked_at_ms=1, requester_id="k", signatures=())


@asynccontextmanager
async def served(handler: Handler) -> AsyncIterator[str]:
    """Serve every request with the handler, and yield ``host:port``."""
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", handler)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    try:
        yield f"127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


def connection_to(address: str, *, timeout_seconds: float) -> KubernetesApi:
    api = create_api(client.Configuration(host=f"http://{address}"))
    return dataclasses.replace(api, timeout_seconds=timeout_seconds)


@asynccontextmanager
async def kube(handler: Handler) -> AsyncIterator[KubernetesApi]:
    async with served(handler) as address:
        api = connection_to(address, timeout_seconds=5)
        try:
            yield api
        finally:
            await api.close()


async def test_apply_uses_server_side_apply_with_the_operators_field_manager():
    seen: dict[str, Any] = {}

    async def handler(request: web.Request) -> web.Response:
        seen.update(path=request.path, query=dict(request.query), type=request.content_type, body=await request.json())
        return web.json_response({"ok": True})

    obj = {"kind": "Lease", "metadata": {"name": "l", "namespace": "n"}}
    async with kube(handler) as api:
        assert await api.apply(obj) == {"ok": True}
        assert dict(api.requests) == {"PATCH": 1}
    assert seen == {
        "path": "/apis/coordination.k8s.io/v1/namespaces/n/leases/l",
        "query": {"fieldManager": "agentworld-operator", "force": "true"},
        "type": "application/apply-patch+yaml",
        "body": obj,
    }


async def test_clients_ignore_proxy_environment_variables(monkeypatch):
    async def handler(_request: web.Request) -> web.Response:
        return web.json_response({"node_id": "v"})

    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    async with kube(handler) as api:
        assert await api.get("Lease", "n", "l") == {"node_id": "v"}
    async with served(handler) as address, aiohttp.ClientSession() as session:
        assert (await node_client(session, address).status())["node_id"] == "v"


async def test_read_is_retried_after_a_429_with_retry_after(tmp_path, monkeypatch):
    answers = [web.json_response({}, status=429, headers={"Retry-After": "0"}), web.json_response({"items": []})]

    async def handler(_request: web.Request) -> web.Response:
        return answers.pop(0)

    async with served(handler) as address:
        config = {
            "clusters": [{"name": "c", "cluster": {"server": f"http://{address}"}}],
            "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
            "users": [{"name": "u", "user": {}}],
            "current-context": "x",
        }
        (tmp_path / "config").write_text(json.dumps(config))
        # The library reads KUBECONFIG when it is imported.
        monkeypatch.setattr("kubernetes.aio.config.kube_config.KUBE_CONFIG_DEFAULT_LOCATION", str(tmp_path / "config"))
        api = await connect()
        try:
            assert await api.find("Pod", "n") == []
        finally:
            await api.close()
    assert not answers


async def test_read_times_out_if_the_api_server_keeps_throttling():
    async def handler(_request: web.Request) -> web.Response:
        return web.json_response({}, status=429, headers={"Retry-After": "60"})

    async with kube(handler) as api, asyncio.timeout(10):
        with pytest.raises(KubernetesError) as caught:
            await dataclasses.replace(api, timeout_seconds=0.2).find("Pod", "n")
        assert caught.value.status == 0, "a timeout has no HTTP status"


async def test_list_follows_pagination_and_requests_are_counted():
    async def handler(request: web.Request) -> web.Response:
        assert request.query["labelSelector"] == "a=b"
        if "continue" in request.query:
            return web.json_response({"items": [{"metadata": {"name": "2"}}], "metadata": {}})
        return web.json_response({"items": [{"metadata": {"name": "1"}}], "metadata": {"continue": "more"}})

    async with kube(handler) as api:
        found = await api.find("Pod", "n", labels={"a": "b"})
        assert [(obj["kind"], obj["metadata"]["name"]) for obj in found] == [("Pod", "1"), ("Pod", "2")]
        assert dict(api.requests) == {"GET": 2}


@pytest.mark.parametrize(
    ("status", "reason", "expected"),
    [(409, "AlreadyExists", AlreadyExists), (409, "Conflict", Conflict), (403, "Forbidden", KubernetesError)],
)
async def test_api_errors_are_typed_and_keep_the_server_message(status, reason, expected):
    async def handler(_request: web.Request) -> web.Response:
        return web.json_response({"reason": reason, "message": "because"}, status=status)

    async with kube(handler) as api:
        with pytest.raises(expected, match="because"):
            await api.create({"kind": "Pod", "metadata": {"name": "p", "namespace": "n"}})


async def test_missing_object_reads_as_none_and_deleting_it_succeeds():
    async def handler(request: web.Request) -> web.Response:
        status = 409 if request.path.endswith("replaced") else 404
        return web.json_response({"reason": "x", "message": "y"}, status=status)

    async with kube(handler) as api:
        assert await api.get("Pod", "n", "gone") is None
        await api.delete("Pod", "n", "gone", uid="u")
        await api.delete("Pod", "n", "replaced", uid="u")


async def test_unreachable_api_server_raises_kubernetes_error(silent_address):
    api = connection_to(silent_address, timeout_seconds=2)
    with pytest.raises(KubernetesError) as caught:
        await api.get("Pod", "n", "p")
    assert caught.value.status == 0
    await api.close()


async def test_status_patches_go_to_the_subresource():
    seen: list[Any] = []

    async def handler(request: web.Request) -> web.Response:
        seen.append((request.path, request.content_type, await request.json()))
        return web.json_response({})

    async with kube(handler) as api:
        await api.patch_status("World", "n", "aurora", {"phase": "Ready"})
    path = "/apis/agentworld.dev/v1alpha1/namespaces/n/worlds/aurora/status"
    assert seen == [(path, "application/merge-patch+json", {"status": {"phase": "Ready"}})]


async def test_fenced_client_can_read_but_not_write():
    asked: list[str] = []

    async def handler(request: web.Request) -> web.Response:
        asked.append(request.method)
        return web.json_response({})

    def check() -> None:
        raise NotLeading("the Lease is lost")

    lease = {"kind": "Lease", "metadata": {"name": "l", "namespace": "n"}}
    async with kube(handler) as api:
        with fenced(check):
            await api.get("Lease", "n", "l")
            for write in (
                api.create(lease),
                api.apply(lease),
                api.patch("Lease", "n", "l", {"spec": {}}),
                api.patch_status("World", "n", "l", {}),
                api.delete("Lease", "n", "l", uid="u"),
            ):
                with pytest.raises(NotLeading):
                    await write
        assert asked == ["GET"]


async def test_revocation_is_sent_to_a_node_as_cbor():
    seen: list[Any] = []

    async def handler(request: web.Request) -> web.Response:
        seen.append((request.path, dict(request.query), decode(Revocation, await request.read())))
        return web.json_response({})

    async with served(handler) as address, aiohttp.ClientSession() as session:
        for force in (False, True):
            await node_client(session, address).publish_revocation(STATEMENT, force=force)
    path = "/control/v1/revocations"
    assert seen == [(path, {}, STATEMENT), (path, {"force": "1"}, STATEMENT)]


async def test_node_client_does_not_retry_follow_redirects_or_accept_huge_responses():
    asked: list[str] = []

    async def handler(request: web.Request) -> web.StreamResponse:
        asked.append(request.path)
        if request.path == "/v1/status":
            return web.json_response({"error": {"code": "busy", "retryable": True}}, status=503)
        if request.path == "/v1/genesis":
            return web.Response(status=307, headers={"Location": "/elsewhere"})
        return web.Response(body=b"x" * (5 * 1024 * 1024))

    async with served(handler) as address, aiohttp.ClientSession() as session:
        node = node_client(session, address)
        for request in (node.status(), node.genesis(), node.directory(1)):
            with pytest.raises(GatewayError):
                await request
    assert asked == ["/v1/status", "/v1/genesis", "/v1/directories/1"]
