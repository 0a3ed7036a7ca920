"""Validators that have lost their blocks never restart the chain, and one surviving copy restores all of them."""

import shutil

import pytest

from agentworld_core.consensus.events import HeightStarted
from agentworld_node.consensus import validator
from agentworld_node.node import Node
from tests.unit.node.material import Material, registrations
from tests.unit.node.running import MemoryWorld, memory_world
from tests.waiting import eventually


def is_waiting_for_lost_blocks(node: Node) -> bool:
    """Return whether the node reports the blocks that it has lost as the reason why it is not ready."""
    return node.sync.lost_blocks and node.health.not_ready() == node.sync.behind()


async def wipe_nodes(world: MemoryWorld, *names: str) -> None:
    """Stop the nodes and delete their data directories, as if they had new volumes."""
    for name in names:
        await world.nodes[name].stop()
        shutil.rmtree(world.material.node_folder(name) / "data")


async def test_validators_that_all_lost_their_blocks_do_not_vote_until_a_copy_returns(tmp_path, text_snapshot):
    material = Material(tmp_path, others=("g0",))
    async with memory_world(material) as world:
        _, first = registrations(1)
        await world.commit("v0", first)
        await world.height(1)
        known = world.nodes["v0"].node.ledger.block_hash(1)
        await world.nodes["v0"].stop()
        kept = shutil.copytree(material.node_folder("v0") / "data", tmp_path / "kept")
        await wipe_nodes(world, *material.names)
        material.write_settings({"reached": 1})

        await world.start("v1", "v2", "v3", "g0")
        reasons = set()
        for running in world.nodes.values():
            if not running.task.done():
                await eventually(running.node.revocations_synced.is_set, what="a quorum that could vote")
                await eventually(lambda node=running.node: is_waiting_for_lost_blocks(node), what="the reason")
                reasons.add(running.node.health.not_ready())
                assert running.node.engine.view() is None, "it has not begun to vote"

        assert reasons == text_snapshot

        shutil.copytree(kept, material.node_folder("v0") / "data")
        await world.start("v0")
        _, second = registrations(1, prefix="b")
        await world.commit("v0", second)
        await world.height(2)
        assert {running.node.ledger.block_hash(1) for running in world.nodes.values()} == {known}


async def test_validators_do_not_vote_on_an_old_copy_until_the_reached_height_is_lowered(tmp_path, text_snapshot):
    material = Material(tmp_path)
    async with memory_world(material) as world:
        await world.commit("v0", registrations(1)[1])
        await world.height(1)
        await world.nodes["v0"].stop()
        older = shutil.copytree(material.node_folder("v0") / "data", tmp_path / "older")
        await world.start("v0")
        await world.commit("v0", registrations(1, prefix="b")[1])
        await world.height(2)
        await wipe_nodes(world, *material.names)
        shutil.copytree(older, material.node_folder("v0") / "data")
        material.write_settings({"reached": 2})
        await world.start(*material.names)
        await world.height(1)
        for running in world.nodes.values():
            await eventually(running.node.revocations_synced.is_set, what="a quorum that could vote")
            assert running.node.engine.view() is None, "it has not begun to vote"
            await eventually(lambda node=running.node: is_waiting_for_lost_blocks(node), what="the reason")
            assert running.node.health.not_ready() == text_snapshot

        material.write_settings({"reached": 1})  # an administrator accepts the loss of block 2
        await world.commit("v0", registrations(1, prefix="c")[1])
        await world.height(2)


async def test_single_validator_waits_and_recovers_its_blocks_from_a_gateway(alone, text_snapshot):
    await alone.start("v0", "g0")
    await alone.commit("v0", registrations(1)[1])
    await alone.height(1)
    await wipe_nodes(alone, "v0")
    await alone.nodes["g0"].stop()
    alone.material.write_settings({"reached": 1})
    (again,) = await alone.start("v0")
    assert again.node.health.not_ready() == text_snapshot
    await alone.start("g0")
    await alone.commit("v0", registrations(1, prefix="b")[1])
    await alone.height(2)


@pytest.mark.parametrize("reached", [0, 1])
async def test_validator_with_an_empty_disk_syncs_from_peers_and_votes_again(tmp_path, reached):
    async with memory_world(Material(tmp_path)) as world:
        await world.commit("v0", registrations(1)[1])
        await wipe_nodes(world, "v3")
        world.material.write_settings({"reached": reached})
        (again,) = await world.start("v3")
        await eventually(lambda: again.node.health.not_ready() is None, what="it has asked all members for its votes")
        await world.nodes["v0"].stop()  # the quorum now needs v3, which lost its disk
        await world.commit("v3", registrations(1, prefix="b")[1])


async def test_validator_that_catches_up_does_not_queue_an_event_per_block(tmp_path, monkeypatch):
    async with memory_world(Material(tmp_path)) as world:
        await wipe_nodes(world, "v3")
        for prefix in "abc":
            await world.commit("v0", registrations(1, prefix=prefix)[1])
        world.material.write_settings({"reached": 1})
        monkeypatch.setattr(validator, "CATCH_UP_POLL_SECONDS", 3600)
        (again,) = await world.start("v3")
        await world.height(3)
        assert again.node.engine.view() is None
        assert not [event for event in again.node.validator._inbox._events if isinstance(event, HeightStarted)]
