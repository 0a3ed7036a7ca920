"""The bucket gets only the snapshots that its blocks outweigh, and readers find the nearest one."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agentworld_client.bucket import object_store, page_reader
from agentworld_client.bucket.layout import Row, encode_page, page_name
from agentworld_client.bucket.snapshot_search import find_snapshot
from agentworld_node.backup import blob_upload, index
from agentworld_node.backup import scan as scan_module
from agentworld_node.backup.index import BucketIndex
from agentworld_node.backup.scan import BucketScanner, parse_record
from agentworld_node.snapshots import upload as snapshot_upload
from tests.unit.node.backup import test_segments
from tests.unit.node.backup.test_scan import both_layouts, damage
from tests.unit.node.backup.test_segments import chain, scan
from tests.unit.node.backup.test_uploader import SPEC
from tests.unit.node.material import settings_of
from tests.waiting import eventually

pytestmark = pytest.mark.real_time

bucket, ledgers = test_segments.bucket, test_segments.ledgers


def use_ratio(monkeypatch: pytest.MonkeyPatch, ratio: int = 10**9) -> None:
    monkeypatch.setattr(
        snapshot_upload, "is_worth_keeping", lambda snapshot_bytes, block_bytes: snapshot_bytes * ratio <= block_bytes
    )


async def upload_all(node: BucketIndex) -> None:
    await node.upload_documents()
    while node.height < 18:
        await node.upload_through(18)


@both_layouts
async def test_restarts_rivals_and_scans_do_not_add_snapshots(bucket, kind, monkeypatch):
    use_ratio(monkeypatch, 10)
    node = await bucket.node(chain().bundles, kind)
    for height in range(2, 19, 2):
        await node.upload_through(height)
    alone = await node.snapshots.listed(18)
    assert 0 < len(alone) < 6
    await bucket.lose("/")
    for height in range(2, 19, 2):
        nodes = [await bucket.node(chain().bundles, kind) for _ in range(4)]
        await asyncio.gather(*(node.upload_through(height) for node in nodes))
    assert await scan(nodes[0]) == ""
    assert await node.snapshots.listed(18) == alone
    blocks = [bundle.block for bundle in chain().bundles[::-3]]
    assert [block.height for block in blocks if await bucket.paths(block.snapshot_ref)] == alone
    for height in range(19):
        assert await bucket.source().snapshot_before(height) == max(item for item in (0, *alone) if item <= height)


@both_layouts
async def test_the_snapshots_of_an_older_release_are_found_and_get_entries(bucket, kind, monkeypatch):
    await upload_all(await bucket.node(chain().bundles, kind))
    await bucket.lose("/snapshots/")
    await bucket.lose((await bucket.source().chunk_ids(chain().bundles[17].block.snapshot_ref))[0])
    assert await bucket.source().snapshot_before(18) == 15
    assert await bucket.source().ending_at(8).snapshot_before(18) == 6
    use_ratio(monkeypatch)
    upgraded = await bucket.node(chain().bundles, kind)
    assert await scan(upgraded) == ""
    assert (await upgraded.snapshots.listed(18))[0] == 15


@pytest.mark.parametrize("gap", [0, 3, 77, 4000])
@pytest.mark.parametrize("height", [10**4, 10**9])
async def test_the_search_crosses_a_gap_with_few_requests(height, gap):
    is_complete = AsyncMock(side_effect=lambda other: other <= height - gap)
    assert await find_snapshot(range(height, 0, -1), [], is_complete=is_complete) == height - gap
    assert is_complete.call_count <= 20


async def test_a_damaged_snapshot_that_the_node_lacks_is_replaced_by_its_latest(bucket, monkeypatch):
    node = await bucket.filled(6)
    use_ratio(monkeypatch)
    await upload_all(node)
    pruned = await bucket.node(chain().bundles[8:])
    assert (await scan(pruned), await bucket.source().snapshot_before(18)) == ("", 6)
    await damage(bucket, node.ledger.snapshot_blobs(chain().bundles[5].block)[-1])
    assert (await scan(pruned), await bucket.source().snapshot_before(18)) == ("", 18)


async def test_old_snapshots_that_appear_later_are_uploaded_once(bucket, monkeypatch):
    use_ratio(monkeypatch)
    node = await bucket.filled(18)
    await scan(node)
    use_ratio(monkeypatch, 0)
    monkeypatch.setattr(scan_module, "SWEEP_POLL_SECONDS", 0.01)
    monkeypatch.setattr(type(node.ledger.retention), "oldest_snapshot", 15)
    monkeypatch.setattr(node.ledger.kept, "next_to_build", lambda: 9)
    sweep = asyncio.create_task(BucketScanner(node.ledger).sweep(node))
    await eventually(lambda: parse_record(node.ledger.facts.backup_scan).swept == 8)
    assert await node.snapshots.listed(18) == [6, 3]
    monkeypatch.setattr(node.ledger.kept, "next_to_build", lambda: None)
    await sweep
    assert await node.snapshots.listed(18) == [12, 9, 6, 3]
    restarted = BucketScanner(node.ledger)
    await restarted.scan(node, SPEC)
    monkeypatch.setattr(bucket, "sizes_after", AsyncMock(side_effect=AssertionError))
    await restarted.sweep(node)


async def test_the_older_layout_is_listed_only_in_part(bucket, monkeypatch):
    node = await bucket.node(chain().bundles, BucketIndex)
    await upload_all(node)
    listings = AsyncMock(wraps=bucket.sizes_after)
    monkeypatch.setattr(bucket, "sizes_after", listings)
    monkeypatch.setattr(blob_upload, "MAX_SCAN_LISTINGS", 3)
    await node.upload_missing_blobs()
    assert listings.call_count == 3

    for module in (object_store, page_reader, index):
        monkeypatch.setattr(module, "OBJECTS_PER_LISTING", 8)
    ledger: Any = SimpleNamespace(genesis_hash="ab" * 32, height=4000)
    for first in range(1, 4000, 8):
        await bucket.put(page_name(ledger.genesis_hash, first), encode_page([Row("0" * 64, "0" * 64)] * 8))
    old = BucketIndex(ledger=ledger, store=bucket, settings=settings_of())
    assert (await old.count_rows(), listings.call_count) == (4000, 5)
    assert await page_reader.PageReader(bucket, ledger.genesis_hash).last_height() == 4000
    assert listings.call_count < 25
    await bucket.lose(page_name(ledger.genesis_hash, 3985))
    assert await old.count_rows() == 3984
