"""The chart's defaults reach every World, give way to its own values, and leave again."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

import pytest

from agentworld_core.errors import InvalidField
from agentworld_operator.plan.defaults import parse_defaults
from agentworld_operator.settings import settings_from
from tests.unit.operator import buckets
from tests.unit.operator.fake_kube import Object
from tests.unit.operator.harness import Harness, built_once, running
from tests.unit.operator.test_key_backup import RECIPIENT, decrypted_backup
from tests.unit.operator.test_modules import Cluster, cluster  # noqa: F401 - a fixture

METADATA = {"labels": {"team": "sim"}, "annotations": {"example.com/contact": "ada"}}
PEERS = [{"namespaceSelector": {"matchLabels": {"role": "agents"}}}]
PLACEMENT = {"nodeSelector": {"pool": "worlds"}, "tolerations": [{"key": "pool", "operator": "Exists"}]}
ONE_CORE = {"resources": {"limits": {"cpu": 1}}}
EVERYTHING = {**METADATA, **PLACEMENT, **ONE_CORE, "storageClassName": "fast", "networkPolicyPeers": PEERS}
BUILT_IN = {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"cpu": "2", "memory": "1Gi"}}
WITH_ONE_CORE = {**BUILT_IN, "limits": {"cpu": "1", "memory": "1Gi"}}
LARGE_WORLD = {
    "observers": {"replicas": 1},
    "gateway": {"replicas": 2, "tls": {}, "ingress": {"host": "world.example.com"}},
}


def install(harness: Harness, **defaults: Any) -> None:
    """Restart the operator with these defaults, as `helm upgrade` does."""
    harness.defaults = parse_defaults(json.dumps(defaults))
    harness.restart()


@built_once
async def start(defaults: dict[str, Any], **spec: Any) -> Harness:
    harness = Harness()
    install(harness, **defaults)
    await harness.edit(**spec)
    return harness


def given_values(objects: Iterable[Object]) -> dict[tuple[str | None, str | None], list[str]]:
    """Group all generated objects and their pod templates by their values of the label and the annotation."""
    groups: dict[tuple[str | None, str | None], list[str]] = {}
    for obj in objects:
        if (obj["metadata"].get("labels") or {}).get("app.kubernetes.io/managed-by") != "agentworld-operator":
            continue
        for part in filter(None, (obj, obj.get("spec", {}).get("template"))):
            labels, annotations = (part["metadata"].get(field) or {} for field in ("labels", "annotations"))
            values = labels.get("team"), annotations.get("example.com/contact")
            groups.setdefault(values, []).append(f"{obj['kind']} {obj['metadata']['name']}")
    return groups


def assert_everywhere(harness: Harness, label: str | None, annotation: str | None) -> None:
    # The fake Deployment controller copies only the operator's own labels, so the template stands for its pods.
    objects = [obj for obj in harness.kube.objects.values() if not _is_follower_pod(obj)]
    groups = given_values(objects)
    assert groups.pop((label, annotation))
    assert groups == {}


def _is_follower_pod(obj: Object) -> bool:
    return obj["kind"] == "Pod" and obj["metadata"]["labels"]["app.kubernetes.io/component"] in ("gateway", "observer")


def record_creations(harness: Harness) -> list[Object]:
    """Return a list that receives each object as the operator sends it, which is how admission sees it."""
    sent: list[Object] = []
    for verb in ("create", "apply"):

        async def write(obj: Object, send: Any = getattr(harness.kube, verb)) -> Object:  # noqa: B008
            sent.append(obj)
            return await send(obj)

        setattr(harness.kube, verb, write)
    return sent


def pod_spec(harness: Harness, name: str) -> Object:
    if name in harness.kube.names("Deployment"):
        return harness.kube.read("Deployment", name)["spec"]["template"]["spec"]
    return harness.kube.read("Pod", name)["spec"]


def resources(harness: Harness, name: str) -> Object:
    return pod_spec(harness, name)["containers"][0]["resources"]


def clients(harness: Harness, name: str = "aurora-gateway") -> list[Object]:
    return harness.kube.read("NetworkPolicy", name)["spec"]["ingress"][1]["from"][2:]


async def test_every_object_has_the_labels_when_it_is_sent_and_an_idle_world_writes_nothing():
    harness = Harness()
    install(harness, **EVERYTHING)
    sent = record_creations(harness)
    await harness.edit(validators={"replicas": 4}, **LARGE_WORLD)
    harness.apply("Validator", "aurora-1", weight=2)
    harness.apply("World", "aurora", image={"tag": "next"})
    await harness.settle(limit=120)
    assert given_values(sent).keys() == {("sim", "ada")}
    assert [obj["kind"] for obj in sent if not given_values([obj]) and obj["kind"] != "Event"] == []
    assert any(obj["metadata"]["name"].endswith(".canary") for obj in sent)
    assert harness.condition("World", "aurora", "FieldsEffective")[0] == "True"
    writes = len(harness.kube.writes)
    install(harness, **EVERYTHING)
    await harness.settle()
    assert harness.kube.writes[writes:] == []


@pytest.mark.parametrize("hibernated", [False, True])
async def test_labels_arrive_change_and_leave_on_every_object(hibernated):
    harness = await running(1, **LARGE_WORLD)
    harness.apply("World", "aurora", hibernated=hibernated)
    harness.kube.merge("Secret", "aurora-0-g1", {"metadata": {"labels": {"backup": "daily"}}})
    for defaults, values in (
        (METADATA, ("sim", "ada")),
        ({"labels": {"team": "lab"}}, ("lab", None)),
        ({}, (None, None)),
    ):
        install(harness, **defaults)
        await harness.settle()
        assert_everywhere(harness, *values)
    assert "agentworld.dev/given" not in json.dumps([*harness.kube.objects.values()])
    assert harness.kube.read("Secret", "aurora-0-g1")["metadata"]["labels"]["backup"] == "daily"


async def test_labels_reach_a_build_and_leave_the_objects_of_modules(cluster):  # noqa: F811
    harness = cluster.harness
    install(harness, **METADATA, **PLACEMENT, **ONE_CORE)
    sent = record_creations(harness)
    await harness.settle()
    await cluster.settle()
    (build,) = (obj for obj in sent if obj["kind"] == "Pod" and ".build." in obj["metadata"]["name"])
    assert PLACEMENT.items() <= build["spec"].items()
    assert build["spec"]["containers"][0]["resources"] == WITH_ONE_CORE
    assert given_values(sent).keys() == {("sim", "ada")}
    install(harness)
    await harness.settle()
    assert "aurora.build" in harness.kube.names("ServiceAccount")
    assert_everywhere(harness, None, None)


async def test_a_worlds_own_labels_and_annotations_win_and_fall_back():
    harness = await start(METADATA)
    template = {"podLabels": {"team": "pods"}, "storage": {"labels": {"team": "disks"}}}
    service = {"annotations": {"example.com/contact": "bob"}}
    await harness.edit(validators={"template": template}, gateway={"service": service})
    groups = given_values(harness.kube.objects.values())
    assert groups["pods", "ada"] == ["Pod aurora-0"]
    assert groups["disks", "ada"] == ["PersistentVolumeClaim aurora-0"]
    assert groups["sim", "bob"] == ["Service aurora-gateway"]
    await harness.edit({"labels": {"team": "own"}}, validators=None, gateway=None)
    assert_everywhere(harness, "own", "ada")


async def test_defaults_apply_to_all_nodes_and_the_status_shows_them():
    harness = await start(EVERYTHING, observers={"replicas": 1})
    for name in ("aurora-0", "aurora-gateway", "aurora-observer"):
        spec = pod_spec(harness, name)
        assert (spec["nodeSelector"], spec["tolerations"][:1]) == tuple(PLACEMENT.values())
    assert resources(harness, "aurora-0") == WITH_ONE_CORE
    assert resources(harness, "aurora-gateway")["limits"] == {"cpu": "1", "memory": "2Gi"}
    assert clients(harness) == clients(harness, "aurora-observer") == PEERS
    validators = {**PLACEMENT, "resources": WITH_ONE_CORE, "storageClassOfNewVolumes": "fast"}
    followers = {**PLACEMENT, "resources": resources(harness, "aurora-gateway"), "networkPolicyPeers": PEERS}
    assert harness.world["defaults"] == {
        **METADATA,
        "validators": validators,
        "gateway": followers,
        "observers": followers,
    }
    assert harness.status("Validator", "aurora-0")["defaults"] == validators
    assert harness.kube.read("Validator", "aurora-0")["spec"] == {"world": "aurora"}


async def test_an_own_value_wins_even_if_it_is_empty_or_equals_the_built_in_default():
    own = {"resources": BUILT_IN, "nodeSelector": {}, "tolerations": [], "storage": {"storageClassName": "slow"}}
    harness = await start(EVERYTHING, validators={"template": own}, gateway={"networkPolicyPeers": []})
    harness.apply("Validator", "extra", world="aurora", nodeSelector={"pool": "own"})
    await harness.settle()
    assert resources(harness, "aurora-0") == BUILT_IN
    assert not PLACEMENT.keys() & pod_spec(harness, "aurora-0").keys()
    assert harness.kube.read("PersistentVolumeClaim", "aurora-0")["spec"]["storageClassName"] == "slow"
    assert clients(harness) == []
    assert "validators" not in harness.world["defaults"]
    assert "networkPolicyPeers" not in harness.world["defaults"]["gateway"]
    assert (pod_spec(harness, "extra")["nodeSelector"], resources(harness, "extra")) == ({"pool": "own"}, WITH_ONE_CORE)


@pytest.mark.quick
async def test_a_leaving_validator_keeps_the_values_that_the_world_has_dropped():
    own = {"resources": {"limits": {"cpu": "3"}}, "nodeSelector": {"pool": "own"}}
    harness = await start(EVERYTHING, validators={"replicas": 4, "template": own})
    harness.apply("World", "aurora", validators={"replicas": 3, "template": None})
    await harness.once()
    assert harness.status("Validator", "aurora-3")["defaults"].keys() == {"tolerations", "storageClassOfNewVolumes"}
    await harness.settle(limit=120)
    assert [resources(harness, name) for name in harness.kube.names("Validator")] == [WITH_ONE_CORE] * 3


async def test_resources_that_an_earlier_crd_stored_in_a_generated_validator_do_not_count():
    harness = await start(ONE_CORE)
    harness.apply("Validator", "aurora-0", resources=BUILT_IN)
    await harness.settle()
    assert resources(harness, "aurora-0") == WITH_ONE_CORE
    assert harness.condition("World", "aurora", "FieldsEffective")[0] == "True"


@pytest.mark.real_time  # The object store uses its own threads.
@pytest.mark.parametrize("new_keys", [False, True])
async def test_a_restore_labels_its_objects_and_takes_no_default_from_the_lost_cluster(monkeypatch, new_keys):
    before, harness, _, _ = await buckets.lost_world()
    install(before, **EVERYTHING | {"labels": {"team": "former"}})
    before.apply("Validator", "store", world="aurora", roles=["storage"])
    before.apply("Validator", "aurora-1", roles=["validator", "storage", "gateway"])
    await before.settle(limit=120)
    backup = json.dumps(decrypted_backup(before).manifests).replace(RECIPIENT, "")  # its letters are random
    assert [word for word in ("former", "given", "pool", "fast", "limits", "agents") if word in backup] == []
    buckets.Buckets(monkeypatch).fill("old", before, ("", 6))
    install(harness, **METADATA)
    sent = record_creations(harness)
    buckets.apply(harness, identityRef=buckets.IDENTITY, newKeys=new_keys)
    await harness.passes(5)
    assert {"store", "aurora-genesis"} <= {obj["metadata"]["name"] for obj in sent}
    unlabeled = [obj for obj in sent if obj["kind"] != "Event" and "team" not in obj["metadata"].get("labels", {})]
    assert [f"{obj['kind']} {obj['metadata']['name']}" for obj in unlabeled] == []


async def test_admitted_clients_also_limit_an_exposed_world_and_need_no_policy():
    harness = await start(EVERYTHING, gateway={"service": {"type": "NodePort"}})
    assert clients(harness) == PEERS
    await harness.edit(network={"networkPolicy": False})
    assert harness.condition("World", "aurora", "Ready")[0] == "True"
    assert "networkPolicyPeers" not in harness.world["defaults"]["gateway"]


@pytest.mark.parametrize(
    ("chosen", "expected"),
    [
        ({"requests": {"memory": "3Gi"}}, ("3Gi", "3Gi")),
        ({"limits": {"memory": "200Mi"}}, ("200Mi", "200Mi")),
        ({"requests": {"memory": 2**29}, "limits": {"memory": "4Gi"}}, (str(2**29), "4Gi")),
    ],
)
async def test_built_in_resources_never_contradict_the_chosen_ones(chosen, expected):
    harness = Harness()
    install(harness, resources=chosen)
    harness.apply("World", "aurora")
    await harness.once()
    merged = resources(harness, "aurora-0")
    assert (merged["requests"]["memory"], merged["limits"]["memory"]) == expected


async def test_a_change_respects_a_paused_update_and_then_replaces_one_validator_at_a_time():
    harness = await running(2)
    names = [f"aurora-{number}" for number in range(2)]
    harness.apply("World", "aurora", updateStrategy={"pause": True})
    install(harness, **ONE_CORE)
    await harness.settle()
    assert [resources(harness, name) for name in names] == [BUILT_IN] * 2
    harness.apply("World", "aurora", updateStrategy=None)
    async for _ in harness.settling():
        assert len(set(names) - set(harness.kube.names("Pod"))) <= 1
    assert [resources(harness, name) for name in names] == [WITH_ONE_CORE] * 2
    assert all(f"create Pod {name}.canary" in harness.kube.writes for name in names)


async def test_a_storage_class_applies_only_to_new_volumes_and_replaces_no_pod():
    harness = await running(1)
    writes = len(harness.kube.writes)
    install(harness, storageClassName="fast", networkPolicyPeers=PEERS)
    await harness.settle()
    disruptive = ("create", "delete", "apply Deployment", "apply Validator", "patch PersistentVolumeClaim")
    assert [write for write in harness.kube.writes[writes:] if write.startswith(disruptive)] == []
    await harness.edit(validators={"replicas": 2})
    claims = [harness.kube.read("PersistentVolumeClaim", name)["spec"] for name in ("aurora-0", "aurora-1")]
    assert [claim.get("storageClassName") for claim in claims] == [None, "fast"]


@pytest.mark.parametrize("value", ["{", "[]", '{"lables": {}}', '{"labels": {"agentworld.dev/world": "other"}}'])
def test_operator_refuses_invalid_defaults(value):
    with pytest.raises(InvalidField, match=r"WORLD_DEFAULTS.*worldDefaults"):
        settings_from({"WORLD_DEFAULTS": value})


async def test_defaults_follow_the_active_manifests_while_an_edit_is_refused():
    harness = await start(METADATA, validators={"template": {"tolerations": []}})
    harness.apply("Validator", "store", world="aurora", roles=["storage"], nodeSelector={})
    await harness.settle()
    harness.apply("World", "aurora", backup={"recipients": ["age1typo"]}, validators={"template": None})
    install(harness, **PLACEMENT, labels={"team": "lab"})
    await harness.settle(limit=120)
    assert "aurora.manifests" in harness.kube.names("Secret")
    assert_everywhere(harness, "lab", None)
    assert PLACEMENT.keys() & pod_spec(harness, "aurora-0").keys() == {"nodeSelector"}
    assert PLACEMENT.keys() & pod_spec(harness, "store").keys() == {"tolerations"}
