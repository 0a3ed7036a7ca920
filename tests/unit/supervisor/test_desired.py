"""Merging manifests into the desired state, and the changes that a merge refuses."""

from collections.abc import Mapping
from typing import Any

import pytest

from agentworld_core.messages import Directory
from agentworld_core.planning.membership import FORCE_REMOVE
from agentworld_supervisor.desired import DesiredState, Outcome, merge_manifests
from agentworld_supervisor.manifests import RefusedManifests, parse_documents
from tests.unit.core.membership.worlds import first_directory
from tests.unit.supervisor.fakes import declared, governance, key, resource, world

pytestmark = pytest.mark.quick


def apply(
    current: DesiredState | None,
    *manifests: dict[str, Any],
    settled: bool = True,
    signing: Mapping[str, str] | None = None,
    directory: Directory | None = None,
) -> tuple[DesiredState, list[Outcome]]:
    given = parse_documents(("file.yaml", manifest) for manifest in manifests).manifests
    return merge_manifests(current, given, has_genesis=settled, signing_keys=signing or {}, directory=directory)


def complaints(current: DesiredState | None, *manifests: dict[str, Any], **options: Any) -> list[str]:
    with pytest.raises(RefusedManifests) as caught:
        apply(current, *manifests, **options)
    return [str(complaint) for complaint in caught.value.complaints]


def test_each_object_is_created_configured_or_unchanged():
    first, outcomes = apply(None, world(4), key())
    assert [(item.kind, item.name, item.change) for item in outcomes] == [
        ("World", "aurora", "created"),
        ("MembershipKey", "aurora-0", "created"),
    ]
    second, outcomes = apply(first, world(4), key(generation=2), key("aurora-1", "aurora-1"))
    assert [item.change for item in outcomes] == ["unchanged", "configured", "created"]
    assert len(second.items) == 3
    assert [item.change for item in apply(second, key(generation=2))[1]] == ["unchanged"]


def test_objects_that_are_not_applied_again_are_kept():
    first, _ = apply(None, world(4), key())

    assert apply(first, world(5))[0].keys == first.keys


def test_stored_manifests_are_read_back():
    first, _ = apply(None, world(4), key(), resource("Validator", "extra", world="aurora", weight=2))

    again = DesiredState(parse_documents(("world.json", item) for item in first.manifests()).manifests)
    assert (again.world, again.validators, again.keys) == (first.world, first.validators, first.keys)


def test_all_changes_of_immutable_fields_are_reported_together(text_snapshot):
    first, _ = apply(None, world(4), key(generation=2))

    said = complaints(first, world(4, worldId="b"), key(generation=1), key("aurora-1", "aurora-1"))
    assert len(said) == 2
    assert said[0].startswith("file.yaml: World aurora: spec.worldId: ")
    assert said[1].startswith("file.yaml: MembershipKey aurora-0: spec.generation: ")
    assert said == text_snapshot


def test_the_genesis_spec_may_change_until_the_genesis_is_created():
    first, _ = apply(None, world(4))
    edited = world(4, genesis={"randomSeed": "2"})

    assert apply(first, edited, settled=False)[1][0].change == "configured"
    assert "genesis cannot be changed once" in complaints(first, edited)[0]


@pytest.mark.parametrize(
    ("manifests", "says"),
    [
        pytest.param([key()], "agentworld init", id="no-world"),
        pytest.param([world(4), resource("World", "borealis")], "borealis", id="two-worlds"),
        pytest.param([world(4), key(world="borealis")], "borealis", id="key-of-another-world"),
        pytest.param([world(0)], "replicas", id="no-validators"),
        pytest.param([world(4, governance={"keys": ["gone"]})], "gone", id="missing-governance-key"),
        pytest.param([world(4), key(), key("second")], "second", id="two-keys"),
        pytest.param(
            [world(4, gateway={"replicas": 1}), resource("Validator", "x", world="aurora", validatorId="aurora-0")],
            "aurora-0",
            id="duplicate-id",
        ),
        pytest.param(
            [world(4), resource("Validator", "aurora-gateway-0", world="aurora", validatorId="x")],
            "Validator aurora-gateway-0: metadata.name:",
            id="reserved-name",
        ),
    ],
)
def test_a_world_that_could_not_start_is_refused(manifests, says, text_snapshot):
    errors = complaints(None, *manifests)
    assert any(says in error for error in errors)
    assert errors == text_snapshot


def test_the_membership_key_of_a_validator_cannot_be_renamed(text_snapshot):
    first, _ = apply(None, world(4))
    signing = {"aurora-0": "aurora-0"}

    said = complaints(first, key("aurora-0-signing"), signing=signing)
    assert "Validator aurora-0 " in said[0]
    assert "MembershipKey aurora-0 " in said[0]
    assert said == text_snapshot
    assert apply(first, key("aurora-0", generation=2), signing=signing)[1][0].change == "created"


def test_an_existing_validator_may_keep_a_reserved_name():
    mine = resource("Validator", "aurora-gateway-0", world="aurora", validatorId="x")
    signing = {"aurora-gateway-0": "aurora-gateway-0"}

    assert apply(None, world(4), mine, signing=signing)


def test_a_replica_above_the_desired_count_is_marked_as_leaving():
    what = declared(world(4), resource("Validator", "extra", world="aurora"))

    topology = what.topology(["aurora-0", "aurora-3", "aurora-4", "extra"])
    assert [(node.node_id, node.leaving) for node in topology.nodes] == [
        ("aurora-0", False), ("aurora-1", False), ("aurora-2", False), ("aurora-3", False), ("aurora-4", True),
        ("extra", False),
    ]  # fmt: skip


def test_a_revocation_with_an_invalid_time_is_refused(text_snapshot):
    said = complaints(None, world(4), key(revoked=[{"keyId": "a" * 32, "at": "yesterday"}]))

    assert "(got 'yesterday')" in said[0]
    assert "2026-01-31T12:00:00Z" in said[0]
    assert said == text_snapshot


def test_removing_more_members_than_the_quorum_tolerates_is_refused_unless_forced(text_snapshot):
    running, _ = apply(None, world(4), settled=False)
    members = first_directory({f"aurora-{number}": 1 for number in range(4)})

    said = complaints(running, world(1), directory=members)
    assert len(said) == 1
    assert all(part in said[0] for part in ("aurora-1, aurora-2, aurora-3", "keep aurora-1, aurora-2,", FORCE_REMOVE))
    assert said == text_snapshot
    assert apply(running, world(3), directory=members)
    assert apply(running, world(1, annotations={FORCE_REMOVE: "true"}), directory=members)

    stuck = declared(world(1))
    assert apply(stuck, key(), directory=members), "what is refused already does not refuse other edits"


@pytest.mark.slow
def test_revoking_more_keys_than_a_membership_directory_holds_is_refused(text_snapshot):
    def keys(first: int, last: int) -> list[dict[str, Any]]:
        parts = [range(start, min(start + 256, last)) for start in range(first, last, 256)]
        return [
            governance(f"old-{part[0]}", revoked=[{"keyId": f"{number:032x}"} for number in part]) for part in parts
        ]

    full, _ = apply(None, world(4), *keys(0, 4000))
    (says,) = complaints(full, *keys(4000, 4097))
    assert "spec.revoked: would revoke more than 4096 keys" in says
    assert " 96 " in says
    assert says == text_snapshot
    apply(full, *keys(4000, 4096))
    # An earlier release accepted more revocations. They cannot be undone, so they must not block other changes.
    items = parse_documents(("world.json", item) for item in keys(4000, 5000)).manifests
    apply(DesiredState((*full.items, *items)), world(5))
