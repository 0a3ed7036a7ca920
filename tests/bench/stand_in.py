"""One process that stands in for the kubelets, the Deployment controller and the nodes of all Worlds in a cluster.

It watches the objects that the operator creates. Each pod gets a loopback address of its own, on which this process
answers as its node. The Worlds are frozen until they are told to live: then their heights rise, and their Leases are
renewed on the API server. Any error ends the process, so that a benchmark never measures a half-dead fleet.

Pods are only marked as ready: none is scheduled, no volume is bound, and the module is built only once. A node's signed
status rises by two heights a second, without blocks. Each World's Leases are renewed 21 times a minute, also for 0.2.0,
whose nodes wrote 35. The nodes' watches are left out. No node fails or hangs, and no World has a bucket.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import json
import random
import ssl
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import aiohttp
import uvloop
from aiohttp import web

from agentworld_client.errors import GatewayError
from agentworld_client.nodes.signed_status import NONCE_HEADER, sign_status
from agentworld_control.modules.build import BuiltModule, decode_build_output
from agentworld_core.codec import decode, encode
from agentworld_core.manifests.access_spec import INTERNAL_PORT
from agentworld_core.messages import Directory, Revocation
from agentworld_core.ordering.lease import LeaseTimings, LeaseWrite
from agentworld_core.planning.topology import WORLD_LABEL
from agentworld_node.lease.kubernetes import lease_body
from agentworld_node.node import TASK_LEASE_TIMINGS
from agentworld_operator.kube import KINDS
from agentworld_operator.plan.files import HTTP_PORT
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import COMPONENT_LABEL, Object, digest_of, label, name_of, uid_of
from agentworld_util.clock import lease_time, timestamp, unix_ms
from tests.bench.stand_in_nodes import LEADER, WORLD, TownNodes, build_state

BLOCKS_PER_SECOND = 2.0
LEASES = {
    objects.leader_lease(WORLD): LeaseTimings(),
    objects.reconcile_lease(WORLD): LeaseTimings(**TASK_LEASE_TIMINGS),
}
RENEWALS_PER_SECOND = sum(1000 / timings.renew_interval_ms for timings in LEASES.values())
"""The Lease writes of one living World."""
START_SECONDS = 0.3
"""The time from a change of a pod or a mounted object until the nodes react. Changes within it are handled together."""
POD_CONDITIONS = ("PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled")


class Api:
    """A client of the API server that is cheap enough for hundreds of requests a second."""

    def __init__(self, session: aiohttp.ClientSession):
        self._session = session

    async def send(self, method: str, path: str, body: Object | None = None) -> Object | None:
        """Return the response, or None if the object is missing, already exists, or has changed."""
        content = "application/merge-patch+json" if method == "PATCH" else "application/json"
        data = None if body is None else json.dumps(body).encode()
        async with self._session.request(method, path, data=data, headers={"Content-Type": content}) as response:
            text = await response.read()
        if response.status in (404, 409):
            return None
        if response.status >= 300:
            raise RuntimeError(f"{method} {path} failed with status {response.status}: {text.decode()}")
        return json.loads(text)

    async def watch(self, kind: str, stand_in: StandIn) -> None:
        """Report the objects of a kind that belong to a World, and then each change. Reconnect if the watch ends."""
        query = {"watch": "1", "labelSelector": WORLD_LABEL, "allowWatchBookmarks": "true", "resourceVersion": "0"}
        timeout = aiohttp.ClientTimeout(total=None)
        while True:
            async with self._session.get(KINDS[kind].path(None), params=query, timeout=timeout) as response:
                response.raise_for_status()
                async for line in response.content:
                    event = json.loads(line)
                    if event["type"] == "ERROR":
                        if event["object"]["code"] != 410:
                            raise RuntimeError(f"the watch of {kind} failed: {event['object']['message']}")
                        query["resourceVersion"] = "0"
                        break
                    query["resourceVersion"] = event["object"]["metadata"]["resourceVersion"]
                    if event["type"] != "BOOKMARK":
                        stand_in.on_event(kind, event["type"], event["object"])


class StandIn:
    """All Worlds of a cluster, one in each namespace, and the clock that their blocks follow."""

    def __init__(self, api: Api, tasks: asyncio.TaskGroup, *, modules: Sequence[BuiltModule]):
        self.api = api
        self.tasks = tasks
        self.modules = modules
        self.living = asyncio.Event()
        self.counts: Counter[str] = Counter()
        self._worlds: dict[str, SimulatedWorld] = {}
        self._state = build_state(modules)
        self._addresses = generate_addresses()
        self._pods: dict[str, tuple[SimulatedWorld, str]] = {}
        self._node_server = web.Server(self._answer_node_request, access_log=None)
        self._revoked_at: dict[str, float] = {}
        self._lived_seconds = self._living_since = 0.0

    @property
    def blocks(self) -> int:
        """The number of blocks that a World has committed if it has existed from the start."""
        seconds = time.monotonic() - self._living_since if self.living.is_set() else 0.0
        return int((self._lived_seconds + seconds) * BLOCKS_PER_SECOND)

    def on_event(self, kind: str, event: str, obj: Object) -> None:
        namespace = obj["metadata"]["namespace"]
        if namespace not in self._worlds:
            self._worlds[namespace] = SimulatedWorld(self, namespace)
        self._worlds[namespace].on_event(kind, event, obj)

    async def listen(self, world: SimulatedWorld, pod: str, tls: ssl.SSLContext | None) -> tuple[str, asyncio.Server]:
        """Open the operator's port of a pod on an unused loopback address, and return the address and the listener."""
        port = INTERNAL_PORT if tls else HTTP_PORT
        for _ in range(10_000):
            address = next(self._addresses)
            try:
                listener = await asyncio.get_running_loop().create_server(self._node_server, address, port, ssl=tls)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                self._pods[address] = world, pod
                return address, listener
        raise OSError(f"port {port} is in use on all loopback addresses; stop the program that listens on it")

    async def answer_control_request(self, request: web.BaseRequest) -> web.Response:
        """Serve the benchmark: ``/live`` and ``/freeze`` switch the Worlds, and every path returns a report."""
        if request.path == "/live" and not self.living.is_set():
            self._living_since = time.monotonic()
            self.living.set()
        elif request.path == "/freeze" and self.living.is_set():
            self._lived_seconds += time.monotonic() - self._living_since
            self.living.clear()
        if request.path == "/revocations":
            return web.json_response(self._revoked_at)
        heights = {namespace: world.height for namespace, world in self._worlds.items()}
        return web.json_response({"heights": heights, "counts": self.counts})

    async def _answer_node_request(self, request: web.BaseRequest) -> web.Response:
        self.counts["node requests"] += 1
        world, pod = self._pods[request.get_extra_info("sockname")[0]]
        try:
            return await self._route(request, world, pod)
        except GatewayError as error:
            return web.json_response({"code": error.code, "message": str(error)}, status=error.status)
        except Exception as error:
            self.tasks.create_task(_fail(error))  # aiohttp would only log it
            raise

    async def _route(self, request: web.BaseRequest, world: SimulatedWorld, pod: str) -> web.Response:
        nodes, path = world.nodes, request.path
        node = nodes.nodes.get(pod)
        if node is None:
            return web.json_response({"code": "not_available", "message": "the pod was deleted"}, status=503)
        address = f"{node.address}:{HTTP_PORT}"
        if path == "/v1/status":
            document = await nodes.build_status(node, world.height)
            nonce = request.headers.get(NONCE_HEADER)
            return web.json_response(sign_status(document, nonce, nodes.identities[pod]) if nonce else document)
        if path.startswith("/v1/state/"):
            if (value := self._state.get(path.removeprefix("/v1/state/"))) is None:
                return web.json_response({"code": "not_found", "message": "not found in the state"}, status=404)
            return web.json_response({"found": True, "value_cbor": value.hex()})
        if path.startswith("/v1/directories/"):
            return web.Response(body=encode(await nodes.directory(address, int(path.rpartition("/")[2]))))
        if path == "/v1/revocations":
            return web.Response(body=encode(await nodes.revocations(address)))
        if path == "/control/v1/directories":
            await nodes.publish_directory(address, decode(Directory, await request.read()))
        elif path == "/control/v1/revocations":
            statement = decode(Revocation, await request.read())
            await nodes.publish_revocation(address, statement, force="force" in request.query)
            self._revoked_at.setdefault(statement.key_id, time.monotonic())
        else:
            raise LookupError(f"the stand-in does not simulate {request.method} {path}; add it to _route")
        nodes.step()
        return web.json_response({})


class SimulatedWorld:
    """The pods, the Leases and the nodes of the World in one namespace."""

    def __init__(self, stand_in: StandIn, namespace: str):
        self.nodes = TownNodes(stand_in.modules)
        self._stand_in = stand_in
        self._api = stand_in.api
        self._namespace = namespace
        self._first_block = stand_in.blocks
        self._workloads: dict[str, dict[str, Object]] = {"Pod": {}, "Deployment": {}}
        self._listeners: dict[str, asyncio.Server] = {}
        self._changed = asyncio.Event()
        self._holds_leases = False
        stand_in.tasks.create_task(self._run())

    @property
    def height(self) -> int:
        return 1 + self._stand_in.blocks - self._first_block

    def on_event(self, kind: str, event: str, obj: Object) -> None:
        obj["metadata"].pop("managedFields", None)
        if kind in self._workloads:
            store, key = self._workloads[kind], name_of(obj)
        else:
            store, key = self.nodes.kube.objects, (kind, "default", name_of(obj))
        if event == "DELETED":
            store.pop(key, None)
        else:
            store[key] = obj
        self._changed.set()

    async def _run(self) -> None:
        while True:
            await self._changed.wait()
            await asyncio.sleep(START_SECONDS)
            self._changed.clear()
            for deployment in list(self._workloads["Deployment"].values()):
                await self._scale(deployment)
            await self._run_pods()

    async def _scale(self, deployment: Object) -> None:
        """Act as the Deployment controller, but without ReplicaSets, and replace all outdated pods at once."""
        name, template, count = name_of(deployment), deployment["spec"]["template"], deployment["spec"]["replicas"]
        wanted = {f"{name}-{digest_of(template)[:8]}-{number}" for number in range(count)}
        pods = self._workloads["Pod"]
        existing = {pod for pod in pods if pod.startswith(f"{name}-")}
        for pod in existing - wanted:
            await self._api.send("DELETE", self._path("Pod", pod))
        owner = {"apiVersion": "apps/v1", "kind": "Deployment", "name": name, "uid": uid_of(deployment)}
        for pod in wanted - existing:
            metadata = {**template["metadata"], "name": pod, "ownerReferences": [{**owner, "controller": True}]}
            body = {"metadata": metadata, "spec": template["spec"]}
            if created := await self._api.send("POST", self._path("Pod"), body):
                pods.setdefault(pod, created)
        status = dict.fromkeys(("replicas", "updatedReplicas", "readyReplicas", "availableReplicas"), count)
        status["observedGeneration"] = deployment["metadata"]["generation"]
        if deployment["status"].get("observedGeneration") != status["observedGeneration"]:
            await self._api.send("PATCH", self._path("Deployment", name, "status"), {"status": status})

    async def _run_pods(self) -> None:
        """Act as the kubelet: stop the nodes of deleted pods, start those of new pods, and mark these pods ready."""
        pods, nodes = dict(self._workloads["Pod"]), self.nodes
        for name in [name for name, node in nodes.nodes.items() if name not in pods or uid_of(pods[name]) != node.uid]:
            del nodes.nodes[name]
            self._listeners.pop(name).close()
        statuses = {}
        for name, pod in pods.items():
            if label(pod, COMPONENT_LABEL) == "canary":
                statuses[name] = {"phase": "Succeeded"}
            elif name in nodes.nodes:
                nodes.refresh_access(pod)
            elif nodes.can_start(pod):
                node, tls = nodes.start_node(pod)
                node.address, self._listeners[name] = await self._stand_in.listen(self, name, tls)
                statuses[name] = build_pod_status(pod, node.address)
        nodes.step()
        if LEADER in nodes.nodes and not self._holds_leases:
            self._holds_leases = True
            for name, timings in LEASES.items():
                self._stand_in.tasks.create_task(self._hold_lease(name, timings))
        patches = [(self._path("Pod", name, "status"), {"status": status}) for name, status in statuses.items()]
        await asyncio.gather(*(self._api.send("PATCH", path, patch) for path, patch in patches))

    async def _hold_lease(self, name: str, timings: LeaseTimings) -> None:
        """Acquire a Lease, and renew it while the World lives, with the request that a node sends."""
        interval = timings.renew_interval_ms / 1000
        lease = await self._write_lease(name, None, timings)
        while True:
            await self._stand_in.living.wait()
            # Real Worlds do not renew their Leases at the same moment.
            due = time.monotonic() + random.uniform(0, interval)
            while self._stand_in.living.is_set():
                await asyncio.sleep(due - time.monotonic())
                due = time.monotonic() + interval
                lease = await self._write_lease(name, lease, timings)
                self._stand_in.counts["renewals"] += 1

    async def _write_lease(self, name: str, lease: Object | None, timings: LeaseTimings) -> Object:
        """Write a Lease and return it. Read it first if ``lease`` is None or outdated, and wait until it exists."""
        path = self._path("Lease", name)
        while True:
            if lease := lease or await self._api.send("GET", path):
                version = lease["metadata"]["resourceVersion"]
                write = LeaseWrite(holder=LEADER, term=1, duration_ms=timings.duration_ms, expected_version=version)
                if lease := await self._api.send("PUT", path, lease_body(lease, write, now=lease_time())):
                    return lease
            await asyncio.sleep(START_SECONDS)

    def _path(self, kind: str, name: str = "", subresource: str = "") -> str:
        return KINDS[kind].path(self._namespace, name, subresource)


def generate_addresses() -> Iterator[str]:
    """Yield loopback addresses from a random start, so that several stand-ins rarely try the same ones."""
    address = ipaddress.IPv4Address(f"127.{random.randrange(1, 250)}.0.0")
    while True:
        address += 1
        if address.packed[3] not in (0, 255):
            yield str(address)


def build_pod_status(pod: Object, address: str) -> Object:
    """Return the status of a running pod. It has the size of a kubelet's, because the operator may keep it."""
    now, container = timestamp(unix_ms()), pod["spec"]["containers"][0]
    container_status: dict[str, Any] = {
        "name": container["name"],
        "image": container["image"],
        "imageID": f"sha256:{'0' * 64}",
        "containerID": f"containerd://{random.randbytes(32).hex()}",
        "ready": True,
        "started": True,
        "restartCount": 0,
        "state": {"running": {"startedAt": now}},
        "resources": container.get("resources", {}),
        "volumeMounts": [{"name": item["name"], "mountPath": item["mountPath"]} for item in container["volumeMounts"]],
    }
    return {
        "phase": "Running",
        "startTime": now,
        "hostIP": "127.0.0.1",
        "podIP": address,
        "podIPs": [{"ip": address}],
        "conditions": [{"type": kind, "status": "True", "lastTransitionTime": now} for kind in POD_CONDITIONS],
        "containerStatuses": [container_status],
    }


async def _fail(error: Exception) -> None:
    raise error


async def run(settings: dict[str, Any]) -> None:
    modules = [decode_build_output(build, module_id) for module_id, build in settings["builds"].items()]
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=settings["certificate"]), limit=64)
    headers = {"Authorization": f"Bearer {settings['token']}"}
    session = aiohttp.ClientSession(settings["url"], connector=connector, headers=headers, read_bufsize=2**22)
    async with session, asyncio.TaskGroup() as tasks:
        stand_in = StandIn(Api(session), tasks, modules=modules)
        for kind in ("Pod", "Deployment", "Secret", "ConfigMap"):
            tasks.create_task(stand_in.api.watch(kind, stand_in))
        control = web.Server(stand_in.answer_control_request, access_log=None)
        await asyncio.get_running_loop().create_server(control, "127.0.0.1", settings["port"])


if __name__ == "__main__":
    uvloop.run(run(json.loads(Path(sys.argv[1]).read_text(encoding="utf-8"))))
