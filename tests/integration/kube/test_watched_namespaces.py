"""The operator with `watchNamespaces` and the chart's Roles, while a namespace is forbidden or has bad objects."""

import contextlib
import http.client
import json
import re
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agentworld_operator.kube import KINDS, OWN_KINDS
from agentworld_supervisor.ports import free_port
from localcluster.kubernetes_tools import Toolset
from tests.chart.api_server import running
from tests.chart.helm import CHART, Helm
from tests.chart.toolsets import find_toolsets, require
from tests.integration.kube.conftest import Kubernetes
from tests.integration.kube.test_reconcile import MERGE_PATCH, RELEASE, Namespace, create_pod_environment
from tests.waiting import wait_until

ACCOUNT = f"system:serviceaccount:{RELEASE}:{RELEASE}"
UNAVAILABLE = 'agentworld_operator_namespace_unavailable{watched_namespace="alpha"} 1'


@pytest.fixture(scope="module")
def toolset() -> Toolset:
    """One Kubernetes version is enough, because the behavior under test is the operator's."""
    return find_toolsets()[0]


@pytest.fixture(scope="module")
def installed(toolset: Toolset, kubernetes: Kubernetes, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Install the chart for all namespaces of this file. Each test lets its operators watch only its own two."""
    names = ("alpha", "grow", "bad", "good")
    for name in names:
        assert kubernetes.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}}).code == 201
    kubeconfig = tmp_path_factory.mktemp("helm") / "admin.json"
    kubeconfig.write_text(json.dumps(kubernetes.api.kubeconfig(kubernetes.certificate)))
    options = ("-n", RELEASE, "--create-namespace", "--set", f"watchNamespaces={{{','.join(names)}}}")
    helm = Helm(require(toolset, "helm").path("helm"))
    result = helm.run("install", RELEASE, str(CHART), *options, kubeconfig=kubeconfig)
    assert result.returncode == 0, result.stderr
    paths = [KINDS[kind].path(name) for kind in OWN_KINDS for name in names]
    wait_until(
        lambda: all(kubernetes.api.call("GET", path, user=ACCOUNT).code == 200 for path in paths),
        "the custom resources are served",
    )


@pytest.fixture
def environment(installed: None, kubernetes: Kubernetes, tmp_path: Path) -> Iterator[dict[str, str]]:
    """The environment of an operator. Its Lease is deleted afterwards, so that the next test need not wait for it."""
    variables = create_pod_environment(kubernetes, tmp_path)
    yield variables
    kubernetes.api.call("DELETE", KINDS["Lease"].path(RELEASE, variables["LEASE_NAME"]))


@pytest.fixture
def deep() -> Iterator[list[Any]]:
    """A list that is nested too deeply for the operator's interpreter, but not for that of this test."""
    limit, value = sys.getrecursionlimit(), []
    for _ in range(1_200):
        value = [value]
    sys.setrecursionlimit(limit + 2_000)
    yield value
    sys.setrecursionlimit(limit)


def fetch(port: int, path: str) -> str:
    """Return a page of the operator. Raise OSError unless its status is 200."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{port}{path}", timeout=60) as response:
        return response.read().decode()


def is_ready(port: int) -> bool:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        try:
            connection.request("GET", "/readyz")
        except ConnectionRefusedError:
            return False
        with connection.getresponse() as response:
            return response.status == 200


def create_world(namespace: Namespace, name: str) -> None:
    body = {"apiVersion": "agentworld.dev/v1alpha1", "kind": "World", "metadata": {"name": name}}
    namespace.request("POST", "World", body={**body, "spec": {"validators": {"replicas": 1}}})


def wait_for_access(namespace: Namespace, status: int) -> None:
    path = f"/api/v1/namespaces/{namespace.name}/pods"
    wait_until(lambda: namespace.api.call("GET", path, user=ACCOUNT).code == status, f"status {status} for {path}")


def test_a_forbidden_namespace_does_not_affect_the_others_and_is_served_when_it_returns(
    kubernetes, environment, tmp_path
):
    alpha, grow = Namespace(kubernetes.api, "alpha"), Namespace(kubernetes.api, "grow")

    # Deleting a namespace deletes its RoleBinding, so the operator gets the same 403 in both cases.
    binding = {**alpha.request("GET", "RoleBinding", RELEASE), "metadata": {"name": RELEASE}}
    alpha.request("DELETE", "RoleBinding", RELEASE)
    wait_for_access(alpha, 403)
    port, log = free_port(), tmp_path / "operator.log"
    environment = {**environment, "HTTP_PORT": str(port), "WATCH_NAMESPACES": "alpha,grow"}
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


def create(namespace: Namespace, kind: str, name: str, **spec: Any) -> None:
    body = {"apiVersion": "agentworld.dev/v1alpha1", "kind": kind, "metadata": {"name": name}}
    namespace.request("POST", kind, body={**body, "spec": {"world": "none", **spec}})


def wait_for_reason(namespace: Namespace, kind: str, name: str, reason: str) -> None:
    def has_reason() -> bool:
        conditions = namespace.request("GET", kind, name).get("status", {}).get("conditions", [])
        return ("Ready", reason) in [(condition["type"], condition["reason"]) for condition in conditions]

    wait_until(has_reason, f"{kind} {name} has the reason {reason}")


def test_a_deep_object_is_invalid_on_its_own_for_the_leader_and_for_the_standby(
    kubernetes, environment, deep, tmp_path
):
    bad, good = Namespace(kubernetes.api, "bad"), Namespace(kubernetes.api, "good")
    spec = {"source": {"configMapRef": {"name": "rules"}, "entry": "town.py"}, "parameters": {"A": deep}}
    ports = {"aw-1-a": free_port(), "aw-1-b": free_port()}

    def check_service(name: str) -> None:
        create(bad, "WorldModule", name, **spec)
        create(good, "AgentKey", name, agentId=name, banned=True)
        wait_for_reason(bad, "WorldModule", name, "InvalidSpec")
        wait_for_reason(good, "AgentKey", name, "WorldMissing")

    create(bad, "WorldModule", "listed", **spec)
    with contextlib.ExitStack() as stack:
        replicas = {}
        for name, port in ports.items():
            variables = {**environment, "WATCH_NAMESPACES": "bad,good", "POD_NAME": name, "HTTP_PORT": str(port)}
            command = [sys.executable, "-m", "agentworld_operator"]
            replicas[name] = stack.enter_context(running(command, tmp_path / f"{name}.log", variables))
        wait_until(lambda: all(map(is_ready, ports.values())), "both replicas are ready")
        wait_for_reason(bad, "WorldModule", "listed", "InvalidSpec")
        check_service("watched")

        lease = Namespace(kubernetes.api, RELEASE).request("GET", "Lease", environment["LEASE_NAME"])
        leader = replicas[lease["spec"]["holderIdentity"].rpartition("/")[2]]
        leader.terminate()
        assert leader.wait(120) == 0
        bad.request("DELETE", "WorldModule", "watched")
        bad.request("PATCH", "WorldModule", "listed", {"spec": {"parameters": {"A": 1}}}, content=MERGE_PATCH)
        wait_for_reason(bad, "WorldModule", "listed", "WorldMissing")
        check_service("later")
    for name in ports:
        assert "restarting the watches" not in (tmp_path / f"{name}.log").read_text()
