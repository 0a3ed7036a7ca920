"""Tests that no edit of a World's spec is silently ignored: it takes effect, is rejected, or is reported."""

import contextlib
import itertools
import re
from collections.abc import Iterable
from typing import Any

import pytest

from agentworld_core.manifests.fields import InvalidManifest, fields_of
from agentworld_core.manifests.resources import MembershipKey, Validator, World, parse_manifest
from agentworld_core.manifests.world_spec import WorldSpec
from agentworld_core.planning.immutable_fields import check_change, fields_overridden_by_genesis, ineffective_fields
from agentworld_core.planning.topology import NEW_WORLD, Topology, plan_world
from agentworld_operator.kube import OWN_KINDS
from agentworld_operator.plan import files, services
from agentworld_operator.plan.implied import implied_manifest
from agentworld_operator.plan.pods import Image, follower_deployment, validator_pod, volume_claim
from agentworld_operator.plan.routes import build_routes
from agentworld_operator.plan.sinks import plan_sinks, referenced_objects
from agentworld_operator.plan.tls import with_default_tls
from agentworld_operator.reconcile.apply import covers
from agentworld_operator.resources.objects import REACHED_HEIGHT, Object, annotation
from tests.effort import few_of
from tests.unit.core.manifests.samples import world
from tests.unit.core.planning.test_node_settings import REQUIRED_WITH, values
from tests.unit.operator.harness import Harness, running

TESTED_ELSEWHERE = (
    "agentKeySecrets",
    "consensus.faultModel",
    "deletionPolicy",
    "gateway.access.players",
    "gateway.service.loadBalancerEndsTls",
    "genesis.modules",
    "genesis.state",
    "governance.fuelLimit",
    "governance.maxStateBytes",
    "governance.rules",
    "governance.threshold",
    "observers.service.loadBalancerEndsTls",
    "observers.service.peerPort",
    "paused",
    "restore",
    "trust",
    "updateStrategy",
    "validators.keyRotation",
)
"""Fields that affect no Kubernetes object, or only in combination with another field. They have their own tests."""

SKIPPED_WHILE_RUNNING = (
    "gateway.access.players",
    "gateway.service.loadBalancerEndsTls",
    "gateway.tls",
    "governance.fuelLimit",
    "governance.maxStateBytes",
    "governance.threshold",
    "observers.service.loadBalancerEndsTls",
    "observers.service.peerPort",
    "restore",
    "trust",
    "updateStrategy",
    "validators.keyRotation",
)
"""The fields that the test of a running World skips, for the same reason."""

IMAGE = Image(reference="node:1")


def objects_of(plan: Topology, **recorded: Any) -> list[Object]:
    """Return the objects that the operator would create for a World."""
    sinks = plan_sinks(plan.world, dict.fromkeys(referenced_objects(plan.world)))
    made = [
        files.node_config_map(plan, {}, {}, **recorded),
        services.peers_service(plan),
        services.disruption_budget(plan),
        *build_routes(plan.world).values(),
        *services.leases(plan, last_term=0),
        *services.network_policies(plan, "operators", sinks=sinks.egress),
        *(implied_manifest(plan.world.metadata, item) for item in plan.implied),
    ]
    for kind in services.follower_kinds(plan):
        made += [services.follower_service(plan, kind), follower_deployment(plan, kind, IMAGE)]
    for node in plan.members:
        made += [validator_pod(plan, node, IMAGE, claim=node.name), volume_claim(plan, node, name=node.name)]
    return [item for item in made if item is not None]


@pytest.mark.parametrize("section", [name for name in fields_of(WorldSpec) if name not in TESTED_ELSEWHERE])
def test_edit_of_any_field_changes_an_object_or_is_reported_as_ineffective(section):
    def edited(value: Any) -> Topology:
        observers = {"replicas": 1} | (value if section == "observers" else {})
        return plan_world(world(**{section: value, "observers": observers}), [], [])

    unedited = objects_of(plan_world(world(observers={"replicas": 1}), [], []))
    for path, choices in itertools.groupby(values(fields_of(WorldSpec)[section].check, section), lambda item: item[0]):
        plans, required = [], REQUIRED_WITH.get(path)
        before = objects_of(edited(required)) if required else unedited
        for _, value in choices:
            try:
                plans.append(edited(required | value if required else value))
            except InvalidManifest:
                continue
        says = any(
            ineffective_fields(plan.world) or fields_overridden_by_genesis(plan.world, NEW_WORLD) for plan in plans
        )
        if not path.startswith(tuple(TESTED_ELSEWHERE)):
            assert says or any(objects_of(plan) != before for plan in plans), f"an edit of {path} is lost"


def topology_of(harness: Harness) -> Topology:
    """Return the topology planned from the currently stored resources."""
    raw = [item for (kind, *_), item in harness.kube.objects.items() if kind in OWN_KINDS]
    stored = [parse_manifest(with_default_tls(item)) for item in raw]
    (declared,) = [item for item in stored if isinstance(item, World)]
    validators = [item for item in stored if isinstance(item, Validator)]
    return plan_world(declared, validators, [item for item in stored if isinstance(item, MembershipKey)])


def not_as_declared(harness: Harness) -> list[str]:
    """Return the objects that are missing or differ from those that the operator would create for a new World."""
    wrong, genesis = [], harness.kube.read("ConfigMap", "aurora-genesis")
    reached = int(annotation(genesis, REACHED_HEIGHT) or 0)
    settings = files.read_settings(harness.kube.read("ConfigMap", "aurora-config"))
    for desired in objects_of(topology_of(harness), reached=reached, instance=settings.instance, place=settings.place):
        kind, name = desired["kind"], desired["metadata"]["name"]
        # Objects that outlive their World do not have this label.
        desired["metadata"]["labels"].pop("app.kubernetes.io/instance", None)
        desired.get("data", {}).pop("peers.json", None)  # This file contains the nodes' random identities.
        if not covers(harness.kube.objects.get((kind, "default", name)), desired):
            wrong.append(f"{kind} {name}")
    return wrong


def created_objects(harness: Harness) -> dict[Any, Any]:
    """Return the objects that the operator has created, without their status and volatile metadata."""
    made = {key: item for key, item in harness.kube.objects.items() if key[0] not in ("World", "Event", "Lease")}
    made.pop(("Secret", "default", "aurora.manifests"))  # it changes with every edit, also with one that is lost
    return {
        key: {**item, "status": None, "metadata": {**item["metadata"], **VOLATILE_METADATA}}
        for key, item in made.items()
    }


VOLATILE_METADATA = dict.fromkeys(("uid", "generation", "resourceVersion", "creationTimestamp"))
SECTIONS = [name for name in fields_of(WorldSpec) if name not in SKIPPED_WHILE_RUNNING]


def with_new_value(world: Harness, section: str, edits: Iterable[Any]) -> tuple[Harness, Any] | None:
    """Return a copy of the cluster with the first valid edit that changes the World's spec, and that edit."""
    for edit in edits:
        harness = world.copy()
        harness.apply("World", "aurora", **{section: edit})
        with contextlib.suppress(InvalidManifest):
            if parsed(harness).spec != parsed(world).spec:
                return harness, edit
    return None


def parsed(harness: Harness) -> World:
    return parse_manifest(harness.kube.read("World", "aurora"))


def only_the_rollout_remains(harness: Harness) -> bool:
    """Return whether all objects are as declared, except a validator's pod that the operator is about to replace."""
    is_rolling = harness.condition("World", "aurora", "Progressing") == ("True", "Rolling")
    is_due = is_rolling and "Remaining: aurora-0" in harness.message("World", "aurora", "Progressing")
    is_effective = harness.condition("World", "aurora", "FieldsEffective")[0] == "True"
    return is_effective and not_as_declared(harness) in ([], ["Pod aurora-0"] if is_due else [])


def assert_converged(harness: Harness, path: str) -> None:
    assert not_as_declared(harness) == [], path
    assert harness.condition("World", "aurora", "Progressing") == ("False", "AsExpected"), path


@pytest.mark.parametrize("section", few_of(SECTIONS))
async def test_edit_of_a_running_world_is_applied_rejected_or_reported_in_a_condition(section):
    """Each field is edited by itself. The edits that take effect in one reconcile then converge together."""
    unedited = together = await running(1, observers={"replicas": 1})
    found = values(fields_of(WorldSpec)[section].check, section)
    # The operator passes an affinity on unchanged, so all of its subfields count as one field.
    for path, choices in itertools.groupby(found, lambda item: re.sub("(?<=affinity).*|\\[\\]", "", item[0])):
        if path.startswith(SKIPPED_WHILE_RUNNING):
            continue
        world, required = unedited, REQUIRED_WITH.get(path)
        if required:
            world = unedited.copy()
            await world.edit(**{section: required})
        before = created_objects(world)
        edited = with_new_value(world, section, (required | value if required else value for _, value in choices))
        assert edited, f"no value of this test edits {path}"
        harness, edit = edited
        if refused := check_change(parsed(world), parsed(harness)):
            assert f"spec.{path}".startswith(str(refused[0].field)), path
            continue
        await harness.once()
        # A count of 0 would hide the other edits of its section.
        has_effect = not path.endswith("replicas") and created_objects(harness) != before
        if has_effect and only_the_rollout_remains(harness) and (both := with_new_value(together, section, [edit])):
            together = both[0]
            continue
        await harness.settle()
        if f"spec.{path}" in " ".join(item["message"] for item in harness.world["conditions"]):
            continue
        if harness.condition("World", "aurora", "FieldsEffective") == ("False", "ReferenceUnusable"):
            harness.lose_last_valid()  # the edit would otherwise wait for the ConfigMap or Secret that it names
            await harness.settle()
        assert created_objects(harness) != before, f"an edit of {path} is lost"
        assert_converged(harness, path)
    if together is not unedited:
        await together.settle()
        assert_converged(together, section)
