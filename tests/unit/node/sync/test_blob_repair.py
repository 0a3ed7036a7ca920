"""A running node fetches missing or corrupt blobs again from its peers."""

import asyncio

import pytest

from agentworld_core.messages import WorldBlock
from agentworld_node.ledger.blocks import snapshot_blobs
from agentworld_node.network.interface import Peer
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound
from agentworld_node.sync import peer_discovery
from agentworld_node.sync.blobs import BlobExchange
from agentworld_node.sync.peer_requests import PeerRequester
from tests.unit.node.material import peer_id, registrations
from tests.unit.node.running import MemoryWorld
from tests.unit.node.sync.test_state_sync import grow
from tests.waiting import eventually


@pytest.fixture
async def block(alone: MemoryWorld) -> WorldBlock:
    """Start two nodes, and return their first block."""
    await alone.start()
    await alone.commit("v0", registrations(3)[1])
    await alone.height(1)
    block = alone.nodes["g0"].node.ledger.block(1)
    assert block is not None
    return block


async def test_a_missing_blob_is_fetched_after_a_failed_read(alone, block):
    node = alone.nodes["g0"].node
    ledger, expected = node.ledger, node.ledger.block_events(1)
    with pytest.raises(BlobNotFound):
        ledger.blob("a" * 64)
    assert not node.blob_repairer._damaged, "no block has this blob"
    # The disk check may repair a blob that is still queued, which must not end the repairer.
    node.blob_repairer._enqueue(block.journal_ref)
    node.blob_repairer._damaged.clear()
    await asyncio.sleep(1)

    for segment in block.segments:
        ledger._world.delete([segment.content_hash])
    with pytest.raises(BlobNotFound):
        ledger.block_events(1)
    await eventually(lambda: all(ledger._world.has(segment.content_hash) for segment in block.segments))
    assert ledger.block_events(1) == expected


async def test_the_repair_of_a_corrupt_blob_is_retried_until_a_peer_has_it(alone, block, monkeypatch):
    ledger = alone.nodes["g0"].node.ledger
    blobs, get = ledger._world, ledger._world.get
    damaged = block.journal_ref
    await alone.nodes["v0"].stop()

    def fail(content_hash: str) -> bytes:
        if content_hash == damaged:
            blobs.delete([damaged])
            raise BlobCorrupt(damaged)
        return get(content_hash)

    monkeypatch.setattr(blobs, "get", fail)
    with pytest.raises(BlobCorrupt):
        ledger.blob(damaged)
    monkeypatch.setattr(blobs, "get", get)
    with pytest.raises(BlobNotFound):
        ledger.blob(damaged)
    await alone.start("v0")
    await eventually(lambda: blobs.has(damaged))
    assert ledger.blob(damaged)


@pytest.mark.quick
async def test_a_blob_that_no_connected_peer_has_is_fetched_from_a_discovered_provider(alone, block, monkeypatch):
    monkeypatch.setattr(peer_discovery, "key_of_block", lambda _world_id, height: f"block {height}")
    lost = block.segments[0].content_hash
    ledgers = [one.node.ledger for one in alone.nodes.values()]
    kept = {lost: ledgers[0].blob(lost)}
    far = alone.hub.network("far")
    far.set_peers([Peer(peer_id("v0"))])
    BlobExchange(world_id="aurora", requester=PeerRequester(far), read=lambda ids: map(kept.get, ids)).start()
    await far.start()
    await far.discovery.provide("block 1")
    for ledger in ledgers:
        ledger._world.delete([lost])
    ledger = alone.nodes["g0"].node.ledger
    with pytest.raises(BlobNotFound):
        ledger.block_events(1)
    await eventually(lambda: ledger.has_blob(lost), seconds=100)
    await far.stop()


@pytest.mark.parametrize("kept_snapshots", [0, 1])
async def test_a_node_that_lost_its_blobs_recovers_them_from_peers(alone, kept_snapshots):
    """The node loses either all blobs, or all except those of one snapshot."""
    await alone.start()
    await grow(alone, "v0", 7)
    await alone.height(7)
    ledger = alone.nodes["g0"].node.ledger
    # On a busy machine the node falls behind, starts from a snapshot, and fetches the earlier blocks afterwards.
    await eventually(lambda: ledger.first_height == 1, what="the whole history")
    await ledger.wait_until_idle()
    events, blobs = ledger.block_events(3), ledger._world
    before = {entry.blob_hash for entry in blobs.blobs()}
    kept = snapshot_blobs(ledger.block(6), ledger._world) if kept_snapshots else []
    blobs.delete(before.difference(kept))
    assert len(ledger.unreadable(range(1, 8))) > 10
    await alone.nodes["g0"].stop()

    (again,) = await alone.start("g0")
    ledger = again.node.ledger
    await alone.height(7)
    await eventually(
        lambda: ledger.first_height <= 3 and again.node.blob_repairer.is_intact, what="the whole folder", seconds=120
    )
    assert ledger.unreadable(range(ledger.first_height, 8)) == []
    assert ledger.block_events(3) == events
    async with again.client() as client:
        storage = (await client.status())["storage"]
    assert (storage["state"], storage["checked"], storage["missing"]) == ("ok", True, 0)
