"""The operator's Kubernetes API client, and the resource kinds that it uses.

No other module imports ``kubernetes``.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple, Protocol
from urllib.parse import urlsplit

import aiohttp
from kubernetes.aio import client, config
from kubernetes.aio.client.exceptions import ApiException

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.resources import API_VERSION
from agentworld_operator.decoding import decode_json
from agentworld_operator.errors import AlreadyExists, Conflict, KubernetesError, TlsFailed
from agentworld_operator.fence import fence_requests
from agentworld_operator.resources.objects import MANAGER, Object, name_of
from agentworld_util.ca_bundle import apply_trust_policy

_APPLY = "application/apply-patch+yaml"
_MERGE = "application/merge-patch+json"
_JSON = "application/json"
_METADATA = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"
_METADATA_LIST = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"

PAGE_SIZE = 200
"""The number of objects in one response. Parsing a page blocks the event loop, and its objects take about 10 MB."""

WATCH_SILENCE_SECONDS = 150
"""A watch that delivers nothing for this long is ended. The API server sends a bookmark about once a minute."""


@dataclass(frozen=True)
class Kind:
    """A Kubernetes resource kind: its API version, and the plural name that is used in URL paths."""

    api_version: str
    plural: str

    def path(self, namespace: str | None, name: str = "", subresource: str = "") -> str:
        """Return the URL path of an object, or of a collection if ``name`` is empty.

        A ``namespace`` of None addresses the collection across all namespaces.
        """
        root = "/api/v1" if self.api_version == "v1" else f"/apis/{self.api_version}"
        namespace_part = f"/namespaces/{namespace}" if namespace else ""
        return "/".join(part for part in (f"{root}{namespace_part}/{self.plural}", name, subresource) if part)


KINDS = {
    "World": Kind(API_VERSION, "worlds"),
    "Validator": Kind(API_VERSION, "validators"),
    "MembershipKey": Kind(API_VERSION, "membershipkeys"),
    "WorldModule": Kind(API_VERSION, "worldmodules"),
    "AgentKey": Kind(API_VERSION, "agentkeys"),
    "Event": Kind("v1", "events"),
    "Pod": Kind("v1", "pods"),
    "PersistentVolumeClaim": Kind("v1", "persistentvolumeclaims"),
    "Service": Kind("v1", "services"),
    "ConfigMap": Kind("v1", "configmaps"),
    "Secret": Kind("v1", "secrets"),
    "ServiceAccount": Kind("v1", "serviceaccounts"),
    "Deployment": Kind("apps/v1", "deployments"),
    "PodDisruptionBudget": Kind("policy/v1", "poddisruptionbudgets"),
    "NetworkPolicy": Kind("networking.k8s.io/v1", "networkpolicies"),
    "Ingress": Kind("networking.k8s.io/v1", "ingresses"),
    "HTTPRoute": Kind("gateway.networking.k8s.io/v1", "httproutes"),
    "Role": Kind("rbac.authorization.k8s.io/v1", "roles"),
    "RoleBinding": Kind("rbac.authorization.k8s.io/v1", "rolebindings"),
    "Lease": Kind("coordination.k8s.io/v1", "leases"),
}
# The custom resources without which no World can be reconciled.
REQUIRED_KINDS = ("World", "Validator", "MembershipKey")
# The custom resources that are applied through proposals. They were added later, so their CRDs may be missing.
PROPOSAL_KINDS = ("WorldModule", "AgentKey")
# The custom resources that this project defines.
OWN_KINDS = (*REQUIRED_KINDS, *PROPOSAL_KINDS)
CHILD_KINDS = tuple(kind for kind in KINDS if kind not in (*OWN_KINDS, "Event"))
"""The kinds of objects that the operator creates for a World."""
OPTIONAL_KINDS = ("Ingress", "HTTPRoute")
"""The child kinds that a cluster may lack, or that the operator may have no permission for."""


@dataclass(frozen=True)
class Query:
    """The objects of one kind in a namespace (None for all namespaces) that match a label and a field selector."""

    kind: str
    namespace: str | None
    labels: str = ""
    fields: str = ""
    metadata_only: bool = False
    """Whether the API server sends only the metadata, and not the data of a Secret, for example."""

    def __str__(self) -> str:
        return f"{KINDS[self.kind].plural} in {describe_scope(self.namespace)}"

    def parameters(self, **others: object) -> list[tuple[str, str]]:
        """Return the URL parameters for the selectors and for ``others``, without the empty ones."""
        values = {"labelSelector": self.labels, "fieldSelector": self.fields, **others}
        return [(name, str(value)) for name, value in values.items() if value]


def describe_scope(namespace: str | None) -> str:
    """Return a watched namespace, or the whole cluster for None, as messages name it."""
    return f"namespace {namespace}" if namespace else "all namespaces"


class Page(NamedTuple):
    """A part of a list, and the resourceVersion from which a watch continues that list."""

    items: list[Object]
    version: str


class KubernetesApi(Protocol):
    """The requests of a reconcile. ``ApiClient`` sends them, and ``cache.view`` answers some itself."""

    async def get(self, kind: str, namespace: str, name: str) -> Object | None:
        """Return an object, or None if it does not exist."""
        ...

    async def find(self, kind: str, namespace: str, *, labels: Mapping[str, str] | None = None) -> list[Object]:
        """Return the objects of a kind that have the given labels."""
        ...

    async def create(self, obj: Object) -> Object:
        """Create an object and return it as stored. Raise AlreadyExists if its name is taken."""
        ...

    async def apply(self, obj: Object) -> Object:
        """Create or update an object with a forced server-side apply, and return the complete stored object."""
        ...

    async def patch(self, kind: str, namespace: str, name: str, patch: Mapping[str, Any]) -> Object:
        """Apply a JSON merge patch to an object, and return the updated object."""
        ...

    async def patch_status(self, kind: str, namespace: str, name: str, patch: Mapping[str, Any]) -> Object:
        """Apply a JSON merge patch to an object's status subresource, and return the updated object."""
        ...

    async def delete(self, kind: str, namespace: str, name: str, *, uid: str) -> None:
        """Delete the object with this name and UID. Do nothing if it is already gone or has been replaced."""
        ...

    async def read_log(self, namespace: str, pod: str, *, container: str, limit: int) -> bytes:
        """Return the first ``limit`` bytes of a container's log."""
        ...

    async def read_path(self, path: str) -> bytes:
        """Return the content at a path that is not a resource, whatever its media type."""
        ...


@dataclass(frozen=True, kw_only=True)
class ApiClient:
    """An asynchronous client for one Kubernetes API server, which passes objects as plain dicts.

    A failed request raises KubernetesError, or its subclass AlreadyExists or Conflict. ``requests`` counts the requests
    by HTTP method, which shows that an idle operator writes nothing.
    """

    connection: client.ApiClient
    timeout_seconds: float = 20
    requests: Counter[str] = dataclasses.field(default_factory=Counter)

    @property
    def server(self) -> str:
        """The host and the port of the API server, as messages name them."""
        url = urlsplit(self.connection.configuration.host)
        address = url.netloc.rpartition("@")[2]
        return address if url.port else f"{address}:{80 if url.scheme == 'http' else 443}"

    async def close(self) -> None:
        """Close the connections to the API server."""
        await self.connection.close()

    async def get(self, kind: str, namespace: str, name: str) -> Object | None:
        """Fetch an object from the API server, or return None if it does not exist."""
        try:
            return await self._request("GET", KINDS[kind].path(namespace, name))
        except KubernetesError as error:
            if error.status == 404:
                return None
            raise

    async def find(self, kind: str, namespace: str | None, *, labels: Mapping[str, str] | None = None) -> list[Object]:
        """List all objects of a kind that have the given labels, in one namespace or, with None, in all namespaces."""
        selector = ",".join(f"{key}={value}" for key, value in sorted((labels or {}).items()))
        return [item async for page in self.pages(Query(kind, namespace, selector)) for item in page.items]

    async def pages(self, query: Query) -> AsyncIterator[Page]:
        """List objects one page at a time, so that the caller need not hold all of them in memory."""
        kind, token = KINDS[query.kind], ""
        # The API server omits apiVersion and kind from the items of a list.
        type_meta = {"apiVersion": kind.api_version, "kind": query.kind}
        while True:
            parameters = query.parameters(limit=PAGE_SIZE, **{"continue": token})
            page = await self._request("GET", kind.path(query.namespace), query=parameters)
            metadata = page.get("metadata") or {}
            yield Page([{**type_meta, **item} for item in page.get("items") or []], metadata.get("resourceVersion", ""))
            token = metadata.get("continue", "")
            if not token:
                return

    async def current_version(self, query: Query) -> str:
        """Return the resourceVersion from which a watch delivers all future changes, without listing the objects."""
        path = KINDS[query.kind].path(query.namespace)
        page = await self._request("GET", path, query=query.parameters(limit=1), accept=_METADATA_LIST)
        return str(page["metadata"]["resourceVersion"])

    async def watch(self, query: Query, version: str, *, seconds: int) -> AsyncIterator[tuple[str, Object]]:
        """Yield the type and the object of each event after ``version``, for up to ``seconds``.

        Raise KubernetesError if the watch fails. Its status is 410 if the API server has discarded these events.
        """
        path = KINDS[query.kind].path(query.namespace)
        parameters = query.parameters(
            watch="true", allowWatchBookmarks="true", resourceVersion=version, timeoutSeconds=seconds
        )
        accept = _METADATA if query.metadata_only else _JSON
        timeout = aiohttp.ClientTimeout(total=None, sock_read=WATCH_SILENCE_SECONDS)
        with _translate_errors("GET", path, server=self.server):
            async with asyncio.timeout(self.timeout_seconds):
                response = await self._open("GET", path, timeout, query=parameters, accept=accept)
            async with response:
                async for line in read_lines(response.content):
                    event = decode_json(line)
                    if event["type"] == "ERROR":
                        raise _error_from_response("GET", path, event["object"]["code"], json.dumps(event["object"]))
                    yield event["type"], event["object"]

    async def create(self, obj: Object) -> Object:
        """Create an object and return it as stored. Raise AlreadyExists if its name is taken."""
        path = KINDS[obj["kind"]].path(obj["metadata"]["namespace"])
        return await self._request("POST", path, body=obj, query=[("fieldManager", MANAGER)])

    async def apply(self, obj: Object) -> Object:
        """Create or update an object with a forced server-side apply, and return the complete stored object."""
        path = KINDS[obj["kind"]].path(obj["metadata"]["namespace"], name_of(obj))
        query = [("fieldManager", MANAGER), ("force", "true")]
        return await self._request("PATCH", path, body=obj, query=query, content_type=_APPLY)

    async def patch(self, kind: str, namespace: str, name: str, patch: Mapping[str, Any]) -> Object:
        """Apply a JSON merge patch to an object, and return the updated object."""
        query = [("fieldManager", MANAGER)]
        path = KINDS[kind].path(namespace, name)
        return await self._request("PATCH", path, body=dict(patch), query=query, content_type=_MERGE)

    async def patch_status(
        self, kind: str, namespace: str, name: str, patch: Mapping[str, Any], version: str = ""
    ) -> Object:
        """Apply a JSON merge patch to an object's status subresource, and return the updated object.

        Raise Conflict if ``version`` is given and is not the object's resourceVersion.
        """
        body: Object = {"status": dict(patch)}
        if version:
            body["metadata"] = {"resourceVersion": version}
        path = KINDS[kind].path(namespace, name, "status")
        return await self._request("PATCH", path, body=body, query=[("fieldManager", MANAGER)], content_type=_MERGE)

    async def delete(self, kind: str, namespace: str, name: str, *, uid: str) -> None:
        """Delete the object with this name and UID. Do nothing if it is already gone or has been replaced."""
        body = {"preconditions": {"uid": uid}, "propagationPolicy": "Background"}
        try:
            await self._request("DELETE", KINDS[kind].path(namespace, name), body=body)
        except Conflict:
            return
        except KubernetesError as error:
            if error.status != 404:
                raise

    async def read_log(self, namespace: str, pod: str, *, container: str, limit: int) -> bytes:
        """Return the first ``limit`` bytes of a container's log."""
        query = [("container", container), ("limitBytes", str(limit))]
        return await self._send("GET", KINDS["Pod"].path(namespace, pod, "log"), query=query)

    async def read_path(self, path: str) -> bytes:
        """Return the content at a path that is not a resource, whatever its media type."""
        return await self._send("GET", path, accept="*/*")

    async def _request(self, method: str, path: str, **options: Any) -> Object:
        """Send one request with the options of ``_send``, and return the parsed JSON response."""
        parsed = decode_json(await self._send(method, path, **options))
        return parsed if isinstance(parsed, dict) else {}

    async def _send(self, method: str, path: str, **options: Any) -> bytes:
        """Send one request with the options of ``_open``, and return the response body."""
        with _translate_errors(method, path, server=self.server):
            # The client's own timeout covers only one attempt, and it retries whenever a response asks it to. The outer
            # timeout limits the total time.
            async with asyncio.timeout(self.timeout_seconds):
                response = await self._open(method, path, aiohttp.ClientTimeout(total=self.timeout_seconds), **options)
                return await response.read()

    async def _open(
        self,
        method: str,
        path: str,
        limits: aiohttp.ClientTimeout,
        *,
        body: dict[str, Any] | None = None,
        query: list[tuple[str, str]] | None = None,
        content_type: str = _JSON,
        accept: str = _JSON,
    ) -> aiohttp.ClientResponse:
        """Send one request, and return the response before its body is read. Raise KubernetesError unless it is 2xx."""
        self.requests[method] += 1
        headers = {"Accept": accept, "Content-Type": content_type}
        request = await self.connection.param_serialize(
            method, path, query_params=query or [], header_params=headers, body=body, auth_settings=["BearerToken"]
        )
        response: aiohttp.ClientResponse = (await self.connection.call_api(*request, _request_timeout=limits)).response
        if not 200 <= response.status <= 299:
            raise _error_from_response(method, path, response.status, (await response.read()).decode(errors="replace"))
        return response


@contextlib.contextmanager
def _translate_errors(method: str, path: str, *, server: str) -> Iterator[None]:
    """Raise KubernetesError for any failure or timeout of a request."""
    try:
        yield
    except (aiohttp.ClientError, TimeoutError, OSError) as error:
        # With TLS 1.3, the refusal of a client certificate arrives after the handshake, as the cause of another error.
        if isinstance(error, ssl.SSLError) or isinstance(error.__cause__, ssl.SSLError):
            message = f"{method} {path}: the TLS connection to the API server at {server} failed"
            raise TlsFailed(f"{message} ({error.__cause__ or error})", status=0) from error
        message = f"{method} {path}: no response from the API server at {server} ({str(error) or 'timed out'})"
        raise KubernetesError(message, status=0) from error
    except ApiException as error:
        raise _error_from_response(method, path, error.status or 0, str(error.body or error.reason)) from error


async def read_lines(stream: aiohttp.StreamReader) -> AsyncIterator[bytes]:
    """Yield the complete lines of a response, however long they are, until it ends or falls silent."""
    rest = b""
    with contextlib.suppress(aiohttp.SocketTimeoutError):
        async for chunk in stream.iter_any():
            *lines, rest = (rest + chunk).split(b"\n")
            for line in filter(None, lines):
                yield line


def _error_from_response(method: str, path: str, status: int, body: str) -> KubernetesError:
    """Build the exception for a failed request from the response's status code and the API server's message."""
    reason, message = "", body
    # A proxy may respond with something other than a Status object. The response body is then the message.
    with contextlib.suppress(ValueError):
        parsed = decode_json(body)
        if isinstance(parsed, dict):
            reason, message = str(parsed.get("reason", "")), str(parsed.get("message", body))
    message = f"{method} {path}: {message[:1000]}"
    if reason == "AlreadyExists":
        return AlreadyExists(message, status=status)
    if status == 409:
        return Conflict(message, status=status)
    return KubernetesError(message, status=status)


# Connection setup, with in-cluster credentials if available and a kubeconfig otherwise.

TOKEN_PATH = Path("/var/run/secrets/kubernetes.io/serviceaccount/token")


async def connect() -> ApiClient:
    """Create an API client from the pod's ServiceAccount or a kubeconfig. Raise KubernetesError if neither works."""
    settings = client.Configuration()
    try:
        if in_cluster():
            config.load_incluster_config(client_configuration=settings)
        else:
            await config.load_kube_config(client_configuration=settings)
    except (config.ConfigException, OSError) as error:
        raise KubernetesError(
            f"failed to load Kubernetes credentials: {error}; run the operator in a pod, or set KUBECONFIG", status=0
        ) from error
    return create_api(settings)


def create_api(settings: client.Configuration) -> ApiClient:
    """Create an API client whose writes are blocked after a loss of leadership. No request is sent yet."""
    # If a read is answered with Retry-After, wait as requested and retry. Otherwise the reconcile would fail and start
    # again immediately.
    settings.client_go_retries = True
    settings.trace_configs = [fence_requests()]
    # Ignore proxy variables in the pod's environment. They are meant for buckets outside the cluster.
    settings.client_session_kwargs = {"trust_env": False}
    # Each watch keeps a connection. With a limit, the watches would leave none for the renewal of a Lease.
    settings.connection_pool_maxsize = 0
    connection = client.ApiClient(settings)
    apply_trust_policy(connection.rest_client.ssl_context)
    return ApiClient(connection=connection)


def in_cluster() -> bool:
    """Return whether the operator runs in a pod that has a ServiceAccount token."""
    return TOKEN_PATH.exists() and "KUBERNETES_SERVICE_HOST" in os.environ


def server_address() -> str:
    """Return the API server's URL from the pod's environment. It contains an IP address, so it needs no DNS."""
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
