"""Storage nodes upload the data that the bucket is missing, and read from the bucket the data that no peer has."""

import asyncio
import dataclasses
import logging
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import obstore
import pytest
from obstore.store import MemoryStore

from agentworld_client.bucket.layout import blob_name
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.source import BucketSource
from agentworld_core.manifests.delivery_spec import SecretName
from agentworld_core.manifests.fields import as_manifest
from agentworld_core.manifests.world_spec import ObjectStoreSpec, StorageSpec
from agentworld_core.planning.node_config import SealedKeys
from agentworld_node import node as node_module
from agentworld_node.backup import index, scan, schedule, segment_index, segment_writer, uploader
from agentworld_node.consensus import validator
from agentworld_node.snapshots import upload as snapshot_upload
from agentworld_node.sync import backfill, bucket_fallback
from agentworld_node.sync.block_sync import ANNOUNCE_SECONDS
from tests.unit.node.material import PARAMETERS, Material, next_epoch, registrations, settings_of
from tests.unit.node.running import MemoryWorld, RunningNode, memory_world
from tests.unit.node.sync.test_state_sync import grow
from tests.unit.node.test_lost_blocks import wipe_nodes
from tests.waiting import eventually

pytestmark = [pytest.mark.quick, pytest.mark.real_time]

SPEC = ObjectStoreSpec(bucket="worlds", endpoint="http://127.0.0.1:1", secret_ref=SecretName(name="s3"))


old_layout = pytest.mark.parametrize("layout", ["blobs"])
both_layouts = pytest.mark.parametrize("layout", ["blobs", "segments"])
HOUR_MS = 3_600_000


@pytest.fixture
def layout() -> str:
    return "segments"


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch, layout: str) -> MemoryStore:
    """Return an in-memory store that replaces the S3 bucket."""
    store = MemoryStore()
    monkeypatch.setattr("obstore.store.S3Store", lambda *_, **__: store)
    monkeypatch.setattr(uploader, "MAX_POLL_SECONDS", 0.05)
    monkeypatch.setattr(uploader, "RETRY_SECONDS", 0.05)
    monkeypatch.setattr(schedule, "MAX_TAKEOVER_SECONDS", 0.05)
    for module in (index, segment_index):
        monkeypatch.setattr(module, "READ_BACK_DELAY_SECONDS", 0.05)
    monkeypatch.setattr(snapshot_upload, "is_worth_keeping", lambda **_: True)  # the blocks are tiny
    if layout == "blobs":
        monkeypatch.setattr(segment_writer, "SEGMENTS_VERSION", 99)
    return store


@pytest.fixture
async def filling(alone: MemoryWorld, store: MemoryStore, tmp_path: Path) -> RunningNode:
    """Return a validator that has uploaded all of its seven blocks, including two snapshots."""
    (node,) = await alone.start("v0")
    await grow(alone, "v0", 7)
    write_key(tmp_path)
    use(node, tmp_path)
    await eventually(lambda: node.node.bucket.is_complete, what="the whole bucket")
    return node


def write_key(secrets: Path) -> None:
    for entry in SPEC.secrets:
        (secrets / entry.file_name).write_text("x")


def use(node: RunningNode, secrets: Path, spec: ObjectStoreSpec | None = SPEC, **settings: Any) -> None:
    storage = StorageSpec(object_store=spec)
    settings.setdefault("recovery_point_ms", 50)
    bucket, changed = node.node.bucket, settings_of(storage=storage, secrets_folder=str(secrets), **settings)
    if bucket.settings is node.node.settings_file:
        bucket.settings = changed
    else:  # a running upload holds on to this object
        bucket.settings.content = changed.content


def restore_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the waits for peers before and after a restore, for a world in which no peer has newer blocks."""
    monkeypatch.setattr(bucket_fallback, "RETRY_DELAY_SECONDS", 0.05)
    monkeypatch.setattr(validator, "ANNOUNCE_SECONDS", 0.05)


def names(store: MemoryStore) -> set[str]:
    """Return the object names of the bucket's blobs, which have a two-character prefix."""
    return {name for item in obstore.list(store).collect() if (name := item["path"])[2] == "/"}


def held(node: RunningNode) -> set[str]:
    return {f"{item.blob_hash[:2]}/{item.blob_hash}" for item in node.node.ledger.blobs()}


@pytest.mark.slow
@old_layout
async def test_existing_blobs_and_then_new_blocks_are_uploaded(alone, store, filling):
    assert names(store) == held(filling)
    await grow(alone, "v0", 10)
    await filling.node.ledger.wait_until_idle()
    await eventually(lambda: names(store) >= held(filling), what="the new blocks in the bucket")
    async with filling.client() as client:
        storage = (await client.status())["storage"]
    assert (storage["bucket_complete"], storage["bucket_problem"]) == (True, "")


@pytest.mark.slow
async def test_status_names_the_other_worlds_in_the_configured_bucket(store, filling, tmp_path):
    async def reported() -> object:
        async with filling.client() as client:
            return (await client.status())["storage"]["bucket_other_worlds"]

    assert await reported() == []
    hashes = [f"{number:064x}" for number in range(uploader.MAX_OTHER_WORLDS + 1)]
    for folder in (*hashes, filling.node.ledger.genesis_hash, "notes"):
        await store.put_async(f"{folder}/file", b"x")
    use(filling, tmp_path, dataclasses.replace(SPEC, prefix="other"))
    assert filling.node.bucket.other_worlds is None, "the result for the previous bucket no longer counts"
    await eventually(lambda: filling.node.bucket.other_worlds is not None, what="the listing of the new bucket")
    assert await reported() == hashes[:-1]


@pytest.fixture
def comparing_always(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan, "SCAN_INTERVAL_SECONDS", 0.0)


@pytest.mark.slow
@pytest.mark.usefixtures("comparing_always")
@old_layout
async def test_a_deleted_object_is_uploaded_again(store, filling):
    removed = blob_name(filling.node.ledger.blobs_at(1)[2])
    await store.delete_async(removed)
    await eventually(lambda: removed in names(store), what="the removed object")


@pytest.mark.slow
@pytest.mark.usefixtures("comparing_always")
async def test_damage_that_remains_reaches_the_status_and_does_not_stop_uploads(alone, store, filling, monkeypatch):
    node, put = filling.node, ObjectStore.put
    genesis = f"{node.ledger.genesis_hash}/blobs/{node.ledger.genesis_hash}.gz"

    async def refuse_repair(self: ObjectStore, name: str, data: bytes) -> None:
        if name.startswith(genesis):
            raise OSError("status code: 403")
        await put(self, name, data)

    with monkeypatch.context() as patch:
        patch.setattr(ObjectStore, "put", refuse_repair)
        await store.put_async(genesis, b"")
        await eventually(lambda: node.bucket.damage, what="the scan finds the damage")
        await grow(alone, "v0", 8)
        await eventually(lambda: node.bucket.height == 8, what="the new block in the bucket")
        async with filling.client() as client:
            storage = (await client.status())["storage"]
        assert (storage["bucket_complete"], storage["bucket_damaged"]) == (False, True)
        assert genesis in storage["bucket_problem"]
        assert "agentworld_bucket_damaged 1.0" in node.metrics.page()
    await eventually(lambda: node.bucket.is_complete, what="the repair")


@pytest.mark.slow
async def test_an_idle_world_reports_a_new_key_that_cannot_write(filling, tmp_path, monkeypatch):
    bucket, key_file = filling.node.bucket, tmp_path / SPEC.secrets[0].file_name
    monkeypatch.setattr(uploader, "RETRY_SECONDS", 3600.0)
    with monkeypatch.context() as patch:
        patch.setattr(ObjectStore, "put", Mock(side_effect=OSError("status code: 403")))
        key_file.write_text("read-only")
        assert "denied access" in await eventually(lambda: bucket.problem)
    key_file.write_text("corrected")
    await eventually(lambda: bucket.is_complete and not bucket.problem, what="the corrected key is in use")


@pytest.mark.slow
@both_layouts
async def test_a_node_without_peers_gets_lost_blobs_from_the_bucket_or_rebuilds_them(store, filling):
    ledger, content = filling.node.ledger, filling.node.content
    block = ledger.block(1)
    expected = {block.journal_ref: ledger.blob(block.journal_ref)}
    ledger._world.delete([block.journal_ref])
    assert await content.fetch(content.expect_results([block])[:1]) == expected

    chunk_id = ledger.snapshot_blobs(next(ledger.snapshot_blocks()))[-1]
    ledger._world.delete([chunk_id])
    store.delete([item["path"] for item in store.list().collect() if chunk_id in item["path"]])
    ledger.on_damaged(chunk_id)
    await eventually(lambda: ledger.has_blob(chunk_id), what="the rebuilt chunk")


@pytest.mark.slow
async def test_an_object_with_the_wrong_hash_is_ignored_with_a_warning(store, filling, caplog, text_snapshot):
    blob_id = "ab" * 32
    await store.put_async(f"ab/{blob_id}", b"something else")
    with caplog.at_level(logging.WARNING):
        assert await filling.node.bucket.read([blob_id]) == {}
    (warning,) = {message for message in caplog.messages if f"ab/{blob_id}" in message}
    assert warning == text_snapshot


async def test_a_bucket_error_is_reported_and_does_not_block_commits(alone, store, tmp_path, text_snapshot):
    (node,) = await alone.start("v0")
    use(node, tmp_path)
    await alone.commit("v0", registrations(3)[1])
    problem = await eventually(lambda: node.node.bucket.problem)
    assert all(name in problem for name in ("spec.storage.objectStore", "http://127.0.0.1:1", "secretRef"))
    assert problem == text_snapshot
    assert not node.node.bucket.is_complete
    assert await node.node.bucket.read(["ab" * 32]) == {}
    write_key(tmp_path)
    await eventually(lambda: node.node.bucket.is_complete, what="the whole bucket")
    assert node.node.bucket.problem == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layout", "height", "is_damaged"), [("segments", 3, False), ("blobs", 7, True), ("segments", 7, True)]
)
async def test_a_node_without_blocks_restores_from_the_bucket_if_no_peer_has_them(
    alone, store, tmp_path, monkeypatch, height, text_snapshot, *, is_damaged
):
    restore_quickly(monkeypatch)
    (node,) = await alone.start("v0")
    known = await back_up_blocks(alone, store, height)
    await node.node.ledger.wait_until_idle()
    snapshots = [block.snapshot_ref for block in node.node.ledger.snapshot_blocks()]
    await node.stop()
    for name in snapshots if is_damaged else ():
        for path in [item["path"] for item in obstore.list(store).collect() if str(name) in item["path"]]:
            await store.put_async(path, b"something else")
    shutil.rmtree(alone.material.node_folder("v0") / "data")
    alone.material.write_settings({"reached": height})

    (again,) = await alone.start("v0")
    assert again.node.sync.lost_blocks
    assert again.node.health.not_ready() == text_snapshot
    use(again, tmp_path)
    await alone.height(height)
    ledger = again.node.ledger
    await eventually(lambda: ledger.first_height == 1, what="the blocks before the snapshot")
    assert [ledger.block_hash(number) for number in range(1, height + 1)] == known
    await alone.commit("v0", registrations(1, prefix="later")[1])


@pytest.mark.slow
@both_layouts
async def test_new_blocks_are_uploaded_before_the_backfill_finishes(
    alone, store, filling, tmp_path, monkeypatch, text_snapshot
):
    restore_quickly(monkeypatch)
    held = asyncio.Event()
    monkeypatch.setattr(backfill.HistoryFetcher, "complete", lambda _: held.wait())
    await wipe_nodes(alone, "v0")
    alone.material.write_settings({"reached": 7})
    (again,) = await alone.start("v0")
    use(again, tmp_path)
    await alone.height(7)
    await alone.commit("v0", registrations(1, prefix="later")[1])
    ledger, copy = again.node.ledger, again.node.bucket
    await eventually(lambda: copy.height == ledger.height, what="the new block in the bucket")
    assert ledger.first_height > 1
    assert store_knows(store, ledger.block_hash(ledger.height))
    assert copy.lag_reason == ""

    another = dataclasses.replace(SPEC, prefix="another")
    use(again, tmp_path, another, sealed=SealedKeys(name="1-ab", data="YWJj"))
    for item in obstore.list(store).collect():
        store.delete(item["path"])  # synchronously, or the node would take the remaining objects for the new bucket's
    await eventually(lambda: copy.height == 0 and copy.state.has_gap and copy.lag_reason, what="the gap is reported")
    assert copy.lag_reason == text_snapshot
    assert not copy.is_complete
    await eventually(lambda: copy.has_keys, what="new keys in the bucket, all the same")


@pytest.mark.slow
@both_layouts
async def test_a_node_uploads_its_last_blocks_at_shutdown(alone, store, filling, tmp_path):
    use(filling, tmp_path, None)
    await eventually(lambda: not filling.node.bucket.state.is_scanned, what="it leaves the bucket alone")
    await grow(alone, "v0", 10)
    last = filling.node.ledger.block_hash(10)
    use(filling, tmp_path)
    await filling.stop()
    assert store_knows(store, last)


@pytest.mark.slow
async def test_an_unresponsive_bucket_does_not_block_shutdown(
    alone, store, filling, monkeypatch, caplog, text_snapshot
):
    monkeypatch.setattr(node_module, "FINAL_UPLOAD_TIMEOUT_SECONDS", 0.05)
    silent = asyncio.Event()
    monkeypatch.setattr(ObjectStore, "put", lambda *_: silent.wait())
    await grow(alone, "v0", 9)
    with caplog.at_level(logging.WARNING):
        await filling.stop()
    # `agentworld down` finds this line in the log by its first words.
    assert [message for message in caplog.messages if message.startswith("the bucket lacks ")] == text_snapshot


@pytest.mark.slow
@both_layouts
async def test_the_backup_is_incomplete_once_uploads_exceed_the_maximum_lag(
    alone, store, filling, monkeypatch, text_snapshot
):
    monkeypatch.setattr(node_module, "FINAL_UPLOAD_TIMEOUT_SECONDS", 0.05)  # the bucket is still silent at the teardown
    silent = asyncio.Event()
    monkeypatch.setattr(ObjectStore, "put", lambda *_: silent.wait())
    await grow(alone, "v0", 8)
    copy = filling.node.bucket
    assert (copy.height, copy.is_complete) == (7, True)
    monkeypatch.setattr(uploader, "MAX_LAG_SECONDS", -1.0)
    assert not copy.is_complete
    assert copy.lag_reason == text_snapshot


async def back_up_blocks(world: MemoryWorld, store: MemoryStore, height: int) -> list[str]:
    """Commit blocks up to ``height``, and return their hashes once v0 has uploaded them."""
    write_key(world.material.folder)
    use(world.nodes["v0"], world.material.folder)
    await grow(world, "v0", height)
    await world.height(height)
    known = [world.nodes["v0"].node.ledger.block_hash(number) for number in range(1, height + 1)]
    await eventually(lambda: store_knows(store, known[-1]), what="the newest block in the bucket")
    return known


@pytest.mark.slow
async def test_a_point_in_time_restore_ignores_later_blocks_and_uploads_to_a_new_bucket(store, tmp_path, monkeypatch):
    restore_quickly(monkeypatch)
    monkeypatch.setattr(validator, "UNREACHABLE_TIMEOUT_SECONDS", 0.05)
    new, other = MemoryStore(), dataclasses.replace(SPEC, prefix="since-6")
    monkeypatch.setattr(
        "obstore.store.S3Store", lambda *_, prefix, **__: new if prefix.startswith(other.prefix) else store
    )
    async with memory_world(Material(tmp_path)) as world:
        known = await back_up_blocks(world, store, 12)  # the snapshot of block 10 is newer than the restore point
        await wipe_nodes(world, *world.material.names)
        restored = {"from": as_manifest(SPEC), "height": 6}
        world.material.write_settings({"reached": 6, "restored": restored, "secretsFolder": str(tmp_path)})
        for node in await world.start("v0", "v1", "v2"):
            use(node, tmp_path, other)
        await world.commit("v1", registrations(1, prefix="later")[1])
        await world.start("v3")  # starts late, and has no bucket to upload to
        await world.height(7)
        for running in world.nodes.values():
            ledger = running.node.ledger
            await eventually(lambda ledger=ledger: ledger.first_height == 1, what="the blocks before the snapshot")
            assert [ledger.block_hash(height) for height in range(1, 7)] == known[:6]
            assert ledger.block_hash(7) != known[6]
        changed = world.nodes["v0"].node.ledger.block_hash(7)
        await eventually(lambda: store_knows(new, changed), what="the new history in the new bucket")
        assert store_knows(store, known[-1])
        assert not store_knows(store, changed)


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["recovery point", "key backup", "members", "shutdown"])
async def test_blocks_wait_without_requests_until_there_is_a_reason_to_write(
    alone, store, filling, tmp_path, monkeypatch, reason
):
    use(filling, tmp_path, recovery_point_ms=HOUR_MS)
    bucket, polls = filling.node.bucket, list[object]()
    with monkeypatch.context() as patch:
        requests = Mock(side_effect=OSError)
        for method in ("get", "put", "put_once", "sizes", "folders"):
            patch.setattr(ObjectStore, method, requests)
        await grow(alone, "v0", 9)
        patch.setattr(bucket, "_poll_seconds", lambda polled: polls.append(polled) or 0.01)
        await eventually(lambda: len(polls) > 2, what="the uploader has seen the blocks")
        requests.assert_not_called()
    assert (bucket.height, bucket.is_complete, bucket.lag_seconds > 0) == (7, True, True)
    if reason == "recovery point":
        use(filling, tmp_path)
    elif reason == "key backup":
        use(filling, tmp_path, recovery_point_ms=HOUR_MS, sealed=SealedKeys(name="1-ab", data="YWJj"))
    elif reason == "members":
        await change_directory(filling)
    else:
        await filling.stop()
    await eventually(lambda: bucket.height == filling.node.ledger.height, what="the blocks in the bucket")
    assert store_knows(store, filling.node.ledger.chain.block_hash)


@pytest.mark.slow
async def test_a_block_that_is_committed_while_the_node_connects_waits_for_the_recovery_point(
    alone, filling, tmp_path, monkeypatch
):
    """Otherwise a restored copy would write its first block before the running original writes its older ones."""

    async def commit_meanwhile(_store: ObjectStore) -> list[str]:
        await grow(alone, "v0", 8)
        return []

    monkeypatch.setattr(uploader, "list_worlds", commit_meanwhile)
    same_objects = dataclasses.replace(SPEC, region="other")
    use(filling, tmp_path, same_objects, recovery_point_ms=HOUR_MS, sealed=SealedKeys(name="1-ab", data="YWJj"))
    bucket = filling.node.bucket
    await eventually(lambda: bucket.is_complete, what="the scan of the bucket")
    assert (bucket.height, filling.node.ledger.height, bucket.has_keys) == (7, 8, True)


async def change_directory(running: RunningNode, **changes: Any) -> None:
    ledger = running.node.ledger
    async with running.client() as client:
        await client.publish_directory(next_epoch(ledger.next_directory(), **changes))
    await eventually(lambda: ledger.next_directory().epoch == 2, what="the new directory")


@pytest.mark.slow
async def test_segments_start_with_the_upgrade_to_protocol_version_6(store, tmp_path, monkeypatch):
    parameters = dataclasses.replace(PARAMETERS, leaseless=True, rules=5)
    write_key(tmp_path)
    async with memory_world(Material(tmp_path, validators=("v0",), parameters=parameters)) as world:
        node = world.nodes["v0"].node
        source = BucketSource(ObjectStore(store), node.ledger.genesis_hash)
        use(world.nodes["v0"], tmp_path)
        await grow(world, "v0", 3)
        await eventually(lambda: node.bucket.height == 3, what="the old blocks in the bucket")
        assert await source.segments.end() == (None, [])
        # The upgrade arrives after the uploader has decided to keep the old layout.
        kind = index.BucketIndex
        has_decided, is_upgraded, upload_documents = asyncio.Event(), asyncio.Event(), kind.upload_documents

        async def upload_slowly(self: Any) -> bool:
            has_decided.set()
            await is_upgraded.wait()
            return await upload_documents(self)

        monkeypatch.setattr(kind, "upload_documents", upload_slowly)
        await eventually(has_decided.is_set, what="the next poll")
        await change_directory(world.nodes["v0"], rules=6)
        await world.commit("v0", registrations(1, prefix="later")[1])
        height = node.ledger.height
        is_upgraded.set()
        await eventually(lambda: node.bucket.height >= height, what="the new blocks in the bucket")
        assert await source.segments.last_height() >= height
        for number in range(1, height + 1):
            assert await source.block(number) == node.ledger.bundle(number)


def store_knows(store: MemoryStore, block_hash: str | None) -> bool:
    """Return whether an index page or a confirmation names the block."""
    paths = [item["path"] for item in obstore.list(store).collect()]
    pages = [path for path in paths if ("/blocks/" in path or "/segments" in path) and not path.endswith(".gz")]
    return any(str(block_hash).encode() in bytes(store.get(page).bytes()) for page in pages)


@pytest.mark.slow
async def test_validators_that_all_lost_their_blocks_recover_from_the_bucket(store, tmp_path, monkeypatch):
    restore_quickly(monkeypatch)
    async with memory_world(Material(tmp_path)) as world:
        known = await back_up_blocks(world, store, 7)
        await wipe_nodes(world, *world.material.names)
        world.material.write_settings({"reached": 1})  # the recorded height may be lower than the bucket's
        for node in await world.start(*world.material.names):
            use(node, tmp_path)
        await world.height(7)
        await world.commit("v1", registrations(1, prefix="later")[1])
        await world.height(8)
        for running in world.nodes.values():
            ledger = running.node.ledger
            await eventually(lambda ledger=ledger: ledger.first_height == 1, what="the blocks before the snapshot")
            assert [ledger.block_hash(height) for height in range(1, 8)] == known


@pytest.mark.slow
async def test_blocks_newer_than_the_bucket_survive_if_their_holder_returns_late(store, tmp_path, monkeypatch):
    monkeypatch.setattr(bucket_fallback, "RETRY_DELAY_SECONDS", 0.05)
    async with memory_world(Material(tmp_path)) as world:
        await back_up_blocks(world, store, 3)
        use(world.nodes["v0"], tmp_path, None)
        await grow(world, "v0", 4)
        await world.height(4)
        known = world.nodes["v0"].node.ledger.block_hash(4)
        await world.nodes["v0"].stop()
        await wipe_nodes(world, "v1", "v2", "v3")
        world.material.write_settings({"reached": 3})
        for node in await world.start("v1", "v2", "v3"):
            use(node, tmp_path)
        for name in ("v1", "v2", "v3"):
            ledger = world.nodes[name].node.ledger
            await eventually(lambda ledger=ledger: ledger.height == 3, what="what the bucket has")
        # The three validators know each other's heads, form a quorum, and have a pending action.
        acting = asyncio.create_task(world.commit("v1", registrations(1, prefix="later")[1]))
        await asyncio.sleep(2 * ANNOUNCE_SECONDS)
        await world.start("v0")
        await acting
        await world.height(5)
        assert {running.node.ledger.block_hash(4) for running in world.nodes.values()} == {known}
