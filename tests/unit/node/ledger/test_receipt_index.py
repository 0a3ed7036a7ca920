"""The receipt index points to an action's success, in whichever order the blocks are stored."""

from __future__ import annotations

from pathlib import Path

from agentworld_node.ledger.blocks import put_bundle
from agentworld_node.maintenance.inventory import Inventory
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.world.agents import action, register
from tests.unit.node.rig import rig

EARLY = action("eve", "agent.move", {"to": [1, 1]}, 1)


def chain_with_a_refusal_and_a_later_success() -> Chain:
    """Return a chain in which an action is refused because its actor is not registered, and then succeeds."""
    chain = Chain()
    chain.commit(EARLY)
    chain.commit(register("eve"), EARLY)
    return chain


async def test_storing_an_earlier_refusal_does_not_hide_a_later_success(tmp_path: Path) -> None:
    chain = chain_with_a_refusal_and_a_later_success()
    async with rig(tmp_path, chain) as node:
        await node.apply(*chain.bundles)
        put_bundle(node.ledger._world, chain.bundles[0])  # as backfill and repair do
        node.ledger._recent_receipts.clear()
        receipt = node.ledger.receipt(EARLY.action_id)
        assert (receipt.ok, receipt.height) == (True, 2)


async def test_a_later_success_is_not_reported_as_a_damaged_index(tmp_path: Path) -> None:
    chain = chain_with_a_refusal_and_a_later_success()
    async with rig(tmp_path, chain) as node:
        await node.apply(*chain.bundles)
        assert Inventory(node.ledger._world).problems == []
