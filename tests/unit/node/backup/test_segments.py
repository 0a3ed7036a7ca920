"""Nodes append segments without coordination, and a reader gets every block that one of them has reported."""

import contextlib
import functools
import itertools
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from obstore.store import MemoryStore

from agentworld_client.bucket import block_segment, layout, page_reader, segment_reader
from agentworld_client.bucket.block_segment import DamagedObject
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.source import BucketSource
from agentworld_control.restore.restore_point import find_restore_point
from agentworld_core.errors import NotFound, TooLarge
from agentworld_core.messages import BlockBundle
from agentworld_node.backup import index, segment_index, segment_writer
from agentworld_node.backup.index import BucketIndex, DivergentHistory
from agentworld_node.backup.scan import BucketScanner
from agentworld_node.backup.schedule import Arrival, Turn
from agentworld_node.backup.segment_index import SegmentIndex
from agentworld_node.backup.uploader import BucketUploader
from agentworld_node.backup.verified_segments import verify_segments
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.snapshots import upload as snapshot_upload
from agentworld_node.storage.errors import BucketUnavailable
from tests.unit.core.world.agents import register
from tests.unit.node.backup.test_uploader import SPEC
from tests.unit.node.maintenance.data_dirs import begin_at, long_chain
from tests.unit.node.material import settings_of

pytestmark = pytest.mark.real_time  # the object store runs its own threads

chain = functools.cache(lambda: long_chain(18))


@functools.cache
def second_copy() -> list[BlockBundle]:
    """Return eight blocks that differ from ``chain`` from height 4 on."""
    copy = long_chain(3)
    for number in range(5):
        copy.commit(register(f"other{number}"))
    return copy.bundles


class Bucket(ObjectStore):
    """An in-memory bucket that records downloads, and can run other work before an upload."""

    def __init__(self, folder: Path, ledgers: dict[object, Ledger]):
        super().__init__(MemoryStore())
        self.folder, self.ledgers, self.downloads = folder, ledgers, list[str]()
        self.before_put: Callable[[str], Awaitable[None]] | None = None

    async def put(self, name: str, data: bytes) -> None:
        if self.before_put:
            await self.before_put(name)
        await super().put(name, data)

    async def get(self, name: str, **limits: Any) -> bytes | None:
        self.downloads.append(name)
        return await super().get(name, **limits)

    async def node(self, bundles: list[BlockBundle], kind: Any = SegmentIndex) -> Any:
        """Return the loaded index of a node that has these blocks."""
        key = bundles[0].block, bundles[-1].block
        if key not in self.ledgers:
            ledger = self.ledgers[key] = Ledger.open(self.folder / str(len(self.ledgers)), chain().genesis)
            if bundles[0].block.height > 1:
                await begin_at(ledger, chain(), bundles[0].block.height)
            for bundle in bundles:
                if bundle.block.height > ledger.height:
                    await ledger.apply(bundle)
            await ledger.wait_until_idle()
        node = kind(ledger=self.ledgers[key], store=self, settings=settings_of())
        await node.load()
        return node

    async def filled(self, *heights: int) -> SegmentIndex:
        """Return a node with the whole chain that has uploaded up to each of these heights in turn."""
        node = await self.node(chain().bundles)
        for height in heights:
            await node.upload_through(height)
        return node

    def source(self) -> BucketSource:
        return BucketSource(self, chain().state.genesis_hash)

    async def paths(self, part: str) -> list[str]:
        return [name for name in await self.sizes("") if part in name]

    async def lose(self, part: str) -> None:
        paths = await self.paths(part)
        assert paths
        await self._store.delete_async(paths)

    async def restored(self) -> list[BlockBundle]:
        """Read all blocks and their results, and check that they end at the tip."""
        reader, bundles = self.source(), list[BlockBundle]()
        tip = await reader.tip()
        while more := await reader.blocks(len(bundles) + 1):
            bundles += more
            for bundle in more:
                assert await reader.blob(bundle.block.receipts_root)
        assert len(bundles) == (tip.height if tip else 0)
        return bundles


@pytest.fixture(scope="module")
def ledgers() -> Iterator[dict[object, Ledger]]:
    """Provide the ledgers that the tests have built so far. They only read them."""
    ledgers = dict[object, Ledger]()
    yield ledgers
    for ledger in ledgers.values():
        ledger.close()


@pytest.fixture
def bucket(
    tmp_path_factory: pytest.TempPathFactory, ledgers: dict[object, Ledger], monkeypatch: pytest.MonkeyPatch
) -> Bucket:
    for module in (layout, page_reader, segment_reader, index, segment_index):
        monkeypatch.setattr(module, "PAGE_ROWS", 8)
    monkeypatch.setattr(index, "READ_BACK_DELAY_SECONDS", 0)
    monkeypatch.setattr(snapshot_upload, "is_worth_keeping", lambda **_: True)  # the blocks are tiny
    return Bucket(tmp_path_factory.mktemp("ledgers"), ledgers)


async def scan(node: BucketIndex) -> str:
    """Run the first scan of a new node, and return the damage that remains."""
    node.needs_scan, node.ledger.facts.backup_scan = False, ""
    await node.load()
    scanner = BucketScanner(node.ledger)
    await scanner.scan(node, SPEC)
    return scanner.damage


async def test_any_height_is_read_from_one_segment(bucket):
    await bucket.filled(3, 5, 18)
    assert await bucket.restored() == chain().bundles
    for height, bundle in enumerate(chain().bundles, 1):
        bucket.downloads.clear()
        reader = bucket.source()
        assert await reader.blob(bundle.block.journal_ref, height=height)
        assert await reader.block(height) == bundle
        assert len(bucket.downloads) == 1
        assert (await reader.ending_at(height).tip()).state_root == bundle.block.state_root


@pytest.mark.quick
async def test_reading_ahead_is_bounded_and_downloads_nothing_twice(bucket, monkeypatch):
    monkeypatch.setattr(segment_reader, "READ_AHEAD_SEGMENTS", 4)
    monkeypatch.setattr(segment_reader, "MAX_CACHED_BLOCKS", 4)
    await bucket.filled(*range(2, 19, 2))
    bucket.downloads.clear()
    reader, counts = bucket.source().segments, []
    for height in range(1, 19, 2):
        await reader.blocks(height, read_ahead=True)
        counts.append(len(bucket.downloads))
    assert counts == [4, 4, 4, 4, 8, 8, 8, 8, 9]
    assert reader.cached_blob(chain().bundles[0].block.action_root) is None


async def test_another_node_confirms_the_blocks_with_one_download(bucket):
    other = await bucket.node(chain().bundles[:7])
    await bucket.filled(6)
    bucket.downloads.clear()
    await other.refresh()
    assert (other.height, len(bucket.downloads)) == (6, 1)


async def test_the_valid_blocks_of_a_second_copy_do_not_allow_pruning(bucket):
    node = await bucket.node(chain().bundles)
    await (await bucket.node(second_copy())).upload_through(8)
    with pytest.raises(BucketUnavailable):
        await verify_segments(node.ledger, bucket, heights=range(1, 9))


async def test_the_lost_results_of_a_large_block_are_uploaded_again_before_pruning(bucket, monkeypatch):
    for module in (block_segment, segment_writer):
        monkeypatch.setattr(module, "MAX_SEGMENT_BYTES", 1500)
    node = await bucket.filled(8)
    await bucket.lose(chain().bundles[2].block.receipts_root[-16:])
    await verify_segments(node.ledger, bucket, heights=range(1, 9))
    assert await bucket.restored() == chain().bundles[:8]


async def write_as_settled_writer(node: SegmentIndex, *, is_urgent: bool = False) -> Turn:
    """Write what is due if the node has just committed its remaining blocks, and return its next turn."""
    uploader = BucketUploader(ledger=node.ledger, settings=settings_of(recovery_point_ms=3_600_000))
    uploader._turn = Turn(streak=9, draw=1)
    await node.upload_documents()  # a new directory would make all blocks due
    for height in range(node.height + 1, node.ledger.height + 1):
        uploader.state.backlog.add(Arrival(height=height, at=time.monotonic(), is_urgent=is_urgent))
    assert not await uploader._upload_new_blocks(node, uploader.state)
    return uploader._turn


@pytest.mark.parametrize(("is_urgent", "height"), [(False, 16), (True, 18)])
async def test_the_end_of_a_page_does_not_make_later_blocks_due(bucket, is_urgent, height):
    node = await bucket.filled(10)
    await write_as_settled_writer(node, is_urgent=is_urgent)
    assert node.height == len(await bucket.restored()) == height


@pytest.mark.parametrize(("others", "streak"), [((), 10), ((12,), 1)])
async def test_a_writer_that_finds_a_rival_starts_anew(bucket, others, streak):
    node = await bucket.filled(10)
    await bucket.filled(*others)
    assert (await write_as_settled_writer(node)).streak == streak


async def test_a_missing_blob_is_reported_with_its_names_in_both_layouts(bucket):
    with pytest.raises(NotFound, match=f"blobs/{chain().state.genesis_hash}.gz"):
        await bucket.source().genesis()


async def test_a_delayed_write_does_not_shorten_the_backup(bucket):
    late = await bucket.node(chain().bundles[:4])
    await bucket.filled(3, 12)
    await late.upload_through(4)
    assert await bucket.restored() == chain().bundles[:12]
    await bucket.filled(18)
    assert await bucket.restored() == chain().bundles


async def test_a_failure_at_any_upload_leaves_the_reported_blocks_restorable(bucket):
    node = await bucket.filled(3)
    for allowed in itertools.count():
        puts = iter(range(allowed))

        async def fail(_name: str, puts: Iterator[int] = puts) -> None:
            if next(puts, None) is None:
                raise ConnectionError

        bucket.before_put = fail
        await node.load()
        with contextlib.suppress(ConnectionError):
            await node.upload_through(10)
        assert (await bucket.restored())[: node.height] == chain().bundles[: node.height]
        if node.height == 10:
            break
    assert allowed > 1


@pytest.mark.parametrize("height", [4, 6, 8])
async def test_a_second_copy_stops_before_it_writes(bucket, height):
    await bucket.filled(6)
    with pytest.raises(DivergentHistory):
        await bucket.node(second_copy()[:height])


@pytest.mark.parametrize("height", [4, 6, 8])
async def test_a_second_copy_that_writes_at_the_same_time_stops_and_is_ignored(bucket, height):
    node = await bucket.filled(2)
    copy = await bucket.node(second_copy()[:height])

    async def race(name: str) -> None:
        if not name.endswith(".gz"):
            bucket.before_put = None
            with pytest.raises(DivergentHistory):
                await copy.upload_through(height)

    bucket.before_put = race
    for last in (6, 7, 18):
        await node.upload_through(last)
        await node.load()
        assert await bucket.restored() == chain().bundles[:last]
        with pytest.raises(DivergentHistory):
            await copy.load()
    assert copy.height == 2


@pytest.mark.quick
async def test_two_copies_that_see_each_other_both_stop(bucket):
    node = await bucket.filled(2)
    copy = await bucket.node(second_copy())
    name = await copy._writer.write(3, 5)
    with pytest.raises(DivergentHistory, match=name.relative_path):
        await node.upload_through(6)
    for stopped in (node, copy):
        with pytest.raises(DivergentHistory):
            await stopped.load()
        assert stopped.height == 2
    assert await bucket.restored() == chain().bundles[:6]


@pytest.mark.quick
async def test_segments_continue_index_pages_and_the_scan_repacks_them(bucket):
    await (await bucket.node(chain().bundles[:6], BucketIndex)).upload_through(6)
    with pytest.raises(DivergentHistory):
        await bucket.node(second_copy())
    pruned = await bucket.node(chain().bundles[5:])
    await pruned.upload_through(18)
    await scan(pruned)
    assert (pruned.first_missing, await bucket.restored()) == (0, chain().bundles)
    await bucket.lose(chain().bundles[1].block.action_root)
    await scan(await bucket.filled())
    assert await bucket.restored() == chain().bundles


@pytest.mark.parametrize("lost", ["/000000000004-", "/000000000017-", "/blocks/", "/blobs/", "/"])
async def test_lost_objects_are_uploaded_again(bucket, lost):
    node = await bucket.filled(3, 5, 18)
    await bucket.lose(lost)
    await scan(node)
    if node.height < 18:
        await node.upload_through(18)
    assert await bucket.restored() == chain().bundles
    assert await bucket.source().genesis() == chain().genesis
    assert await bucket.source().blob(chain().bundles[-1].block.snapshot_ref)


@pytest.mark.parametrize("height", [10, 8], ids=["within a page", "at the end of a page"])
async def test_an_append_notices_an_emptied_bucket(bucket, height):
    node = await bucket.filled(height)
    await bucket.lose("/")
    await node.upload_through(12)
    assert (node.needs_scan, node.first_missing) == (True, 1)
    await scan(node)
    assert (node.first_missing, await bucket.restored()) == (0, chain().bundles[:12])


@pytest.mark.parametrize("head", ["lost", "set back"])
async def test_a_lost_segment_is_not_taken_for_the_end_whatever_the_head_says(bucket, head):
    late = await bucket.node(chain().bundles[:3])
    await bucket.filled(3, 5, 12)
    if head == "lost":
        await bucket._store.delete_async([path for path in await bucket.paths("/") if not path.endswith(".gz")])
    else:
        await late.upload_through(3)
    await bucket.lose("/000000000004-")
    with pytest.raises(NotFound, match="no segment with block 4"):
        await bucket.source().blocks(4)


async def test_a_node_without_old_blocks_reports_a_gap_and_does_not_create_one(bucket):
    node = await bucket.filled(3, 5)
    pruned = await bucket.node(chain().bundles[8:])
    assert not pruned.can_append
    await node.upload_through(12)
    await bucket.lose("/000000000004-")
    await scan(pruned)
    assert (pruned.can_append, pruned.first_missing) == (True, 4)
    with pytest.raises(NotFound, match="no segment with block 4"):
        await bucket.source().blocks(4)


@pytest.mark.quick
@pytest.mark.parametrize(("size", "error"), [(None, NotFound), (9, DamagedObject), (5_000_000, TooLarge)])
async def test_a_bad_last_segment_is_an_error_except_for_an_earlier_height(bucket, size, error):
    node = await bucket.filled(5, 7)
    await node.upload_documents()
    (path,) = await bucket.paths("/000000000006-")
    await (bucket.lose(path) if size is None else bucket.put(path, bytes(size)))
    with pytest.raises(error, match="segments"):
        await find_restore_point(bucket.source(), height=None, identity=None)
    assert (await find_restore_point(bucket.source(), height=5, identity=None)).is_past
    assert (await bucket.source().ending_at(5).tip()).height == 5
    await scan(node)
    await node.upload_through(8)
    assert await bucket.restored() == chain().bundles[:8]


@pytest.mark.parametrize("limit", [1500, 6000])
async def test_full_segments_and_larger_blocks_are_split(bucket, monkeypatch, limit):
    for module in (block_segment, segment_writer):
        monkeypatch.setattr(module, "MAX_SEGMENT_BYTES", limit)
    node = await bucket.filled(8)
    assert len(await bucket.paths("/segments/")) > 2
    assert await bucket.restored() == chain().bundles[:8]
    await bucket.lose("/blobs/")
    await scan(node)
    assert await bucket.restored() == chain().bundles[:8]


async def test_a_block_that_is_damaged_on_the_node_is_not_reported(bucket, monkeypatch):
    node = await bucket.filled(3)
    monkeypatch.setattr(node.ledger, "each_blob", lambda ids: [*map(node.ledger.blob, ids[:-1]), None])
    with pytest.raises(NotFound, match="block 4"):
        await node.upload_through(5)
    assert node.height == len(await bucket.restored()) == 3
