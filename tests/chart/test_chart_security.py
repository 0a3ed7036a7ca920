"""The chart's pods meet the restricted Pod Security Standard, and its roles grant only the required permissions."""

from typing import Any

import pytest

from tests.chart.crd import FILES, crd
from tests.chart.helm import NAME, NAMESPACE, VALUES, Render, of_kind, only, pods

RESTRICTED_VOLUMES = {
    "configMap", "csi", "downwardAPI", "emptyDir", "ephemeral", "persistentVolumeClaim", "projected", "secret",
}  # fmt: skip
HOST_FIELDS = {"hostNetwork", "hostPID", "hostIPC", "hostUsers"}
ROLES = ("Role", "ClusterRole")


def each_pod(render: Render) -> list[tuple[str, dict[str, Any]]]:
    return [(f"{values or 'default'} {name}", spec) for values in VALUES for name, spec in pods(render(values)).items()]


def each_container(render: Render) -> list[tuple[str, dict[str, Any]]]:
    kinds = ("initContainers", "containers", "ephemeralContainers")
    return [
        (where, container) for where, spec in each_pod(render) for kind in kinds for container in spec.get(kind, [])
    ]


def test_pods_are_restricted_and_their_writable_volumes_have_a_size_limit(render):
    for where, spec in each_pod(render):
        assert not HOST_FIELDS & set(spec), where
        assert spec["securityContext"]["runAsNonRoot"] is True, where
        assert spec["securityContext"]["runAsUser"] >= 10_000, where
        assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}, where
        assert not {"sysctls", "seLinuxOptions", "windowsOptions"} & set(spec["securityContext"]), where
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        for volume in spec["volumes"]:
            assert set(volume) - {"name"} <= RESTRICTED_VOLUMES, where
            assert "emptyDir" not in volume or "sizeLimit" in volume["emptyDir"], where
        for mount in spec["containers"][0]["volumeMounts"]:
            assert mount.get("readOnly") or "emptyDir" in volumes[mount["name"]], where


def test_containers_are_restricted_have_limits_and_get_no_secret_as_a_variable(render):
    assert each_container(render)
    for where, container in each_container(render):
        context = container["securityContext"]
        assert context["allowPrivilegeEscalation"] is False, where
        assert context["privileged"] is False, where
        assert context["readOnlyRootFilesystem"] is True, where
        assert context["runAsNonRoot"] is True, where
        assert context["capabilities"] == {"drop": ["ALL"]}, where
        assert context["seccompProfile"] == {"type": "RuntimeDefault"}, where
        assert all("hostPort" not in port for port in container.get("ports", [])), where
        for side in ("requests", "limits"):
            assert set(container["resources"][side]) >= {"cpu", "memory"}, where
        assert all("secretKeyRef" not in entry.get("valueFrom", {}) for entry in container["env"]), where


def test_user_ids_are_left_unset_on_openshift(render):
    objects = render(serves="security.openshift.io/v1")
    for where, spec in pods(objects).items():
        assert not {"runAsUser", "runAsGroup", "fsGroup"} & set(spec["securityContext"]), where
        for container in spec["containers"]:
            assert "runAsUser" not in container["securityContext"], where
            assert {"name": "NODE_USER_ID", "value": "any"} in container["env"], where


def test_operator_has_startup_liveness_and_readiness_probes(render):
    for values in VALUES:
        container = next(iter(of_kind(render(values), "Deployment")))["spec"]["template"]["spec"]["containers"][0]
        assert {"startupProbe", "livenessProbe", "readinessProbe"} <= set(container)


def test_service_account_token_is_projected_and_not_automounted(render):
    assert only(render(), "ServiceAccount")["automountServiceAccountToken"] is False
    for where, spec in each_pod(render):
        assert spec["automountServiceAccountToken"] is False, where
        tokens = [
            source["serviceAccountToken"]
            for volume in spec["volumes"]
            for source in volume.get("projected", {}).get("sources", [])
            if "serviceAccountToken" in source
        ]
        assert [token["expirationSeconds"] for token in tokens] == [3600], where


def test_operator_network_policy_restricts_ingress_and_egress(render):
    policy = only(render(), "NetworkPolicy")["spec"]
    assert set(policy["policyTypes"]) == {"Ingress", "Egress"}
    assert "ingress" not in policy, "the metrics name the Worlds of all teams"
    names, server, buckets, worlds = policy["egress"]
    assert {(port["port"], port["protocol"]) for port in names["ports"]} == {
        (53, "UDP"), (53, "TCP"), (5353, "UDP"), (5353, "TCP"),
    }  # fmt: skip
    assert {port["port"] for port in server["ports"]} == {443, 6443}
    assert {port["port"] for port in buckets["ports"]} == {80, 443, 9000}
    assert worlds["to"][0]["podSelector"] == {
        "matchExpressions": [{"key": "agentworld.dev/world", "operator": "Exists"}]
    }
    assert "ports" not in worlds, "the operator needs both the HTTP port and the internal port"


@pytest.mark.parametrize(
    ("lists", "admitted"),
    [(["nodeMetricsFrom"], "nodeMetricsFrom"), (["nodeMetricsFrom", "ingressFrom"], "ingressFrom")],
)
def test_only_the_named_monitors_reach_the_operator(render, lists, admitted):
    settings = [f"networkPolicy.{name}[0].podSelector.matchLabels.app={name}" for name in lists]
    (rule,) = only(render("", *settings), "NetworkPolicy")["spec"]["ingress"]
    assert rule["from"] == [{"podSelector": {"matchLabels": {"app": admitted}}}]
    assert rule["ports"] == [{"port": "probes", "protocol": "TCP"}]


@pytest.mark.parametrize("values", VALUES)
def test_helm_test_takes_the_network_path_of_the_operator(render, values):
    objects = render(values)
    selector = only(objects, "NetworkPolicy")["spec"]["podSelector"]
    (term,) = selector["matchExpressions"]
    operator, check = only(objects, "Deployment")["spec"]["template"], only(objects, "Pod")
    labels = [pod["metadata"]["labels"] for pod in (operator, check)]
    assert all(selector["matchLabels"].items() <= item.items() for item in labels)
    assert (term["operator"], term["values"]) == ("In", [item[term["key"]] for item in labels])
    for field in ("nodeSelector", "affinity"):
        assert check["spec"].get(field) == operator["spec"].get(field)


def test_only_dns_is_open_to_every_address_when_both_destinations_are_set(render):
    names, server, buckets, worlds = only(render("full"), "NetworkPolicy")["spec"]["egress"]
    assert "to" not in names
    assert server["to"] == [{"ipBlock": {"cidr": "192.0.2.1/32"}}]
    assert buckets == {"ports": [{"port": 7480, "protocol": "TCP"}], "to": [{"ipBlock": {"cidr": "192.0.2.2/32"}}]}
    assert worlds["to"]


@pytest.mark.parametrize("values", VALUES)
def test_roles_have_no_wildcards_or_escalation_paths(render, values):
    rules = [(role["metadata"]["name"], rule) for role in of_kind(render(values), *ROLES) for rule in role["rules"]]
    for name, rule in rules:
        assert "*" not in [*rule["apiGroups"], *rule["resources"], *rule["verbs"]], name
        assert not {"escalate", "bind", "impersonate"} & set(rule["verbs"]), name
        assert not {"pods/exec", "pods/attach", "pods/portforward", "nodes/proxy"} & set(rule["resources"]), name
        assert "nonResourceURLs" not in rule, name


def verbs(rules: list[dict[str, Any]], group: str, resource: str) -> set[str]:
    return {
        verb for rule in rules if group in rule["apiGroups"] and resource in rule["resources"] for verb in rule["verbs"]
    }


def test_operator_role_grants_exactly_the_expected_verbs(render):
    manage = "get list watch create patch delete"
    expected = {
        ("agentworld.dev", "worlds"): "get list watch patch",
        ("agentworld.dev", "worlds/status"): "get patch",
        ("agentworld.dev", "worlds/finalizers"): "update",
        ("agentworld.dev", "validators"): manage,
        ("agentworld.dev", "membershipkeys"): manage,
        ("agentworld.dev", "worldmodules"): "get list watch",
        ("agentworld.dev", "worldmodules/status"): "get patch",
        ("agentworld.dev", "agentkeys"): "get list watch",
        ("agentworld.dev", "agentkeys/status"): "get patch",
        ("", "nodes"): "get",
        ("", "pods/log"): "get",
        ("", "pods"): manage,
        ("", "persistentvolumeclaims"): manage,
        ("", "secrets"): manage,
        ("", "events"): "create patch",
        ("events.k8s.io", "events"): "create patch",
        ("apps", "deployments"): manage,
        ("policy", "poddisruptionbudgets"): manage,
        ("networking.k8s.io", "networkpolicies"): manage,
        ("networking.k8s.io", "ingresses"): manage,
        ("gateway.networking.k8s.io", "httproutes"): manage,
        ("rbac.authorization.k8s.io", "roles"): manage,
        ("coordination.k8s.io", "leases"): f"{manage} update",
    }
    rules = only(render(), "ClusterRole", NAME)["rules"]
    assert {key: verbs(rules, *key) for key in expected} == {key: set(text.split()) for key, text in expected.items()}


def test_namespaced_operator_gets_roles_instead_of_cluster_roles(render):
    objects = render("namespaced")
    assert of_kind(objects, "ClusterRole", "ClusterRoleBinding") == []
    *watched, election = of_kind(objects, "Role")
    assert [role["metadata"]["namespace"] for role in watched] == ["agents", "staging"]
    bindings = of_kind(objects, "RoleBinding")[:2]
    assert [binding["metadata"]["namespace"] for binding in bindings] == ["agents", "staging"]
    cluster_rules = only(render(), "ClusterRole", NAME)["rules"]
    for role in watched:
        assert role["rules"] == [rule for rule in cluster_rules if rule["resources"] != ["nodes"]]
    assert election["metadata"]["namespace"] == NAMESPACE
    assert [(rule["resources"], rule.get("resourceNames"), rule["verbs"]) for rule in election["rules"]] == [
        (["leases"], None, ["create"]),
        (["leases"], [f"{NAME}.leader"], ["get", "patch"]),
    ]


@pytest.mark.parametrize("values", VALUES)
def test_bindings_bind_the_operators_account_to_a_role_that_exists(render, values):
    objects = render(values)
    account = only(objects, "Deployment")["spec"]["template"]["spec"]["serviceAccountName"]
    for binding in of_kind(objects, "RoleBinding", "ClusterRoleBinding"):
        role = only(
            [o for o in objects if o["metadata"].get("namespace") == binding["metadata"].get("namespace")],
            binding["roleRef"]["kind"],
            binding["roleRef"]["name"],
        )
        if binding["subjects"] != [{"kind": "ServiceAccount", "name": account, "namespace": NAMESPACE}]:
            (rule,) = role["rules"]
            assert (rule["resources"], len(rule["resourceNames"]), rule["verbs"]) == (["leases"], 1, ["get"])


def test_user_permissions_are_aggregated_into_the_view_edit_and_admin_roles(render):
    plurals = {crd(kind)["spec"]["names"]["plural"] for kind in FILES}
    granted = {}
    for word in ("view", "edit", "admin"):
        role = only(render(), "ClusterRole", f"{NAME}-{word}")
        assert role["metadata"]["labels"][f"rbac.authorization.k8s.io/aggregate-to-{word}"] == "true"
        granted[word] = role["rules"]
    for plural in plurals:
        assert verbs(granted["view"], "agentworld.dev", plural) == {"get", "list", "watch"}
    leases = {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": ["get", "list", "watch"]}
    assert leases in granted["view"]
    assert "create" in verbs(granted["edit"], "agentworld.dev", "worlds")
    assert "patch" in verbs(granted["edit"], "agentworld.dev", "worlds/scale")
    for plural in ("membershipkeys", "worldmodules", "agentkeys"):
        assert verbs(granted["edit"], "agentworld.dev", plural) == set()
        assert "patch" in verbs(granted["admin"], "agentworld.dev", plural)
    written = {verb for rules in granted.values() for rule in rules for verb in rule["verbs"] if "/status" in str(rule)}
    assert written == {"get", "list", "watch"}


def test_permissions_for_routes_can_be_withheld(render):
    rules = only(render("", "rbac.routes=false"), "ClusterRole", NAME)["rules"]
    assert not {"ingresses", "httproutes"} & {resource for rule in rules for resource in rule["resources"]}


def test_rbac_objects_can_be_disabled(render):
    assert of_kind(render("", "rbac.create=false"), *ROLES, "RoleBinding", "ClusterRoleBinding") == []
