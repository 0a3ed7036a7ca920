"""Tests with admission that rewrites the specs of pods, Deployments and claims."""

import copy

import pytest

from agentworld_core.manifests.resources import Metadata
from agentworld_operator.plan.canary import canary_pod
from agentworld_operator.plan.pod_state import main_container
from agentworld_operator.resources.objects import REQUESTED_IMAGE, TEMPLATE_HASH, annotation
from tests.unit.operator.harness import Harness, running

pytestmark = pytest.mark.quick


def rewrite_images(harness: Harness, image: str) -> None:
    """Make it look as if admission had replaced the image of the validator and of the gateways' Deployment."""
    template = harness.kube.read("Deployment", "aurora-gateway")["spec"]["template"]
    for pod in (harness.kube.read("Pod", "aurora-0"), template):
        pod["spec"]["containers"][0]["image"] = image
    harness.nodes.templates = dict.fromkeys(harness.nodes.templates, copy.deepcopy(template))


def hashes(harness: Harness) -> set[str]:
    objects = harness.kube.read("Pod", "aurora-0"), harness.kube.read("Deployment", "aurora-gateway")
    return {annotation(obj, TEMPLATE_HASH) for obj in objects}


async def reconcile_without_a_turn(harness: Harness) -> None:
    for _ in range(7):
        for other in "abc":
            harness.context.turns.take(f"{other}/{other}", now_ms=harness.now_ms)
        await harness.once()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("image", "edit"),
    [
        ("mirror.example/x@sha256:00", {"metadata": {"annotations": {"agentworld.dev/restarted-at": "now"}}}),
        ("mirror.example/x@sha256:00", {"spec": {"image": {"tag": "3"}}}),
    ],
)
async def test_default_image_waits_for_a_turn_and_an_edit_does_not(image, edit):
    harness = await running(1)
    rewrite_images(harness, image)
    before = hashes(harness)
    harness.image = "node:2"
    harness.restart()
    await reconcile_without_a_turn(harness)
    assert hashes(harness) == before
    harness.kube.merge("World", "aurora", edit)
    await reconcile_without_a_turn(harness)
    assert not hashes(harness) & before


async def test_unbound_claim_is_kept_if_admission_has_changed_its_size():
    harness = await running(1)
    change = {"spec": {"resources": {"requests": {"storage": "500Gi"}}}, "status": {"phase": "Pending"}}
    harness.kube.merge("PersistentVolumeClaim", "aurora-0", change)
    await harness.once()
    assert harness.kube.names("PersistentVolumeClaim") == ["aurora-0"]


async def test_canary_does_not_request_the_amount_that_admission_has_removed():
    harness = await running(1)
    desired = harness.kube.read("Pod", "aurora-0")
    admitted = copy.deepcopy(desired)
    admitted["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "1m", "memory": "1Mi"}}
    world = Metadata(name="aurora", namespace="default")
    canary = canary_pod(world, desired, admitted, keeps_volume=True, now_ms=0)
    assert main_container(canary)["resources"]["requests"] == {"cpu": "0", "memory": "0"}
    for pod in (desired, canary, harness.kube.read("Pod", "aurora-gateway-0")):
        assert annotation(pod, "kubectl.kubernetes.io/default-container") == "node"
        assert annotation(pod, REQUESTED_IMAGE) == "node:1"
