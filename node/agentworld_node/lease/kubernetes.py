"""A lease store backed by a Kubernetes ``coordination.k8s.io`` Lease object.

Writes are compare-and-swap on the object's ``resourceVersion``. The client library is pykube, because it is small. It
is synchronous, so its calls run in threads. A watch delivers each new version of the object, which saves reading it.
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
from urllib3.util.ssl_ import create_urllib3_context

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotAvailable
from agentworld_core.ordering.lease import LeaseRecord, LeaseWrite, lease_spec, parse_lease_record
from agentworld_util.ca_bundle import apply_trust_policy
from agentworld_util.clock import lease_time

REQUEST_TIMEOUT_SECONDS = 4.0
WATCH_TIMEOUT_SECONDS = 30.0
"""A watch that is idle for this long is restarted, because the API server may have gone away without closing it."""
CLIENT_LIFETIME_SECONDS = 300.0
"""An API client is replaced after this long: the kubelet rotates the pod's token, and pykube reads it only once."""
API_ERRORS = (pykube.exceptions.PyKubeError, requests.RequestException, OSError, KeyError, ValueError)
"""The exceptions that pykube raises if the API server refuses a request, is unreachable, or is not configured."""

log = logging.getLogger(__name__)


WatchFunction = Callable[[str], Iterator[dict[str, Any] | None]]


class _Lease(pykube.objects.NamespacedAPIObject):  # type: ignore[misc]
    """The Lease kind. ``pykube.object_factory`` would send a discovery request for each new client."""

    version = "coordination.k8s.io/v1"
    endpoint = "leases"
    kind = "Lease"


@dataclass(frozen=True)
class _Client:
    """A pykube client, and its creation time on the monotonic clock."""

    api: Any
    created_at: float


def create_api_client(config: pykube.KubeConfig, timeout: float) -> pykube.HTTPClient:
    """Create a client for the API server. No request is sent yet."""
    api = pykube.HTTPClient(config, timeout=timeout)
    # Ignore proxy settings in the pod's environment. They are meant for alert sinks and buckets outside the cluster.
    api.session.trust_env = False
    # urllib3 adds the CA and the client certificate of the configuration to this context.
    tls = apply_trust_policy(create_urllib3_context())
    # urllib3 then checks the host name itself. Otherwise insecure-skip-tls-verify would raise ValueError.
    tls.check_hostname = False
    api.session.get_adapter("https://").poolmanager.connection_pool_kw["ssl_context"] = tls
    return api


class KubernetesLeases:
    """A synchronous client for the Lease objects of one namespace, which uses the pod's service account."""

    def __init__(self, namespace: str, *, configure: Callable[[], pykube.KubeConfig] = pykube.KubeConfig.from_env):
        self._namespace = namespace
        self._configure = configure
        self._local = threading.local()

    def get(self, name: str) -> dict[str, Any] | None:
        """Return the Lease object with this name from the API server, or None if it does not exist."""
        with self._client() as client:
            lease = _Lease.objects(client.api, namespace=self._namespace).get_or_none(name=name)
            return None if lease is None else dict(lease.obj)

    def replace(self, body: dict[str, Any]) -> dict[str, Any] | None:
        """Replace a Lease object and return it as stored. Return None if its ``resourceVersion`` is outdated."""
        with self._client() as client:
            lease = _Lease(client.api, body)
            response = client.api.put(**lease.api_kwargs(json=body, timeout=REQUEST_TIMEOUT_SECONDS))
            if response.status_code == 409:
                return None
            client.api.raise_for_status(response)
            return dict(response.json())

    def post_event(self, lease: str, *, suffix: str, reason: str, message: str, warning: bool) -> None:
        """Create a Kubernetes Event, named ``<world>.<suffix>``, on the World that owns a Lease.

        If an Event of that name already exists, this counts as success. Raises NotAvailable if no World owns the Lease.
        """
        owners = ((self.get(lease) or {}).get("metadata") or {}).get("ownerReferences") or []
        owner = next((item for item in owners if item.get("kind") == "World"), None)
        if owner is None:
            raise NotAvailable(
                "the Lease is not owned by a World",
                field="lease",
                value=lease,
                remedy="check that the operator is running",
            )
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
            response = client.api.post(**event.api_kwargs(json=body, obj_list=True, timeout=REQUEST_TIMEOUT_SECONDS))
            if response.status_code != 409:
                client.api.raise_for_status(response)

    def watch(self, name: str) -> Iterator[dict[str, Any] | None]:
        """Watch a Lease, and yield its current state and each later one, until the API server ends the watch.

        A deletion or an error event yields None.

        Raises one of ``API_ERRORS`` if the watch is refused, or idle for longer than ``WATCH_TIMEOUT_SECONDS``.
        """
        api = self._connect(WATCH_TIMEOUT_SECONDS)
        with api.session:
            query = _Lease.objects(api, namespace=self._namespace).filter(field_selector={"metadata.name": name})
            for event in query.watch():
                yield dict(event.object.obj) if event.type in ("ADDED", "MODIFIED") else None

    def _connect(self, timeout: float) -> pykube.HTTPClient:
        return create_api_client(self._configure(), timeout)

    @contextmanager
    def _client(self) -> Iterator[_Client]:
        """Provide the calling thread's API client, because sessions are not thread-safe.

        A client is replaced when it gets old, and after any error.
        """
        client: _Client | None = getattr(self._local, "client", None)
        if client is None or time.monotonic() - client.created_at > CLIENT_LIFETIME_SECONDS:
            client = self._local.client = _Client(self._connect(REQUEST_TIMEOUT_SECONDS), time.monotonic())
        try:
            yield client
        except BaseException:
            self._local.client = None
            client.api.session.close()
            raise


class KubernetesLeaseStore:
    """A lease store backed by a Kubernetes Lease object, which the operator must have created."""

    def __init__(self, leases: KubernetesLeases, name: str):
        self._leases = leases
        self._name = name
        self._last_body: dict[str, Any] | None = None
        self._watch: LeaseWatch | None = None

    async def read(self) -> LeaseRecord | None:
        """Return the lease record. Raise NotAvailable if the API call fails or the Lease object does not exist."""
        body = await _in_thread(self._leases.get, self._name)
        if body is None:
            raise NotAvailable(
                "the Lease does not exist", field="lease", value=self._name, remedy="check that the operator is running"
            )
        self._last_body = body
        return parse_lease_record(body)

    async def write(self, update: LeaseWrite) -> LeaseRecord | None:
        """Update the Lease object by compare-and-swap against the last read, and return the stored record.

        Return None if the Lease has changed since then, or has a higher term.
        """
        body = self._last_body
        if body is None or not update.may_replace(parse_lease_record(body)):
            return None
        stored = await _in_thread(self._leases.replace, lease_body(body, update, now=lease_time()))
        if stored is None:
            return None
        self._last_body = stored
        return parse_lease_record(stored)

    async def changed(self) -> None:
        """Wait for a watch event on the Lease. If the node has no permission to watch it, this never returns."""
        if self._watch is None:
            self._watch = LeaseWatch(self._name, self._leases.watch)
        try:
            await self._watch.next()
        except asyncio.CancelledError:
            self._watch.stop()
            self._watch = None
            raise

    def watched(self) -> LeaseRecord | None:
        """Return the record of the last watch event, or None if the watch has ended or lags behind a request."""
        body = None if self._watch is None else self._watch.latest
        if body is None or self._last_body is None or not _is_at_least_as_new(body, self._last_body):
            return None
        self._last_body = body
        return parse_lease_record(body)


def _is_at_least_as_new(body: dict[str, Any], other: dict[str, Any]) -> bool:
    """Return whether a Lease object is known to be no older than another. Only numeric versions have an order."""
    version, other_version = (str(item["metadata"]["resourceVersion"]) for item in (body, other))
    if version.isdecimal() and other_version.isdecimal():
        return int(version) >= int(other_version)
    return version == other_version


class LeaseWatch:
    """Watches a Lease in a background thread, reconnecting after errors.

    ``latest`` is the object of the last event, or None while there is no watch or no object. After ``stop``, the thread
    exits on its own at the next event or timeout.
    """

    def __init__(self, name: str, watch: WatchFunction):
        self.latest: dict[str, Any] | None = None
        self._name = name
        self._watch = watch
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._stopped = threading.Event()
        # Use a daemon thread, so that shutdown does not wait for a read that blocks until the next change.
        threading.Thread(target=self._run, name="lease-watch", daemon=True).start()

    async def next(self) -> None:
        """Wait until the watch has reported an event since the last call."""
        await self._changed.wait()
        self._changed.clear()

    def stop(self) -> None:
        """Stop reporting watch events, and let the background thread exit."""
        self._stopped.set()

    def _run(self) -> None:
        error_logged = False
        while not self._stopped.is_set():
            received_event = False
            try:
                for body in self._watch(self._name):
                    self.latest = body
                    received_event = True
                    if not self._notify():
                        return
            # pykube parses any line of the response as an object, so garbage raises these too
            except (*API_ERRORS, AttributeError, RuntimeError, TypeError) as error:
                if not (received_event or error_logged or self._stopped.is_set()):
                    log.info("failed to watch Lease %s, falling back to polling: %s", self._name, error)
                    error_logged = True
            self.latest = None
            if received_event:
                error_logged = False  # the watch has worked, so log its next failure again
            self._stopped.wait(REQUEST_TIMEOUT_SECONDS)

    def _notify(self) -> bool:
        """Wake the waiting task from the watch thread. Return False if the watch is stopped or the loop is closed."""
        if self._stopped.is_set():
            return False
        try:
            self._loop.call_soon_threadsafe(self._changed.set)
        except RuntimeError:
            return False  # the event loop is closed
        return True


async def post_event(leases: KubernetesLeases, lease: str, **event: Any) -> None:
    """Create a Kubernetes Event on the World that owns a Lease, in a thread. Raise NotAvailable on failure."""
    await _in_thread(functools.partial(leases.post_event, lease, **event))


def lease_body(body: dict[str, Any], update: LeaseWrite, *, now: str) -> dict[str, Any]:
    """Return a copy of a Kubernetes Lease object with ``update`` applied, ready for a compare-and-swap.

    ``now`` is the timestamp to record in it. It is only informational, because nodes measure expiry on their own
    clocks.
    """
    metadata = {**body["metadata"], "resourceVersion": update.expected_version}
    metadata.pop("managedFields", None)
    return {**body, "metadata": metadata, "spec": lease_spec(body.get("spec") or {}, update, now=now)}


async def _in_thread(function: Any, *arguments: Any) -> Any:
    """Run a blocking Kubernetes call in a thread, and convert its API errors to NotAvailable."""
    try:
        return await asyncio.to_thread(function, *arguments)
    except requests.exceptions.SSLError as error:
        remedy = "check the names and the expiry of its certificate, and the CA in the ConfigMap kube-root-ca.crt"
        raise NotAvailable(f"the TLS connection to the Kubernetes API failed: {error}", remedy=remedy) from error
    except API_ERRORS as error:
        raise NotAvailable(f"the request to the Kubernetes API failed: {error}") from error
