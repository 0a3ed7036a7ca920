"""Tests of what the MembershipKeys show while ``spec.validators.keyRotation`` of the World schedules them."""

from agentworld_operator.resources.status import milliseconds_of
from tests.unit.operator.harness import Harness, running

DAY_MS = 86_400_000
NAMES = [f"aurora-{number}" for number in range(4)]


def next_rotations(harness: Harness) -> list[int]:
    return [milliseconds_of(harness.status("MembershipKey", name).get("nextRotationTime")) for name in NAMES]


def rotating(harness: Harness) -> list[str]:
    return [name for name in NAMES if harness.condition("MembershipKey", name, "Rotating")[0] == "True"]


async def test_schedule_shows_in_the_keys_until_it_is_removed_and_changes_no_other_object():
    harness = await running(4)
    before = len(harness.kube.writes)
    await harness.edit(validators={"keyRotation": {"interval": "720h"}})
    times = next_rotations(harness)
    assert [time_ms - times[0] for time_ms in times] == [number * DAY_MS for number in range(4)]
    assert "nextRotationTime" not in harness.status("MembershipKey", "aurora-governance")

    harness.apply("World", "aurora", validators={"keyRotation": None})
    harness.now_ms += 99 * DAY_MS
    await harness.settle()
    assert not any(next_rotations(harness))
    assert [harness.member_keys(name) for name in NAMES] == [[1]] * 4
    assert not [write for write in harness.kube.writes[before:] if "Pod" in str(write)]


async def test_keys_that_fell_due_in_hibernation_rotate_one_at_a_time():
    harness = await running(4)
    await harness.edit(validators={"keyRotation": {"interval": "720h"}}, hibernated=True)
    harness.now_ms += 99 * DAY_MS
    await harness.settle()
    assert rotating(harness) == NAMES[:1]
    harness.apply("World", "aurora", hibernated=False)
    for name in NAMES:
        harness.restart()
        async for _ in harness.settling():
            assert len(rotating(harness)) <= 1
        assert (rotating(harness), harness.member_keys(name)) == ([name], [1, 2])
        harness.now_ms += DAY_MS
