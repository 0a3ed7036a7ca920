"""Tests for immutable spec fields. ``check_change`` must agree with the CEL rules that the API server enforces."""

import dataclasses

import pytest

from agentworld_core.manifests.resources import World, parse_manifest
from agentworld_core.messages import Parameters
from agentworld_core.planning.immutable_fields import check_change, fields_overridden_by_genesis
from agentworld_core.planning.topology import world_parameters
from tests.chart.cases import CASES, Case, key, validator, world


def is_degraded(case: Case) -> bool:
    """Return whether the object was Degraded before the edit.

    Kubernetes then allows a rejected storage change to be reverted. That exception does not exist in other backends.
    """
    rows = (case.before or {}).get("status", {}).get("conditions", ())
    return any((row["type"], row["status"]) == ("Degraded", "True") for row in rows)


EDITS = [case for case in CASES if case.before is not None and not is_degraded(case)]


def settled(case: Case) -> bool:
    status = (case.before or {}).get("status", {})
    initialized = any(item["status"] == "True" for item in status.get("conditions", ()))
    return bool(status.get("genesisHash") or status.get("keys") or initialized)


@pytest.mark.parametrize("case", EDITS, ids=lambda case: case.name)
def test_edit_validation_matches_the_crd_rules(case, text_snapshot):
    old, new = parse_manifest(case.before), parse_manifest(case.manifest)
    unknown_key_ids = (case.before or {}).get("status", {}).get("unknownKeyIds", ())
    violations = check_change(old, new, settled=settled(case), unknown_key_ids=unknown_key_ids)

    if case.violates:
        assert any(case.expected_error.startswith(violation.message) for violation in violations)
        assert all(violation.field and violation.field.startswith("spec.") for violation in violations)
        assert all(violation.remedy for violation in violations)
        assert [str(violation) for violation in violations] == text_snapshot
    else:
        assert violations == []


def test_cases_include_at_least_20_rejected_edits():
    assert len([case for case in EDITS if case.violates]) >= 20


@pytest.mark.parametrize("manifest", [world(), validator(), key()], ids=["World", "Validator", "MembershipKey"])
def test_unchanged_manifest_is_allowed(manifest):
    assert check_change(parse_manifest(manifest), parse_manifest(manifest)) == []


@pytest.mark.parametrize(
    ("before", "after", "allowed"),
    [("10Gi", "10Gi", True), ("10Gi", "10240Mi", True), ("1.5Gi", "1536Mi", True), ("1Gi", "1G", False),
     ("1000m", "1", True), ("1", "999m", False), ("1Ti", "1023Gi", False), ("2k", "2000", True)],
)  # fmt: skip
def test_storage_sizes_are_compared_by_quantity(before, after, allowed):
    old = parse_manifest(world("validators.template.storage.size", before))
    new = parse_manifest(world("validators.template.storage.size", after))

    assert (check_change(old, new) == []) is allowed


def test_all_violations_are_reported_together():
    old = parse_manifest(key(generation=4))
    new = parse_manifest(key(generation=2, validator="aurora-1", world="borealis"))

    assert [violation.field for violation in check_change(old, new)] == [
        "spec.world",
        "spec.validator",
        "spec.generation",
    ]


def test_comparing_different_objects_raises_an_error(text_snapshot):
    with pytest.raises(ValueError, match="manifest") as other_name:
        check_change(parse_manifest(key(name="a")), parse_manifest(key(name="b")))
    with pytest.raises(ValueError, match="manifest") as other_kind:
        check_change(parse_manifest(validator(name="a")), parse_manifest(key(name="a")))
    assert str(other_name.value) == str(other_kind.value) == text_snapshot


def test_fields_that_differ_from_the_genesis_are_reported():
    first = parse_manifest(world())
    assert isinstance(first, World)
    parameters = world_parameters(first)
    edited = parse_manifest(world(consensus={"blockInterval": "2s"}, storage={"snapshotInterval": 9}))
    assert isinstance(edited, World)

    assert fields_overridden_by_genesis(first, parameters) == []
    assert fields_overridden_by_genesis(edited, parameters) == [
        "spec.consensus.blockInterval",
        "spec.storage.snapshotInterval",
    ]


def test_every_genesis_parameter_is_compared_if_it_is_set():
    given = parse_manifest(
        world(
            consensus={"blockInterval": "1s", "maxActions": 512, "maxPayloadBytes": 524288},
            storage={"journalEventsPerSegment": 256, "snapshotInterval": 64},
            genesis={"beat": "10s", "maxStateBytes": 2**30, "randomSeed": "7", "fuelLimit": 10**9},
        )
    )
    assert isinstance(given, World)
    parameters = world_parameters(given)
    other = {
        field.name: getattr(parameters, field.name) * 2
        for field in dataclasses.fields(parameters)
        if field.name not in ("leaseless", "rules")
    }

    assert len(fields_overridden_by_genesis(given, dataclasses.replace(parameters, **other))) == len(other)


def test_unset_fields_are_not_reported_as_overridden_by_the_genesis():
    silent = parse_manifest(world())
    assert isinstance(silent, World)
    released = Parameters(
        block_interval_ms=1_000,
        max_batch_actions=512,
        max_batch_bytes=524_288,
        journal_events_per_segment=256,
        snapshot_interval=64,
        leaseless=False,
    )

    assert released != world_parameters(silent)
    assert fields_overridden_by_genesis(silent, released) == []
