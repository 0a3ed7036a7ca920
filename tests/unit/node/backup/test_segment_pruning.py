"""Pruning and repair in a bucket with block segments. test_pruning.py has what both layouts share."""

import asyncio
import dataclasses
import shutil
import sys

import pytest

from agentworld_client.bucket.block_segment import decode_segment, encode_segment
from agentworld_client.bucket.layout import SegmentName, parse_segment_names
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_core.codec import encode
from agentworld_node.backup import segment_writer
from agentworld_node.backup.hash_index import Table
from agentworld_node.maintenance.check import check
from agentworld_node.storage.errors import BucketUnavailable
from tests.unit.node.backup import test_pruning
from tests.unit.node.backup.test_pruning import PruningWorld
from tests.unit.node.backup.test_uploader import write_key
from tests.unit.node.running import get
from tests.unit.node.storage.damage import lose_blob
from tests.waiting import eventually

pytestmark = pytest.mark.real_time

store, unpruned, pruned = test_pruning.store, test_pruning.unpruned, test_pruning.pruned


def replace_certificate(world: PruningWorld, height: int, certificate: bytes) -> None:
    path = world.object_of(height)
    (name,) = parse_segment_names({path: 1})
    blocks = list(decode_segment(world.objects()[path], name))
    block = blocks[height - name.first]
    blocks[height - name.first] = dataclasses.replace(block, blobs={**block.blobs, block.certificate_id: certificate})
    world.store.put(path, encode_segment(blocks))


async def test_segments_are_read_back_past_the_cache_and_repaired_before_pruning(unpruned):
    await unpruned.grow(16)
    await unpruned.uploaded()
    assert await unpruned.validator.node.bucket.request(lambda source: source.blocks(1))
    before = unpruned.objects()
    unpruned.store.put(unpruned.object_of(1), bytes(len(before[unpruned.object_of(1)])))
    replace_certificate(unpruned, 7, encode(unpruned.bundles[5].certificate))
    unpruned.store.delete(unpruned.object_of(9))
    unpruned.configure()
    await unpruned.pruned_through(12)
    assert before.items() <= unpruned.objects().items()


async def test_nothing_is_pruned_if_the_bucket_has_other_blocks_or_drops_writes(unpruned, monkeypatch):
    ledger, own = unpruned.validator.node.ledger, unpruned.object_of(1)
    foreign = SegmentName(1, 4, "ab" * 32).path(ledger.genesis_hash)
    unpruned.store.rename(own, foreign)
    unpruned.configure()
    await unpruned.problem("different block")
    assert own not in unpruned.objects()
    monkeypatch.setattr(ObjectStore, "put", lambda *_: asyncio.sleep(0))
    unpruned.store.delete(foreign)
    await unpruned.problem(own)
    assert ledger.first_height == 1


async def test_a_damaged_segment_suspends_pruning_and_a_lost_table_is_rebuilt(pruned):
    node, objects, path = pruned.validator.node, pruned.objects(), pruned.object_of(3)
    blob_id = pruned.bundles[2].block.action_root
    # The index cannot tell this hash from the real one, and a client must not be able to suspend the pruning with it.
    assert (await get(pruned.validator.url, f"/v1/blobs/{blob_id[:32]}{'0' * 32}"))[0] == 404
    assert not node.pruned.is_damaged

    pruned.forget_reads()
    pruned.store.put(path, objects[path][:-9])
    with pytest.raises(BucketUnavailable, match=r"block 3 .* truncated"):
        await node.history.blob(blob_id)
    await pruned.problem("truncated")
    pruned.store.put(path, objects[path])
    await eventually(lambda: not node.bucket.pruning_problem, what="pruning resumes")

    pruned.forget_reads()
    pruned.store.delete(Table(0).path(node.ledger.genesis_hash))
    with pytest.raises(BucketUnavailable, match="hashes/0/"):
        await node.history.blob(blob_id)
    await eventually(lambda: not node.pruned.is_damaged, what="the table is rebuilt")
    assert pruned.objects() == objects


async def test_a_read_downloads_one_segment_and_a_spot_check_one_table(pruned, monkeypatch):
    await pruned.validator.stop()
    node, sizes, download = (await pruned.start("v0")).node, list[int](), ObjectStore.get
    await eventually(lambda: node.bucket.is_complete and node.pruner.is_intact, what="the checks after the start")

    async def count(bucket: ObjectStore, name: str, *, limit: int) -> bytes | None:
        data = await download(bucket, name, limit=limit)
        sizes.append(len(data or b""))
        return data

    monkeypatch.setattr(ObjectStore, "get", count)
    await node.history.block_events(2)
    await node.pruner._run_once()
    await node.bucket.request(lambda source: source.block(5))
    await node.bucket.request(lambda source: source.block(6))
    names = [pruned.object_of(2), Table(1).path(node.ledger.genesis_hash), pruned.object_of(5)]
    assert sizes == [len(pruned.objects()[name]) for name in names]


async def test_the_only_node_repairs_a_block_whose_certificate_is_not_in_the_bucket(unpruned):
    node, bundle = unpruned.validator.node, unpruned.bundles[1]
    folder = unpruned.world.material.node_folder("v0") / "data"
    await eventually(lambda: node.blob_repairer.is_intact, what="the first scrub")
    own_certificate = dataclasses.replace(bundle.certificate, height=99)  # its content is about to be lost
    await node.ledger.rewrite(dataclasses.replace(bundle, certificate=own_certificate))
    for blob_id in node.ledger.blobs_at(2):
        lose_blob(folder, blob_id)
    node.ledger.on_damaged(bundle.block.journal_ref)
    await eventually(lambda: not (node.ledger.unreadable([2]) or node.blob_repairer.missing), what="the repair")
    assert node.ledger.bundle(2) == bundle
    await unpruned.validator.stop()
    assert check(folder).is_intact


async def test_a_bucket_with_pruned_objects_continues_with_segments_and_restores_a_node(alone, store, tmp_path):
    write_key(tmp_path)
    world = PruningWorld(alone, store)
    world.configure()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(segment_writer, "SEGMENTS_VERSION", sys.maxsize)
        await world.start("v0")
        await world.grow(10)
        await world.uploaded()
        await world.pruned_through(8)
    await world.grow(19)
    await world.pruned_through(16)
    await world.validator.stop()
    assert [sum(folder in name for name in world.objects()) for folder in ("/verified/", "/hashes/")] == [2, 2]
    shutil.rmtree(alone.material.node_folder("v0") / "data")
    world.configure(reached=19)
    running = await world.start("v0")
    await alone.height(19)
    await world.pruned_through(16)
    await eventually(lambda: not running.node.pruner.unavailable_blocks, what="a whole history")
    await world.assert_serves_by_hash(running, 2, 10, 11, 16)
    await world.assert_serves_history(running)
