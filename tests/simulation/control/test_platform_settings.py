"""The chart's defaults and the World's key schedule hold while validators come and go."""

from agentworld_core.membership.directory import is_quorum
from tests.simulation.control.defaults import DEFAULTS
from tests.simulation.control.test_sequences import check, on_both, scale
from tests.simulation.control.user import WORLD, User

_DAY_MS = 86_400_000


def test_retained_volume_of_a_replica_follows_the_defaults():
    async def script(user: User) -> None:
        scale(user, 4)
        await user.plane.settle()
        user.plane.upgrade(DEFAULTS[1])
        await user.plane.settle()
        assert "aurora-4" in user.plane.resources("PersistentVolumeClaim")

    check(script, replicas=5)


@on_both
def test_schedule_rotates_a_later_validator_and_never_a_quorum(delays):
    async def script(user: User) -> None:
        user.edit(WORLD, {"validators": {"keyRotation": {"interval": "720h"}}})
        await user.plane.settle()
        scale(user, 4)
        await user.plane.settle()
        user.plane.skip(99 * _DAY_MS)
        for _ in range(5):
            await user.plane.settle()
            user.plane.restart()
            user.plane.skip(_DAY_MS)
        for directory in user.plane.chain:
            assert not is_quorum(directory, [item.member_id for item in directory.members if len(item.keys) > 1])
        assert [[key.generation for key in item.keys] for item in user.plane.chain[-1].members] == [[2]] * 4

    check(script, replicas=3, delays=delays)
