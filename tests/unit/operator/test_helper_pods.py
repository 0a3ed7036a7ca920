"""Whatever admits a World's nodes admits its helper pods, and containers that a webhook injects decide nothing."""

from typing import Any

import pytest

from agentworld_core.manifests.resources import WorldModule, parse_manifest
from agentworld_core.planning.topology import plan_world
from agentworld_operator.modules.build_pod import create_build_pod
from agentworld_operator.plan import canary, services
from agentworld_operator.plan.pod_state import claim_of, peer_port, read_pod_state
from agentworld_operator.plan.pods import Image, genesis_pod, validator_pod
from agentworld_operator.resources.objects import TEMPLATE_HASH
from tests.unit.core.manifests.samples import manifest, world
from tests.unit.operator.fake_kube import Object, has_labels
from tests.unit.operator.harness import running
from tests.unit.operator.test_modules import Cluster, cluster  # noqa: F401 - a fixture

pytestmark = pytest.mark.quick


IMAGE = Image(reference="node:1")
HELPERS = ("canary", "build", "genesis")
JOIN = {"genesisHash": "a" * 64, "peers": ["peer.example:4001"]}
APPARMOR = "container.apparmor.security.beta.kubernetes.io/"
TEMPLATE = {
    "podLabels": {"team": "sim"},
    "podAnnotations": {"example.com/owner": "ada", f"{APPARMOR}node": "runtime/default"},
    "priorityClassName": "worlds",
    "resources": {"limits": {"cpu": "1", "memory": "1Gi", "ephemeral-storage": "1Gi"}},
}
CRASHING = {"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": {"exitCode": 1}}}
RUNNING = {"state": {"running": {"startedAt": "2026-01-01T00:00:01Z"}}, "started": True}


def helper(kind: str, template: dict[str, Any], **gateway: Any) -> Object:
    """Return a helper pod of a World whose validators and gateways have this template."""
    resource = world(validators={"template": template}, gateway=gateway or {"template": template}, join=JOIN)
    plan = plan_world(resource, [], [])
    if kind == "genesis":
        return genesis_pod(plan, IMAGE)
    if kind == "canary":
        pod = validator_pod(plan, plan.members[0], IMAGE, claim="c")
        return canary.canary_pod(resource.metadata, pod, pod, keeps_volume=True, now_ms=0)
    source = {"configMapRef": {"name": "src"}, "entry": "town.py"}
    module = parse_manifest(manifest("WorldModule", "town", {"world": "aurora", "source": source}))
    assert isinstance(module, WorldModule)
    return create_build_pod(resource, module, source_hash="1", image=IMAGE)


def exited(name: str, code: int) -> Object:
    return {"name": name, "state": {"terminated": {"exitCode": code}}}


@pytest.mark.parametrize("gateway", [{}, {"replicas": 0}])
@pytest.mark.parametrize("kind", HELPERS)
def test_helper_has_everything_that_a_policy_may_require_of_a_node(kind, gateway):
    pod = helper(kind, TEMPLATE, **gateway)
    meta, spec = pod["metadata"], pod["spec"]
    (container,) = spec["containers"]
    assert has_labels(pod, {"team": "sim", "app.kubernetes.io/instance": "aurora", "app.kubernetes.io/component": kind})
    assert meta["annotations"]["example.com/owner"] == "ada"
    assert [key for key in meta["annotations"] if key.startswith(APPARMOR)] == [APPARMOR + container["name"]]
    assert container["resources"]["limits"] == TEMPLATE["resources"]["limits"]
    assert spec["priorityClassName"] == "worlds"
    assert spec["serviceAccountName"].startswith("aurora")


@pytest.mark.parametrize("kind", HELPERS)
def test_helper_is_never_taken_for_a_node(kind):
    pod, plan = helper(kind, TEMPLATE), plan_world(world(observers={"replicas": 1}), [], [])
    selectors = [policy["spec"]["podSelector"]["matchLabels"] for policy in services.network_policies(plan, "system")]
    selectors += [services.peers_service(plan)["spec"]["selector"], {"agentworld.dev/validator": "aurora-0"}]
    assert not any(has_labels(pod, selector) for selector in selectors)
    assert pod["spec"]["readinessGates"], "a user's Service may select the template's labels"


@pytest.mark.parametrize("kind", HELPERS)
def test_helper_is_not_repelled_by_the_nodes_whose_labels_it_has(kind):
    by_value = {"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "town"}}}
    by_key = {"topologyKey": "zone", "labelSelector": {"matchExpressions": [{"key": "voter", "operator": "Exists"}]}}
    spread = {"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    template = {
        "podLabels": {"team": "sim", "app": "town", "voter": "yes"},
        "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [by_value, by_key]}},
        "topologySpreadConstraints": [{**spread, "labelSelector": {"matchLabels": {"team": "sim"}}}],
    }
    pod = helper(kind, template)
    assert [pod["metadata"]["labels"].get(key) for key in ("team", "app", "voter")] == ["sim", "helper", None]
    assert not {"affinity", "topologySpreadConstraints"} & pod["spec"].keys()
    by_value["labelSelector"] = {"matchLabels": {"app.kubernetes.io/instance": "aurora"}}
    assert helper(kind, template)["metadata"]["labels"]["app.kubernetes.io/instance"] == "helper"


async def test_a_build_does_not_take_over_a_foreign_service_account(cluster):  # noqa: F811
    cluster.harness.put("ServiceAccount", "aurora.build")
    await cluster.once()
    assert "ownerReferences" not in cluster.kube.read("ServiceAccount", "aurora.build")["metadata"]
    assert "foreign ServiceAccount aurora.build" in str(cluster.harness.status("WorldModule", "town"))


@pytest.mark.parametrize("kind", HELPERS)
def test_corrected_label_replaces_a_helper(kind):
    pods = [helper(kind, {"podLabels": {"team": team}})["metadata"] for team in ("a", "b")]
    assert len({(meta["name"], meta["annotations"].get(TEMPLATE_HASH)) for meta in pods}) == 2


@pytest.mark.slow
@pytest.mark.parametrize("phase", ["Pending", "Running", "Failed"])
@pytest.mark.parametrize(("code", "state"), [(0, "Ready Active"), (2, "Reconciling BuildFailed")])
async def test_build_is_judged_by_its_own_container(cluster, phase, code, state):  # noqa: F811
    cluster.pod_status = {"phase": phase, "containerStatuses": [{"name": "proxy", **CRASHING}, exited("build", code)]}
    await cluster.settle()
    assert (cluster.state(), "too old" in cluster.message, cluster.objects("Pod")) == (state, bool(code), [])


@pytest.mark.parametrize("sidecar", [RUNNING, CRASHING, exited("proxy", 1)])
@pytest.mark.parametrize("code", [0, 1])
def test_canary_is_judged_by_its_own_container(sidecar, code):
    pod = helper("canary", {})
    pod["status"] = {"phase": "Running", "containerStatuses": [{**sidecar, "name": "proxy"}, exited("node", code)]}
    assert (canary.has_passed(pod), "exit code 1" in canary.describe_failure(pod)) == (code == 0, code == 1)
    assert canary.is_expired(pod, now_ms=canary.RESULT_TTL_MS)


def test_injected_init_container_that_blocks_a_pod_is_named_instead_of_the_node_image():
    pod = helper("canary", {})
    waiting = {"name": "node", "state": {"waiting": {"reason": "PodInitializing"}}}
    for blocker in (CRASHING, {"state": {"waiting": {"reason": "ErrImagePull"}}}, exited("", 1)):
        pod["status"] = {"initContainerStatuses": [{**blocker, "name": "vault"}], "containerStatuses": [waiting]}
        state = read_pod_state("p", pod)
        assert ("container vault" in state.message, state.is_own_failure) == (True, False)
        assert "container vault" in canary.describe_failure(pod)


def test_node_is_judged_by_its_own_container_port_and_volume():
    plan = plan_world(world(), [], [])
    pod = validator_pod(plan, plan.members[0], IMAGE, claim="own")
    pod["spec"]["containers"].insert(0, {"name": "proxy", "ports": [{"name": "p2p", "containerPort": 1}]})
    pod["spec"]["volumes"].insert(0, {"name": "cache", "persistentVolumeClaim": {"claimName": "other"}})
    restarted = {"name": "proxy", "state": {"running": {"startedAt": "2026-01-01T00:00:09Z"}}}
    pod["status"] = {
        "phase": "Pending",
        "conditions": [{"type": "Ready", "status": "False", "lastTransitionTime": "2026-01-01T00:00:05Z"}],
        "containerStatuses": [restarted, {"name": "logs", **CRASHING}, {"name": "node", **RUNNING}],
    }
    state = read_pod_state("p", pod)
    assert (state.started, state.has_run, state.was_ready, state.reason) == (True, True, True, "")
    assert (peer_port(pod), claim_of(pod)) == (4001, "own")


async def test_crashing_sidecars_do_not_make_an_update_delete_all_validators_at_once():
    harness = await running(4)
    names = [f"aurora-{number}" for number in range(4)]
    for name in names:
        harness.kube.read("Pod", name)["status"]["containerStatuses"].append({"name": "proxy", **CRASHING})
    harness.apply("World", "aurora", mempool={"maxActions": 5000})
    await harness.once()
    assert not {f"delete Pod {name}" for name in names} & set(harness.kube.writes)
