"""Fixtures for a real Kubernetes API server, without nodes or controllers."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pykube
import pytest

from localcluster.kubernetes_tools import Toolset
from tests.chart.api_server import ApiServer, api_server
from tests.chart.toolsets import pytest_runtest_makereport, require, toolset_parameters  # noqa: F401 - a pytest hook

NAMESPACE = "default"
VERBS = ("get", "watch", "update")
"""The verbs that a node needs on its Leases."""
LEASES = f"/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases"


@dataclasses.dataclass(frozen=True)
class Kubernetes:
    """Administrator access to the API server, with helpers that create Leases and client credentials."""

    api: ApiServer
    certificate: Path

    def config(self, token: str = "") -> pykube.KubeConfig:
        """Return a kubeconfig for this token, or for the administrator if the token is empty."""
        return pykube.KubeConfig(self.api.kubeconfig(self.certificate, token=token, namespace=NAMESPACE))

    def make_lease(self, name: str, **spec: Any) -> None:
        """Create a Lease as the operator does, for a node to acquire."""
        body = {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": name, "labels": {"agentworld.dev/world": "aurora"}},
            "spec": spec,
        }
        answer = self.api.call("POST", LEASES, body)
        assert answer.code == 201, answer.message

    def lease(self, name: str) -> dict[str, Any]:
        answer = self.api.call("GET", f"{LEASES}/{name}")
        assert answer.code == 200, answer.message
        return answer.body

    def token_for(self, account: str, *, leases: list[str], verbs: Sequence[str] = VERBS) -> str:
        """Create a service account that may use only `verbs` on only these Leases, and return its token."""
        base = f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts"
        rbac = f"/apis/rbac.authorization.k8s.io/v1/namespaces/{NAMESPACE}"
        rules = [
            {
                "apiGroups": ["coordination.k8s.io"],
                "resources": ["leases"],
                "resourceNames": leases,
                "verbs": list(verbs),
            }
        ]
        subject = {"kind": "ServiceAccount", "name": account, "namespace": NAMESPACE}
        reference = {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": account}
        for path, body in (
            (base, {"metadata": {"name": account}}),
            (f"{rbac}/roles", {"metadata": {"name": account}, "rules": rules}),
            (f"{rbac}/rolebindings", {"metadata": {"name": account}, "subjects": [subject], "roleRef": reference}),
        ):
            answer = self.api.call("POST", path, body)
            assert answer.code == 201, answer.message
        answer = self.api.call("POST", f"{base}/{account}/token", {"spec": {"expirationSeconds": 600}})
        assert answer.code == 201, answer.message
        return str(answer.body["status"]["token"])


@pytest.fixture(scope="module", params=toolset_parameters())
def toolset(request: pytest.FixtureRequest) -> Toolset:
    """The Kubernetes version under test."""
    return request.param


@pytest.fixture(scope="module")
def kubernetes(toolset: Toolset, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    require(toolset, "kube-apiserver", "etcd")
    home = tmp_path_factory.mktemp("api-server")
    with api_server(toolset, home) as server:
        yield Kubernetes(server, home / "certificates" / "apiserver.crt")
