"""The Helm value ``worldDefaults`` reaches a World's objects on a real API server, and leaves them again."""

import contextlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agentworld_operator.kube import KINDS
from tests.chart.api_server import running
from tests.chart.helm import CHART, Helm, Manifest
from tests.chart.toolsets import require
from tests.integration.kube.conftest import Kubernetes
from tests.integration.kube.test_reconcile import RELEASE, Namespace, Operator, create_pod_environment, install_chart
from tests.unit.core.manifests.samples import manifest
from tests.unit.operator.test_world_defaults import (
    BUILT_IN,
    EVERYTHING,
    LARGE_WORLD,
    ONE_CORE,
    WITH_ONE_CORE,
    given_values,
)

pytestmark = pytest.mark.long


@contextlib.contextmanager
def upgraded(
    kubernetes: Kubernetes, helm: Helm, directory: Path, defaults: dict[str, Any], *options: str
) -> Iterator[Operator]:
    """Upgrade the chart to these defaults, and run the operator of its Deployment."""
    values, log = directory / "values.json", directory / "operator.log"
    values.write_text(json.dumps({"worldDefaults": defaults}))
    result = helm.run(
        "upgrade", RELEASE, str(CHART), "-n", RELEASE, "-f", str(values), *options, kubeconfig=directory / "admin.json"
    )
    assert result.returncode == 0, result.stderr
    environment = create_pod_environment(kubernetes, directory)
    with running([sys.executable, "-m", "agentworld_operator"], log, environment) as process:
        yield Operator(process, log)


def create_namespace(kubernetes: Kubernetes, name: str) -> Namespace:
    answer = kubernetes.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    assert answer.code == 201, answer.message
    return Namespace(kubernetes.api, name)


def all_objects(namespace: Namespace) -> list[Manifest]:
    """Return the objects of every kind that the operator can write."""
    answers = {kind: namespace.api.call("GET", KINDS[kind].path(namespace.name)) for kind in KINDS}
    return [{**item, "kind": kind} for kind, answer in answers.items() for item in answer.body.get("items", ())]


def test_defaults_follow_the_chart(kubernetes, toolset, tmp_path):
    helm = Helm(require(toolset, "helm").path("helm"))
    install_chart(kubernetes, helm, tmp_path)
    small, own = create_namespace(kubernetes, "small"), create_namespace(kubernetes, "own")
    limit_range = {"metadata": {"name": "cpu"}, "spec": {"limits": [{"type": "Container", "max": {"cpu": "1"}}]}}
    assert kubernetes.api.call("POST", "/api/v1/namespaces/small/limitranges", limit_range).code == 201
    own_template = {"resources": BUILT_IN, "tolerations": [], "nodeSelector": {}}
    for namespace, spec in ((small, LARGE_WORLD), (own, {"validators": {"template": own_template}})):
        namespace.request("POST", "World", body=manifest("World", "aurora", spec, namespace=namespace.name))

    def has_values(label: str | None, annotation: str | None) -> bool:
        # Without a kubelet there is no rolling update, so the pods keep their first labels.
        objects = [obj for obj in all_objects(small) if obj["kind"] != "Pod"]
        return given_values(objects).keys() == {(label, annotation)}

    with upgraded(kubernetes, helm, tmp_path, EVERYTHING) as operator:
        operator.wait_until(lambda: bool(small.objects("Ingress") and own.objects("Pod")), "the objects")
        operator.wait_until(lambda: "defaults" in small.world().get("status", {}), "the status")
        assert given_values(all_objects(small)).keys() == {("sim", "ada")}
        pod, own_pod = (namespace.objects("Pod")["aurora-0"]["spec"] for namespace in (small, own))
        assert (pod["containers"][0]["resources"], pod["nodeSelector"]) == (WITH_ONE_CORE, {"pool": "worlds"})
        assert (own_pod["containers"][0]["resources"], own_pod.get("nodeSelector")) == (BUILT_IN, None)
        assert small.world()["status"]["defaults"]["validators"]["resources"] == WITH_ONE_CORE

    # Bind the claim, because the operator replaces one that has no volume yet.
    claim = small.objects("PersistentVolumeClaim")["aurora-0"]
    small.request("PUT", "PersistentVolumeClaim", "aurora-0", {**claim, "spec": {**claim["spec"], "volumeName": "v"}})
    changed = {"labels": {"team": "lab"}, "storageClassName": "slow", "networkPolicyPeers": [], **ONE_CORE}
    with upgraded(kubernetes, helm, tmp_path, changed) as operator:
        operator.wait_until(lambda: has_values("lab", None), "the changed label")
        assert "rejected" not in operator.log.read_text()
    paths = ("labels.team", "storageClassName", "networkPolicyPeers", "resources.limits.cpu")
    removals = [f"--set=worldDefaults.{path}=null" for path in paths]
    with upgraded(kubernetes, helm, tmp_path, {}, "--reset-then-reuse-values", *removals) as operator:
        operator.wait_until(lambda: has_values(None, None), "the removal of the label")
        operator.wait_until(lambda: "defaults" not in small.world()["status"], "the status without defaults")
    kept = small.objects("PersistentVolumeClaim")["aurora-0"]
    assert (kept["metadata"]["uid"], kept["spec"]["storageClassName"]) == (claim["metadata"]["uid"], "fast")
