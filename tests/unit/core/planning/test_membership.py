"""Tests for the pure functions that plan a world's membership changes, key rotations and revocations."""

import dataclasses
from collections.abc import Mapping
from typing import Any

import pytest

from agentworld_core.codec import encode
from agentworld_core.manifests.resources import MembershipKey, Validator, World, parse_manifest
from agentworld_core.membership.directory import (
    DirectoryChanges,
    check_proposal,
    key_entry,
    revoked_key,
)
from agentworld_core.membership.rotation import Done, NodeReport, RefusedChange, RotationProgress
from agentworld_core.messages import MAX_REVOKED, Directory, RevokedKey
from agentworld_core.planning.membership import (
    FORCE_REMOVE,
    KeyRing,
    MembershipInputs,
    build_next_directory,
    is_valid_successor,
    keys_in_use,
    plan_membership,
    wanted_generation,
)
from agentworld_core.planning.revocations import (
    FORCE_REVOKE,
    MAX_REVOCATIONS_PER_RECONCILE,
    RevocationPlan,
    plan_revocations,
)
from agentworld_core.planning.topology import Topology, plan_world
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from tests.unit.core.membership.worlds import first_directory, member, signer, statement, successor, with_member

NAMES = [f"aurora-{n}" for n in range(4)]
GOVERNANCE = "aurora-governance"


def manifest(kind: str, name: str, *, annotations: Mapping[str, str] | None = None, **spec: Any) -> Any:
    metadata = {"name": name, "annotations": dict(annotations or {})}
    return parse_manifest({"apiVersion": "agentworld.dev/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec})


def topology(
    replicas: int = 4, *resources: Validator | MembershipKey, annotations: Mapping[str, str] | None = None, **spec: Any
) -> Topology:
    world: World = manifest(
        "World", "aurora", annotations=annotations, validators={"replicas": replicas}, gateway={"replicas": 0}, **spec
    )
    validators = [item for item in resources if isinstance(item, Validator)]
    return plan_world(world, validators, [item for item in resources if isinstance(item, MembershipKey)])


def signing_key(name: str, **spec: Any) -> MembershipKey:
    annotations = spec.pop("annotations", None)
    key = manifest("MembershipKey", name, annotations=annotations, **{"world": "aurora", "validator": name, **spec})
    assert isinstance(key, MembershipKey)
    return key


def directory(*names: str, **options: Any) -> Directory:
    return first_directory(dict.fromkeys(names or NAMES, 1), governance=[GOVERNANCE], **options)


def ring(name: str, *numbers: int, active: int | None = None, **progress: Any) -> KeyRing:
    """Return a key ring with the given generations. Generation 1 is the test key of ``name``."""
    made = {
        number: key_entry(signer(name if number == 1 else f"{name}-g{number}").public_key, number)
        for number in numbers or (1,)
    }
    return KeyRing(
        generations=tuple(made.values()),
        asked={number: number for number in made},
        active_key_id=made[active or min(made)].key_id,
        progress=RotationProgress(**progress),
    )


def membership_inputs(plan: Topology, current: Directory, **changes: Any) -> MembershipInputs:
    rings = {key.name: ring(key.name) for key in keys_in_use(plan)}
    reports = {
        node.node_id: NodeReport(epoch=current.epoch, active_key_id=signer(node.node_id).key_id, in_sync=True)
        for node in plan.nodes
    }
    base = MembershipInputs(
        topology=plan,
        current=current,
        pending=None,
        reports=reports,
        rings=rings,
        peer_ids={node.node_id: f"peer-{node.node_id}" for node in plan.nodes},
        now_ms=10_000,
    )
    return dataclasses.replace(base, **changes)


def with_planned_roles(current: Directory) -> Directory:
    """Return the directory with the member roles that the plan assigns, so that no role change is pending."""
    roles = ("validator", "storage", "sequencer")
    return dataclasses.replace(
        current, members=tuple(dataclasses.replace(item, roles=roles) for item in current.members)
    )


def test_replacing_a_revoked_key_takes_priority_over_adding_a_member():
    lost = statement(signer("aurora-1").key_id, GOVERNANCE)
    begun = membership_inputs(topology(5), with_planned_roles(directory()))
    rings = {**begun.rings, "aurora-1": ring("aurora-1", 1, 2)}
    plan = plan_membership(dataclasses.replace(begun, rings=rings, revoked=(revoked_key(lost),)))

    assert plan.publish.reason == "trust generation 2"
    proposed = build_next_directory(begun.current, plan.publish, now_ms=1)
    assert [item.key_id for item in proposed.revoked] == [lost.key_id]


def test_member_with_an_unreadable_key_is_not_removed():
    begun = membership_inputs(topology(), with_planned_roles(directory()))
    rings = {name: item for name, item in begun.rings.items() if name != "aurora-2"}

    plan = plan_membership(dataclasses.replace(begun, rings=rings, peer_ids={}))
    assert isinstance(plan.members, Done)
    assert "aurora-2" not in plan.rotations


def test_protocol_version_is_upgraded_once_all_nodes_support_it():
    begun = membership_inputs(topology(governance={"rules": MAX_PROTOCOL_VERSION}), with_planned_roles(directory()))
    waiting = plan_membership(begun)
    assert waiting.publish is None
    assert isinstance(waiting.members, RefusedChange)
    assert waiting.members.message.startswith("spec.governance.rules: aurora-0, aurora-1")
    known = {name: dataclasses.replace(report, rules=MAX_PROTOCOL_VERSION) for name, report in begun.reports.items()}
    plan = plan_membership(dataclasses.replace(begun, reports=known))
    assert plan.publish is not None
    after = build_next_directory(begun.current, plan.publish, now_ms=1)
    assert after.rules == MAX_PROTOCOL_VERSION
    assert plan_membership(dataclasses.replace(begun, reports=known, current=after)).publish is None


def test_removal_is_forced_by_an_annotation_on_the_world_or_on_all_leaving_validators():
    four = with_planned_roles(directory())
    current = dataclasses.replace(four, members=four.members[:3])
    assert isinstance(plan_membership(membership_inputs(topology(1), current)).members, RefusedChange)
    forced = plan_membership(membership_inputs(topology(1, annotations={FORCE_REMOVE: "true"}), current))
    assert isinstance(forced.members, DirectoryChanges)

    def drained(name: str, forced: bool) -> Validator:
        annotations = {FORCE_REMOVE: "true"} if forced else {}
        found = manifest("Validator", name, annotations=annotations, world="aurora", drain=True)
        assert isinstance(found, Validator)
        return found

    one = topology(3, drained("aurora-1", True), drained("aurora-2", False))
    assert isinstance(plan_membership(membership_inputs(one, current)).members, RefusedChange)
    both = topology(3, drained("aurora-1", True), drained("aurora-2", True))
    assert isinstance(plan_membership(membership_inputs(both, current)).members, DirectoryChanges)


def test_threshold_and_fault_model_change_after_the_new_governance_keys_are_trusted():
    keys = [manifest("MembershipKey", name, world="aurora", purpose="Governance") for name in ("one", "two")]
    world = topology(4, *keys, governance={"keys": ["one", "two"], "threshold": 2}, consensus={"faultModel": "Crash"})
    current = with_planned_roles(directory())
    first = plan_membership(membership_inputs(world, current)).publish
    assert first.reason == "trust generation 1"

    trusted = dataclasses.replace(
        current, governance=tuple(key_entry(signer(name).public_key, 1) for name in (GOVERNANCE, "one", "two"))
    )
    plan = plan_membership(membership_inputs(world, trusted)).publish
    assert plan is not None
    proposed = build_next_directory(trusted, plan, now_ms=1)
    assert (proposed.fault_model, proposed.governance_threshold) == ("Crash", 2)
    assert sorted(key.key_id for key in proposed.governance) == sorted(signer(name).key_id for name in ("one", "two"))


def test_revocation_gets_its_own_epoch_if_no_other_change_is_planned():
    foreign = statement("f" * 32, GOVERNANCE)
    begun = membership_inputs(topology(), with_planned_roles(directory()), revoked=(revoked_key(foreign),))

    publish = plan_membership(begun).publish
    assert publish.reason == "list revoked keys"
    listed = build_next_directory(begun.current, publish, now_ms=1)
    assert [item.key_id for item in listed.revoked] == ["f" * 32]
    assert plan_membership(dataclasses.replace(begun, current=listed)).publish is None


def test_next_directory_never_leaves_a_member_or_governance_without_a_key():
    current = with_planned_roles(directory())
    gone = [revoked_key(statement(signer(name).key_id, GOVERNANCE)) for name in ("aurora-0", GOVERNANCE)]

    proposed = build_next_directory(current, DirectoryChanges(revoked=gone, reason="x" * 400), now_ms=1)
    assert proposed.revoked == ()
    assert len(proposed.reason or "") == 256


def test_signed_successor_is_valid_only_if_it_follows_and_uses_no_revoked_key():
    current = first_directory({"a": 1})
    proposed = successor(current, DirectoryChanges(members=[member("a"), member("b")]))

    assert is_valid_successor(current, proposed, ())
    assert not is_valid_successor(current, proposed, (signer("b").key_id,))
    assert not is_valid_successor(current, proposed, (signer("gov").key_id,))
    assert not is_valid_successor(proposed, proposed, ())
    assert not is_valid_successor(first_directory({"b": 1}), proposed, ())


# Key generations


@pytest.mark.parametrize(
    ("asked", "expected"),
    [({"generation": 1}, 2), ({"generation": 2}, 2), ({"generation": 3}, 3), ({"generation": 5}, 5)],
)
def test_spec_can_raise_the_generation_but_not_lower_it(asked, expected):
    assert wanted_generation(signing_key("k", **asked).spec, ring("k", 1, 2)) == expected


def test_first_generation_is_taken_from_the_spec():
    assert wanted_generation(signing_key("k", generation=3).spec, KeyRing()) == 3
    assert KeyRing().newest is None


def test_requested_rotation_does_not_wait_for_the_window_or_for_other_rotations():
    rotation = {"interval": "24h", "overlap": "1h", "window": {"start": "22:00", "end": "02:00"}}
    plan = topology(4, *(signing_key(name, generation=2, rotation=rotation) for name in NAMES))
    at_noon = membership_inputs(plan, directory(), now_ms=12 * 3_600_000)
    assert plan_membership(at_noon).keys_to_create == tuple((name, 2) for name in NAMES)


# Requested revocations


def revoking(name: str, *key_ids: str, **options: Any) -> MembershipKey:
    return signing_key(name, revoked=[{"keyId": key_id} for key_id in key_ids], **options)


def revocation_plan(keys: list[MembershipKey], *, known: Any = (), away: Any = (), made: Any = ()) -> RevocationPlan:
    present = [name for name in NAMES if name not in away]
    return plan_revocations(keys, directory(), known, own_key_ids=made, present=present)


def test_each_requested_revocation_is_signed_once():
    lost, retired = signer("aurora-0").key_id, "f" * 32
    plan = revocation_plan([revoking("aurora-0", retired, lost)], made=[retired])
    assert [(wish.key, wish.entry.key_id, wish.forced) for wish in plan.sign] == [
        ("aurora-0", lost, False),
        ("aurora-0", retired, False),
    ], "what the nodes trust comes first"
    assert revocation_plan([revoking("aurora-0", lost)], known=[lost]) == RevocationPlan()


def test_revocation_of_an_unknown_key_id_is_not_signed():
    plan = revocation_plan([revoking("aurora-0", "f" * 32)])
    assert plan == RevocationPlan(unknown=("f" * 32,))
    assert len(revocation_plan([revoking("aurora-0", "f" * 32)], made=["f" * 32]).sign) == 1


def test_revocations_are_signed_in_batches_up_to_the_directory_limit(text_snapshot):
    lost = [f"{number:032x}" for number in range(MAX_REVOKED + 1)]
    keys = [revoking(f"old-{start}", *lost[start : start + 256]) for start in range(0, len(lost), 256)]
    begun = revocation_plan(keys, made=lost)
    assert (len(begun.sign), len(begun.refused)) == (MAX_REVOCATIONS_PER_RECONCILE, 1)
    full = revocation_plan(
        [*keys, revoking("aurora-2", signer("aurora-2").key_id)], known=lost[:MAX_REVOKED], made=lost
    )
    assert (full.sign, [*full.refused]) == ((), [signer("aurora-2").key_id, lost[-1]])
    assert "4096" in full.refused[lost[-1]]
    assert "spec.generation" in full.refused[lost[-1]]
    assert full.refused[lost[-1]] == text_snapshot


def test_members_can_change_when_revocations_exceed_the_directory_limit():
    current = with_planned_roles(directory())
    urgent = revoked_key(statement(signer("aurora-2").key_id, GOVERNANCE))
    many = [RevokedKey(f"{number:032x}", "0" * 64) for number in range(MAX_REVOKED + 1)]
    grown = member("aurora-2", keys=[signer("aurora-2"), signer("new")])
    changes = DirectoryChanges(members=with_member(current, grown), revoked=[*many, urgent])
    proposed = build_next_directory(current, changes, now_ms=1)
    assert len(proposed.revoked) == MAX_REVOKED
    assert urgent in proposed.revoked
    check_proposal(current, proposed)
    assert len(encode(proposed)) < 2**20
    after = build_next_directory(proposed, DirectoryChanges(revoked=many), now_ms=1)
    assert after.revoked == proposed.revoked


def test_revocations_that_would_break_the_quorum_wait_for_replacement_keys():
    lost = [signer(name).key_id for name in NAMES]
    keys = [revoking(name, key_id) for name, key_id in zip(NAMES, lost, strict=True)]

    plan = revocation_plan(keys)
    assert [wish.entry.key_id for wish in plan.sign] == lost[:1]
    assert plan.replace_first == tuple(lost[1:])
    forced = [
        revoking(name, key_id, annotations={FORCE_REVOKE: "true"}) for name, key_id in zip(NAMES, lost, strict=True)
    ]
    assert len(revocation_plan(forced).sign) == 4


@pytest.mark.parametrize(
    ("away", "known", "at_once"),
    [
        ([], [], True),
        (["aurora-0"], [], True),
        (["aurora-3"], [], False),
        (["aurora-0", "aurora-3"], [], False),
        (["aurora-3"], ["aurora-1", "aurora-2"], True),
    ],
    ids=["all vote", "its own node is away", "another is away", "both are away", "waiting would not help"],
)
def test_key_is_replaced_before_revocation_if_the_reachable_quorum_needs_it(away, known, at_once):
    lost = signer("aurora-0").key_id
    plan = revocation_plan([revoking("aurora-0", lost)], away=away, known=[signer(name).key_id for name in known])
    assert (len(plan.sign), plan.replace_first) == ((1, ()) if at_once else (0, (lost,)))


def test_replaced_key_is_revoked_even_if_members_are_unreachable():
    both = member("aurora-0", keys=[signer("aurora-0"), signer("new")])
    current = dataclasses.replace(directory(), members=with_member(directory(), both))
    plan = plan_revocations([revoking("aurora-0", signer("aurora-0").key_id)], current, [], present=["aurora-0"])
    assert len(plan.sign) == 1
