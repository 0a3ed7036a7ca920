"""Client of the Kubernetes API server, and the kinds of objects that the operator uses.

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
    """A kind's API version, and the plural under which it is served."""

    api_version: str
    plural: str

    def path(self, namespace: str | None, name: str = "", subresource: str = "") -> str:
        """Returns the path of an object, of a list in a namespace, or of a list in all namespaces."""
        root = "/api/v1" if self.api_version == "v1" else f"/apis/{self.api_version}"
        middle = f"/namespaces/{namespace}" if namespace else ""
        return "/".join(part for part in (f"{root}{middle}/{self.plural}", name, subresource) if part)


KINDS = {
    "World": Kind(API_VERSION, "worlds"),
    "Validator": Kind(API_VERSION, "validators"),
    "MembershipKey": Kind(API_VERSION, "membershipkeys"),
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
    "Role": Kind("rbac.authorization.k8s.io/v1", "roles"),
    "RoleBinding": Kind("rbac.authorization.k8s.io/v1", "rolebindings"),
    "Lease": Kind("coordination.k8s.io/v1", "leases"),
}
OWN_KINDS = ("World", "Validator", "MembershipKey")
CHILD_KINDS = tuple(kind for kind in KINDS if kind not in (*OWN_KINDS, "Event"))
"""Kinds of which objects are made for a world."""


@dataclass(frozen=True, kw_only=True)
class KubernetesApi:
    """Connection to one API server; every method raises KubernetesError, AlreadyExists or Conflict.

    ``requests`` counts by verb, so that idle time can be shown to write nothing.
    """

    connection: client.ApiClient
    timeout_seconds: float = 20
    requests: Counter[str] = dataclasses.field(default_factory=Counter)

    async def close(self) -> None:
        """Closes the connections."""
        await self.connection.close()

    async def get(self, kind: str, namespace: str, name: str) -> Object | None:
        """Returns an object as it is now, None when there is none."""
        try:
            return await self._request("GET", KINDS[kind].path(namespace, name))
        except KubernetesError as error:
            if error.status == 404:
                return None
            raise

    async def find(self, kind: str, namespace: str | None, *, labels: Mapping[str, str] | None = None) -> list[Object]:
        """Returns the objects of a namespace, or of all, that carry the labels."""
        query = [("limit", str(_PAGE_SIZE))]
        if labels:
            query.append(("labelSelector", ",".join(f"{key}={value}" for key, value in sorted(labels.items()))))
        items: list[Object] = []
        token = ""
        while True:
            page = await self._request(
                "GET", KINDS[kind].path(namespace), query=query + ([("continue", token)] if token else [])
            )
            # A list leaves out what all its items share.
            shared = {"apiVersion": KINDS[kind].api_version, "kind": kind}
            items += [{**shared, **item} for item in page.get("items") or []]
            token = page.get("metadata", {}).get("continue", "")
            if not token:
                return items

    async def create(self, obj: Object) -> Object:
        """Stores a new object; raises AlreadyExists when the name is taken."""
        path = KINDS[obj["kind"]].path(obj["metadata"]["namespace"])
        return await self._request("POST", path, body=obj, query=[("fieldManager", MANAGER)])

    async def apply(self, obj: Object) -> Object:
        """Makes our fields of an object as given (server-side apply), and returns the whole object."""
        path = KINDS[obj["kind"]].path(obj["metadata"]["namespace"], name_of(obj))
        query = [("fieldManager", MANAGER), ("force", "true")]
        return await self._request("PATCH", path, body=obj, query=query, content_type=_APPLY)

    async def patch(self, kind: str, namespace: str, name: str, patch: Mapping[str, Any]) -> Object:
        """Merges a patch into an object."""
        query = [("fieldManager", MANAGER)]
        path = KINDS[kind].path(namespace, name)
        return await self._request("PATCH", path, body=dict(patch), query=query, content_type=_MERGE)

    async def patch_status(self, kind: str, namespace: str, name: str, patch: Mapping[str, Any]) -> Object:
        """Merges a patch into the status of an object."""
        query = [("fieldManager", MANAGER)]
        path = KINDS[kind].path(namespace, name, "status")
        return await self._request("PATCH", path, body={"status": dict(patch)}, query=query, content_type=_MERGE)

    async def delete(self, kind: str, namespace: str, name: str, *, uid: str) -> None:
        """Deletes that very object; one that is gone or has been replaced is left alone."""
        body = {"preconditions": {"uid": uid}, "propagationPolicy": "Background"}
        try:
            await self._request("DELETE", KINDS[kind].path(namespace, name), body=body)
        except Conflict:
            return
        except KubernetesError as error:
            if error.status != 404:
                raise

    async def _request(
        self,
        method: str,
        path: str,
        *,
        body: dict[str, Any] | None = None,
        query: list[tuple[str, str]] | None = None,
        content_type: str = _JSON,
    ) -> Object:
        self.requests[method] += 1
        headers = {"Accept": _JSON, "Content-Type": content_type}
        try:
            request = await self.connection.param_serialize(
                method, path, query_params=query or [], header_params=headers, body=body, auth_settings=["BearerToken"]
            )
            # The client's own timeout is that of one try, and it tries again as often as an answer asks for that.
            async with asyncio.timeout(self.timeout_seconds):
                response = await self.connection.call_api(
                    *request, _request_timeout=aiohttp.ClientTimeout(total=self.timeout_seconds)
                )
                data = await response.read()
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise KubernetesError(f"{method} {path}: no answer ({error})", status=0) from error
        except ApiException as error:
            raise _error_from_response(method, path, error.status or 0, str(error.body or error.reason)) from error
        if not 200 <= response.status <= 299:
            raise _error_from_response(method, path, response.status, data.decode(errors="replace"))
        parsed = json.loads(data)
        return parsed if isinstance(parsed, dict) else {}


def _error_from_response(method: str, path: str, status: int, body: str) -> KubernetesError:
    """Returns the typed error of a failed request, in the API server's own words."""
    reason, message = "", body
    # A proxy in between may answer with something else than a Status object; its text is then the message.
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


# Connection settings: in-cluster credentials, else a kubeconfig.

TOKEN_PATH = Path("/var/run/secrets/kubernetes.io/serviceaccount/token")


async def connect() -> KubernetesApi:
    """Returns a client of the API server; raises KubernetesError when there are no credentials."""
    settings = client.Configuration()
    try:
        if in_cluster():
            config.load_incluster_config(client_configuration=settings)
        else:
            await config.load_kube_config(client_configuration=settings)
    except (config.ConfigException, OSError) as error:
        raise KubernetesError(
            f"no credentials for an API server: {error}; run in a pod, or set KUBECONFIG", status=0
        ) from error
    return create_api(settings)


def create_api(settings: client.Configuration) -> KubernetesApi:
    """Returns the client of an API server that has yet to be asked; its writes are fenced."""
    # A read that is answered with Retry-After waits as the answer says, instead of ending a pass that begins again at
    # once.
    settings.client_go_retries = True
    settings.trace_configs = [fence_requests()]
    # The proxy that the pod may have in its environment is for buckets outside of the cluster.
    settings.client_session_kwargs = {"trust_env": False}
    return KubernetesApi(connection=client.ApiClient(settings))


def in_cluster() -> bool:
    """True when we run in a pod with a ServiceAccount token."""
    return TOKEN_PATH.exists() and "KUBERNETES_SERVICE_HOST" in os.environ


def server_address() -> str:
    """Returns the URL of the API server as a pod has it, which needs no name to be resolved."""
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
