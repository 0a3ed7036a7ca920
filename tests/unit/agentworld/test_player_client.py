"""The player API of an in-process world."""

import asyncio

import pytest

from agentworld.world import World
from agentworld_core.errors import NotFound, Unauthorized
from agentworld_core.signing import Ed25519Signer
from tests.sealed_bids import write_sealed_bids


@pytest.fixture(params=[False, True], ids=["kernel", "fast"])
def world(tmp_path, request):
    return World(write_sealed_bids(tmp_path), fast=request.param)


async def test_a_player_reads_only_its_own_data(world):
    async with world.connect(agents=["ada", "bob"]) as (ada, bob):
        assert (await ada.player.record())["status"] == "unregistered"
        with pytest.raises(NotFound, match="register the agent first"):
            await ada.view()
        await asyncio.gather(ada.register(), bob.register())
        receipt = await ada.act("bids.seal", amount=777)
        assert (await ada.view())["views"] == {"bids": {"mine": 777}}
        assert (await ada.player.rows("bids.sealed"))["rows"] == {}
        assert (await bob.player.rows("bids.sealed"))["rows"] == {}
        assert "777" in str((await ada.player.events(receipt.height))["events"])
        assert "777" not in str((await bob.player.events(receipt.height))["events"])
        assert (await ada.player.receipt(receipt.action_id))["ok"]
        with pytest.raises(NotFound):
            await bob.player.receipt(receipt.action_id)
    async with world.connect(agent="ada", key=Ed25519Signer(bytes(32))) as impostor:
        with pytest.raises(Unauthorized, match="different key"):
            await impostor.view()


async def test_polls_wait_for_a_block_and_for_a_visible_event(world):
    async with world.connect(agents=["ada", "bob"]) as (ada, bob):
        await asyncio.gather(ada.register(), bob.register())
        height = (await ada.client.player_world())["height"]
        assert await bob.player.events(height + 1) == {"events": [], "next": height + 1, "height": height}
        next_block = asyncio.create_task(ada.client.player_world(after=height, wait_s=30))
        next_events = asyncio.create_task(bob.player.events(height + 1, wait_s=30))
        await ada.act("agent.move", to=[5, 5])
        assert (await next_block)["height"] == height + 1
        await ada.act("message.send", to="bob", body="hello")
        assert [event["kind"] for event in (await next_events)["events"]] == ["message.sent"]
