"""The receipt index points to an action's success, in whichever order the blocks are stored."""

import pytest

from agentworld_node.ledger.blocks import put_bundle
from agentworld_node.maintenance.inventory import Inventory
from tests.unit.core.world.agents import action, register

pytestmark = pytest.mark.quick


EARLY = action("eve", "agent.move", {"to": [1, 1]}, 1)


async def test_a_success_is_hidden_by_neither_an_earlier_nor_a_later_refusal(it):
    await it.commit(EARLY)  # refused, because its actor is not registered
    await it.commit(register("eve"), EARLY)
    assert Inventory(it.ledger._world).problems == []
    await it.commit(EARLY)
    receipt = it.ledger.receipt(EARLY.action_id)
    assert (receipt.ok, receipt.height) == (True, 2)
    it.ledger._recent_receipts.clear()
    assert it.ledger.receipt(EARLY.action_id) == receipt

    put_bundle(it.ledger._world, it.chain.bundles[0])  # as backfill and repair do
    it.ledger._recent_receipts.clear()
    assert it.ledger.receipt(EARLY.action_id) == receipt
