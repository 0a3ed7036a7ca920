"""A smoke test of several nodes that are connected by an in-memory network."""

from tests.unit.node.material import Material, registrations
from tests.unit.node.running import memory_world
from tests.waiting import eventually


async def test_four_validators_and_a_gateway_commit_and_agree(tmp_path):
    async with memory_world(Material(tmp_path, others=("g0",))) as world:
        await eventually(world.leader, what="a leader")
        _, actions = registrations(40)
        receipts = await world.commit("g0", actions)
        await world.height(max(receipt["height"] for receipt in receipts))
        roots = {one.node.ledger.chain.state_root for one in world.nodes.values()}
        assert len(roots) == 1
