"""Leases of nodes as ``coordination.k8s.io`` Leases, by compare-and-swap.

pykube is synchronous and small: calls run in a thread.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pykube
import requests

from agentworld_client.util.clock import lease_time
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotAvailable
from agentworld_core.ordering.lease import LeaseRecord, LeaseWrite, lease_spec, parse_lease_record

REQUEST_SECONDS = 4.0
WATCH_SECONDS = 30.0
"""How long a watch may be silent before it is begun again: the API server may be gone without closing it."""
CLIENT_SECONDS = 300.0
"""How long a client is used: the token of a pod is exchanged by the kubelet, and pykube reads it only once."""
TROUBLE = (pykube.exceptions.PyKubeError, requests.RequestException, OSError, KeyError, ValueError)
"""What calls raise when the API server refuses, does not answer, or is not configured."""

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Client:
    api: Any
    kind: Any
    made: float


class KubernetesLeases:
    """Reads and replaces Lease objects of one namespace with the pod's service account."""

    def __init__(self, namespace: str, *, configure: Callable[[], pykube.KubeConfig] = pykube.KubeConfig.from_env):
        self._namespace = namespace
        self._configure = configure
        self._local = threading.local()

    def get(self, name: str) -> dict[str, Any] | None:
        """Returns the Lease as the API server has it now, None when there is none."""
        with self._client() as client:
            lease = client.kind.objects(client.api, namespace=self._namespace).get_or_none(name=name)
            return None if lease is None else dict(lease.obj)

    def replace(self, body: dict[str, Any]) -> dict[str, Any] | None:
        """Puts the whole Lease if its resourceVersion is still current and returns it as stored, else None."""
        with self._client() as client:
            lease = client.kind(client.api, body)
            response = client.api.put(**lease.api_kwargs(json=body, timeout=REQUEST_SECONDS))
            if response.status_code == 409:
                return None
            client.api.raise_for_status(response)
            return dict(response.json())

    def post_event(self, lease: str, *, suffix: str, reason: str, message: str, warning: bool) -> None:
        """Creates an Event of the World that owns a Lease; one with the same suffix that is there already is enough."""
        owners = ((self.get(lease) or {}).get("metadata") or {}).get("ownerReferences") or []
        owner = next((item for item in owners if item.get("kind") == "World"), None)
        if owner is None:
            raise NotAvailable("no World owns the Lease", field="lease", value=lease, remedy="is the operator up?")
        now, name = lease_time(), f"{owner['name']}.{suffix}"
        body = {
            "metadata": {"name": name, "namespace": self._namespace},
            "involvedObject": {key: owner[key] for key in ("apiVersion", "kind", "name", "uid")}
            | {"namespace": self._namespace},
            "reason": reason,
            "message": message[:1024],
            "type": "Warning" if warning else "Normal",
            "source": {"component": "agentworld-node"},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }
        with self._client() as client:
            event = pykube.Event(client.api, body)
            response = client.api.post(**event.api_kwargs(json=body, obj_list=True, timeout=REQUEST_SECONDS))
            if response.status_code != 409:
                client.api.raise_for_status(response)

    def watch(self, name: str) -> Iterator[None]:
        """Yields once for the Lease as it is and once for every change, until the API server ends it.

        Raises one of ``TROUBLE`` when it is refused, or silent for longer than a watch may be.
        """
        api = self._connect(WATCH_SECONDS)
        with api.session:
            kind = pykube.object_factory(api, "coordination.k8s.io/v1", "Lease")
            named = kind.objects(api, namespace=self._namespace).filter(field_selector={"metadata.name": name})
            for _ in named.watch():
                yield

    def _connect(self, timeout: float) -> pykube.HTTPClient:
        api = pykube.HTTPClient(self._configure(), timeout=timeout)
        # The proxy that a pod may have in its environment is for alerts and buckets outside of the cluster.
        api.session.trust_env = False
        return api

    @contextmanager
    def _client(self) -> Iterator[_Client]:
        """Lends the client of this thread, as sessions are not safe to share; one that failed is replaced."""
        client: _Client | None = getattr(self._local, "client", None)
        if client is None or time.monotonic() - client.made > CLIENT_SECONDS:
            api = self._connect(REQUEST_SECONDS)
            kind = pykube.object_factory(api, "coordination.k8s.io/v1", "Lease")
            client = self._local.client = _Client(api, kind, time.monotonic())
        try:
            yield client
        except BaseException:
            self._local.client = None
            client.api.session.close()
            raise


class KubernetesLeaseStore:
    """The writer lease in a Lease object that the operator has made."""

    def __init__(self, leases: KubernetesLeases, name: str):
        self._leases = leases
        self._name = name
        self._last: dict[str, Any] | None = None
        self._watch: LeaseWatch | None = None

    async def read(self) -> LeaseRecord | None:
        """Returns the record; NotAvailable when the API server or the object is not there."""
        body = await _in_thread(self._leases.get, self._name)
        if body is None:
            raise NotAvailable("there is no such Lease", field="lease", value=self._name, remedy="is the operator up?")
        self._last = body
        return parse_lease_record(body)

    async def write(self, wanted: LeaseWrite) -> LeaseRecord | None:
        """Puts the Lease as wanted, None when it had changed or has a higher term."""
        body = self._last
        if body is None or not wanted.may_replace(parse_lease_record(body)):
            return None
        stored = await _in_thread(self._leases.replace, lease_body(body, wanted, now=lease_time()))
        if stored is None:
            return None
        self._last = stored
        return parse_lease_record(stored)

    async def changed(self) -> None:
        """Returns when the API server tells of the Lease, which it does not when the node may not watch it."""
        if self._watch is None:
            self._watch = LeaseWatch(self._name, self._leases.watch)
        try:
            await self._watch.next()
        except asyncio.CancelledError:
            self._watch.stop()
            self._watch = None
            raise


class LeaseWatch:
    """Follows a Lease in a thread of its own, which ends by itself some time after it has been stopped."""

    def __init__(self, name: str, watch: Callable[[str], Iterator[None]]):
        self._name = name
        self._watch = watch
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._stopped = threading.Event()
        # A daemon: no shutdown waits for a read that may last as long as nothing happens.
        threading.Thread(target=self._run, name="lease-watch", daemon=True).start()

    async def next(self) -> None:
        """Returns when the watch has reported something since the last call."""
        await self._changed.wait()
        self._changed.clear()

    def stop(self) -> None:
        """Tells nothing more."""
        self._stopped.set()

    def _run(self) -> None:
        said = False
        while not self._stopped.is_set():
            heard = False
            try:
                for _ in self._watch(self._name):
                    heard = True
                    if not self._tell():
                        return
            except (*TROUBLE, AttributeError, RuntimeError, TypeError) as error:  # pykube takes any line for an object
                if not (heard or said or self._stopped.is_set()):
                    log.info("Lease %s cannot be watched, and is only read from time to time: %s", self._name, error)
                    said = True
            said = said and not heard
            self._stopped.wait(REQUEST_SECONDS)

    def _tell(self) -> bool:
        """False when the event loop that waits for it has ended."""
        if self._stopped.is_set():
            return False
        try:
            self._loop.call_soon_threadsafe(self._changed.set)
        except RuntimeError:
            return False  # the event loop has ended
        return True


async def post_event(leases: KubernetesLeases, lease: str, **event: Any) -> None:
    """Writes an Event of the World that owns a Lease; NotAvailable when that fails."""
    await _in_thread(functools.partial(leases.post_event, lease, **event))


def lease_body(body: dict[str, Any], wanted: LeaseWrite, *, now: str) -> dict[str, Any]:
    """Returns the Lease object that says what is wanted; ``now`` is for people to read."""
    metadata = {**body["metadata"], "resourceVersion": wanted.expected_version}
    metadata.pop("managedFields", None)
    return {**body, "metadata": metadata, "spec": lease_spec(body.get("spec") or {}, wanted, now=now)}


async def _in_thread(function: Any, *arguments: Any) -> Any:
    try:
        return await asyncio.to_thread(function, *arguments)
    except TROUBLE as error:
        raise NotAvailable(f"the Kubernetes API refused or did not answer: {error}") from error
