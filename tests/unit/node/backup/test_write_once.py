"""A backup needs no overwriting, and a copy that was made during its writes can be restored."""

import asyncio
import zlib
from collections import Counter
from contextlib import closing
from unittest.mock import AsyncMock, Mock

import pytest

from agentworld_client.bucket import block_segment
from agentworld_client.bucket.layout import Head, encode_head, head_name
from agentworld_client.bucket.object_store import MAX_REPLACEMENTS, OverwriteRefused
from agentworld_client.bucket.restorable import check_restorable
from agentworld_control.restore.restore_point import find_restore_point
from agentworld_core.errors import NotAvailable, NotFound
from agentworld_node.backup import blob_upload, segment_writer
from agentworld_node.backup.hash_index import HashIndex
from agentworld_node.backup.index import BucketIndex, DivergentHistory
from agentworld_node.backup.reader import download_blob
from agentworld_node.backup.verified_segments import verify_segments
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.sync.blobs import BlobExchange
from agentworld_node.sync.state_sync import StateSync
from tests.unit.node.backup import test_segments
from tests.unit.node.backup.test_segments import Bucket, chain, scan, second_copy

pytestmark = pytest.mark.real_time  # the object store runs its own threads

bucket, ledgers = test_segments.bucket, test_segments.ledgers


@pytest.fixture
def locked(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> Bucket:
    """Provide a bucket that forbids overwriting."""
    upload, lock = bucket._upload, asyncio.Lock()

    async def upload_once(name: str, data: bytes, **options: bool) -> None:
        async with lock:
            if await bucket.exists(name):
                raise PermissionError("status code: 403")
            await upload(name, data, **options)

    monkeypatch.setattr(bucket, "_upload", upload_once)
    return bucket


def use_another_zlib(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (block_segment, blob_upload):
        monkeypatch.setattr(module, "compress", lambda data: zlib.compress(data, 0, wbits=31))


async def damage(bucket: Bucket, part: str) -> None:
    paths = await bucket.paths(part)
    assert paths
    for path in paths:
        await bucket._store.put_async(path, bytes(len(await bucket.get(path))))


async def test_appends_restarts_and_scans_write_no_object_twice(bucket, monkeypatch):
    versions = Counter[str]()

    async def count(name: str) -> None:
        versions[name] += 1

    bucket.before_put = count
    await scan(await bucket.filled(2, 3, 5, 12))
    use_another_zlib(monkeypatch)
    await scan(await bucket.filled(13, 18))
    assert set(versions.values()) == {1}


@pytest.mark.parametrize("heights", [(6, 6, 6, 6), (4, 5, 6, 7), (12, 7, 10, 4)])
async def test_nodes_that_race_confirm_all_blocks_and_can_all_continue(locked, heights):
    nodes = [await locked.filled() for _ in heights]
    await asyncio.gather(*(node.upload_through(height) for node, height in zip(nodes, heights, strict=True)))
    assert (await locked.source().segments.end())[0].height == max(heights)
    await asyncio.gather(*(node.upload_through(18) for node in nodes))
    assert (await locked.source().segments.end())[0].height == 18
    assert await locked.restored() == chain().bundles
    assert not await locked.paths(".repair")


async def test_other_bytes_for_the_same_blocks_need_no_repair(locked, monkeypatch):
    late = await locked.filled()
    await locked.filled(6)
    use_another_zlib(monkeypatch)
    await late.upload_through(6)
    assert (late.height, await locked.paths(".repair")) == (6, [])


async def test_a_node_that_has_ended_at_another_block_follows_its_rival(bucket):
    rival, node = await bucket.filled(), await bucket.filled()
    await rival.upload_through(2)
    await node.upload_through(4)
    await bucket.lose("/000/000000000003")  # as if both had confirmed their first blocks at the same time
    await rival.upload_through(7)
    await node.refresh()
    assert node.height == 7


@pytest.mark.parametrize("part", ["/000000000017-", "/002.first", "/blocks/", "/blobs/", "/directories/"])
async def test_a_damaged_object_gets_one_replacement(locked, part):
    node = await locked.filled(3, 18)
    await node.upload_documents()
    directories = await locked.source().directories()
    await damage(locked, part)
    for _ in range(2):
        await scan(node)
        await node.refresh()
        if node.height < 18:
            await node.upload_through(18)
    assert await locked.paths(".repair1")
    assert not await locked.paths(".repair2")
    assert await locked.restored() == chain().bundles
    assert await locked.source().blob(chain().bundles[-1].block.snapshot_ref)
    assert await locked.source().directories() == directories
    assert (await locked.source().segments.end())[0].height == 18
    assert (await check_restorable(locked.source())).height == 18


@pytest.mark.quick
async def test_pruning_repairs_segments_and_tables_a_limited_number_of_times(locked):
    node = await locked.filled(8)
    for _ in range(MAX_REPLACEMENTS):
        await damage(locked, "/000000000001-")
        heights = await verify_segments(node.ledger, locked, heights=range(1, 9))
        tables = HashIndex(locked, node.ledger.genesis_hash)
        await tables.add_page(0, heights)
        assert await tables.find(node.ledger.block_hash(3), 1) == 3
        await damage(locked, "/hashes/")
    await damage(locked, "/000000000001-")
    with pytest.raises(OverwriteRefused, match="000000000001-"):
        await verify_segments(node.ledger, locked, heights=range(1, 9))


async def test_index_pages_ask_for_the_upgrade_that_continues_the_backup(locked):
    old = await locked.node(chain().bundles, BucketIndex)
    await old.upload_through(3)
    with pytest.raises(OverwriteRefused, match=r"spec\.governance\.rules"):
        await old.upload_through(6)
    await locked.filled(18)
    assert await locked.restored() == chain().bundles


async def test_a_head_without_confirmations_is_followed_and_left_alone(locked):
    node = await locked.filled()
    marker = head_name(node.ledger.genesis_hash)
    for first, last in ((1, 5), (6, 7)):
        head = encode_head(Head(last, (await node._writer.write(first, last)).block_id))
        await locked._store.put_async(marker, head)
        await node.refresh()
        assert node.height == last
    with pytest.raises(DivergentHistory):
        await locked.node(second_copy())
    await node.upload_through(18)
    assert (await locked.get(marker), await locked.restored()) == (head, chain().bundles)


@pytest.mark.parametrize("lost", ["/000000000018-", "/000/002/", "/segments/"])
async def test_a_lost_end_is_an_error_and_no_node_trusts_its_confirmations(locked, lost):
    await locked.filled(3, 17, 18)
    await locked.lose(lost)
    with pytest.raises(NotFound, match="no segment with block"):
        await find_restore_point(locked.source(), height=None, identity=None)
    node = await locked.filled()
    height = node.height
    await node.refresh()
    assert node.height == height < 18
    await node.upload_through(18)
    assert await locked.restored() == chain().bundles


async def test_a_listing_in_name_order_has_no_confirmation_without_its_segment(bucket):
    node = await bucket.filled()
    for height in (3, 8, 10, 12):
        before = await bucket.paths("/segments")
        await node.upload_through(height)
        assert [path.endswith(".gz") for path in await bucket.paths("/segments") if path not in before] == [False, True]


async def test_a_page_that_was_copied_too_early_ends_the_restore_with_a_warning(bucket):
    await (await bucket.filled(3, 12, 18)).upload_documents()
    await bucket.lose("/000000000013-")
    assert (await find_restore_point(bucket.source(), height=None, identity=None)).height == 18, "this is a loss"
    await bucket.lose("/000000000013")
    point = await find_restore_point(bucket.source(), height=None, identity=None)
    assert (point.height, point.is_past) == (12, True)
    assert "blocks 13 to 18 cannot be restored" in " ".join(point.ignored)
    with pytest.raises(NotFound, match="no segment with block 13"):
        await bucket.source().blocks(13)


@pytest.mark.quick
@pytest.mark.parametrize("fault", ["lost", "corrupt"])
async def test_a_node_starts_from_an_earlier_snapshot_if_the_copy_lacks_the_last(bucket, tmp_path, fault):
    await (await bucket.filled(18)).upload_documents()
    (chunk_id,) = await bucket.source().chunk_ids(chain().bundles[17].block.snapshot_ref)
    await (bucket.lose(chunk_id) if fault == "lost" else damage(bucket, chunk_id))
    source = bucket.source()

    async def read(ids: list[str], heights: dict[str, int]) -> dict[str, bytes]:
        results = {item: await download_blob(source, item, height=heights.get(item)) for item in ids}
        return {item: data for item, data in results.items() if isinstance(data, bytes)}

    with closing(Ledger.open(tmp_path, chain().genesis)) as ledger:
        requester = Mock(request=AsyncMock(side_effect=NotAvailable("no peers")))
        content = BlobExchange(requester=requester, world_id=chain().genesis.world_id, read_bucket=read)
        assert await StateSync(ledger=ledger, content=content, sandbox=None).start_from_bucket(source)
        assert ledger.height == 15


async def test_blobs_that_were_copied_too_early_end_the_restore_with_a_warning(bucket, monkeypatch):
    node = await bucket.filled(6)
    await node.upload_documents()
    ledger, copied = node.ledger, await bucket.paths("/blobs/")
    for height in (7, 8):
        size = block_segment.packed_size(map(ledger.blob, ledger.ids_at(height)))
        monkeypatch.setattr(segment_writer, "MAX_SEGMENT_BYTES", size)
        await node.upload_through(height)
    assert (await find_restore_point(bucket.source(), height=None, identity=None)).height == 8
    await bucket._store.delete_async([path for path in await bucket.paths("/blobs/") if path not in copied])
    point = await find_restore_point(bucket.source(), height=None, identity=None)
    assert (point.height, point.is_past) == (6, True)
    assert "blocks 7 to 8 cannot be restored" in " ".join(point.ignored)
