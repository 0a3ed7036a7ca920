"""Read a cluster's objects over one HTTPS connection.

Tests poll several times a second. Starting kubectl for each read would take half a core from the cluster.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any

import pykube
import requests

from agentworld_node.lease.kubernetes import create_api_client

REQUEST_TIMEOUT_SECONDS = 60
_DISCOVERY = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"


class CommandFailed(Exception):
    """A command such as kubectl, or a request to the API server, has failed. The message contains the reason."""


@dataclass(frozen=True)
class _Resource:
    api_version: str
    kind: str
    plural: str
    is_namespaced: bool

    def path(self, namespace: str) -> str:
        root = "/apis" if "/" in self.api_version else "/api"
        scope = f"/namespaces/{namespace}" if self.is_namespaced else ""
        return f"{root}/{self.api_version}{scope}/{self.plural}"

    def as_printed(self, item: dict[str, Any]) -> dict[str, Any]:
        """Return an object as ``kubectl get -o json`` prints it: with its kind, and without managed fields."""
        item["metadata"].pop("managedFields", None)
        return {"apiVersion": self.api_version, "kind": self.kind, **item}


class ApiReader:
    """A read-only client that accepts the same names for resources as kubectl. Its methods raise CommandFailed."""

    def __init__(self, kubeconfig: str):
        self._client = create_api_client(pykube.KubeConfig.from_file(kubeconfig), REQUEST_TIMEOUT_SECONDS)

    def close(self) -> None:
        self._client.session.close()

    def read(self, path: str, *, accept: str = "application/json", **query: str) -> Any:
        """Return the JSON document at a path."""
        try:
            response = self._client.session.get(
                self._client.url + path, params=query, headers={"Accept": accept}, timeout=REQUEST_TIMEOUT_SECONDS
            )
            if not response.ok:
                raise CommandFailed(f"GET {path}: {response.status_code} {response.text}")
            return response.json()
        except requests.RequestException as error:
            raise CommandFailed(f"GET {path}: {error}") from error

    def get(self, kind: str, namespace: str, name: str) -> dict[str, Any]:
        (resource,) = self._resources_named(kind)
        return resource.as_printed(self.read(f"{resource.path(namespace)}/{name}"))

    def find(self, kinds: str, namespace: str, selector: str = "") -> list[dict[str, Any]]:
        """Return the objects of the comma-separated ``kinds`` that match a label selector."""
        return [
            resource.as_printed(item)
            for kind in kinds.split(",")
            for resource in self._resources_named(kind)
            for item in self.read(resource.path(namespace), labelSelector=selector)["items"]
        ]

    def _resources_named(self, name: str) -> list[_Resource]:
        if name not in self._resources:
            del self._resources  # the CRD may have been created just now
            raise CommandFailed(f"the cluster has no resource named {name}")
        return self._resources[name]

    @cached_property
    def _resources(self) -> dict[str, list[_Resource]]:
        """The resources by plural, singular, short name and category. As in kubectl, the core group has precedence."""
        names: dict[str, list[_Resource]] = {}
        for group in [group for root in ("/api", "/apis") for group in self.read(root, accept=_DISCOVERY)["items"]]:
            preferred = group["versions"][0]
            api_version = f"{group['metadata'].get('name', '')}/{preferred['version']}".removeprefix("/")
            for row in preferred.get("resources", []):
                resource = _Resource(
                    api_version, row["responseKind"]["kind"], row["resource"], row["scope"] == "Namespaced"
                )
                for name in (row["resource"], row["singularResource"], *row.get("shortNames", [])):
                    names.setdefault(name, [resource])
                for category in row.get("categories", []):
                    names.setdefault(category, []).append(resource)
        return names
