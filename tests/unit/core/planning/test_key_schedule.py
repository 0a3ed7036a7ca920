"""Tests of the decision when the scheduled rotation of a key starts."""

import dataclasses
from collections.abc import Mapping
from typing import Any

import pytest

from agentworld_core.manifests.member_specs import RotationSpec
from agentworld_core.membership.directory import key_entry
from agentworld_core.membership.parties import with_party_labels
from agentworld_core.membership.rotation import MakeKey, Step, Wait
from agentworld_core.messages import Directory
from agentworld_core.planning.key_schedule import KeySchedule, plan_key_schedule, rotation_of
from agentworld_core.planning.rollout import PARTY_TURN_MS
from agentworld_core.planning.topology import Topology, plan_world
from tests.unit.core.membership.worlds import first_directory, signer
from tests.unit.core.planning.test_membership import GOVERNANCE, NAMES, manifest, ring, signing_key

pytestmark = pytest.mark.quick


HOUR = 3_600_000
DAY = 24 * HOUR
MONTHLY = {"interval": "720h"}
NIGHT = {"start": "22:00", "end": "02:00"}
OVERLAP = Wait("Overlap")


def topology(rotation: Mapping[str, Any] | None, *resources: Any, replicas: int = 4, **spec: Any) -> Topology:
    validators = {"replicas": replicas, **({"keyRotation": rotation} if rotation else {})}
    by_kind = [[item for item in resources if type(item).__name__ == kind] for kind in ("Validator", "MembershipKey")]
    return plan_world(manifest("World", "aurora", validators=validators, **spec), by_kind[0], by_kind[1])


def schedule(
    plan: Topology,
    now_ms: int,
    *,
    since: Mapping[str, int] = {},
    steps: Mapping[str, Step] = {},
    directory: Directory | None = None,
) -> KeySchedule:
    """Plan for keys that have signed since the time 0, or since their time in ``since``."""
    rings = {
        key.name: ring(key.name, signing_key_id=signer(key.name).key_id, signing_since_ms=since.get(key.name, 0))
        for key in plan.keys
    }
    directory = directory or first_directory({node.node_id: node.weight for node in plan.members})
    return plan_key_schedule(plan, rings, steps=steps, directory=directory, now_ms=now_ms)


def test_own_rotation_is_due_after_the_key_has_signed_for_the_interval():
    plan = topology(None, signing_key("aurora-0", rotation={"interval": "10s", "overlap": "1s"}))
    since = {"aurora-0": 5_000}
    assert schedule(plan, 14_999, since=since) == KeySchedule(next_ms={"aurora-0": 15_000})
    assert schedule(plan, 15_000, since=since).starting == ("aurora-0",)


@pytest.mark.parametrize("generations", [(1,), (1, 2)], ids=["not signing yet", "a rotation is under way"])
def test_key_that_does_not_sign_has_no_next_rotation(generations):
    progress: dict[str, Any] = {"signing_key_id": signer("aurora-0").key_id, "signing_since_ms": 0}
    rings = {"aurora-0": ring("aurora-0", *generations, **(progress if len(generations) > 1 else {}))}
    assert plan_key_schedule(topology(MONTHLY), rings, steps={}, directory=None, now_ms=99 * DAY) == KeySchedule()


@pytest.mark.parametrize("is_own", [True, False])
def test_scheduled_rotation_starts_only_within_its_window(is_own):
    rotation = {"interval": "24h", "overlap": "1h", "window": NIGHT}
    key = signing_key("aurora-0", rotation=rotation if is_own else {})
    plan, since = topology(None if is_own else rotation, key, replicas=1), {"aurora-0": 12 * HOUR}
    assert schedule(plan, 46 * HOUR - 1, since=since) == KeySchedule(next_ms={"aurora-0": 46 * HOUR})
    assert schedule(plan, 46 * HOUR, since=since).starting == ("aurora-0",)
    assert schedule(plan, 50 * HOUR - 1, since=since).starting == ("aurora-0",)
    assert schedule(plan, 50 * HOUR, since=since) == KeySchedule(next_ms={"aurora-0": 70 * HOUR})


def test_keys_of_a_world_are_an_overlap_apart():
    assert schedule(topology(MONTHLY), 0).next_ms == {name: (30 + n) * DAY for n, name in enumerate(NAMES)}


@pytest.mark.parametrize("rotation", [{"interval": "48h"}, MONTHLY, {**MONTHLY, "window": NIGHT}])
def test_every_key_of_a_large_world_has_its_turn_within_one_interval(rotation):
    plan = topology(rotation, replicas=50)
    times = sorted(set(schedule(plan, 0).next_ms.values()))
    assert len(times) == 50
    assert times[-1] - times[0] <= rotation_of(plan.world, plan.key("aurora-0")).interval_ms


def test_overdue_keys_start_one_after_the_other_with_the_oldest_first():
    plan, now_ms = topology(MONTHLY), 99 * DAY
    assert schedule(plan, now_ms, since={"aurora-0": 1}).starting == ("aurora-1",)
    assert schedule(plan, now_ms, steps={"aurora-0": MakeKey(2)}).starting == ()
    waiting = schedule(plan, now_ms, since={"aurora-0": now_ms}, steps={"aurora-0": OVERLAP})
    assert (waiting.starting, waiting.next_ms["aurora-1"]) == ((), 100 * DAY)


def test_validator_that_is_down_does_not_stop_the_queue():
    stuck = {"aurora-0": Wait("SignerToSwitch")}
    assert schedule(topology(MONTHLY), 99 * DAY, steps=stuck).starting == ("aurora-1",)


def test_own_schedules_do_not_rotate_a_quorum_at_once():
    governance = manifest("MembershipKey", GOVERNANCE, world="aurora", purpose="Governance", rotation=MONTHLY)
    plan = topology(None, governance, *(signing_key(name, rotation=MONTHLY) for name in NAMES))
    assert schedule(plan, 30 * DAY).starting == (GOVERNANCE, "aurora-0", "aurora-1")
    assert schedule(plan, 30 * DAY, steps={"aurora-0": OVERLAP, "aurora-3": MakeKey(2)}).starting == (GOVERNANCE,)


def test_heavy_validator_rotates_alone_and_is_not_overtaken():
    heavy = manifest("Validator", "aurora-1", world="aurora", weight=10)
    plan = topology(None, heavy, *(signing_key(name, rotation=MONTHLY) for name in NAMES))
    assert schedule(plan, 30 * DAY, steps={"aurora-0": OVERLAP}).starting == ()
    assert schedule(plan, 30 * DAY, since={"aurora-0": DAY}).starting == ("aurora-1",)


@pytest.mark.parametrize(
    "resource",
    [
        signing_key("aurora-0", rotation={"suspend": True}),
        signing_key("aurora-0", secretRef={"name": "mine"}),
        manifest("Validator", "aurora-0", world="aurora", suspend=True),
        manifest("Validator", "aurora-0", world="aurora", drain=True),
    ],
    ids=["suspended key", "supplied key", "suspended validator", "leaving validator"],
)
def test_world_schedule_leaves_out(resource):
    planned = schedule(topology(MONTHLY, resource), 30 * DAY)
    assert (list(planned.next_ms), planned.starting) == (NAMES[1:], ("aurora-1",))


def test_own_interval_wins_even_if_the_world_suspends_its_schedule():
    key = signing_key("aurora-3", rotation={"interval": "1000h"})
    assert schedule(topology(MONTHLY, key), 0).next_ms["aurora-3"] == 1000 * HOUR
    assert schedule(topology({**MONTHLY, "suspend": True}, key), 0).next_ms == {"aurora-3": 1000 * HOUR}


def test_own_overlap_and_window_replace_those_of_the_world():
    key = signing_key("aurora-0", rotation={"overlap": "3h", "window": NIGHT})
    plan = topology({"interval": "4h", "overlap": "1h"}, key)
    assert rotation_of(plan.world, key) == dataclasses.replace(key.spec.rotation, interval_ms=6 * HOUR)
    assert rotation_of(plan.world, plan.key("aurora-1")) == RotationSpec(interval_ms=4 * HOUR, overlap_ms=HOUR)


def shared_directory(*rotating: str) -> Directory:
    """Return the directory of four parties with one validator each. The ``rotating`` members have a second key."""
    directory = first_directory({f"{party}-0": 1 for party in ("ash", "aurora", "birch", "cedar")})
    members = []
    for member in directory.members:
        second = [key_entry(signer(f"{member.member_id}-g2").public_key, 2)] if member.member_id in rotating else []
        labeled = with_party_labels(member, governance=signer("gov").key_id, address="")
        members.append(dataclasses.replace(labeled, keys=(*member.keys, *second)))
    return dataclasses.replace(directory, members=tuple(members))


def test_party_waits_for_its_turn_and_for_the_rotations_of_other_parties():
    plan, turn_ms = topology(MONTHLY, replicas=1, join={}), 30 * DAY + PARTY_TURN_MS
    assert schedule(plan, 30 * DAY, directory=shared_directory()) == KeySchedule(next_ms={"aurora-0": turn_ms})
    assert schedule(plan, turn_ms, directory=shared_directory("ash-0")).starting == ("aurora-0",)
    assert schedule(plan, turn_ms, directory=shared_directory("ash-0", "birch-0")).starting == ()
