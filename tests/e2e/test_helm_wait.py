"""``helm --wait`` on a chart with a World. Nothing here polls: each change must be complete when Helm returns."""

from pathlib import Path

import pytest
import yaml

from tests.e2e.api_reader import CommandFailed
from tests.e2e.kube import TIMEOUT_SECONDS, Body, Namespace, RunningWorld, own_container, world
from tests.unit.operator.deployment_tools import verdict

RULES = 'from agentworld import on\n\n\n@on("lake.fish")\ndef fish(state, action):\n    return 1\n'


class Release:
    """A Helm release of ``objects``, which a test edits between deployments."""

    def __init__(self, namespace: Namespace, chart: Path, objects: list[Body]):
        self.namespace = namespace
        self.chart = chart
        self.objects = objects
        (chart / "templates").mkdir()
        (chart / "Chart.yaml").write_text("apiVersion: v2\nname: pond\nversion: 1.0.0\n")

    def deploy(self) -> None:
        """Install or upgrade the release and wait for it. Raise CommandFailed if Helm reports a failure."""
        (self.chart / "templates" / "objects.yaml").write_text(yaml.safe_dump_all(self.objects))
        command = ["helm", "upgrade", "--install", "pond", str(self.chart), "-n", self.namespace.name]
        self.namespace.cluster.tool(*command, "--wait", "--timeout", f"{TIMEOUT_SECONDS}s")


def resource(kind: str, name: str, **spec: object) -> Body:
    return {**world(name, world="pond", **spec), "kind": kind}


@pytest.mark.long  # tests/unit/operator/test_deployment_status.py checks the conditions that Helm waits for
def test_helm_waits_for_each_change_and_fails_on_a_bad_image(namespace, tmp_path):
    requests = {"cpu": "10m"}
    pods = {"replicas": 1, "template": {"resources": {"requests": requests}}}
    manifest = world("pond", validators=pods, gateway=pods)
    key = resource("MembershipKey", "signing", validator="pond-0", rotation={"overlap": "1h"})
    release, pond = Release(namespace, tmp_path, [manifest, key]), RunningWorld(namespace, "pond")

    release.deploy()
    assert pond.status["phase"] == "Ready"

    manifest["spec"]["image"] = {"tag": "no-such", "pullPolicy": "Never"}
    with pytest.raises(CommandFailed, match=r"status: Failed.*no-such"):
        release.deploy()
    assert verdict(namespace.get("aw", "pond")) == "Failed"

    # This rolling update starts while the pod with the bad image still exists.
    del manifest["spec"]["image"]
    requests["cpu"] = "11m"
    release.deploy()
    for pod in namespace.find("pods", "app.kubernetes.io/component in (validator,gateway)"):
        if "deletionTimestamp" not in pod["metadata"]:
            assert own_container(pod)["resources"]["requests"]["cpu"] == "11m"
    assert pond.status["phase"] == "Ready"

    old_key_id = namespace.status("awk", "signing")["activeKeyId"]
    key["spec"]["generation"] = 2
    release.deploy()
    assert namespace.status("awk", "signing")["activeGeneration"] == 2
    assert namespace.condition("awk", "signing", "Rotating")["reason"] == "Overlap"

    key["spec"]["revoked"] = [{"keyId": old_key_id}]
    release.deploy()
    assert [(row["keyId"], row["appliedBy"]) for row in pond.status["revocations"]] == [(old_key_id, 2)]

    release.objects += [
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "lake"}, "data": {"lake.py": RULES}},
        resource("WorldModule", "lake", source={"configMapRef": {"name": "lake"}, "entry": "lake.py"}),
    ]
    release.deploy()
    assert namespace.status("worldmodule", "lake")["sinceHeight"] > 0

    manifest["spec"]["hibernated"] = True
    release.deploy()
    assert pond.validators() == []
    release.deploy()  # the other resources must also be accepted after they have noticed the hibernation
    assert {verdict(item) for item in namespace.find("aw,awv,awk,worldmodules")} == {"Current"}
