"""Non-voting nodes: a storage-only node keeps all blocks without executing them, and an executor computes the state."""

import asyncio
import json

import pytest

from agentworld_client.audit.verifier import Verifier
from agentworld_client.errors import GatewayError
from agentworld_core.ledger import snapshot as snapshot_module
from agentworld_core.world.tree import Tree
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.maintenance.check import check
from tests.effort import few_of
from tests.unit.node.conftest import ALONE
from tests.unit.node.maintenance.data_dirs import contents
from tests.unit.node.material import Material, make_genesis, next_epoch, peer_id, registrations
from tests.unit.node.running import RunningNode, memory_world
from tests.unit.node.storage.damage import lose_blob
from tests.unit.node.sync.test_state_sync import grow
from tests.waiting import eventually

STORES = {"roles": ("storage",), "retain_snapshots": 2}


async def wait_for_all_blocks(node: RunningNode, height: int) -> None:
    """Wait until the node has all blocks from 1 to ``height``."""
    await eventually(lambda: node.height >= height and node.node.ledger.first_height == 1, what="all blocks")


@pytest.mark.parametrize("before", few_of([0, 13]))
async def test_storage_node_holds_all_blocks_and_blobs_without_executing(alone, before, text_snapshot):
    """The node may be present from the start, or join a running world at a snapshot."""
    (first,) = await alone.start("v0")
    if before:
        await grow(alone, "v0", before)
    (store,) = await alone.start("g0", **STORES)
    (someone,), entered = registrations(1, prefix="z")
    await alone.commit("v0", entered)
    for step in range(7):
        await alone.commit("v0", [someone.act("agent.move", {"to": [step, 0]})])
    await wait_for_all_blocks(store, first.height)
    assert store.node.peer_finder.discoverable, "it is the one that has what others look for"
    ledger = store.node.ledger
    await store.node.snapshots.add(ledger.bundle(first.height))  # a known block changes nothing
    assert ledger.chain.state_root == first.node.ledger.chain.state_root
    assert ledger.chain.tree.root == Tree.empty().root, "it has executed nothing"
    await eventually(lambda: store.node.health.not_ready() is None, what="it is ready")
    async with store.client() as client:
        assert (await client.receipt(entered[0].action_id))["ok"]
        report = await Verifier(await client.genesis(), replay=True).verify(client)
        assert report.height == first.height
        with pytest.raises(GatewayError) as caught:
            await client.state("world")
        assert caught.value.code == "unsupported"
        assert str(caught.value) == text_snapshot
        (refused,) = await client.submit([someone.act("agent.move", {"to": [9, 9]})])
        assert refused["error"]["code"] == "unsupported"
    await store.stop()
    folder = ledger._world.data_dir
    assert (await asyncio.to_thread(check, folder)).is_intact

    again = Ledger.open(folder, ledger.genesis, executes=False)
    assert again.chain == ledger.chain
    again.close()
    executing = Ledger.open(folder, ledger.genesis)
    assert executing.chain == first.node.ledger.chain, "the role may change"
    executing.close()


@pytest.mark.parametrize("roles", [("executor",), ("storage", "executor")])
async def test_executor_computes_the_state_and_does_not_vote(alone, roles):
    (first,) = await alone.start("v0")
    (executor,) = await alone.start("g0", roles=roles)
    (someone,), entered = registrations(1)
    await alone.commit("v0", entered)
    await alone.height(1)
    assert executor.node.ledger.chain.tree.root == first.node.ledger.chain.tree.root
    await eventually(lambda: executor.node.health.not_ready() is None, what="it is ready")
    async with executor.client() as client:
        assert await client.state("world")
        assert not (await client.status())["signing"]["voting"]
        (refused,) = await client.submit([someone.act("agent.move", {"to": [1, 1]})])
        assert refused["error"]["code"] == "unsupported"


async def test_storage_node_recovers_after_losing_all_blobs(alone):
    (first,) = await alone.start("v0")
    (store,) = await alone.start("g0", **STORES)
    await grow(alone, "v0", 4)
    proposed = next_epoch(first.node.ledger.chain.directories[-1].directory, reason="again")
    await first.node.membership.submit_directory(proposed)
    await grow(alone, "v0", 8, prefix="y")
    await wait_for_all_blocks(store, 8)
    events = store.node.ledger.block_events(2)
    await store.stop()
    folder = store.node.ledger._world.data_dir
    for blob_hash in contents(folder):
        lose_blob(folder, blob_hash)

    (again,) = await alone.start("g0", **STORES)
    await wait_for_all_blocks(again, 8)
    assert again.node.ledger.directory(2) == proposed
    assert again.node.ledger.block_events(2) == events


async def test_lost_chunk_is_fetched_again_for_the_next_snapshot(alone, monkeypatch):
    monkeypatch.setattr(snapshot_module, "CHUNK_BYTES", 256)  # so that consecutive snapshots share chunks
    await alone.start("v0")
    (store,) = await alone.start("g0", **STORES)
    ledger = store.node.ledger

    def snapshots() -> list[int]:
        return ledger._world.snapshots()

    await alone.commit("v0", registrations(30, prefix="x")[1])
    await grow(alone, "v0", 3)
    await eventually(lambda: snapshots() == [3])
    reference = ledger.bundle(3).block.snapshot_ref
    chunks = [chunk.content_hash for chunk in snapshot_module.load_manifest(reference, ledger.blob).chunks]
    assert len(chunks) > 1
    for chunk in chunks:
        ledger._world.delete([chunk])
    await grow(alone, "v0", 6, prefix="y")
    await eventually(lambda: snapshots() == [3, 6])


async def test_restarts_of_validator_gateway_and_storage_node_lose_no_blocks(tmp_path):
    """The validator and the gateway keep only recent blocks, so only the storage node has the whole history."""
    kinds = {"v0": ("validator", "sequencer"), "s0": ("storage",), "g0": ("gateway",)}
    material = Material(tmp_path, validators=("v0",), others=("s0", "g0"), parameters=ALONE)
    material.write_genesis(make_genesis(("v0",), ALONE, roles=("validator",)))
    rows = [{"peer_id": peer_id(name), "addresses": [], "roles": roles} for name, roles in kinds.items()]
    material.peers_file.write_text(json.dumps(rows))
    (someone,), entered = registrations(1)
    told = []

    async with memory_world(material, start=False) as world:

        async def start(name: str) -> None:
            await world.start(name, roles=kinds[name], retain_snapshots=1)

        for name in kinds:
            await start(name)
        await eventually(lambda: world.nodes["g0"].node.health.not_ready() is None, what="the gateway")
        told += await world.commit("g0", entered)
        for name in ("s0", "g0", "v0", "s0"):
            for _ in range(6):
                told += await world.commit("g0", [someone.act("agent.move", {"to": [len(told), 0]})])
            await world.nodes[name].stop()
            if name == "s0":
                told += await world.commit("g0", [someone.act("agent.move", {"to": [len(told), 0]})])
            await start(name)
            await eventually(lambda: world.nodes["g0"].node.health.not_ready() is None, what="the gateway")
        store = world.nodes["s0"]
        await wait_for_all_blocks(store, told[-1]["height"])
        while any(world.nodes[name].node.ledger.first_height == 1 for name in ("v0", "g0")):
            # They prune old blocks only if a snapshot is taken while the storage node is in sync.
            told += await world.commit("g0", [someone.act("agent.move", {"to": [len(told), 0]})])
            await wait_for_all_blocks(store, told[-1]["height"])
        async with store.client() as client:
            for receipt in told:
                assert (await client.receipt(receipt["action_id"]))["height"] == receipt["height"]
            report = await Verifier(await client.genesis(), replay=True).verify(client)
        assert report.height == store.height
        assert report.state_root == world.nodes["v0"].node.ledger.chain.state_root
