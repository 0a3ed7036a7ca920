"""The operator's Kubernetes API client, and the resource kinds that it uses.

No other module imports ``kubernetes``.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import aiohttp
from kubernetes.aio import client, config
from kubernetes.aio.client.exceptions import ApiException

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.resources import API_VERSION
from agentworld_operator.errors import AlreadyExists, Conflict, KubernetesError
from agentworld_operator.fence import fence_requests
from agentworld_operator.resources.objects import MANAGER, Object, name_of

_APPLY = "application/apply-patch+yaml"
_MERGE = "application/merge-patch+json"
_JSON = "application/json"
_PAGE_SIZE = 500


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


@dataclass(frozen=True, kw_only=True)
class KubernetesApi:
    """An asynchronous client for one Kubernetes API server, which passes objects as plain dicts.

    A failed request raises KubernetesError, or its subclass AlreadyExists or Conflict. ``requests`` counts the requests
    by HTTP method, which shows that an idle operator writes nothing.
    """

    connection: client.ApiClient
    timeout_seconds: float = 20
    requests: Counter[str] = dataclasses.field(default_factory=Counter)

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
        query = [("limit", str(_PAGE_SIZE))]
        if labels:
            query.append(("labelSelector", ",".join(f"{key}={value}" for key, value in sorted(labels.items()))))
        items: list[Object] = []
        token = ""
        while True:
            page = await self._request(
                "GET", KINDS[kind].path(namespace), query=query + ([("continue", token)] if token else [])
            )
            # The API server omits apiVersion and kind from the items of a list.
            type_meta = {"apiVersion": KINDS[kind].api_version, "kind": kind}
            items += [{**type_meta, **item} for item in page.get("items") or []]
            token = page.get("metadata", {}).get("continue", "")
            if not token:
                return items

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

    async def patch_status(self, kind: str, namespace: str, name: str, patch: Mapping[str, Any]) -> Object:
        """Apply a JSON merge patch to an object's status subresource, and return the updated object."""
        query = [("fieldManager", MANAGER)]
        path = KINDS[kind].path(namespace, name, "status")
        return await self._request("PATCH", path, body={"status": dict(patch)}, query=query, content_type=_MERGE)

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
        parsed = json.loads(await self._send(method, path, **options))
        return parsed if isinstance(parsed, dict) else {}

    async def _send(
        self,
        method: str,
        path: str,
        *,
        body: dict[str, Any] | None = None,
        query: list[tuple[str, str]] | None = None,
        content_type: str = _JSON,
        accept: str = _JSON,
    ) -> bytes:
        """Send one request and return the response body. Raise KubernetesError on any failure or timeout."""
        self.requests[method] += 1
        headers = {"Accept": accept, "Content-Type": content_type}
        try:
            request = await self.connection.param_serialize(
                method, path, query_params=query or [], header_params=headers, body=body, auth_settings=["BearerToken"]
            )
            # The client's own timeout covers only one attempt, and it retries whenever a response asks it to. The outer
            # timeout limits the total time.
            async with asyncio.timeout(self.timeout_seconds):
                response = await self.connection.call_api(
                    *request, _request_timeout=aiohttp.ClientTimeout(total=self.timeout_seconds)
                )
                data = await response.read()
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise KubernetesError(f"{method} {path}: no response from the API server ({error})", status=0) from error
        except ApiException as error:
            raise _error_from_response(method, path, error.status or 0, str(error.body or error.reason)) from error
        if not 200 <= response.status <= 299:
            raise _error_from_response(method, path, response.status, data.decode(errors="replace"))
        return bytes(data)


def _error_from_response(method: str, path: str, status: int, body: str) -> KubernetesError:
    """Build the exception for a failed request from the response's status code and the API server's message."""
    reason, message = "", body
    # A proxy may respond with something other than a Status object. The response body is then the message.
    with contextlib.suppress(ValueError):
        parsed = json.loads(body)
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


async def connect() -> KubernetesApi:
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


def create_api(settings: client.Configuration) -> KubernetesApi:
    """Create an API client whose writes are blocked after a loss of leadership. No request is sent yet."""
    # If a read is answered with Retry-After, wait as requested and retry. Otherwise the reconcile would fail and start
    # again immediately.
    settings.client_go_retries = True
    settings.trace_configs = [fence_requests()]
    # Ignore proxy variables in the pod's environment. They are meant for buckets outside the cluster.
    settings.client_session_kwargs = {"trust_env": False}
    return KubernetesApi(connection=client.ApiClient(settings))


def in_cluster() -> bool:
    """Return whether the operator runs in a pod that has a ServiceAccount token."""
    return TOKEN_PATH.exists() and "KUBERNETES_SERVICE_HOST" in os.environ


def server_address() -> str:
    """Return the API server's URL from the pod's environment. It contains an IP address, so it needs no DNS."""
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
