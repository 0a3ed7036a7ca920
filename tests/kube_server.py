"""A simulated cluster for running the operator as a real process: an API server with watches, and fake nodes.

The objects are stored in a ``FakeKube``. Each pod has its own loopback address, which works on Linux because all of
127.0.0.0/8 is local there.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from aiohttp import web

from agentworld_client import keys
from agentworld_client.errors import GatewayError
from agentworld_client.nodes.signed_status import NONCE_HEADER, sign_status
from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError
from agentworld_core.ids import peer_id_of
from agentworld_core.messages import Directory, Revocation
from agentworld_core.signing import Ed25519Signer
from agentworld_node.access_file import AccessFile
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import KINDS, Query
from tests.unit.operator.fake_kube import FakeKube, matches
from tests.unit.operator.fake_nodes import FakeNodes, read_key

ROOTS = {kind: "/api/v1" if it.api_version == "v1" else f"/apis/{it.api_version}" for kind, it in KINDS.items()}
_FOLLOWER_IDENTITY = keys.generate()
STEPS_TO_CONVERGE = 4
"""The number of simulation steps that the nodes need to apply a change."""


def _discovery(path: str) -> dict[str, Any] | None:
    """Return the API discovery document for a path, or None if the path refers to stored objects."""
    if path == "/api":
        return {"versions": ["v1"]}
    if path == "/apis":
        named = sorted({root.removeprefix("/apis/") for root in ROOTS.values() if root != "/api/v1"})
        rows = [(name.split("/")[0], {"groupVersion": name, "version": name.split("/")[1]}) for name in named]
        return {"groups": [{"name": group, "preferredVersion": it, "versions": [it]} for group, it in rows]}
    if path in ROOTS.values():
        verbs = ["get", "list", "watch", "patch", "create", "delete"]
        served = {KINDS[kind].plural: kind for kind, root in ROOTS.items() if root == path}
        if path == "/api/v1":
            served["namespaces"] = "Namespace"  # kopf does not start without this resource
        return {
            "resources": [
                {"name": name, "singularName": "", "kind": kind, "namespaced": kind != "Namespace", "verbs": verbs}
                for name, kind in served.items()
            ]
        }
    return {"items": [], "metadata": {"resourceVersion": "1"}} if path == "/api/v1/namespaces" else None


class KubeServer:
    """Serves a ``FakeKube`` over HTTP, implementing the part of the Kubernetes API that the operator uses.

    ``on_write`` is called after each write and before its response, with the client's bearer token and a description of
    the written object. ``refused`` counts the requests that have failed because of ``fail_with``.
    """

    def __init__(self, kube: FakeKube):
        self.kube = kube
        self.on_write: Callable[[str, str], None] = lambda _who, _what: None
        self.refused = 0
        self._failure_status = 0
        self._texts: dict[str, tuple[str, str]] = {}
        self._watches: set[asyncio.Task[None]] = set()

    @property
    def watches(self) -> int:
        """The number of open watches."""
        return len(self._watches)

    def fail_with(self, status: int) -> None:
        """End the open watches with an error event, and answer all requests with this HTTP status until ``recover``."""
        self._failure_status = status
        for watch in self._watches:
            watch.cancel()

    def recover(self) -> None:
        self._failure_status = 0

    def app(self) -> web.Application:
        app = web.Application(client_max_size=16 * 2**20)
        app.router.add_route("*", "/{path:.*}", self._answer)
        return app

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        if status := self._failure_status:
            self.refused += 1
            return web.json_response({"kind": "Status", "code": status}, status=status)
        discovery = _discovery(request.path)
        if discovery is not None:
            return web.json_response(discovery)
        kind = next(
            kind
            for kind, root in ROOTS.items()
            if request.path.startswith(f"{root}/") and KINDS[kind].plural in request.path.split("/")
        )
        rest = request.path.removeprefix(f"{ROOTS[kind]}/").split("/")
        namespace = rest[1] if rest[0] == "namespaces" else None
        name, *sub = [*rest[rest.index(KINDS[kind].plural) + 1 :], ""]
        query = Query(kind, namespace, request.query.get("labelSelector", ""), request.query.get("fieldSelector", ""))
        if request.query.get("watch") == "true":
            return await self._watch(request, query)
        if request.method == "GET" and not name:
            items = ",".join(self._text(obj) for obj in self.kube.objects.values() if matches(query, obj))
            listed = f'{{"items": [{items}], "metadata": {{"resourceVersion": "{self.kube.version}"}}}}'
            return web.json_response(text=listed)
        try:
            body = await request.json() if request.can_read_body else {}
            stored = await self._one(request, kind, str(namespace), name, body, status="status" in sub)
        except KubernetesError as error:
            reason = type(error).__name__
            failure = {"kind": "Status", "reason": reason, "message": error.message, "code": error.status}
            return web.json_response(failure, status=error.status)
        return web.json_response(stored)

    def _text(self, obj: dict[str, Any]) -> str:
        """Return an object as JSON, cached per resourceVersion."""
        uid, version = obj["metadata"]["uid"], obj["metadata"]["resourceVersion"]
        cached_version, text = self._texts.get(uid, ("", ""))
        if cached_version != version:
            text = json.dumps(obj)
            self._texts[uid] = (version, text)
        return text

    async def _one(
        self, request: web.Request, kind: str, namespace: str, name: str, body: dict[str, Any], *, status: bool
    ) -> dict[str, Any]:
        """Handle a request for a single object and return the stored object, or an empty dict after a deletion."""
        if request.method == "GET":
            existing = await self.kube.get(kind, namespace, name)
            if existing is None:
                raise KubernetesError(f"{kind} {name} not found", status=404)
            return existing
        stored: dict[str, Any] = {}
        if request.method == "POST":
            stored = await self.kube.create(body)
        elif request.method == "DELETE":
            await self.kube.delete(kind, namespace, name, uid=body["preconditions"]["uid"])
        elif request.content_type == "application/apply-patch+yaml":
            stored = await self.kube.apply(body)
        elif status:
            version = body.get("metadata", {}).get("resourceVersion", "")
            stored = await self.kube.patch_status(kind, namespace, name, body["status"], version)
        else:
            stored = await self.kube.patch(kind, namespace, name, body)
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        self.on_write(token, f"{'status ' if status else ''}{kind} {name or body['metadata']['name']}")
        return stored

    async def _watch(self, request: web.Request, query: Query) -> web.StreamResponse:
        stream = web.StreamResponse()
        await stream.prepare(request)

        async def send(event: str, obj: dict[str, Any]) -> None:
            with suppress(ConnectionError):
                await stream.write(json.dumps({"type": event, "object": obj}).encode() + b"\n")

        async def forward() -> None:
            async for event, obj in self.kube.watch(query, request.query.get("resourceVersion") or "0", seconds=None):
                await send(event, obj)

        watch = asyncio.create_task(forward())
        self._watches.add(watch)
        try:
            await asyncio.wait([watch])
            await send("ERROR", {"kind": "Status", "code": self._failure_status})
        finally:
            watch.cancel()
            self._watches.remove(watch)
        return stream


def network(number: int = 0) -> str:
    """Return the first three octets of a loopback subnet. They depend on the process id, to separate parallel runs."""
    return f"127.{1 + os.getpid() % 254}.{number}"


def _identity_of(pem: bytes) -> Ed25519Signer:
    return read_key(pem) if pem else _FOLLOWER_IDENTITY


class NodeServer:
    """Serves the internal ports of the fake nodes of several worlds, each node at its pod's address."""

    def __init__(self, worlds: list[FakeNodes]):
        self.worlds = worlds
        self._served: set[str] = set()
        self._version = 0
        self._steps_left = 0
        """The number of steps left until the nodes have converged."""
        self._status_cache: dict[str, tuple[int, dict[str, Any]]] = {}
        """The cached status of each node, with the height at which it was computed."""
        self._runner: web.AppRunner | None = None

    async def step(self) -> None:
        """Advance the nodes and kubelets by one step unless they have converged, and listen on new nodes' addresses."""
        assert self._runner is not None
        version = self.worlds[0].kube.version
        if version != self._version:
            self._version, self._steps_left = version, STEPS_TO_CONVERGE
        if not self._steps_left:
            return
        self._steps_left -= 1
        self._status_cache.clear()
        for nodes in self.worlds:
            nodes.step()
            for node in nodes.nodes.values():
                if node.address not in self._served:
                    port = int(node.internal_port)
                    access = AccessFile(node.access, internal_port=port, identity=_identity_of(node.identity))
                    await web.TCPSite(self._runner, node.address, port, ssl_context=access.internal_context).start()
                    self._served.add(node.address)

    @asynccontextmanager
    async def running(self, *, pause: float = 0.5) -> AsyncIterator[None]:
        """Run a step every ``pause`` seconds until the context exits."""
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self._answer)
        self._runner = web.AppRunner(app, access_log=None)
        await self._runner.setup()

        async def forever() -> None:
            while True:
                await self.step()
                await asyncio.sleep(pause)

        try:
            async with asyncio.TaskGroup() as group:
                task = group.create_task(forever())
                yield
                task.cancel()
        finally:
            await self._runner.cleanup()

    async def _status(self, nodes: FakeNodes, host: str, *, nonce: str) -> dict[str, Any]:
        """Return the status of a node, which is signed if the request has a nonce."""
        height, status = self._status_cache.get(host, (-1, {}))
        if height != nodes.height:
            status = await nodes.status(host)
            self._status_cache[host] = (nodes.height, status)
        if not nonce:
            return status
        pem = next((node.identity for node in nodes.nodes.values() if node.address == host.partition(":")[0]), b"")
        identity = _identity_of(pem)
        return sign_status({**status, "peer_id": peer_id_of(identity.public_key)}, nonce, identity)

    async def _answer(self, request: web.Request) -> web.Response:
        host, path = str(request.headers["Host"]), request.path
        nodes = next(it for it in self.worlds if host.startswith(f"{it.network}."))
        data = await request.read()
        if request.method != "GET":
            self._steps_left = STEPS_TO_CONVERGE
        try:
            if path == "/v1/status":
                return web.json_response(await self._status(nodes, host, nonce=request.headers.get(NONCE_HEADER, "")))
            if path == "/control/v1/directories":
                await nodes.publish_directory(host, decode(Directory, data))
                return web.json_response({})
            if path == "/control/v1/revocations":
                await nodes.publish_revocation(host, decode(Revocation, data), force=bool(request.query.get("force")))
                return web.json_response({})
            if path.startswith("/v1/directories/"):
                document: Any = await nodes.directory(host, int(path.rpartition("/")[2]))
            else:
                document = await getattr(nodes, path.removeprefix("/v1/"))(host)
        except AgentWorldError as error:
            failure = {"code": error.code, "message": str(error), "retryable": error.retryable}
            return web.json_response(
                {"error": failure}, status=error.status if isinstance(error, GatewayError) else 503
            )
        return web.Response(body=encode(document), content_type="application/cbor")


def write_kubeconfig(server: str, folder: Path, *, name: str = "one") -> Path:
    """Write a kubeconfig that uses ``name`` as its bearer token, and return its path."""
    config = {
        "clusters": [{"name": "c", "cluster": {"server": server.rstrip("/")}}],
        "users": [{"name": "u", "user": {"token": name}}],
        "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
        "current-context": "x",
    }
    file = folder / f"{name}.json"
    file.write_text(json.dumps(config))
    return file


@asynccontextmanager
async def operator(
    server: str, folder: Path, *, name: str = "one", port: int = 0, **environment: str
) -> AsyncIterator[Process]:
    """Run the operator against an API server until the context exits. It uses ``name`` as its bearer token."""
    file = write_kubeconfig(server, folder, name=name)
    settings = {"KUBECONFIG": str(file), "HTTP_PORT": str(port), "POD_NAME": name, **environment}
    log = folder / f"{name}.log"
    with log.open("wb") as errors:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "agentworld_operator", env={**os.environ, **settings}, stderr=errors
        )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
        sys.stderr.write(log.read_text())
