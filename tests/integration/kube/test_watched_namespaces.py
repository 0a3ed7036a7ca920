"""The operator with `watchNamespaces` and the chart's Roles, while one of its namespaces is missing or forbidden."""

from __future__ import annotations

import json
import re
import sys
import urllib.request
from pathlib import Path

import pytest

from agentworld_node.supervisor.ports import free_port
from localcluster.kubernetes_tools import Toolset
from tests.chart.api_server import running
from tests.chart.helm import CHART, Helm
from tests.chart.toolsets import find_toolsets, require
from tests.integration.kube.conftest import Kubernetes
from tests.integration.kube.test_reconcile import RELEASE, Namespace, create_pod_environment
from tests.waiting import wait_until

ACCOUNT = f"system:serviceaccount:{RELEASE}:{RELEASE}"
UNAVAILABLE = 'agentworld_operator_namespace_unavailable{watched_namespace="alpha"} 1'


@pytest.fixture(scope="module")
def toolset() -> Toolset:
    """One Kubernetes version is enough, because the behavior under test is the operator's."""
    return find_toolsets()[0]


def fetch(port: int, path: str) -> str:
    """Return a page of the operator. Raise OSError unless its status is 200."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{port}{path}", timeout=60) as response:
        return response.read().decode()


def create_world(namespace: Namespace, name: str) -> None:
    body = {"apiVersion": "agentworld.dev/v1alpha1", "kind": "World", "metadata": {"name": name}}
    namespace.request("POST", "World", body={**body, "spec": {"validators": {"replicas": 1}}})


def wait_for_access(namespace: Namespace, status: int) -> None:
    path = f"/api/v1/namespaces/{namespace.name}/pods"
    wait_until(lambda: namespace.api.call("GET", path, user=ACCOUNT).code == status, f"status {status} for {path}")


@pytest.mark.slow
def test_a_forbidden_namespace_does_not_affect_the_others_and_is_served_when_it_returns(
    toolset: Toolset, kubernetes: Kubernetes, tmp_path: Path
) -> None:
    alpha, grow = Namespace(kubernetes.api, "alpha"), Namespace(kubernetes.api, "grow")
    for namespace in (alpha, grow):
        assert kubernetes.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": namespace.name}}).code == 201
    kubeconfig = tmp_path / "admin.json"
    kubeconfig.write_text(json.dumps(kubernetes.api.kubeconfig(kubernetes.certificate)))
    options = ("-n", RELEASE, "--create-namespace", "--set", "watchNamespaces={alpha,grow}")
    helm = Helm(require(toolset, "helm").path("helm"))
    result = helm.run("install", RELEASE, str(CHART), *options, kubeconfig=kubeconfig)
    assert result.returncode == 0, result.stderr
    worlds = "/apis/agentworld.dev/v1alpha1/namespaces/grow/worlds"
    wait_until(lambda: kubernetes.api.call("GET", worlds, user=ACCOUNT).code == 200, "Worlds are served")

    # Deleting a namespace deletes its RoleBinding, so the operator gets the same 403 in both cases.
    binding = {**alpha.request("GET", "RoleBinding", RELEASE), "metadata": {"name": RELEASE}}
    alpha.request("DELETE", "RoleBinding", RELEASE)
    wait_for_access(alpha, 403)
    port, log = free_port(), tmp_path / "operator.log"
    environment = {**create_pod_environment(kubernetes, tmp_path), "HTTP_PORT": str(port)}
    with running([sys.executable, "-m", "agentworld_operator"], log, environment):
        create_world(grow, "pond")
        wait_until(lambda: "pond-0" in grow.objects("Pod"), "the World in the other namespace has a pod")
        wait_until(lambda: UNAVAILABLE in fetch(port, "/metrics"), "the namespace is reported")
        assert (fetch(port, "/livez"), fetch(port, "/readyz")) == ("ok\n", "ok\n")

        alpha.request("POST", "RoleBinding", body=binding)
        create_world(alpha, "lake")
        wait_until(lambda: "lake-0" in alpha.objects("Pod"), "the namespace that returned is served")
        wait_until(lambda: UNAVAILABLE not in fetch(port, "/metrics"), "the namespace is no longer reported")

        alpha.request("DELETE", "RoleBinding", RELEASE)
        wait_for_access(alpha, 403)
        alpha.request("DELETE", "Pod", "lake-0")
        grow.request("DELETE", "Pod", "pond-0")
        wait_until(lambda: "pond-0" in grow.objects("Pod"), "the deleted pod is recreated")
        assert (fetch(port, "/livez"), fetch(port, "/readyz")) == ("ok\n", "ok\n")
    assert re.search(r"\blist .*namespace alpha", log.read_text())
