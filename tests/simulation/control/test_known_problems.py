"""A known problem stays in the status while no node can be asked about it, and leaves once a node has checked it."""

import random
from typing import Any

import pytest

from agentworld_client.nodes.status import SyncKind
from tests.simulation.control.backups import build_bucket_troubles, build_troubles, troubles_of
from tests.simulation.control.edits import STORE, back_up
from tests.simulation.control.runner import play
from tests.simulation.control.user import NAME, WORLD, User
from tests.unit.operator.slow_nodes import Delays
from tests.unit.operator.troubles import Trouble

NODE = "aurora-1"
FULL = {"sync_state": "lagging", "sync_kind": SyncKind.CANNOT_STORE, "sync_reason": "is full", "storage_state": "full"}


def describe(user: User) -> str:
    rows = user.plane.resources("World")[NAME]["status"]["conditions"]
    return " ".join(f"{row['reason']}: {row.get('message', '')}" for row in rows if row["status"] != "Unknown")


async def silence(user: User, cause: str, *, is_on: bool) -> None:
    if cause == "away":
        user.plane.set_away(user.plane.resources("Validator") if is_on else ())
    elif cause == "suspend":
        user.edit(("Validator", NODE), {"suspend": is_on})
    else:
        user.edit(WORLD, {cause: is_on})
    await user.plane.settle()


@pytest.mark.parametrize("cause", ["hibernated", "paused", "suspend", "away"])
@pytest.mark.parametrize("delays", [Delays(0, 0, 0, 0, 0), None], ids=["cluster", "machine"])
def test_problems_outlast_their_nodes_and_a_restart(cause, delays):
    async def script(user: User) -> None:
        if delays is None:
            user.edit(WORLD, {"storage": {"objectStore": {**STORE, "secretRef": None}}})
        else:
            await back_up(user, random.Random(0))
        await user.plane.settle()
        troubles: Any = troubles_of(user.plane)
        troubles |= build_troubles(user.plane, NODE)
        troubles["NotBackedUp"] = build_bucket_troubles(NODE)[cause == "suspend"]
        troubles["StorageFull"] = Trouble(node=NODE, own=FULL)
        reasons = [f"{reason}:" for reason in troubles]
        await user.plane.wait(2)
        assert [reason for reason in reasons if reason not in describe(user)] == []
        await silence(user, cause, is_on=True)
        user.plane.restart()
        await user.plane.wait(2)
        assert [reason for reason in reasons if reason not in describe(user)] == []
        troubles.clear()
        if delays is None:
            troubles["backed up"] = Trouble(others={"bucket_complete": True, "bucket_keys": True})
        await silence(user, cause, is_on=False)
        assert [reason for reason in reasons if reason in describe(user)] == []

    outcome = play(script, replicas=4, delays=delays)
    assert outcome.violation is None, "\n".join([outcome.violation, *outcome.lines])
