"""Tests for planning a world's topology: its nodes, keys, fault tolerance and node configuration."""

import pytest

from agentworld_core.manifests.fields import as_manifest
from agentworld_core.manifests.pod_template import ValidatorTemplate
from agentworld_core.manifests.resources import MembershipKey, Validator
from agentworld_core.ordering.rate import RateLimit
from agentworld_core.planning.topology import (
    IMPLIED_LABEL,
    build_node_config,
    build_node_settings,
    is_surplus,
    plan_world,
    tolerated_faults,
)
from tests.unit.core.manifests.samples import key, validator, world

IMPLIED = {"labels": {IMPLIED_LABEL: "true"}}


def test_replicas_imply_validators_a_key_for_each_and_a_governance_key():
    plan = plan_world(world(validators={"replicas": 4}), [], [])
    assert [item.name for item in plan.implied if isinstance(item, Validator)] == [f"aurora-{n}" for n in range(4)]
    implied_keys = [(item.name, item.spec.purpose) for item in plan.implied if isinstance(item, MembershipKey)]
    assert implied_keys == [("aurora-governance", "Governance"), *((f"aurora-{n}", "Validator") for n in range(4))]
    assert [(node.name, node.kind) for node in plan.nodes][-1] == ("aurora-gateway-0", "gateway")
    assert [node.key for node in plan.members] == [f"aurora-{n}" for n in range(4)]
    assert plan.members[0].roles == ("validator", "storage", "sequencer")
    assert plan.tolerates == 1
    assert (plan.problems, plan.warnings) == ((), ())


def test_observers_are_planned_as_non_members():
    plan = plan_world(world(observers={"replicas": 2}), [], [])
    assert [(node.name, node.roles) for node in plan.followers("observer")] == [
        ("aurora-observer-0", ("observer",)),
        ("aurora-observer-1", ("observer",)),
    ]
    assert [node.name for node in plan.members] == ["aurora-0"]


def test_observers_skip_names_used_by_validators():
    plan = plan_world(world(observers={"replicas": 2}), [validator("aurora-observer-0")], [])
    assert [node.name for node in plan.followers("observer")] == ["aurora-observer-1", "aurora-observer-2"]
    assert plan.problems == ()


def test_replicas_are_sorted_numerically():
    plan = plan_world(world(validators={"replicas": 12}), [], [])
    assert [node.name for node in plan.members] == [f"aurora-{n}" for n in range(12)]


def test_validator_template_is_applied_to_replicas():
    replicas = {"replicas": 1, "template": {"storage": {"size": "7Gi"}, "nodeSelector": {"disk": "fast"}}}
    spec = plan_world(world(validators=replicas), [], []).validators[0].spec
    assert as_manifest(spec, ValidatorTemplate) == {"storage": {"size": "7Gi"}, "nodeSelector": {"disk": "fast"}}


def test_template_change_updates_existing_replicas_and_preserves_suspend():
    existing = validator("aurora-0", IMPLIED, storage={"size": "1Gi"}, suspend=True)
    plan = plan_world(world(validators={"replicas": 1, "template": {"storage": {"size": "2Gi"}}}), [existing], [])
    assert plan.validators[0].spec.storage.size == "2Gi"
    assert plan.validators[0].spec.suspend
    assert build_node_settings(plan).suspended == ("aurora-0",)


def test_weight_and_roles_set_on_a_replica_are_preserved():
    existing = validator("aurora-1", IMPLIED, weight=3, roles=["validator"])
    plan = plan_world(world(validators={"replicas": 2}), [existing], [])
    assert [(node.weight, node.roles) for node in plan.members] == [
        (1, ("validator", "storage", "sequencer")),
        (3, ("validator", "sequencer")),
    ]


def test_user_created_validators_are_members_and_stay_unchanged():
    mine = validator("hand", weight=3, validatorId="handmade")
    plan = plan_world(world(validators={"replicas": 0}), [mine, validator("other", world="elsewhere")], [])
    assert [(node.name, node.node_id, node.weight) for node in plan.members] == [("hand", "handmade", 3)]
    assert [item.name for item in plan.implied] == ["aurora-governance", "hand"]


@pytest.mark.parametrize(
    ("given", "planned"),
    [
        (["executor"], ("executor",)),
        (["storage", "executor"], ("storage", "executor")),
        (["validator", "executor"], ("validator", "sequencer")),
    ],
)
def test_an_executor_has_no_vote_unless_it_is_a_validator(given, planned):
    plan = plan_world(world(validators={"replicas": 1}), [validator("own", roles=given)], [])
    (own,) = [node for node in plan.nodes if node.name == "own"]
    assert own.roles == planned
    assert (own in plan.members) is ("validator" in given)


def test_scaling_down_makes_the_last_replicas_leave():
    existing = [validator(f"aurora-{n}", IMPLIED) for n in range(5)]
    plan = plan_world(world(validators={"replicas": 4}), existing, [])
    assert [node.name for node in plan.nodes if node.leaving] == ["aurora-4"]
    assert len(plan.members) == 4
    assert not is_surplus(plan.world, validator("aurora-9"))


@pytest.mark.parametrize(
    "leaver", [validator("v", drain=True), validator("v", {"deletionTimestamp": "2026-01-01T00:00:00Z"})]
)
def test_a_drained_or_deleted_validator_leaves(leaver):
    plan = plan_world(world(validators={"replicas": 1}), [leaver], [])
    assert [node.name for node in plan.members] == ["aurora-0"]


def test_explicit_validator_key_replaces_the_implied_one():
    plan = plan_world(world(), [], [key("mine", validator="aurora-0"), key("aurora-0", IMPLIED, validator="aurora-0")])
    assert plan.members[0].key == "mine"
    assert [item.name for item in plan.implied] == ["aurora-0", "aurora-governance"]


@pytest.mark.parametrize(
    ("problem", "spec", "validators", "keys"),
    [
        ("spec.validators.replicas", {"validators": {"replicas": 0}}, [], []),
        ("spec.governance.keys", {"governance": {"keys": ["root"]}}, [], []),
        ("spec.governance.keys", {"governance": {"keys": ["k"]}}, [], [key("k", validator="aurora-0")]),
        (
            "spec.governance.keys",
            {"governance": {"keys": ["a", "b"], "threshold": 2}},
            [],
            [key(name, purpose="Governance", publicKey="ab" * 32) for name in ("a", "b")],
        ),
        ("spec.validator", {}, [], [key("a", validator="aurora-0"), key("b", validator="aurora-0")]),
        ("spec.validatorId", {}, [validator("v", validatorId="aurora-0")], []),
        ("spec.validatorId", {}, [validator("v", validatorId="aurora-gateway-0")], []),
        ("metadata.name", {}, [], [key("aurora-0", validator="elsewhere")]),
    ],
)
def test_invalid_topology_is_reported_as_a_problem_with_a_remedy(problem, spec, validators, keys):
    plan = plan_world(world(**spec), validators, keys)
    assert [item.field for item in plan.problems] == [problem]
    assert plan.problems[0].remedy


def test_zero_fault_tolerance_and_a_key_without_a_validator_are_warnings(text_snapshot):
    plan = plan_world(world(), [], [key("k", validator="nobody")])
    assert plan.problems == ()
    assert list(plan.warnings) == text_snapshot
    assert "nobody" in plan.warnings[1]


@pytest.mark.parametrize(
    ("weights", "model", "tolerates"),
    [
        ([], "Byzantine", 0),
        ([1], "Byzantine", 0),
        ([1] * 3, "Byzantine", 0),
        ([1] * 4, "Byzantine", 1),
        ([1] * 7, "Byzantine", 2),
        ([1] * 3, "Crash", 1),
        ([1] * 4, "Crash", 1),
        ([5, 1, 1, 1], "Byzantine", 0),
        ([2**40] * 4, "Byzantine", 1),
    ],
)
def test_tolerated_faults_follow_from_the_weights_and_the_fault_model(weights, model, tolerates):
    assert tolerated_faults(weights, model) == tolerates


def test_world_spec_is_mapped_to_parameters_and_node_config():
    plan = plan_world(
        world(
            consensus={"blockInterval": "250ms", "maxActions": 9},
            sequencer={"leaseDuration": "6s", "renewDeadline": "4s", "retryPeriod": "1s"},
            mempool={"maxActions": 50, "maxPerActor": 5, "expiry": "1m30s", "verificationWorkers": 3},
            storage={"retainSnapshots": 3, "maxBlobBytes": 2**30},
        ),
        [],
        [],
    )
    assert (plan.parameters.block_interval_ms, plan.parameters.max_batch_actions) == (250, 9)
    settings = build_node_config(plan, plan.members[0])
    assert (settings.world_id, settings.node_id, settings.mempool_max_per_actor) == ("aurora", "aurora-0", 5)
    assert (settings.mempool_max_per_source, settings.mempool_expiry_ms, settings.verification_workers) == (
        25,
        90_000,
        3,
    )
    assert (settings.retain_snapshots, settings.max_blob_bytes) == (3, 2**30)
    assert (settings.lease.duration_ms, settings.lease.renew_deadline_ms, settings.lease.retry_period_ms) == (
        6_000,
        4_000,
        1_000,
    )


@pytest.mark.parametrize(("said", "limit"), [({}, 5_000), ({"maxPerSource": 0}, 0), ({"maxPerSource": 7}, 7)])
def test_per_source_limit_defaults_to_half_of_the_mempool(said, limit):
    plan = plan_world(world(mempool=said), [], [])
    assert build_node_config(plan, plan.members[0]).mempool_max_per_source == limit


@pytest.mark.parametrize(
    ("gateway", "limit"),
    [
        ({}, None),
        ({"rateLimit": None}, None),
        ({"rateLimit": {"requestsPerSecond": 7}}, RateLimit(per_second=7, burst=7)),
        ({"rateLimit": {"requestsPerSecond": 7, "burst": 20}}, RateLimit(per_second=7, burst=20)),
    ],
)
def test_rate_limit_applies_to_validators_and_gateways(gateway, limit):
    plan = plan_world(world(gateway={"replicas": 2, **gateway}), [], [])
    assert [build_node_config(plan, node).rate_limit for node in plan.nodes] == [limit] * len(plan.nodes)
    assert {node.kind for node in plan.nodes} == {"validator", "gateway"}
