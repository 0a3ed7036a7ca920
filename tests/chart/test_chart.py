"""The chart renders, rejects mistyped values, and is consistent with itself and with its reference page."""

import json
import re
from typing import Any

import jsonschema  # type: ignore[import-untyped]
import kubernetes_validate
import pytest

from agentworld_operator.settings import Settings, settings_from
from tests.chart.crd import FILES, ROOT, crd
from tests.chart.helm import CHART, FOREIGN, NAMESPACE, VALUES, arguments, of_kind, only, read

OLDEST = "1.29.0"  # kubeVersion of Chart.yaml
VALUES_SCHEMA = json.loads((CHART / "values.schema.json").read_text(encoding="utf-8"))


@pytest.mark.parametrize("values", VALUES)
def test_chart_passes_strict_lint(helm, values):
    result = helm.run("lint", "--strict", str(CHART), *arguments(values))
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("version", [OLDEST, "1.37.0"])
def test_every_object_matches_its_kubernetes_schema(render, version):
    # Most objects, above all the large CRDs, are the same with several values files.
    distinct = {json.dumps(manifest): manifest for values in VALUES for manifest in render(values)}
    for manifest in distinct.values():
        if manifest["apiVersion"] != FOREIGN:
            kubernetes_validate.validate(manifest, version, strict=True)


@pytest.mark.parametrize("values", VALUES)
def test_objects_carry_the_standard_labels_and_have_distinct_names(render, values):
    for manifest in render(values):
        labels = manifest["metadata"]["labels"]
        assert {"app.kubernetes.io/name", "app.kubernetes.io/instance", "app.kubernetes.io/managed-by"} <= set(labels)
    names = [(m["kind"], m["metadata"].get("namespace"), m["metadata"]["name"]) for m in render(values)]
    assert len(names) == len(set(names))


def test_minimum_kubernetes_version_is_the_oldest_tested_one():
    assert read(CHART / "Chart.yaml")["kubeVersion"] == f">={OLDEST}-0"


@pytest.mark.parametrize("values", ["", "full"])
def test_crds_are_the_same_as_in_the_repository(render, values):
    rendered = {m["metadata"]["name"]: m["spec"] for m in of_kind(render(values), "CustomResourceDefinition")}
    assert rendered == {crd(kind)["metadata"]["name"]: crd(kind)["spec"] for kind in FILES}


def test_crds_are_kept_on_uninstall_by_default(render):
    policy = "helm.sh/resource-policy"
    for manifest in of_kind(render(), "CustomResourceDefinition"):
        assert manifest["metadata"]["annotations"] == {policy: "keep"}
    for manifest in of_kind(render("full"), "CustomResourceDefinition"):
        assert policy not in manifest["metadata"].get("annotations", {})
    assert of_kind(render("namespaced"), "CustomResourceDefinition") == []


def environment(manifest: dict[str, Any]) -> dict[str, Any]:
    container = manifest["spec"]["template"]["spec"]["containers"][0]
    return {entry["name"]: entry.get("value", entry.get("valueFrom")) for entry in container["env"]}


def settings_of(objects: list[dict[str, Any]]) -> Settings:
    told = environment(only(objects, "Deployment"))
    return settings_from({name: value for name, value in told.items() if isinstance(value, str)})


def test_operator_environment_sets_the_namespaces_and_the_node_image(render):
    told = environment(only(render(), "Deployment"))
    assert told["POD_NAMESPACE"] == {"fieldRef": {"fieldPath": "metadata.namespace"}}
    assert told["NODE_IMAGE"] == "agent-world/node:" + read(CHART / "Chart.yaml")["appVersion"]
    assert told["NODE_IMAGE_PULL_POLICY"] == "IfNotPresent"
    assert told["WATCH_NAMESPACES"] == ""
    assert environment(only(render("namespaced"), "Deployment"))["WATCH_NAMESPACES"] == "agents,staging"


def test_user_environment_variables_override_those_of_the_chart(render):
    container = only(render("full"), "Deployment")["spec"]["template"]["spec"]["containers"][0]
    names = [entry["name"] for entry in container["env"]]
    assert len(names) == len(set(names)), "server-side apply refuses a name that is there twice"
    assert {"name": "LOG_LEVEL", "value": "warning"} in container["env"]


def test_operator_receives_the_network_policy_settings_for_nodes(render):
    options = settings_of(render("full"))
    assert options.api_server_ports == (6443,)
    assert options.api_server_to == ({"ipBlock": {"cidr": "192.0.2.1/32"}},)
    peer = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
    assert options.node_readers == (peer,)
    assert (
        settings_from({"API_SERVER_PORTS": environment(only(render(), "Deployment"))["API_SERVER_PORTS"]}) == Settings()
    )


def test_operator_receives_the_pull_secrets_for_the_pods_of_worlds(render):
    assert settings_of(render()).image.pull_secrets == ()
    assert settings_of(render("full")).image.pull_secrets == ("pull", "mirror")


def test_operator_knows_which_buckets_its_own_policy_allows(render):
    assert settings_of(render()).object_store_ports == (80, 443, 9000)
    full = settings_of(render("full"))
    assert (full.object_store_ports, full.object_store_to) == ((7480,), ({"ipBlock": {"cidr": "192.0.2.2/32"}},))
    assert settings_of(render("", "networkPolicy.objectStorePorts=null")).object_store_ports == ()
    assert settings_of(render("", "networkPolicy.enabled=false")).object_store_ports is None


def test_image_references_use_the_configured_registry_tag_and_digest(render):
    deployment = only(render("full"), "Deployment")
    image = deployment["spec"]["template"]["spec"]["containers"][0]["image"]
    assert image == "registry.example/agent-world/operator:1.2.3"
    assert environment(deployment)["NODE_IMAGE"] == f"mirror.example/agent-world/node@sha256:{'0' * 64}"


def test_new_operator_pod_is_ready_before_the_old_one_stops(render):
    spec = only(render(), "Deployment")["spec"]
    assert (spec["replicas"], spec["strategy"]["type"]) == (2, "RollingUpdate")
    assert spec["strategy"]["rollingUpdate"] == {"maxSurge": 1, "maxUnavailable": 0}


def test_default_replicas_can_share_one_node_and_do_not_block_its_drain(render):
    pod = only(render(), "Deployment")["spec"]["template"]["spec"]
    assert [item["whenUnsatisfiable"] for item in pod["topologySpreadConstraints"]] == ["ScheduleAnyway"]
    assert "affinity" not in pod
    assert of_kind(render(), "PodDisruptionBudget") == []


def test_replicated_operator_is_spread_and_can_have_a_disruption_budget_unlike_a_single_one(render):
    assert of_kind(render("full", "operator.replicas=1"), "PodDisruptionBudget") == []
    objects = render("full")
    deployment, budget = only(objects, "Deployment")["spec"], only(objects, "PodDisruptionBudget")["spec"]
    assert (deployment["replicas"], budget["maxUnavailable"]) == (3, 1)
    pod = deployment["template"]
    for selects in (budget["selector"], *(item["labelSelector"] for item in pod["spec"]["topologySpreadConstraints"])):
        assert selects["matchLabels"].items() <= pod["metadata"]["labels"].items()
    assert not budget["selector"]["matchLabels"].items() <= only(objects, "Pod")["metadata"]["labels"].items()


def test_operator_is_evicted_quickly_from_a_failed_node_by_default(render):
    def stays(*settings: str) -> dict[str, int | None]:
        found = only(render("", *settings), "Deployment")["spec"]["template"]["spec"]["tolerations"]
        return {item.get("key", ""): item.get("tolerationSeconds") for item in found}

    taints = "node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"
    assert stays() == dict.fromkeys(taints, 5)
    own = "operator.tolerations[0]"
    assert stays(f"{own}.key={taints[1]}", f"{own}.operator=Exists") == {taints[0]: 5, taints[1]: None}
    assert stays(f"{own}.operator=Exists") == {"": None}


def test_pods_opt_out_of_service_meshes_by_default(render):
    def made(*settings: str) -> list[dict[str, Any]]:
        objects = render("", *settings)
        return [only(objects, "Deployment")["spec"]["template"]["metadata"], only(objects, "Pod")["metadata"]]

    inject, mode = "sidecar.istio.io/inject", "istio.io/dataplane-mode"
    for meta in made():
        assert (meta["labels"][inject], meta["labels"][mode]) == ("false", "none")
        assert meta["annotations"]["linkerd.io/inject"] == "disabled"
        assert meta["annotations"]["cluster-autoscaler.kubernetes.io/safe-to-evict"] == "true"
    escaped = inject.replace(".", r"\.")
    for values in ("operator.podLabels", "commonLabels"):
        for meta in made(f"{values}.{escaped}=yes", r"operator.podAnnotations.linkerd\.io/inject=enabled"):
            assert (meta["labels"][inject], meta["labels"][mode]) == ("yes", "none")
            assert meta["annotations"]["linkerd.io/inject"] == "enabled"


def test_deployment_selector_has_only_stable_labels(render):
    spec = only(render("full"), "Deployment")["spec"]
    selector = {"app.kubernetes.io/name": "worlds", "app.kubernetes.io/instance": "r"}
    assert spec["selector"]["matchLabels"] == selector
    assert selector.items() <= spec["template"]["metadata"]["labels"].items()


def test_a_new_chart_version_alone_does_not_restart_the_operator(render):
    template = json.dumps(only(render(), "Deployment")["spec"]["template"])
    assert "helm.sh/chart" not in template
    assert "app.kubernetes.io/version" not in template


def test_probes_and_metrics_share_one_port(render):
    container = only(render(), "Deployment")["spec"]["template"]["spec"]["containers"][0]
    assert [(port["name"], port["containerPort"]) for port in container["ports"]] == [("probes", 8080)]
    paths = {name: container[name]["httpGet"] for name in ("startupProbe", "livenessProbe", "readinessProbe")}
    assert paths == {
        "startupProbe": {"path": "/livez", "port": "probes"},
        "livenessProbe": {"path": "/livez", "port": "probes"},
        "readinessProbe": {"path": "/readyz", "port": "probes"},
    }
    assert only(render(), "Service")["spec"]["ports"][0]["targetPort"] == "probes"


def test_service_selects_the_operator_and_not_the_test_pod(render):
    selector = only(render(), "Service")["spec"]["selector"].items()
    assert selector <= only(render(), "Deployment")["spec"]["template"]["metadata"]["labels"].items()
    assert not selector <= only(render(), "Pod")["metadata"]["labels"].items()


def test_the_helm_test_runs_the_operators_check(render):
    pod = only(render(), "Pod")
    deployment = only(render(), "Deployment")
    assert pod["metadata"]["annotations"]["helm.sh/hook"] == "test"
    assert pod["spec"]["containers"][0]["args"] == ["check"]
    assert pod["spec"]["containers"][0]["image"] == deployment["spec"]["template"]["spec"]["containers"][0]["image"]
    assert pod["spec"]["serviceAccountName"] == deployment["spec"]["template"]["spec"]["serviceAccountName"]


def test_install_notes_show_how_to_create_and_watch_a_world(helm):
    notes = helm.run("install", "r", str(CHART), "--dry-run=client", "--namespace", NAMESPACE).stdout.partition(
        "NOTES:"
    )[2]
    assert "kubectl apply -f -" in notes
    assert "kubectl get aw --watch" in notes
    for line in (ROOT / "examples" / "kubernetes" / "world.yaml").read_text(encoding="utf-8").splitlines():
        assert line in notes


def test_values_schema_rejects_unknown_keys_and_invalid_values(helm):
    """Helm reports all violations of the schema at once, so each word must be specific to its setting."""
    words = {
        "operatr.logLevel=debug": "operatr",
        "operator.logLevl=debug": "logLevl",
        "operator.resources.limits.gpu=1": "gpu",
        "operator.affinity.nodeAfinity.x=1": "nodeAfinity",
        "image.digest=latest": "digest",
        "operator.logLevel=loud": "logLevel",
        "watchNamespaces={A}": "watchNamespaces",
        "crds.keep=yes please": "keep",
        "networkPolicy.apiServerPorts={0}": "apiServerPorts",
    }
    error = helm.refusal(*words)
    assert [setting for setting, word in words.items() if word not in error] == [], error
    assert "watchNamespaces" in helm.refusal("watchNamespaces={a,a}")
    assert "serviceAccount" in helm.refusal("serviceAccount.create=false")


def test_values_schema_is_valid_and_allows_unknown_keys_only_in_string_maps():
    def walk(node: Any, path: str) -> None:
        if not isinstance(node, dict):
            return
        if node.get("type") == "object":
            closed = node.get("additionalProperties")
            assert closed is False or closed == {"type": "string"}, path
            assert closed is not False or node["properties"], path
        for name in ("properties", "$defs"):
            for key, child in node.get(name, {}).items():
                walk(child, f"{path}/{name}/{key}")
        walk(node.get("items"), f"{path}/items")

    jsonschema.Draft7Validator.check_schema(VALUES_SCHEMA)
    assert VALUES_SCHEMA["type"] == "object"
    walk(VALUES_SCHEMA, "")


def leaves(values: Any, path: str = "") -> dict[str, Any]:
    if isinstance(values, dict) and values:
        return {key: leaf for name, child in values.items() for key, leaf in leaves(child, f"{path}.{name}").items()}
    return {path.removeprefix("."): values}


def test_every_value_is_in_the_schema():
    for path in leaves(read(CHART / "values.yaml")):
        node = VALUES_SCHEMA
        for name in path.split("."):
            node = node["properties"][name]
            node = VALUES_SCHEMA["$defs"][node["$ref"].rpartition("/")[2]] if "$ref" in node else node


def test_the_reference_lists_every_value_with_its_default():
    page = (ROOT / "docs/reference/helm-values.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| `([^`]+)` \| [^|]+ \| `([^`]+)` \| \S", page, re.MULTILINE)
    documented = {name: json.loads(default) for name, default in rows}
    assert documented == leaves(read(CHART / "values.yaml"))
