"""Tests of rolling updates: after an edit, pods are replaced one at a time while the world keeps its quorum."""

import contextlib
import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from agentworld_core.ids import peer_id_of
from agentworld_core.signing import Ed25519Signer
from agentworld_operator.reconcile.world import reconcile_world
from agentworld_util.clock import timestamp
from tests.unit.operator.fake_nodes import secret
from tests.unit.operator.harness import Harness, mentioning, running

NAMES = [f"aurora-{number}" for number in range(4)]


class RolloutRecorder:
    """Runs a world and records the order of pod starts and the lowest number of validators in sync (``fewest``)."""

    def __init__(self, harness: Harness):
        self.harness = harness
        self.fewest = len(NAMES)
        self.begun = len(harness.nodes.restarts)

    async def settle(self, passes: int = 0) -> RolloutRecorder:
        """Reconcile until the world has converged, or exactly ``passes`` times if that is not 0."""
        with self._watching():
            await (self.harness.passes(passes) if passes else self.harness.settle(limit=120))
        return self

    async def until(self, is_done: Callable[[], object]) -> RolloutRecorder:
        """Reconcile until a condition holds. This skips the rest of a rollout that has been shown to continue."""
        with self._watching():
            for _ in range(120):
                await self.harness.once()
                if is_done():
                    return self
        raise AssertionError(f"the rollout has stopped after {self.replaced}")

    @contextlib.contextmanager
    def _watching(self) -> Iterator[None]:
        step, nodes = self.harness.nodes.step, self.harness.nodes

        def seen() -> None:
            self.fewest = min(self.fewest, len([n for n in nodes.nodes.values() if n.synced and n.pod in NAMES]))
            step()

        nodes.step = seen  # type: ignore[method-assign]
        yield
        nodes.step = step  # type: ignore[method-assign]

    @property
    def replaced(self) -> list[str]:
        """The validators that have been started since this recorder was created, in order."""
        return [name for name in self.harness.nodes.restarts[self.begun :] if name in NAMES]


def images(harness: Harness) -> list[str]:
    return [
        harness.kube.read("Pod", name)["spec"]["containers"][0]["image"] for name in harness.kube.names("Validator")
    ]


def progress(harness: Harness) -> tuple[str, str]:
    return harness.condition("World", "aurora", "Progressing")


def upgrade(harness: Harness, image: str = "node:1") -> None:
    """Restart the operator with the given default image, as an upgrade does."""
    harness.image = image
    harness.restart()


def upgrade_without_a_free_slot(harness: Harness) -> None:
    upgrade(harness, "node:2")
    for other in ("default/a", "default/b", "default/c"):
        harness.context.turns.take(other, now_ms=harness.now_ms)


def gateway(harness: Harness) -> str:
    return str(harness.kube.read("Pod", "aurora-gateway-0")["spec"]["containers"][0]["image"])


async def test_rollout_replaces_validators_one_at_a_time_and_the_leader_last():
    harness = await running(4)
    harness.kube.merge("Lease", "aurora-sequencer", {"spec": {"holderIdentity": "aurora-1"}})
    harness.apply("World", "aurora", image={"tag": "2"})
    watch = await RolloutRecorder(harness).settle()
    assert watch.replaced == ["aurora-0", "aurora-2", "aurora-3", "aurora-1"]
    assert watch.fewest == 3
    assert images(harness) == ["node:2"] * 4
    assert progress(harness) == ("False", "AsExpected")


EDITS: dict[str, dict[str, Any]] = {
    "resources": {"validators": {"template": {"resources": {"requests": {"cpu": "1"}}}}},
    "scheduling": {"validators": {"template": {"nodeSelector": {"disk": "fast"}}}},
    "port": {"network": {"port": 5001}},
    "mempool": {"mempool": {"maxActions": 5000}},
    "storage": {"storage": {"retainSnapshots": 3}},
    "rate limit": {"gateway": {"rateLimit": {"requestsPerSecond": 5}}},
    "lease": {"sequencer": {"leaseDuration": "20s"}},
}


@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
async def test_each_kind_of_edit_replaces_the_validators(edit):
    harness = await running(1)
    harness.apply("World", "aurora", **edit)
    watch = await RolloutRecorder(harness).settle()
    assert watch.replaced == ["aurora-0"]
    assert progress(harness) == ("False", "AsExpected")


async def test_user_provided_identity_replaces_only_that_validator():
    harness = await running(4)
    mine = Ed25519Signer(b"i" * 32)
    harness.kube.put(secret("mine", identity_pem=mine.pem()))
    reference = {"secretRef": {"name": "mine", "key": "identity.pem"}}
    harness.kube.merge("Validator", "aurora-2", {"spec": {"identity": reference}})
    watch = await RolloutRecorder(harness).settle()
    assert (watch.replaced, watch.fewest) == (["aurora-2"], 3)
    assert harness.nodes.chain[-1].members[2].peer_id == peer_id_of(mine.public_key)
    assert progress(harness) == ("False", "AsExpected")


async def test_bad_image_stops_at_the_gateway_and_replaces_no_validator(text_snapshot):
    harness = await running(4)
    harness.nodes.bad_images = ["node:2"]
    harness.apply("World", "aurora", image={"tag": "2"})
    watch = await RolloutRecorder(harness).settle()
    assert (watch.replaced, watch.fewest) == ([], 4)
    assert progress(harness) == ("True", "Rolling")
    text = harness.message("World", "aurora", "Progressing")
    assert mentioning(text, "aurora-gateway (ImagePullFailed") == text_snapshot
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ImagePullFailed")
    harness.apply("World", "aurora", image={"tag": "3"})
    await watch.until(lambda: watch.replaced)
    assert (watch.fewest, images(harness).count("node:3"), gateway(harness)) == (3, 1, "node:3")


async def test_validators_wait_until_the_gateway_has_been_replaced():
    harness = await running(4)
    generation = harness.kube.read("Deployment", "aurora-gateway")["metadata"]["generation"]
    harness.kube.merge("Deployment", "aurora-gateway", {"status": {"observedGeneration": generation}})
    harness.apply("World", "aurora", image={"tag": "2"})
    for _ in range(2):
        await reconcile_world(harness.context, "default", "aurora")
    assert images(harness) == ["node:1"] * 4


async def test_no_validator_is_replaced_while_all_are_unreachable():
    harness = await running(4)
    harness.nodes.unreachable = list(harness.nodes.nodes)
    harness.apply("World", "aurora", mempool={"maxActions": 5000})
    watch = await RolloutRecorder(harness).settle()
    assert (watch.replaced, progress(harness)) == ([], ("True", "Rolling"))
    harness.nodes.unreachable = []
    await watch.until(lambda: watch.replaced)


@pytest.mark.parametrize("is_refused", [False, True], ids=["unready", "rejected"])
async def test_rollout_pauses_while_a_new_pod_is_unready_or_rejected(is_refused):
    harness = await running(4)
    harness.apply("World", "aurora", mempool={"maxActions": 5000})
    harness.kube.forbidden = ["create Pod aurora-1"] if is_refused else []
    watch = await RolloutRecorder(harness).until(lambda: "aurora-1" not in harness.kube.names("Pod"))
    harness.nodes.slow_sync = [] if is_refused else ["aurora-1"]
    await watch.settle(passes=6)
    assert watch.replaced == ([] if is_refused else ["aurora-1"])
    assert "aurora-1" in harness.message("World", "aurora", "Progressing")
    harness.now_ms += 180_000
    await harness.once()
    assert harness.condition("World", "aurora", "Degraded")[0] == "True"
    harness.nodes.slow_sync, harness.kube.forbidden = [], []
    await watch.until(lambda: len(watch.replaced) == 2)
    assert (watch.replaced, watch.fewest) == (["aurora-1", "aurora-2"], 3)


@pytest.mark.parametrize("replicas", [1, 2, 3])
async def test_world_without_fault_tolerance_is_still_rolled_out(replicas):
    harness = await running(replicas)
    harness.apply("World", "aurora", image={"tag": "2"})
    watch = await RolloutRecorder(harness).settle()
    assert (watch.replaced, watch.fewest) == ([*NAMES[1:replicas], "aurora-0"], replicas - 1)


@pytest.mark.parametrize("seed", range(4))
async def test_stale_lists_never_take_two_validators_down_at_once(seed):
    harness = await running(4)
    late = harness.make_lists_stale(random.Random(seed))
    harness.apply("World", "aurora", image={"tag": "2"})
    watch = await RolloutRecorder(harness).settle(60)
    assert late() > 10
    assert (sorted(watch.replaced), watch.fewest) == (NAMES, 3)
    assert images(harness) == ["node:2"] * 4


@pytest.mark.parametrize("before", [True, False])
@pytest.mark.parametrize("stride", [6, pytest.param(2, marks=pytest.mark.long)])
async def test_rollout_completes_after_a_crash_at_any_write(before, stride):
    world = await running(2, gateway={"replicas": 0})
    number, more = int(before), True
    while more:
        harness = world.copy()
        harness.kube.kill_before, harness.kube.kill_at = before, len(harness.kube.writes) + 1 + number
        harness.apply("World", "aurora", image={"tag": "2"})
        watch = await RolloutRecorder(harness).settle()
        said = f"killed at write {number}"
        assert (watch.replaced, watch.fewest) == (["aurora-1", "aurora-0"], 1), said
        more = harness.kube.kill_at is None
        number += stride


async def test_only_validator_is_not_replaced_while_its_claim_is_terminating(text_snapshot):
    harness = await running(1)
    protected = {"metadata": {"finalizers": ["kubernetes.io/pvc-protection"]}}
    harness.kube.merge("PersistentVolumeClaim", "aurora-0", protected)
    harness.kube.remove("PersistentVolumeClaim", "aurora-0")
    harness.apply("World", "aurora", image={"tag": "2"})
    watch = await RolloutRecorder(harness).settle()
    assert watch.replaced == []
    assert mentioning(harness.message("World", "aurora", "Progressing"), "aurora-0") == text_snapshot


async def test_only_validator_is_not_replaced_if_its_claim_is_gone(text_snapshot):
    harness = await running(1)
    harness.kube.remove("PersistentVolumeClaim", "aurora-0")
    harness.apply("World", "aurora", mempool={"maxActions": 5000})
    assert (await RolloutRecorder(harness).settle(passes=8)).replaced == []
    assert harness.message("World", "aurora", "Progressing") == text_snapshot


async def test_no_validator_is_replaced_if_the_canary_is_rejected(text_snapshot):
    harness = await running(4)
    harness.kube.forbidden = [f"create Pod {name}.canary" for name in NAMES]
    harness.apply("World", "aurora", mempool={"maxActions": 5000})
    assert (await RolloutRecorder(harness).settle(passes=6)).fewest == 4
    text = harness.message("World", "aurora", "Progressing")
    assert any(f"{name}.canary" in text for name in NAMES)
    assert text == text_snapshot


@pytest.mark.parametrize(
    ("strategy", "says", "free"),
    [
        ({"pause": True}, "pause", {"pause": False}),
        ({"type": "OnDelete"}, "OnDelete", {"type": "RollingUpdate"}),
        # The harness's clock starts at midnight.
        ({"window": {"start": "22:00", "end": "23:00"}}, "22:00", {"window": None}),
    ],
    ids=["pause", "on_delete", "window"],
)
async def test_update_strategy_holds_the_rollout_and_the_status_explains_it(strategy, says, free, text_snapshot):
    harness = await running(2)
    harness.apply("World", "aurora", image={"tag": "2"}, updateStrategy=strategy)
    watch = await RolloutRecorder(harness).settle()
    assert (watch.replaced, progress(harness)) == ([], ("False", "RolloutPending"))
    said = harness.message("World", "aurora", "Progressing")
    assert mentioning(said, "aurora-0, aurora-1", says) == text_snapshot
    assert (gateway(harness), "aurora-gateway" in said) == (
        ("node:2", False) if "type" in strategy else ("node:1", True)
    )
    harness.kube.remove("Pod", "aurora-1")
    await watch.settle()
    assert images(harness) == ["node:1", "node:2"], "who deletes a pod gets the present template"
    harness.apply("World", "aurora", updateStrategy=free)
    await watch.settle()
    assert (images(harness), gateway(harness), watch.fewest) == (["node:2"] * 2, "node:2", 1)


async def test_failed_pods_are_replaced_even_while_the_rollout_is_paused():
    harness = Harness()
    harness.nodes.bad_images = ["node:typo"]
    await harness.edit(image={"tag": "typo"}, updateStrategy={"pause": True})
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ImagePullFailed")
    await harness.edit(image={"tag": "2"})
    assert (gateway(harness), progress(harness)[1]) == ("node:2", "AsExpected")


async def test_new_default_image_waits_for_a_rollout_slot():
    harness = await running(2)
    upgrade_without_a_free_slot(harness)
    watch = await RolloutRecorder(harness).settle()
    assert (watch.replaced, gateway(harness), progress(harness)) == ([], "node:1", ("False", "RolloutPending"))
    assert "default/a, default/b, default/c" in harness.message("World", "aurora", "Progressing")
    assert harness.outcome.requeue_seconds == 60, "many may wait"
    harness.context.turns.end("default/b")
    await watch.settle()
    assert (images(harness), gateway(harness), watch.fewest) == (["node:2"] * 2, "node:2", 1)
    assert harness.context.turns.taken == ["default/a", "default/c"], "the next World may begin"


async def test_on_delete_strategy_updates_gateways_to_a_new_default_image_but_not_validators():
    harness = await running(1, updateStrategy={"type": "OnDelete"})
    upgrade(harness, "node:2")
    watch = await RolloutRecorder(harness).settle()
    assert (watch.replaced, gateway(harness), harness.context.turns.taken) == ([], "node:2", [])


async def test_spec_edit_does_not_wait_for_a_rollout_slot():
    harness = await running(1)
    upgrade_without_a_free_slot(harness)
    await harness.edit(mempool={"maxActions": 5000})
    assert (images(harness), gateway(harness)) == (["node:2"], "node:2")


async def test_world_with_a_pinned_image_ignores_a_new_default_image():
    harness = await running(1, image={"repository": "node", "tag": "1"})
    upgrade(harness, "node:2")
    watch = await RolloutRecorder(harness).settle()
    assert (watch.replaced, gateway(harness), progress(harness)) == ([], "node:1", ("False", "AsExpected"))


async def test_gateway_changes_of_a_new_operator_are_deferred_until_the_next_edit(monkeypatch):
    harness = await running(1)
    monkeypatch.setattr("agentworld_operator.plan.pods.DRAIN_SECONDS", 7)
    upgrade(harness)
    watch = await RolloutRecorder(harness).settle()
    assert (watch.replaced, harness.nodes.restarts.count("aurora-gateway-0")) == ([], 1)
    harness.apply("World", "aurora", gateway={"template": {"nodeSelector": {"disk": "fast"}}})
    await watch.settle()
    assert (watch.replaced, harness.nodes.restarts.count("aurora-gateway-0")) == ([], 2)
    env = harness.kube.read("Pod", "aurora-gateway-0")["spec"]["containers"][0]["env"]
    assert {"name": "AGENTWORLD_DRAIN_SECONDS", "value": "7"} in env


async def test_sidecar_listed_first_is_not_mistaken_for_the_node_container():
    """Service meshes inject their container into pods, and some put it before the node's."""
    harness = await running(1)
    harness.kube.read("Pod", "aurora-0")["spec"]["containers"].insert(0, {"name": "proxy", "image": "mesh:7"})
    upgrade_without_a_free_slot(harness)
    watch = await RolloutRecorder(harness).settle()
    assert watch.replaced == [], "only the default image differs, and it is the turn of others"


@pytest.mark.parametrize(("replicas", "waits"), [(4, True), (7, False)])
async def test_suspended_validator_blocks_the_rollout_only_if_the_quorum_needs_all_others(
    *, replicas, waits, text_snapshot
):
    harness = await running(replicas)
    harness.kube.merge("Validator", "aurora-3", {"spec": {"suspend": True}})
    await harness.settle()
    harness.apply("World", "aurora", validators={"template": {"podAnnotations": {"edited": "yes"}}})
    watch = await RolloutRecorder(harness).settle()
    assert (not watch.replaced) is waits
    if waits:
        assert progress(harness) == ("True", "Rolling")
        text = harness.message("World", "aurora", "Progressing")
        assert mentioning(text, "spec.suspend", "aurora-3") == text_snapshot
        harness.kube.merge("Validator", "aurora-3", {"spec": {"suspend": False}})
        await watch.settle()
        assert sorted(watch.replaced) == NAMES
    assert progress(harness) == ("False", "AsExpected")


async def test_rollout_blocked_by_a_suspended_validator_releases_its_slot():
    harness = await running(4)
    harness.kube.merge("Validator", "aurora-3", {"spec": {"suspend": True}})
    await harness.settle()
    upgrade(harness, "node:2")
    await RolloutRecorder(harness).settle()
    harness.now_ms += 3_600_000
    await harness.once()
    assert all(harness.context.turns.take(name, now_ms=harness.now_ms) for name in "abc")


async def test_rollout_waits_until_the_replaced_validators_are_connected_to_each_other(text_snapshot):
    harness = await running(4)
    harness.nodes.disconnected_pairs = [{"aurora-1", "aurora-2"}]
    harness.apply("World", "aurora", validators={"template": {"podAnnotations": {"edited": "yes"}}})
    watch = await RolloutRecorder(harness).settle(passes=16)
    assert watch.replaced == ["aurora-1", "aurora-2"]
    assert mentioning(harness.message("World", "aurora", "Progressing"), "aurora-1", "aurora-2") == text_snapshot
    harness.nodes.disconnected_pairs = []
    await watch.until(lambda: "aurora-3" in watch.replaced)


def cordon(harness: Harness, *names: str) -> None:
    """Make the machines of the named validators unschedulable. Their current pods keep running."""
    for name in names:
        uid = harness.kube.read("PersistentVolumeClaim", name)["metadata"]["uid"]
        harness.nodes.lost_machines[uid] = timestamp(harness.now_ms)


@pytest.mark.parametrize("replicas", [1, 4])
async def test_validator_on_a_cordoned_machine_is_not_replaced(replicas, text_snapshot):
    harness = await running(replicas)
    cordon(harness, "aurora-0")
    harness.apply("World", "aurora", mempool={"maxActions": 5000})
    watch = await RolloutRecorder(harness).settle()
    assert (watch.replaced, "aurora-0" in harness.kube.names("Pod")) == (NAMES[1:replicas], True)
    assert progress(harness) == ("True", "Rolling")
    said = harness.message("World", "aurora", "Progressing")
    assert mentioning(said, "aurora-0", "didn't match PersistentVolume's node affinity") == text_snapshot
    harness.nodes.lost_machines.clear()
    await watch.settle()
    assert (watch.replaced, progress(harness)[1]) == ([*NAMES[1:replicas], "aurora-0"], "AsExpected")
    assert not [name for name in harness.kube.names("Pod") if name.endswith("canary")]


@pytest.mark.parametrize("replicas", [1, 4])
async def test_bad_image_replaces_no_validator_even_without_a_gateway(replicas, text_snapshot):
    harness = await running(replicas, gateway={"replicas": 0})
    harness.nodes.bad_images = ["node:2"]
    harness.apply("World", "aurora", image={"tag": "2"})
    watch = await RolloutRecorder(harness).settle()
    assert (watch.replaced, progress(harness)) == ([], ("True", "Rolling"))
    assert mentioning(harness.message("World", "aurora", "Progressing"), "node:2") == text_snapshot
    # Correct the image together with another edit.
    harness.apply("World", "aurora", image={"tag": "3"}, mempool={"maxActions": 5000})
    await watch.settle()
    assert (sorted(watch.replaced), progress(harness)[1]) == (NAMES[:replicas], "AsExpected")


@pytest.mark.parametrize("replicas", [1, 4])
async def test_without_quota_for_a_canary_no_validator_needed_for_the_quorum_is_replaced(replicas, text_snapshot):
    harness = await running(replicas, gateway={"replicas": 0})
    harness.nodes.bad_images = ["node:2"]
    harness.kube.forbidden = [f"create Pod {name}.canary" for name in NAMES]
    harness.kube.why_forbidden = ": exceeded quota: tight, requested: pods=1, used: pods=4, limited: pods=4"
    harness.apply("World", "aurora", image={"tag": "2"})
    watch = await RolloutRecorder(harness).settle(passes=10)
    held = [name for name in NAMES[:replicas] if name in harness.nodes.nodes]
    assert len(held) == (1 if replicas == 1 else 3)
    said = harness.message("World", "aurora", "Progressing")
    assert ("exceeded quota" in said) is (replicas == 1)
    assert said == text_snapshot
    harness.kube.forbidden = []
    harness.apply("World", "aurora", image={"tag": "3"})
    await watch.settle()
    assert progress(harness)[1] == "AsExpected"


async def test_rollout_waits_for_validators_that_the_same_edit_adds(text_snapshot):
    harness = await running(3)
    harness.nodes.slow_sync = ["aurora-3"]
    harness.apply("World", "aurora", mempool={"maxActions": 5000}, validators={"replicas": 4})
    watch = await RolloutRecorder(harness).settle(passes=8)
    assert [name for name in watch.replaced if name != "aurora-3"] == []
    assert mentioning(harness.message("World", "aurora", "Progressing"), "aurora-3") == text_snapshot
    harness.nodes.slow_sync = []
    await watch.until(lambda: len(watch.replaced) == 2)
    assert watch.fewest == 3


async def test_rollout_waits_for_joining_validators_also_after_a_scale_down():
    harness = await running(3)
    harness.nodes.slow_sync = ["aurora-3", "aurora-4"]
    await harness.edit(validators={"replicas": 5})
    harness.apply("World", "aurora", mempool={"maxActions": 5000}, validators={"replicas": 4})
    watch = await RolloutRecorder(harness).settle(passes=8)
    assert watch.replaced == ["aurora-3"], "who has no vote has nothing to lose"
    harness.nodes.slow_sync = []
    await watch.settle()
    assert (watch.fewest, progress(harness)[1]) == (3, "AsExpected")


async def test_fault_tolerant_world_does_not_wait_for_a_joining_validator():
    harness = await running(4)
    harness.nodes.slow_sync = ["aurora-4"]
    harness.apply("World", "aurora", mempool={"maxActions": 5000}, validators={"replicas": 5})
    watch = RolloutRecorder(harness)
    await watch.until(lambda: len(watch.replaced) == 2)
    assert watch.fewest == 3


@pytest.mark.parametrize("gateways", [1, 2])
async def test_full_quota_deletes_a_gateway_first_only_if_another_one_remains(gateways, text_snapshot):
    harness = await running(1, gateway={"replicas": gateways})
    says = 'pods "aurora-gateway-9" is forbidden: exceeded quota: tight'
    refused = {"type": "ReplicaFailure", "status": "True", "message": says}
    status = {"conditions": [refused], "replicas": gateways, "updatedReplicas": 0}
    harness.kube.merge("Deployment", "aurora-gateway", {"status": status})
    await reconcile_world(harness.context, "default", "aurora")
    strategy = harness.kube.read("Deployment", "aurora-gateway")["spec"]["strategy"]["rollingUpdate"]
    assert strategy == {"maxSurge": 2 - gateways, "maxUnavailable": gateways - 1}
    assert harness.message("World", "aurora", "Degraded") == text_snapshot


async def test_rollout_degrades_the_world_only_if_a_validator_does_not_return():
    harness = await running(4)
    harness.apply("World", "aurora", mempool={"maxActions": 5000})
    watch, said = RolloutRecorder(harness), set()
    while "aurora-0" in harness.kube.names("Pod"):
        await harness.once()
        said.add(harness.condition("World", "aurora", "Degraded"))
    assert said == {("False", "AsExpected")}
    harness.nodes.slow_sync = ["aurora-0"]
    await watch.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    assert harness.outcome.requeue_seconds is not None, "the operator schedules another reconcile"
    harness.now_ms += 180_000
    await harness.once()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "NodesNotReady")
    harness.nodes.slow_sync = []
    await watch.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")


async def test_bad_image_during_a_rollout_does_not_replace_the_starting_validator():
    harness = await running(4, gateway={"replicas": 0})
    harness.apply("World", "aurora", mempool={"maxActions": 5000})
    while "aurora-1" in harness.kube.names("Pod"):
        await reconcile_world(harness.context, "default", "aurora")
        harness.nodes.step()
    await reconcile_world(harness.context, "default", "aurora")  # Recreates the pod.
    uid = harness.kube.read("Pod", "aurora-1")["metadata"]["uid"]
    harness.nodes.bad_images = ["node:2"]
    harness.apply("World", "aurora", image={"tag": "2"})
    await reconcile_world(harness.context, "default", "aurora")
    watch = await RolloutRecorder(harness).settle()
    assert harness.kube.read("Pod", "aurora-1")["metadata"]["uid"] == uid
    assert (len(harness.nodes.nodes), watch.replaced) == (4, ["aurora-1"])


async def test_replacing_the_only_validator_reports_a_lost_quorum_only_after_the_deadline():
    harness = await running(1)
    harness.apply("World", "aurora", mempool={"maxActions": 5000})
    said = set()
    while "aurora-0" in harness.kube.names("Pod"):
        await harness.once()
    harness.nodes.slow_sync = ["aurora-0"]
    for _ in range(4):
        await harness.once()
        said.add(harness.condition("World", "aurora", "QuorumAvailable"))
    assert ("False", "Restarting") in said
    assert (harness.world["phase"], harness.events("QuorumLost")) == ("Starting", [])
    harness.now_ms += 180_000
    await harness.once()
    assert (harness.world["phase"], len(harness.events("QuorumLost"))) == ("QuorumLost", 1)
