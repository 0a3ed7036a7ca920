"""The operator process reconciles Worlds on a real API server, with the permissions that `helm install` gave it.

There is no kubelet, scheduler or garbage collector, so pods stay Pending. Running worlds are tested in tests/e2e.
"""

from __future__ import annotations

import base64
import itertools
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.signing import Ed25519Signer
from agentworld_operator.kube import KINDS
from localcluster.kubernetes_tools import Toolset
from tests.chart.api_server import DEFINITIONS, ApiServer, running
from tests.chart.crd import ROOT
from tests.chart.helm import CHART, Helm, Manifest, read
from tests.chart.toolsets import require, toolset_parameters
from tests.integration.kube.conftest import Kubernetes
from tests.waiting import wait_until

RELEASE = "agent-world"  # also the name of its namespace, Deployment and ServiceAccount
VALIDATORS = [f"aurora-{number}" for number in range(4)]
KEYS = [*VALIDATORS, "aurora-governance"]
MERGE_PATCH = "application/merge-patch+json"
_namespace_numbers = itertools.count()


@dataclass(frozen=True)
class Operator:
    """A running operator process."""

    process: subprocess.Popen[bytes]
    log: Path

    def wait_until(self, condition: Callable[[], bool], description: str) -> None:
        """Wait for an effect of the operator. Fail with its log, and immediately if it exits or lacks a permission."""

        def is_met() -> bool:
            assert self.process.poll() is None, "the operator exited"
            assert "forbidden" not in self.log.read_text(), "the API server denied a request of the operator"
            return condition()

        try:
            wait_until(is_met, description)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.log.read_text()[-4000:]}") from error


@dataclass(frozen=True)
class Namespace:
    """The namespace of one test, as the cluster administrator sees it."""

    api: ApiServer
    name: str

    def request(self, method: str, kind: str, name: str = "", body: Any = None, **options: str) -> Manifest:
        answer = self.api.call(method, KINDS[kind].path(self.name, name), body, **options)
        assert answer.code in (200, 201, 202), answer.message
        return answer.body

    def objects(self, kind: str) -> dict[str, Manifest]:
        return {item["metadata"]["name"]: item for item in self.request("GET", kind)["items"]}

    def world(self) -> Manifest:
        return self.request("GET", "World", "aurora")

    def edit_gateway(self, **fields: Any) -> None:
        self.request("PATCH", "World", "aurora", {"spec": {"gateway": fields}}, content=MERGE_PATCH)

    def condition(self, name: str) -> Manifest:
        conditions = self.world().get("status", {}).get("conditions", [])
        return next((condition for condition in conditions if condition["type"] == name), {})


def install_chart(kubernetes: Kubernetes, helm: Helm, directory: Path) -> None:
    kubeconfig = directory / "admin.json"
    kubeconfig.write_text(json.dumps(kubernetes.api.kubeconfig(kubernetes.certificate)))
    result = helm.run("install", RELEASE, str(CHART), "-n", RELEASE, "--create-namespace", kubeconfig=kubeconfig)
    assert result.returncode == 0, result.stderr
    paths = [KINDS[kind].path(None) for kind in ("World", "Validator", "MembershipKey")]
    account = f"system:serviceaccount:{RELEASE}:{RELEASE}"
    wait_until(
        lambda: all(kubernetes.api.call("GET", path, user=account).code == 200 for path in paths),
        "the operator's ServiceAccount can list the custom resources",
    )


def create_pod_environment(kubernetes: Kubernetes, directory: Path) -> dict[str, str]:
    """Return the environment of the installed Deployment's pod, with a kubeconfig in place of the mounted token."""
    system = Namespace(kubernetes.api, RELEASE)
    pod = system.request("GET", "Deployment", RELEASE)["spec"]["template"]["spec"]
    token = system.request("POST", "ServiceAccount", f"{pod['serviceAccountName']}/token", {"spec": {}})
    kubeconfig = directory / "operator.json"
    kubeconfig.write_text(json.dumps(kubernetes.api.kubeconfig(kubernetes.certificate, token=token["status"]["token"])))
    return {
        **{entry["name"]: entry.get("value", "") for entry in pod["containers"][0]["env"]},
        "POD_NAMESPACE": RELEASE,
        "POD_NAME": "operator",
        "HTTP_PORT": "0",
        "KUBECONFIG": str(kubeconfig),
        "HOME": str(directory),
        "PYTHONPATH": os.pathsep.join([str(ROOT / "node"), str(ROOT / "operator")]),
    }


@pytest.fixture(scope="module", params=toolset_parameters(pytest.mark.quick))
def toolset(request: pytest.FixtureRequest) -> Toolset:
    """The Kubernetes version under test. `make test` runs these tests with the first version."""
    return request.param


@pytest.fixture(scope="module")
def operator(toolset: Toolset, kubernetes: Kubernetes, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    directory = tmp_path_factory.mktemp("operator")
    install_chart(kubernetes, Helm(require(toolset, "helm").path("helm")), directory)
    log = directory / "operator.log"
    command = [sys.executable, "-m", "agentworld_operator"]
    with running(command, log, create_pod_environment(kubernetes, directory)) as process:
        yield Operator(process, log)


@pytest.fixture
def aurora(kubernetes: Kubernetes, operator: Operator) -> Namespace:
    """The example World after the operator has created its pods, in a new namespace with restricted Pod Security."""
    namespace = Namespace(kubernetes.api, f"worlds-{next(_namespace_numbers)}")
    metadata = {"name": namespace.name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
    answer = kubernetes.api.call("POST", "/api/v1/namespaces", {"metadata": metadata})
    assert answer.code == 201, answer.message
    namespace.request("POST", "World", body=read(ROOT / "examples" / "kubernetes" / "world.yaml"))
    operator.wait_until(lambda: sorted(namespace.objects("Pod")) == VALIDATORS, "the validator pods")
    operator.wait_until(lambda: namespace.condition("Initialized").get("status") == "True", "Initialized")
    return namespace


def test_a_world_gets_validators_keys_leases_volumes_and_pods(aurora: Namespace, operator: Operator) -> None:
    expected = {
        "Validator": VALIDATORS,
        "MembershipKey": KEYS,
        "Secret": [f"{key}-g1" for key in KEYS],
        "Lease": ["aurora-sequencer"],
        "Service": ["aurora-gateway"],
        "Deployment": ["aurora-gateway"],
    }
    for kind, names in expected.items():
        operator.wait_until(lambda kind=kind, names=names: set(names) <= set(aurora.objects(kind)), f"{kind} {names}")

    claims = aurora.objects("PersistentVolumeClaim")
    mounted_claims = [
        volume["persistentVolumeClaim"]["claimName"]
        for pod in aurora.objects("Pod").values()
        for volume in pod["spec"]["volumes"]
        if "persistentVolumeClaim" in volume
    ]
    assert sorted(mounted_claims) == sorted(claims)
    assert len(claims) == len(VALIDATORS)
    world_uid = aurora.world()["metadata"]["uid"]
    for validator in aurora.objects("Validator").values():
        assert [owner["uid"] for owner in validator["metadata"]["ownerReferences"]] == [world_uid]


def test_each_key_reports_the_private_key_in_its_secret(aurora: Namespace, operator: Operator) -> None:
    def active_key_ids() -> dict[str, str | None]:
        return {name: key.get("status", {}).get("activeKeyId") for name, key in aurora.objects("MembershipKey").items()}

    operator.wait_until(lambda: all(active_key_ids().values()), "an active key in every MembershipKey")
    secrets = aurora.objects("Secret")
    stored_key_ids = {
        name: Ed25519Signer.from_pem(base64.b64decode(secrets[f"{name}-g1"]["data"]["private.pem"])).key_id
        for name in KEYS
    }
    assert active_key_ids() == stored_key_ids
    assert len(set(stored_key_ids.values())) == len(KEYS)


def test_a_world_whose_pods_do_not_run_is_not_ready(aurora: Namespace, operator: Operator) -> None:
    operator.wait_until(lambda: "validators" in aurora.world()["status"], "the number of ready validators")
    assert aurora.world()["status"]["validators"]["summary"] == "0/4"
    assert aurora.condition("Ready")["status"] == "False"


def test_deleted_children_are_recreated(aurora: Namespace, operator: Operator) -> None:
    def uid(kind: str, name: str) -> str | None:
        return aurora.objects(kind).get(name, {}).get("metadata", {}).get("uid")

    def delete_and_wait_for_replacement(kind: str, name: str) -> None:
        operator.wait_until(lambda: uid(kind, name) is not None, f"{kind} {name}")
        old_uid = uid(kind, name)
        aurora.request("DELETE", kind, name)
        operator.wait_until(lambda: uid(kind, name) not in (None, old_uid), f"a new {kind} {name}")

    claim_names = set(aurora.objects("PersistentVolumeClaim"))
    delete_and_wait_for_replacement("Pod", "aurora-1")
    delete_and_wait_for_replacement("Service", "aurora-gateway")
    delete_and_wait_for_replacement("Lease", "aurora-sequencer")
    assert set(aurora.objects("PersistentVolumeClaim")) == claim_names, "the new pod must reuse its volume"


def test_keys_and_volumes_are_not_garbage_collected_with_a_deleted_world(aurora: Namespace, operator: Operator) -> None:
    aurora.request("DELETE", "World", "aurora")
    operator.wait_until(lambda: not aurora.objects("World"), "the deletion of the World")
    secrets = aurora.objects("Secret")
    retained = [*(secrets[f"{key}-g1"] for key in KEYS), *aurora.objects("PersistentVolumeClaim").values()]
    assert len(retained) == len(KEYS) + len(VALIDATORS)
    for item in retained:
        # A garbage collector would delete every object whose owner is gone.
        assert not item["metadata"].get("ownerReferences"), item["metadata"]["name"]
        assert "deletionTimestamp" not in item["metadata"], item["metadata"]["name"]


def test_service_policy_and_ingress_follow_the_exposure_fields(aurora: Namespace, operator: Operator) -> None:
    def gateway(kind: str) -> Manifest:
        return aurora.objects(kind).get("aurora-gateway", {}).get("spec", {})

    service = {"loadBalancerSourceRanges": ["203.0.113.0/24"], "externalTrafficPolicy": "Local"}
    peers = [{"namespaceSelector": {}}, {"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}}]
    aurora.edit_gateway(
        service={"type": "LoadBalancer", "nodePort": 30_443, **service},
        networkPolicyPeers=peers,
        ingress={"host": "world.example.com", "className": "nginx", "tls": {"secretRef": {"name": "public"}}},
    )
    operator.wait_until(lambda: bool(gateway("Ingress")), "the Ingress")
    assert gateway("Ingress")["tls"] == [{"hosts": ["world.example.com"], "secretName": "public"}]
    assert service.items() <= gateway("Service").items()
    assert [port["nodePort"] for port in gateway("Service")["ports"]] == [30_443]
    assert gateway("NetworkPolicy")["ingress"][1]["from"][-2:] == peers

    aurora.edit_gateway(service=None, networkPolicyPeers=None, ingress=None)
    operator.wait_until(lambda: not gateway("Ingress"), "the deletion of the Ingress")
    assert gateway("Service")["type"] == "ClusterIP"
    assert not service.keys() & gateway("Service").keys()
    assert "from" not in gateway("NetworkPolicy")["ingress"][1]


def test_http_route_is_created_once_the_gateway_api_is_installed(aurora: Namespace, operator: Operator) -> None:
    def problems() -> str:
        return str(aurora.condition("Degraded").get("message"))

    aurora.edit_gateway(httpRoute={"parentRefs": [{"name": "edge"}], "hostnames": ["world.example.com"]})
    operator.wait_until(lambda: "Install the Gateway API's CRDs" in problems(), "the report of the missing CRD")

    name, schema = "httproutes.gateway.networking.k8s.io", {"x-kubernetes-preserve-unknown-fields": True}
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": name, "annotations": {"api-approved.kubernetes.io": "unapproved, for tests"}},
        "spec": {
            "group": "gateway.networking.k8s.io",
            "scope": "Namespaced",
            "names": {"kind": "HTTPRoute", "plural": "httproutes"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}],
        },
    }
    answer = aurora.api.apply(f"{DEFINITIONS}/{name}", definition)
    assert answer.code == 201, answer.message
    operator.wait_until(lambda: "HTTPRoute" not in problems(), "the end of the problem")
    assert aurora.objects("HTTPRoute")["aurora-gateway"]["spec"]["hostnames"] == ["world.example.com"]

    aurora.edit_gateway(httpRoute=None)
    operator.wait_until(lambda: not aurora.objects("HTTPRoute"), "the deletion of the HTTPRoute")
