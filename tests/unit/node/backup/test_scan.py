"""The scan reads back a bucket, repairs the objects that the node has, and reports other damage until it is gone."""

from typing import Any

import pytest

from agentworld_client.bucket.layout import blob_name, page_name
from agentworld_core.planning.node_config import SealedKeys
from agentworld_node.backup import scan as scan_module
from agentworld_node.backup.index import BucketIndex
from agentworld_node.backup.scan import BucketScanner, ScanRecord, parse_record
from agentworld_node.backup.segment_index import SegmentIndex
from tests.unit.node.backup import test_segments
from tests.unit.node.backup.test_segments import Bucket, chain, scan
from tests.unit.node.backup.test_uploader import SPEC
from tests.unit.node.material import settings_of

pytestmark = pytest.mark.real_time

bucket, ledgers = test_segments.bucket, test_segments.ledgers
FAULTS = ("missing", "empty", "truncated", "corrupt")
both_layouts = pytest.mark.parametrize("kind", [SegmentIndex, BucketIndex])


async def fill(bucket: Bucket, kind: type[BucketIndex] = SegmentIndex) -> BucketIndex:
    node = await bucket.node(chain().bundles, kind)
    node.settings = settings_of(sealed=SealedKeys(name="1-ab", data="YWJj"))
    await node.upload_documents()
    for height in range(2, 19, 2):
        await node.upload_through(height)
    return node


async def damage(bucket: Bucket, part: str, fault: str = "corrupt") -> dict[str, bytes]:
    """Damage the objects with this part in their name, and return their former content."""
    before = {path: await bucket.get(path) or b"" for path in await bucket.paths(part)}
    await bucket.lose(part)
    for path, data in before.items() if fault != "missing" else ():
        at = min(20, len(data) - 1)
        corrupt = data[:at] + (b"1" if data[at] == ord("0") else b"0") + data[at + 1 :]
        await bucket.put(path, {"empty": b"", "truncated": data[:-1], "corrupt": corrupt}[fault])
    return before


async def put_back(bucket: Bucket, objects: dict[str, bytes]) -> None:
    for path, data in objects.items():
        await bucket.put(path, data)


def object_of_block_3(kind: type[BucketIndex]) -> str:
    return "/000000000003-" if kind is SegmentIndex else blob_name(chain().bundles[2].block.action_root)


@both_layouts
async def test_every_kind_of_object_is_repaired(bucket, kind):
    node = await fill(bucket, kind)
    snapshot = node.ledger.snapshot_blobs(chain().bundles[-1].block)
    blob_ids = (node.ledger.genesis_hash, *snapshot, node.ledger.blobs_at(2)[-1])
    for fault in FAULTS:
        before = dict[str, bytes]()
        for part in ("/keys/", "/directories/", object_of_block_3(kind), *(f"/{blob_id}" for blob_id in blob_ids)):
            before |= await damage(bucket, part, fault)
        assert await scan(node) == "", fault
        assert {path: await bucket.get(path) for path in before} == before, fault


@pytest.mark.parametrize("fault", ["truncated", "corrupt"])
@pytest.mark.parametrize("height", [1, 18])
async def test_a_damaged_index_page_is_repaired(bucket, height, fault):
    node = await fill(bucket, BucketIndex)
    await damage(bucket, page_name(node.ledger.genesis_hash, height), fault)
    assert (await scan(node), await bucket.restored()) == ("", chain().bundles)


@pytest.mark.parametrize("fault", FAULTS)
@both_layouts
async def test_damage_to_a_pruned_block_is_reported_across_restarts_until_it_is_gone(bucket, kind, fault):
    await fill(bucket, kind)
    pruned = await bucket.node(chain().bundles[8:], kind)
    before = await damage(bucket, object_of_block_3(kind), fault)
    message = await scan(pruned)
    assert object_of_block_3(kind) in message or "no segment with block 3" in message
    restarted = BucketScanner(pruned.ledger)
    assert restarted.damage == message
    await restarted.scan(pruned, SPEC)
    bucket.downloads.clear()
    await restarted.scan(pruned, SPEC, is_retry=True)
    assert restarted.damage
    assert len(bucket.downloads) < 12
    await put_back(bucket, before)
    await restarted.scan(pruned, SPEC, is_retry=True)
    assert (restarted.damage, pruned.first_missing) == ("", 0)


async def test_short_scans_reach_every_segment_and_forget_no_damage(bucket, monkeypatch):
    monkeypatch.setattr(scan_module, "MAX_OLD_READS", 2)
    monkeypatch.setattr(scan_module, "MAX_DAMAGED_RANGES", 1)
    await fill(bucket)
    pruned = await bucket.node(chain().bundles[8:])
    first, second = await damage(bucket, "/000000000001-"), await damage(bucket, "/000000000007-")

    async def restart_and_scan() -> str:
        scanner = BucketScanner(pruned.ledger)
        await scanner.scan(pruned, SPEC)
        return scanner.damage

    bucket.downloads.clear()
    await scan(pruned)
    segments = {path for path in await bucket.paths("/segments/") if path.endswith(".gz")}
    assert not segments <= set(bucket.downloads)
    for _ in range(4):
        await restart_and_scan()
    assert segments <= set(bucket.downloads)
    await put_back(bucket, second)
    assert all([await restart_and_scan() for _ in range(3)])
    await put_back(bucket, first)
    assert await restart_and_scan() == ""


@pytest.mark.parametrize("part", ["/keys/", "/000000000003-", "/blobs/"])
async def test_a_refused_repair_is_reported_with_its_cause(bucket, part):
    async def refuse(_name: str) -> None:
        raise OSError("status code: 403")

    node = await fill(bucket)
    await damage(bucket, part, "truncated")
    bucket.before_put = refuse
    node._uploaded_documents.clear()
    await node.upload_documents()  # after a restart, an error here would stop the uploads
    message = await scan(node)
    assert part in message
    assert "denied access" in message


async def test_an_object_that_the_store_cannot_read_is_damage_but_an_outage_is_not(bucket, monkeypatch):
    await fill(bucket)
    pruned, get = await bucket.node(chain().bundles[8:]), bucket.get

    async def fail(name: str = "/000000000003-", **limits: Any) -> bytes | None:
        if "/000000000003-" in name:
            raise OSError("status code: 503")
        return await get(name, **limits)

    monkeypatch.setattr(bucket, "get", fail)
    assert "/000000000003-" in await scan(pruned)
    folders = bucket.folders
    monkeypatch.setattr(bucket, "folders", lambda parent=None: folders(parent) if parent else fail())
    with pytest.raises(OSError, match="503"):
        await scan(pruned)


async def test_a_foreign_object_that_stops_a_restore_is_reported(bucket):
    node = await fill(bucket)
    await bucket.put(f"{node.ledger.genesis_hash}/segments/000/000/002/{19:012d}-{20:012d}-{'ab' * 32}.gz", b"x")
    assert "000000000019-" in await scan(node)


@pytest.mark.parametrize("text", ["{", "[]", "{}"])
def test_an_invalid_record_starts_the_scans_anew(text):
    assert parse_record(text) == ScanRecord()
