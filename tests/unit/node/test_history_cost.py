"""Finding a recorded action and its state takes the same number of requests at any age of a world."""

from unittest import mock

from agentworld.debugging.history import find_step
from tests.unit.node.material import registrations


async def test_requests_to_a_gateway_do_not_grow_with_its_age(alone):
    (gateway,) = await alone.start("v0")
    (agent,), actions = registrations(1)
    await alone.commit("v0", actions)
    genesis, counts = gateway.node.ledger.genesis, []
    for snapshots in (1, 6):
        height = snapshots * genesis.parameters.snapshot_interval + 3
        while gateway.height < height:
            move = agent.act("agent.move", {"to": [gateway.height, 1]})
            await alone.commit("v0", [move])
        async with gateway.client() as client:
            with mock.patch.object(client, "_request", wraps=client._request) as requests:
                step = await find_step(client, genesis, move.action_id)
        assert step.bundle.block.height == height
        counts.append(requests.call_count)
    assert counts[0] == counts[1] > 0
