"""Running validators throttle a player with expensive calls, and lose none of its actions."""

import dataclasses

import pytest

from agentworld_cli.node_status import status_answer
from agentworld_core.ordering.mempool import agent_source
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from tests.unit.core.ledger.costly import MODULES, CostlySandbox
from tests.unit.node.material import PARAMETERS, Material, agent
from tests.unit.node.running import get, memory_world
from tests.waiting import eventually


@pytest.mark.parametrize("leaseless", [False, True])
async def test_a_heavy_player_of_another_gateway_gets_short_turns_from_every_proposer(
    tmp_path, monkeypatch, capsys, leaseless
):
    # The light agent stays active and the heavy one in debt, however slow the machine is.
    monkeypatch.setattr("agentworld_core.ordering.work_shares.ACTIVE_MS", 10**9)
    monkeypatch.setattr("agentworld_core.ordering.work_shares.REPAID_PER_MS", 0)
    parameters = dataclasses.replace(PARAMETERS, rules=MAX_PROTOCOL_VERSION, leaseless=leaseless)
    material = Material(tmp_path, others=["g0"], parameters=parameters, modules=MODULES[1:])
    async with memory_world(material, start=False) as world:
        world.sandbox_of = lambda _name: CostlySandbox()
        await world.start()
        await eventually(lambda: leaseless or world.leader())
        for running in world.nodes.values():
            running.node.gateway.gossip.has_players = lambda: True
        ada, bob = agent("ada"), agent("bob")
        await world.commit("g0", [player.act("agent.register", {"position": [0, 0]}) for player in (ada, bob)])
        _, last = await world.commit("g0", [ada.act("job.run", {}), bob.act("job.run", {"fuel": 30_000_000})])
        await world.height(last["height"])
        if not leaseless:
            leader = world.nodes[world.leader()]
            leader.node.stop()
            await leader.task
        g0, actions = world.nodes["g0"], [bob.act("job.run", {"fuel": 30_000_000}) for _ in range(4)]
        results = await g0.node.gateway.submit(actions, source=agent_source("bob"))
        async with g0.client() as client:
            status_answer(await client.status(), None).show()
        assert "bob, because of expensive calls" in capsys.readouterr().out
        assert "agentworld_throttled_players 1" in (await get(g0.url, "/metrics"))[1]
        results = await g0.node.gateway.wait_committed(results, seconds=60)
        assert [result.receipt.height - last["height"] for result in results] == [1, 2, 3, 4]
