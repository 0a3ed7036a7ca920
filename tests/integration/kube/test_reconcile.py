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

from agentworld_core.planning.rollout import RESTARTED_AT
from agentworld_core.player_claims import provider_agent_id
from agentworld_core.signing import Ed25519Signer
from agentworld_operator.kube import KINDS
from agentworld_operator.plan.access import read_policy
from agentworld_operator.resources.objects import MANAGER
from localcluster.kubernetes_tools import Toolset
from tests.chart.api_server import DEFINITIONS, Answer, ApiServer, running
from tests.chart.crd import ROOT
from tests.chart.helm import CHART, Helm, Manifest, read
from tests.chart.toolsets import require
from tests.integration.kube.conftest import Kubernetes
from tests.integration.node.protected_node import ProtectedNode
from tests.integration.test_player_tokens import present, register
from tests.unit.core.manifests.samples import manifest
from tests.unit.operator.fake_kube import FakeKube
from tests.unit.operator.managed_fields import FieldConflict, after_apply, fields_of, owners_of
from tests.unit.operator.test_helper_pods import HELPERS, TEMPLATE, helper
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
            log = self.log.read_text().replace("forbidden: exceeded quota", "")  # a test sets one
            assert "forbidden" not in log, "the API server denied a request of the operator"
            return condition()

        try:
            wait_until(is_met, description, pause=0.2)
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

    def apply(self, kind: str, name: str, spec: Manifest, *, manager: str = "kubectl", force: bool = False) -> Answer:
        path = f"{KINDS[kind].path(self.name, name)}?fieldManager={manager}&force={json.dumps(force)}"
        body = {**manifest(kind, name, spec), "metadata": {"name": name}}
        return self.api.call("PATCH", path, body, content="application/apply-patch+yaml")

    def patch(self, kind: str, name: str, spec: Manifest) -> Manifest:
        return self.request("PATCH", kind, f"{name}?fieldManager=kubectl-patch", {"spec": spec}, content=MERGE_PATCH)

    def world(self) -> Manifest:
        return self.request("GET", "World", "aurora")

    def gateway(self, kind: str) -> Manifest:
        """Return the spec of the gateways' object of this kind, which is empty if there is none."""
        return self.objects(kind).get("aurora-gateway", {}).get("spec", {})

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


@pytest.fixture(scope="module")
def operator(toolset: Toolset, kubernetes: Kubernetes, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    directory = tmp_path_factory.mktemp("operator")
    install_chart(kubernetes, Helm(require(toolset, "helm").path("helm")), directory)
    log = directory / "operator.log"
    command = [sys.executable, "-m", "agentworld_operator"]
    with running(command, log, create_pod_environment(kubernetes, directory)) as process:
        yield Operator(process, log)


def create_world(kubernetes: Kubernetes, operator: Operator, *, validators: list[str] = VALIDATORS) -> Namespace:
    """Create the example World in a new namespace with restricted Pod Security, and wait for its pods."""
    namespace = Namespace(kubernetes.api, f"worlds-{next(_namespace_numbers)}")
    metadata = {"name": namespace.name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
    answer = kubernetes.api.call("POST", "/api/v1/namespaces", {"metadata": metadata})
    assert answer.code == 201, answer.message
    world = read(ROOT / "examples" / "kubernetes" / "world.yaml")
    if validators != VALIDATORS:
        world["spec"]["validators"]["replicas"] = len(validators)
    namespace.request("POST", "World", body=world)
    operator.wait_until(lambda: sorted(namespace.objects("Pod")) == validators, "the validator pods")
    operator.wait_until(lambda: namespace.condition("Initialized").get("status") == "True", "Initialized")
    return namespace


@pytest.fixture
def small(kubernetes: Kubernetes, operator: Operator) -> Namespace:
    """A World with one validator that the test may change. It takes far fewer requests to create and to reconcile."""
    return create_world(kubernetes, operator, validators=VALIDATORS[:1])


@pytest.fixture(scope="module")
def shared(kubernetes: Kubernetes, operator: Operator) -> Namespace:
    """One World for all tests that only read."""
    return create_world(kubernetes, operator)


def test_a_world_gets_its_objects_and_is_not_ready_without_running_pods(shared, operator):
    expected = {
        "Validator": VALIDATORS,
        "MembershipKey": KEYS,
        "Secret": [f"{key}-g1" for key in KEYS],
        "Lease": ["aurora-sequencer"],
        "Service": ["aurora-gateway"],
        "Deployment": ["aurora-gateway"],
    }
    for kind, names in expected.items():
        operator.wait_until(lambda kind=kind, names=names: set(names) <= set(shared.objects(kind)), f"{kind} {names}")

    claims = shared.objects("PersistentVolumeClaim")
    mounted_claims = [
        volume["persistentVolumeClaim"]["claimName"]
        for pod in shared.objects("Pod").values()
        for volume in pod["spec"]["volumes"]
        if "persistentVolumeClaim" in volume
    ]
    assert sorted(mounted_claims) == sorted(claims)
    assert len(claims) == len(VALIDATORS)
    world_uid = shared.world()["metadata"]["uid"]
    for validator in shared.objects("Validator").values():
        assert [owner["uid"] for owner in validator["metadata"]["ownerReferences"]] == [world_uid]

    operator.wait_until(lambda: "validators" in shared.world()["status"], "the number of ready validators")
    assert shared.world()["status"]["validators"]["summary"] == "0/4"
    assert shared.condition("Ready")["status"] == "False"


def test_each_key_reports_the_private_key_in_its_secret(shared, operator):
    def active_key_ids() -> dict[str, str | None]:
        return {name: key.get("status", {}).get("activeKeyId") for name, key in shared.objects("MembershipKey").items()}

    operator.wait_until(lambda: all(active_key_ids().values()), "an active key in every MembershipKey")
    secrets = shared.objects("Secret")
    stored_key_ids = {
        name: Ed25519Signer.from_pem(base64.b64decode(secrets[f"{name}-g1"]["data"]["private.pem"])).key_id
        for name in KEYS
    }
    assert active_key_ids() == stored_key_ids
    assert len(set(stored_key_ids.values())) == len(KEYS)


def test_deleted_children_return_and_keys_and_volumes_outlive_their_world(small, operator):
    def uid(kind: str, name: str) -> str | None:
        return small.objects(kind).get(name, {}).get("metadata", {}).get("uid")

    def delete_and_wait_for_replacement(kind: str, name: str) -> None:
        operator.wait_until(lambda: uid(kind, name) is not None, f"{kind} {name}")
        old_uid = uid(kind, name)
        small.request("DELETE", kind, name)
        operator.wait_until(lambda: uid(kind, name) not in (None, old_uid), f"a new {kind} {name}")

    claim_names = set(small.objects("PersistentVolumeClaim"))
    delete_and_wait_for_replacement("Pod", "aurora-0")
    delete_and_wait_for_replacement("Service", "aurora-gateway")
    delete_and_wait_for_replacement("Lease", "aurora-sequencer")
    assert set(small.objects("PersistentVolumeClaim")) == claim_names, "the new pod must reuse its volume"

    small.request("DELETE", "World", "aurora")
    operator.wait_until(lambda: not small.objects("World"), "the deletion of the World")
    secrets, (claim,) = small.objects("Secret"), small.objects("PersistentVolumeClaim").values()
    for item in (secrets["aurora-0-g1"], secrets["aurora-governance-g1"], claim):
        # A garbage collector would delete every object whose owner is gone.
        assert not item["metadata"].get("ownerReferences"), item["metadata"]["name"]
        assert "deletionTimestamp" not in item["metadata"], item["metadata"]["name"]


def test_service_policy_and_ingress_follow_the_exposure_fields(small, operator):
    service = {"loadBalancerSourceRanges": ["203.0.113.0/24"], "externalTrafficPolicy": "Local"}
    peers = [{"namespaceSelector": {}}, {"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}}]
    small.edit_gateway(
        service={"type": "LoadBalancer", "nodePort": 30_443, **service},
        networkPolicyPeers=peers,
        ingress={"host": "world.example.com", "className": "nginx", "tls": {"secretRef": {"name": "public"}}},
    )
    operator.wait_until(lambda: bool(small.gateway("Ingress")), "the Ingress")
    assert small.gateway("Ingress")["tls"] == [{"hosts": ["world.example.com"], "secretName": "public"}]
    assert service.items() <= small.gateway("Service").items()
    assert [port["nodePort"] for port in small.gateway("Service")["ports"]] == [30_443]
    assert small.gateway("NetworkPolicy")["ingress"][1]["from"][-2:] == peers

    small.edit_gateway(service=None, networkPolicyPeers=None, ingress=None)
    operator.wait_until(lambda: not small.gateway("Ingress"), "the deletion of the Ingress")
    assert small.gateway("Service")["type"] == "ClusterIP"
    assert not service.keys() & small.gateway("Service").keys()
    assert small.gateway("NetworkPolicy")["ingress"][1]["from"][-1] == {"podSelector": {}}


def test_autoscaler_owns_the_number_of_gateways_unless_the_world_sets_it(small, operator):
    def wait_for(replicas: int, *, is_owned: bool) -> None:
        def is_reached() -> bool:
            deployment = small.objects("Deployment").get("aurora-gateway")
            if deployment is None:
                return False
            entries = deployment["metadata"]["managedFields"]
            owners = [entry["manager"] for entry in entries if "f:replicas" in entry["fieldsV1"].get("f:spec", {})]
            return (deployment["spec"]["replicas"], MANAGER in owners) == (replicas, is_owned)

        operator.wait_until(is_reached, f"{replicas} gateways, {'' if is_owned else 'not '}set by the operator")

    def scale(replicas: int) -> None:
        path = "aurora-gateway/scale?fieldManager=autoscaler"
        small.request("PATCH", "Deployment", path, {"spec": {"replicas": replicas}}, content=MERGE_PATCH)

    def hibernate(*, hibernated: bool) -> None:
        small.request("PATCH", "World", "aurora", {"spec": {"hibernated": hibernated}}, content=MERGE_PATCH)

    small.edit_gateway(replicas=None)
    wait_for(1, is_owned=False)
    scale(3)
    operator.wait_until(lambda: "aurora-gateway" in small.objects("PodDisruptionBudget"), "the gateways' budget")
    small.edit_gateway(template={"podLabels": {"team": "sim"}})
    operator.wait_until(lambda: "'team'" in str(small.objects("Deployment")), "the new pod template")
    wait_for(3, is_owned=False)
    hibernate(hibernated=True)
    wait_for(0, is_owned=True)
    hibernate(hibernated=False)
    wait_for(1, is_owned=False)
    small.edit_gateway(replicas=1)
    wait_for(1, is_owned=True)
    scale(3)
    wait_for(1, is_owned=True)


def test_edits_of_other_controllers_cause_no_work(small, operator):
    def edit_and_wait(restarted_at: str | None) -> None:
        """Set the annotation together with a field of the spec, whose generation shows when the operator is done."""
        spec = {"gateway": {"ingress": {"host": "world.example.com"}, "page": restarted_at is None}}
        patch = {"metadata": {"annotations": {RESTARTED_AT: restarted_at}}, "spec": spec}
        generation = small.request("PATCH", "World", "aurora", patch, content=MERGE_PATCH)["metadata"]["generation"]
        operator.wait_until(lambda: small.world()["status"]["observedGeneration"] == generation, "the reconcile")

    edit_and_wait("1")
    template, rules = small.gateway("Deployment")["template"], small.gateway("Ingress")["rules"]
    assert template["metadata"]["annotations"][RESTARTED_AT] == "1"
    solver = {"service": {"name": "solver", "port": {"number": 8089}}}
    rules[0]["http"]["paths"].insert(
        0, {"path": "/.well-known/acme-challenge/x", "pathType": "Exact", "backend": solver}
    )
    small.request("PATCH", "Ingress", "aurora-gateway", {"spec": {"rules": rules}}, content=MERGE_PATCH)
    edit_and_wait(None)
    assert (small.gateway("Deployment")["template"], small.gateway("Ingress")["rules"]) == (template, rules)


def test_a_pruned_manifest_ends_and_a_patch_beside_it_stays(kubernetes, operator):
    aurora = create_world(kubernetes, operator)

    def wait_until_seen(kind: str, *, former_uid: str = "") -> Manifest:
        def is_seen() -> bool:
            live = aurora.objects(kind).get("aurora-3")
            if live is None or live["metadata"]["uid"] == former_uid:
                return False
            return bool(live["status"]["observedGeneration"] == live["metadata"]["generation"])

        operator.wait_until(is_seen, f"the status of {kind} aurora-3")
        return aurora.objects(kind)["aurora-3"]

    def apply_and_prune(kind: str, *, patched: Manifest, applied: Manifest) -> Manifest:
        aurora.patch(kind, "aurora-3", patched)
        assert aurora.apply(kind, "aurora-3", {"world": "aurora", **applied}).code == 200
        uid = wait_until_seen(kind)["metadata"]["uid"]
        aurora.request("DELETE", kind, "aurora-3")
        return wait_until_seen(kind, former_uid=uid)["spec"]

    spec = apply_and_prune("Validator", patched={"weight": 2}, applied={"suspend": True})
    assert (spec["weight"], spec["suspend"]) == (2, False)
    spec = apply_and_prune(
        "MembershipKey", patched={"rotation": {"overlap": "1h"}}, applied={"rotation": {"interval": "48h"}}
    )
    assert spec["rotation"] == {"overlap": "1h", "suspend": False}

    for kind, fields in (("Validator", {"weight": 3}), ("MembershipKey", {"rotation": {"overlap": "2h"}})):
        answer = aurora.apply(kind, "aurora-3", {"world": "aurora", **fields})
        assert answer.code == 200, answer.message


def test_a_patch_is_acknowledged_once_a_quota_has_room_for_it(small, operator):
    def status() -> Manifest:
        return small.objects("MembershipKey")["aurora-0"]["status"]

    operator.wait_until(lambda: status()["observedGeneration"] == 1, "the first status")
    quotas, full = f"/api/v1/namespaces/{small.name}/resourcequotas", {"secrets": "1"}
    assert small.api.call("POST", quotas, {"metadata": {"name": "full"}, "spec": {"hard": full}}).code == 201
    usage = {"status": {"hard": full, "used": full}}  # no controller counts the objects
    assert small.api.call("PATCH", f"{quotas}/full/status", usage, content=MERGE_PATCH).code == 200
    probe = KINDS["Secret"].path(small.name) + "?dryRun=All"
    wait_until(lambda: small.api.call("POST", probe, {"metadata": {"name": "probe"}}).code == 403, "the quota")

    small.patch("MembershipKey", "aurora-0", {"rotation": {"interval": "48h"}})
    operator.wait_until(lambda: "exceeded quota" in str(status()), "the report of the quota")
    assert status()["observedGeneration"] == 1

    assert small.api.call("DELETE", f"{quotas}/full").code == 200
    operator.wait_until(lambda: status()["observedGeneration"] == 2, "the acknowledgement")
    assert "aurora.membershipkey.aurora-0" in small.objects("Secret")


def test_the_fake_api_server_tracks_field_managers_like_the_real_one(shared):
    kind, name, fake = "MembershipKey", "other", FakeKube()
    fixed = {"world": "other", "validator": "other"}
    leaked = [{"keyId": digit * 32, "reason": "leaked"} for digit in "ab"]
    window = {"start": "01:00", "end": "02:00"}
    fake.put(manifest(kind, name, {}))
    for manager, force, fields in (
        (MANAGER, True, {"generation": 2}),
        ("kubectl-patch", True, {"rotation": {"interval": "720h", "window": window}, "revoked": leaked[:1]}),
        ("kubectl", False, {"generation": 3}),
        ("kubectl", False, {"rotation": {"interval": "480h"}}),
        ("kubectl", False, {"rotation": {"interval": "720h"}, "revoked": leaked[1:]}),
        ("kubectl", True, {"generation": 3, "rotation": {"window": {**window, "end": "03:00"}}, "revoked": leaked[1:]}),
        ("kubectl-patch", True, {"rotation": {"window": None}}),
        ("flux", True, {"rotation": {"interval": "240h"}}),
        ("flux", True, {}),
    ):
        if manager == "kubectl-patch":
            shared.patch(kind, name, fields)
            fake.merge(kind, name, {"spec": fields}, manager=manager)
        elif (answer := shared.apply(kind, name, fixed | fields, manager=manager, force=force)).code == 409:
            with pytest.raises(FieldConflict):
                after_apply(fake.read(kind, name), fixed | fields, manager, force=force)
        else:
            assert answer.code in (200, 201), answer.message
            applied = after_apply(fake.read(kind, name), fixed | fields, manager, force=force)
            fake.objects[kind, "default", name] = applied
        real, faked = shared.request("GET", kind, name), fake.read(kind, name)
        assert owners_of(faked) == owners_of(real), (manager, fields)
        defaults = fields_of({"purpose": "Validator", "rotation": {"overlap": "24h", "suspend": False}})
        values = {path: value for path, value in fields_of(real["spec"]).items() if value != []}
        assert defaults | fields_of(faked["spec"]) == values, (manager, fields)
    shared.request("DELETE", kind, name)


def test_helper_pods_are_admitted_like_the_nodes(shared):
    for kind in HELPERS:
        pod = helper(kind, {**TEMPLATE, "priorityClassName": "system-cluster-critical"})
        pod["metadata"] |= {"namespace": shared.name, "ownerReferences": []}
        answer = shared.api.call("POST", KINDS["Pod"].path(shared.name) + "?dryRun=All&fieldValidation=Strict", pod)
        assert answer.code == 201, answer.message


def test_http_route_is_created_once_the_gateway_api_is_installed(small, operator):
    def problems() -> str:
        return str(small.condition("Degraded").get("message"))

    small.edit_gateway(httpRoute={"parentRefs": [{"name": "edge"}], "hostnames": ["world.example.com"]})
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
    answer = small.api.apply(f"{DEFINITIONS}/{name}", definition)
    assert answer.code == 201, answer.message
    operator.wait_until(lambda: "HTTPRoute" not in problems(), "the end of the problem")
    assert small.objects("HTTPRoute")["aurora-gateway"]["spec"]["hostnames"] == ["world.example.com"]

    small.edit_gateway(httpRoute=None)
    operator.wait_until(lambda: not small.objects("HTTPRoute"), "the deletion of the HTTPRoute")


async def test_a_service_account_token_names_one_agent(small, operator, tmp_path):
    def create_token(account: str, *audiences: str) -> str:
        if account not in small.objects("ServiceAccount"):
            small.request("POST", "ServiceAccount", body={"metadata": {"name": account}})
        body = {"spec": {"audiences": list(audiences)}}
        return str(small.request("POST", "ServiceAccount", f"{account}/token", body)["status"]["token"])

    issuer, accounts = "https://tests", f"system:serviceaccount:{small.name}"
    players = {"issuer": issuer, "audience": "aurora", "claims": {"sub": f"{accounts}:player-*"}}
    spec = {"gateway": {"access": {"players": players}}}
    small.request("PATCH", "World", "aurora", {"spec": spec}, content=MERGE_PATCH)
    operator.wait_until(
        lambda: bool(getattr(read_policy("aurora", small.objects("Secret")), "players", None)), "the players' policy"
    )
    policy = read_policy("aurora", small.objects("Secret"))
    assert policy is not None
    assert policy.players is not None
    assert policy.players.issuer_keys, "the node could not fetch them, and must not try"

    # There is no kubelet, so a node process gets the operator's policy from the test.
    with ProtectedNode(tmp_path) as node:
        await node.apply(players=policy.players, tls=None)
        agent_id = provider_agent_id(issuer, f"{accounts}:player-ada")
        assert await present(node.url, create_token("player-ada", "aurora")) == (200, agent_id)
        assert await register(node.url, create_token("player-bob", "aurora"), agent_id) == "other_agent"
        assert await register(node.url, create_token("player-ada", "aurora"), agent_id) == "registered"
        assert (await present(node.url, create_token("player-ada")))[0] == 401, "a token for the API server"
        assert (await present(node.url, create_token("builder", "aurora")))[0] == 403
