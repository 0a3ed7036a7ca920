"""The chart on a real API server: its objects, its RBAC permissions, and Pod Security admission of its pods."""

import copy
from collections.abc import Iterator
from typing import Any

import pytest

from tests.chart.api_server import Answer, ApiServer
from tests.chart.helm import FOREIGN, NAME, NAMESPACE, VALUES, Render, of_kind, only, pods
from tests.waiting import wait_until

ACCOUNT = f"system:serviceaccount:{NAMESPACE}:{NAME}"
RBAC = "/apis/rbac.authorization.k8s.io/v1"
PATHS = {
    "ClusterRole": f"{RBAC}/clusterroles",
    "ClusterRoleBinding": f"{RBAC}/clusterrolebindings",
    "Role": f"{RBAC}/namespaces/{{namespace}}/roles",
    "RoleBinding": f"{RBAC}/namespaces/{{namespace}}/rolebindings",
    "Deployment": "/apis/apps/v1/namespaces/{namespace}/deployments",
    "PodDisruptionBudget": "/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets",
    "NetworkPolicy": "/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies",
    "Service": "/api/v1/namespaces/{namespace}/services",
    "ConfigMap": "/api/v1/namespaces/{namespace}/configmaps",
    "ServiceAccount": "/api/v1/namespaces/{namespace}/serviceaccounts",
    "Pod": "/api/v1/namespaces/{namespace}/pods",
}
LEASES = {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": ["get", "watch", "update", "patch"]}


def place(manifest: dict[str, Any]) -> str:
    """Return the API path of an object."""
    path = PATHS[manifest["kind"]].format(namespace=manifest["metadata"].get("namespace", NAMESPACE))
    return f"{path}/{manifest['metadata']['name']}"


@pytest.fixture(scope="module")
def cluster(api: ApiServer) -> ApiServer:
    """An API server with our values files' namespaces. The release namespace admits only restricted pods."""
    for name, labels in ((NAMESPACE, {"pod-security.kubernetes.io/enforce": "restricted"}), ("staging", {})):
        manifest = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}
        assert api.apply(f"/api/v1/namespaces/{name}", manifest).code in (200, 201)
    return api


@pytest.fixture
def rights(render: Render, cluster: ApiServer, request: pytest.FixtureRequest) -> Iterator[ApiServer]:
    """Apply the roles and bindings of a values file, and wait for them to take effect, which is asynchronous."""
    objects = of_kind(render(request.param), "ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding")
    bindings = of_kind(objects, "ClusterRoleBinding", "RoleBinding")
    bound = [binding["metadata"].get("namespace", "elsewhere") for binding in bindings]

    def allowed() -> list[bool]:
        return [may(cluster, "list", "secrets", namespace) for namespace in bound]

    try:
        for manifest in objects:
            answer = cluster.apply(place(manifest), manifest)
            assert answer.code in (200, 201), answer.message
        wait_until(lambda: all(allowed()), "the rights are granted")
        yield cluster
    finally:
        for manifest in objects:
            cluster.call("DELETE", place(manifest))
        wait_until(lambda: not any(allowed()), "the rights are withdrawn")


def dry_run(cluster: ApiServer, manifest: dict[str, Any], *, user: str = "") -> Answer:
    """Apply a manifest as a dry run, with the permissions of ``user`` or by default of the administrator."""
    path = f"{place(manifest)}?dryRun=All&fieldManager=tests&force=true&fieldValidation=Strict"
    return cluster.call("PATCH", path, manifest, content="application/apply-patch+yaml", user=user)


@pytest.mark.parametrize("values", VALUES)
def test_api_server_accepts_every_object(render, cluster, values):
    """The CRDs take seconds to compile. The server has them already, and ``test_chart.py`` compares the chart's."""
    for manifest in render(values):
        if manifest["apiVersion"] != FOREIGN and manifest["kind"] != "CustomResourceDefinition":
            answer = dry_run(cluster, manifest)
            assert answer.code in (200, 201), f"{manifest['kind']}: {answer.message}"


@pytest.mark.parametrize("values", VALUES)
def test_pods_pass_restricted_pod_security_admission(render, cluster, values):
    for name, spec in pods(render(values)).items():
        # The priority class is provided by the user's cluster and does not exist here.
        bare = {key: value for key, value in copy.deepcopy(spec).items() if key != "priorityClassName"}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": f"{name}-0"}, "spec": bare}
        answer = cluster.call("POST", f"/api/v1/namespaces/{NAMESPACE}/pods?dryRun=All", pod)
        assert answer.code == 201, answer.message


def test_pod_with_privilege_escalation_is_rejected(render, cluster):
    """This is the negative control for the previous test: it shows that admission is enforced."""
    spec = copy.deepcopy(pods(render())[NAME])
    spec["containers"][0]["securityContext"]["allowPrivilegeEscalation"] = True
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "bad"}, "spec": spec}
    answer = cluster.call("POST", f"/api/v1/namespaces/{NAMESPACE}/pods?dryRun=All", pod)
    assert answer.code == 403
    assert "allowPrivilegeEscalation" in answer.message


def may(cluster: ApiServer, verb: str, resource: str, namespace: str, group: str = "") -> bool:
    """Return whether the operator's service account may perform the verb on the resource."""
    name, _, sub = resource.partition("/")
    attributes = {"verb": verb, "group": group, "resource": name, "subresource": sub, "namespace": namespace}
    review = {
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SubjectAccessReview",
        "spec": {"user": ACCOUNT, "resourceAttributes": attributes},
    }
    answer = cluster.call("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", review)
    return bool(answer.body["status"]["allowed"])


def role(name: str, *rules: dict[str, Any]) -> dict[str, Any]:
    metadata = {"name": name, "namespace": NAMESPACE}
    return {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": metadata, "rules": list(rules)}


@pytest.mark.parametrize("rights", [""], indirect=True, ids=["all namespaces"])
def test_cluster_wide_operator_has_its_permissions_in_every_namespace(rights):
    for namespace in (NAMESPACE, "staging", "elsewhere"):
        assert may(rights, "patch", "worlds/status", namespace, "agentworld.dev")
        assert may(rights, "create", "pods", namespace)
        assert not may(rights, "create", "pods/exec", namespace)
        assert not may(rights, "delete", "worlds", namespace, "agentworld.dev")
        assert not may(rights, "update", "nodes", namespace)


@pytest.mark.parametrize("rights", ["namespaced"], indirect=True, ids=["two namespaces"])
def test_namespaced_operator_has_permissions_only_in_its_namespaces(rights):
    for namespace in (NAMESPACE, "staging"):
        assert may(rights, "list", "secrets", namespace)
        assert may(rights, "patch", "worlds/status", namespace, "agentworld.dev")
    for namespace in ("elsewhere", ""):
        assert not may(rights, "list", "secrets", namespace)
        assert not may(rights, "get", "worlds", namespace, "agentworld.dev")


@pytest.mark.parametrize("rights", ["", "namespaced"], indirect=True, ids=["all namespaces", "two namespaces"])
def test_operator_can_grant_lease_access_but_cannot_escalate(rights):
    own = {**LEASES, "resourceNames": ["aurora-0", "aurora-sequencer"]}
    answer = dry_run(rights, role("aurora-0", own), user=ACCOUNT)
    assert answer.code == 201, answer.message
    escalation = role("up", {"apiGroups": [""], "resources": ["pods/exec"], "verbs": ["create"]})
    answer = dry_run(rights, escalation, user=ACCOUNT)
    assert answer.code == 403
    assert "attempting to grant RBAC permissions not currently held" in answer.message


@pytest.mark.parametrize("rights", [""], indirect=True, ids=["all namespaces"])
def test_the_operator_can_bind_the_role_of_a_node(rights):
    made = role("aurora-1", {**LEASES, "resourceNames": ["aurora-1"]})
    binding = {
        **made,
        "kind": "RoleBinding",
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "aurora-1"},
        "subjects": [{"kind": "ServiceAccount", "name": "aurora-1", "namespace": NAMESPACE}],
    }
    del binding["rules"]
    assert rights.apply(place(made), made).code == 201
    try:
        answer = dry_run(rights, binding, user=ACCOUNT)
        assert answer.code == 201, answer.message
    finally:
        rights.call("DELETE", place(made))


def test_each_role_of_the_chart_is_bound_or_aggregated(render):
    objects = render()
    bound = {binding["roleRef"]["name"] for binding in of_kind(objects, "ClusterRoleBinding")}
    aggregated = {f"{NAME}-{word}" for word in ("view", "edit", "admin")}
    assert {each["metadata"]["name"] for each in of_kind(objects, "ClusterRole")} == bound | aggregated
    assert only(objects, "ClusterRoleBinding")["subjects"][0]["namespace"] == NAMESPACE
