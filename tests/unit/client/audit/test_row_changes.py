"""The history of a module's rows includes the rows that a rollback restores."""

import asyncio

from agentworld.history import read_history
from agentworld_client.governance.client import Governor
from agentworld_client.submit import Agent
from tests.unit.core.world.modules.governed import LIMITS, FakeSandbox, manifest
from tests.unit.core.world.modules.test_rows import ROLLBACK, write_row
from tests.unit.node.conftest import alone
from tests.unit.node.material import WORLD, signer

__all__ = ["alone"]  # a fixture

CODE = b"tally"


async def test_a_rollback_also_restores_the_rows_that_changed_earlier_in_its_own_block(alone):
    sandbox = FakeSandbox()
    artifact = sandbox.add(CODE, write_row)
    alone.sandbox_of = lambda _name: sandbox
    (running,) = await alone.start("v0")
    author, approver = (Agent(signer("gov"), world_id=WORLD, actor_id=name) for name in ("author", "approver"))
    fields = {
        "kind": "reducer",
        "limits": {**LIMITS, "max_rows": 10},
        "subscriptions": [{"action_kinds": ["agent.move"], "stage": "post_action"}],
    }
    async with running.client() as client:
        governor, second = Governor(client, author), Governor(client, approver)
        await governor.register()
        await second.register()
        for version, row in (("1", 1), ("2", 2)):
            await governor.enact(CODE, manifest("tally", artifact, version=version, **fields), approver=approver)
            await alone.commit("v0", [author.act("agent.move", {"to": [row, 0]})])
        number = await governor.propose(ROLLBACK)
        await governor.shadow(number)
        await second.approve(number)
    height = running.height
    moves = [author.act("agent.move", {"to": [row, 0]}) for row in (3, -1)]
    await alone.commit("v0", [*moves, author.act("proposal.apply", {"proposal": number})])
    assert running.height == height + 1
    await running.stop()

    changes = await asyncio.to_thread(list, read_history(running.node.config.data_folder, table="points"))
    restored = {row["key"]: row["deleted"] for row in changes if row["event"] == "module.rolled_back"}
    assert restored == {"1": False, "2": True, "3": True}
