"""A storage node prunes blocks that it has verified in the bucket, and serves them from there."""

import asyncio
import dataclasses
import json
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import obstore
import pytest
from obstore.store import MemoryStore

from agentworld_client.agent import ConnectedAgent
from agentworld_client.bucket import layout, page_reader, segment_reader, source
from agentworld_client.bucket.layout import blob_name, page_name, read_page, verified_page_name
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.keys import generate
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.manifests.fields import as_manifest
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_core.messages import BlockBundle
from agentworld_core.world.actions import sign_action
from agentworld_node.backup import (
    index,
    pruned_history,
    pruning,
    scan,
    schedule,
    segment_index,
    uploader,
    verified_pages,
)
from agentworld_node.ledger.blocks import result_refs
from agentworld_node.maintenance.check import check
from agentworld_node.snapshots.recovery import recover_snapshot
from agentworld_node.storage.errors import HistoryMissing
from agentworld_node.sync import bucket_fallback
from agentworld_node.sync.backfill import HistoryFetcher
from tests.unit.node.api.routes import ROUTES, ask_over
from tests.unit.node.api.test_rate_limits import several
from tests.unit.node.backup.test_uploader import SPEC, write_key
from tests.unit.node.conftest import ALONE
from tests.unit.node.material import Material, agent, registrations
from tests.unit.node.running import MemoryWorld, RunningNode, get, memory_world
from tests.unit.node.storage.damage import lose_blob
from tests.unit.node.sync.test_old_snapshots import starts
from tests.unit.node.sync.test_state_sync import join_late
from tests.waiting import eventually

pytestmark = pytest.mark.real_time

PAGE = 4
OTHER_SPEC = dataclasses.replace(SPEC, prefix="other")
# The protocol versions that store an object per blob, and block segments.
OBJECTS, SEGMENTS = 5, 6
only_objects = pytest.mark.parametrize("alone", [OBJECTS], indirect=True)
both_layouts = pytest.mark.parametrize("alone", [OBJECTS, SEGMENTS], indirect=True)


def use_small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (layout, page_reader, segment_reader, index, segment_index, pruning, pruned_history, verified_pages):
        monkeypatch.setattr(module, "PAGE_ROWS", PAGE)


class PruningWorld:
    """A world with one validator and an in-memory bucket. The validator snapshots every third block and retains one."""

    def __init__(self, world: MemoryWorld, store: MemoryStore):
        self.world = world
        self.store = store
        self.bundles: list[BlockBundle] = []
        (self.agent,), (self.registration,) = registrations(1)

    @property
    def validator(self) -> RunningNode:
        return self.world.nodes["v0"]

    def configure(self, spec: ObjectStoreSpec | None = SPEC, *, prune: bool = True, **settings: Any) -> None:
        storage = {} if spec is None else {"objectStore": as_manifest(spec), "pruneToBucket": prune}
        folder = str(self.world.material.folder)
        self.world.material.write_settings({"storage": storage, "secretsFolder": folder, **settings})
        for running in self.world.nodes.values():
            running.node.settings_file.reload()

    async def start(self, name: str, **changes: Any) -> RunningNode:
        return (await self.world.start(name, retain_snapshots=1, **changes))[0]

    async def grow(self, height: int) -> None:
        ledger = self.validator.node.ledger
        while ledger.height < height:
            action = self.agent.act("agent.move", {"to": [ledger.height, 0]}) if ledger.height else self.registration
            await self.world.commit("v0", [action])
            await ledger.wait_until_idle()
            self.bundles += filter(None, [ledger.bundle(ledger.height)])

    async def pruned_through(self, height: int, name: str = "v0") -> None:
        node = self.world.nodes[name].node
        await eventually(lambda: node.pruned.height == height, what=f"{name} has pruned up to block {height}")

    async def uploaded(self) -> None:
        node = self.validator.node
        await eventually(lambda: node.bucket.uploaded_height == node.ledger.height, what="all blocks are uploaded")

    async def problem(self, token: str) -> str:
        """Wait until the reason why pruning is suspended contains the token, and return the reason."""
        node = self.validator.node
        await eventually(lambda: token in node.bucket.pruning_problem, what=f"a problem with '{token}'")
        return node.bucket.pruning_problem

    def objects(self) -> dict[str, bytes]:
        names = [item["path"] for item in obstore.list(self.store).collect()]
        return {name: bytes(self.store.get(name).bytes()) for name in names}

    def segment_name(self, height: int) -> str:
        return blob_name(self.bundles[height - 1].block.segments[0].content_hash)

    def object_of(self, height: int) -> str:
        """Return the name of the object that has a block's header."""
        genesis_hash = self.validator.node.ledger.genesis_hash
        names = layout.parse_segment_names({name: len(data) for name, data in self.objects().items()})
        paths = (name.path(genesis_hash) for name in names if name.first <= height <= name.last)
        return next(paths, blob_name(block_hash_of(self.bundles[height - 1].block)))

    def forget_reads(self) -> None:
        """Empty the caches of the pruned history, as a restart does."""
        for running in self.world.nodes.values():
            running.node.pruned._readers.forget()
            running.node.pruned._expected_blobs.clear()

    async def assert_serves_by_hash(self, running: RunningNode, *heights: int) -> None:
        async with running.client() as client:
            for block in (self.bundles[height - 1].block for height in heights):
                for blob_id in (block.action_root, *(ref.blob_hash for ref in result_refs(block))):
                    self.forget_reads()
                    assert await client.blob(blob_id)
                self.forget_reads()
                assert (await client.block(block_hash_of(block))).block == block
        assert (await get(running.url, f"/v1/blobs/{'ab' * 32}"))[0] == 404

    async def assert_serves_history(self, running: RunningNode) -> None:
        await eventually(lambda: running.height >= self.bundles[-1].block.height, what="the node has the newest block")
        async with running.client() as client:
            for bundle in self.bundles:
                assert (await client.block(bundle.block.height)).block == bundle.block
                assert await client.blob(bundle.block.journal_ref)
        status, text = await get(running.url, f"/v1/events?from=1&to={len(self.bundles)}")
        assert (status, text.count("event: block")) == (200, len(self.bundles))


@pytest.fixture(params=[SEGMENTS, pytest.param(OBJECTS, marks=pytest.mark.long)])
async def alone(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[MemoryWorld]:
    parameters = dataclasses.replace(ALONE, rules=request.param)
    material = Material(tmp_path, validators=("v0",), others=("g0",), parameters=parameters)
    async with memory_world(material, start=False) as world:
        yield world


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> MemoryStore:
    store, other = MemoryStore(), MemoryStore()
    monkeypatch.setattr("obstore.store.S3Store", lambda *_, prefix, **__: other if "other" in prefix else store)
    use_small_pages(monkeypatch)
    for module, names in (
        (uploader, ("MAX_POLL_SECONDS", "RETRY_SECONDS")),
        (scan, ("GAP_SCAN_SECONDS",)),
        (index, ("READ_BACK_DELAY_SECONDS",)),
        (pruning, ("POLL_SECONDS", "RETRY_SECONDS")),
        (pruned_history, ("OUTAGE_SECONDS",)),
        (bucket_fallback, ("RETRY_DELAY_SECONDS",)),
    ):
        for name in names:
            monkeypatch.setattr(module, name, 0.05)
    monkeypatch.setattr(schedule.Backlog, "due_at", lambda *_, **__: 0.0)
    initialize = HistoryFetcher.__post_init__

    def retry_soon(history: HistoryFetcher) -> None:
        initialize(history)
        history.retry_seconds = 0.05

    monkeypatch.setattr(HistoryFetcher, "__post_init__", retry_soon)
    return store


@pytest.fixture
async def unpruned(alone: MemoryWorld, store: MemoryStore, tmp_path: Path) -> PruningWorld:
    """Return a world with ten uploaded blocks and pruning disabled."""
    write_key(tmp_path)
    world = PruningWorld(alone, store)
    world.configure(None)
    await world.start("v0")
    await world.grow(10)
    world.configure(prune=False)  # only now, so that each page is one segment
    await eventually(lambda: world.validator.node.bucket.is_complete, what="the first scan")
    await world.uploaded()
    return world


@pytest.fixture
async def pruned(unpruned: PruningWorld) -> PruningWorld:
    """Return a world with ten blocks, of which the first eight are pruned."""
    unpruned.configure()
    await unpruned.pruned_through(8)
    return unpruned


def create_pruner_with_a_due_page() -> pruning.Pruner:
    """Return a pruner on mocks that has checked the bucket, and may prune the page that starts at block 1."""
    ledger, bucket = Mock(first_height=1, write_problem=""), Mock(uploaded_height=1000, problem="", pruning_problem="")
    ledger.retention.oldest_snapshot, ledger.kept.is_building, bucket.ownership.problem = 1000, False, ""
    return pruning.Pruner(ledger=ledger, bucket=bucket, pruned=Mock(height=0, is_damaged=False), _has_checked=True)


def test_no_page_is_due_while_pruning_is_disabled_history_is_missing_or_the_bucket_fails():
    healthy, disabled, incomplete, failing = (create_pruner_with_a_due_page() for _ in range(4))
    disabled.bucket.settings.content.storage.prune_to_bucket = False
    incomplete.ledger.first_height = 2
    failing.bucket.problem = "the upload has failed"
    assert [pruner._next_page() for pruner in (healthy, disabled, incomplete, failing)] == [1, None, None, None]


def test_missing_history_is_checked_at_intervals_unless_the_check_is_the_first_or_follows_damage():
    owner, copy, unchecked, damaged = pruners = [create_pruner_with_a_due_page() for _ in range(4)]
    for pruner in pruners:
        pruner.ledger.first_height = 2
    copy.bucket.ownership.problem = "another copy owns the bucket"
    unchecked._has_checked = False
    damaged.pruned.is_damaged = True
    assert (owner._check_interval(), copy._check_interval()) == (pruning.RETRY_SECONDS, pruning.CHECK_SECONDS)
    assert (unchecked._check_interval(), damaged._check_interval()) == (0, 0)


async def test_the_only_node_serves_pruned_history(pruned):
    running = pruned.validator
    await pruned.assert_serves_history(running)
    assert (await get(running.url, "/v1/state?height=2"))[0] == 200
    await pruned.assert_serves_by_hash(running, 2)
    assert running.node.ledger.first_height == 9
    assert "agentworld_pruned_height 8.0" in running.node.metrics.page()


@both_layouts
async def test_a_gateway_without_access_to_the_bucket_serves_pruned_history(pruned):
    gateway = await pruned.start("g0", roles=("gateway",))
    await pruned.world.height(10)
    assert gateway.node.ledger.start_height == 9
    await pruned.assert_serves_by_hash(gateway, 1, 5)
    await pruned.assert_serves_history(gateway)
    assert (await get(gateway.url, "/v1/state?height=2"))[0] == 200

    # The gateway may prune blocks that are split between a storage node and the bucket.
    await eventually(lambda: gateway.node.ledger.first_height <= 7, what="the gateway has its recent blocks")
    assert await gateway.node.history.is_stored_elsewhere(7, 9)
    pruned.store.delete(pruned.object_of(7))
    pruned.forget_reads()
    assert not await gateway.node.history.is_stored_elsewhere(7, 9)


async def test_no_table_grows_with_the_history(pruned):
    async def row_counts(height: int) -> dict[str, int]:
        await pruned.grow(height)
        await pruned.pruned_through(height - 2)
        ledger = pruned.validator.node.ledger
        await ledger.retention.delete_archived()
        with ledger._world.raw_connection() as connection:
            tables = [name for (name,) in connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")]
            return {name: connection.execute(f"SELECT count(*) FROM {name}").fetchone()[0] for name in tables}

    # Twelve blocks later, both the snapshots and the pages are at the same phase.
    assert await row_counts(22) == await row_counts(34)
    await pruned.validator.stop()
    assert check(pruned.world.material.node_folder("v0") / "data").is_intact


@only_objects
async def test_objects_are_read_back_and_repaired_before_pruning(unpruned):
    before = unpruned.objects()
    corrupt, missing = unpruned.segment_name(2), blob_name(unpruned.bundles[4].block.receipts_root)
    unpruned.store.put(corrupt, bytes(len(before[corrupt])))  # a listing shows the right size
    unpruned.store.delete(missing)
    # The index refers to a valid certificate, but of another block.
    page = page_name(unpruned.validator.node.ledger.genesis_hash, 1)
    rows = read_page(before[page], page)
    unpruned.store.put(page, before[page].replace(rows[2].certificate.encode(), rows[1].certificate.encode()))
    unpruned.configure()
    await unpruned.pruned_through(8)
    assert before.items() <= unpruned.objects().items()
    await unpruned.assert_serves_history(unpruned.validator)


@only_objects
async def test_nothing_is_pruned_if_the_bucket_drops_writes(unpruned, monkeypatch, text_snapshot):
    monkeypatch.setattr(ObjectStore, "put", lambda *_: asyncio.sleep(0))
    unpruned.store.delete(unpruned.segment_name(3))
    unpruned.configure()
    assert await unpruned.problem(unpruned.segment_name(3)) == text_snapshot
    assert unpruned.validator.node.ledger.first_height == 1


@pytest.mark.parametrize("fault", ["emptied", "replaced", "removed", "unreachable", "hanging"])
async def test_a_bucket_failure_suspends_pruning_until_the_bucket_recovers(pruned, fault):
    gateway = await pruned.start("g0", roles=("gateway",))
    await pruned.world.height(10)
    objects, node = pruned.objects(), pruned.validator.node

    async def refuse(*_: object, **__: object) -> None:
        raise OSError("HTTP error")

    recovered = asyncio.Event()

    async def hang(*args: Any, **kwargs: Any) -> bytes | None:
        # The node's own pruning task may be in this call when the fault ends, so the call must not hang forever.
        await recovered.wait()
        return await ObjectStore.get(*args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        if fault == "emptied":
            pruned.store.delete(list(objects))
        elif fault == "unreachable":
            patch.setattr(ObjectStore, "get", refuse)
        elif fault == "hanging":
            patch.setattr(pruned_history, "READ_SECONDS", 0.1)
            patch.setattr(pruning, "CHECK_TIMEOUT_SECONDS", 0.1)
            patch.setattr(ObjectStore, "get", hang)
        else:
            pruned.configure(OTHER_SPEC if fault == "replaced" else None)
        await node.pruner._run_once()
        await pruned.grow(16)
        await node.pruner._run_once()
        assert node.ledger.first_height == 9
        pruned.forget_reads()
        status, text = await get(gateway.url, "/v1/blocks/2")
        assert (status, json.loads(text)["error"]["code"]) == (503, "bucket_unavailable")
        assert "spec.storage.objectStore" in text
        storage = json.loads((await get(pruned.validator.url, "/v1/status"))[1])["storage"]
        assert (storage["bucket_complete"], storage["missing"]) == (False, 8)
        assert "spec.storage.objectStore" in storage["bucket_problem"]
        assert "agentworld_pruning_suspended 1.0" in node.metrics.page()
    recovered.set()
    for name, data in objects.items():
        pruned.store.put(name, data)
    pruned.configure()
    await pruned.pruned_through(12)
    await pruned.assert_serves_history(gateway)


@pytest.mark.parametrize("part", ["segment", "batch", "certificate"])
@only_objects
async def test_a_damaged_pruned_block_is_not_served_and_suspends_pruning(pruned, part, text_snapshot):
    node, objects = pruned.validator.node, pruned.objects()
    if part == "certificate":
        for name in (page_name(node.ledger.genesis_hash, 1), verified_page_name(node.ledger.genesis_hash, 1)):
            rows = read_page(objects[name], name)
            pruned.store.put(name, objects[name].replace(rows[2].certificate.encode(), rows[1].certificate.encode()))
    else:
        name = pruned.segment_name(3) if part == "segment" else blob_name(pruned.bundles[2].block.action_root)
        pruned.store.put(name, b"something else")
    with pytest.raises(pruned_history.BucketUnavailable) as caught:
        await node.history.block_events(3)
    assert "block 3" in caught.value.message
    assert caught.value.message.partition(" (")[0] == text_snapshot
    assert (await get(pruned.validator.url, "/v1/blocks/4"))[0] == 200
    await pruned.problem(caught.value.message.partition(" (")[0])
    await pruned.grow(16)
    await pruned.uploaded()
    await node.pruner._run_once()
    assert node.ledger.first_height == 9
    for name, data in objects.items():
        if pruned.objects()[name] != data and name != page_name(node.ledger.genesis_hash, 9):
            pruned.store.put(name, data)
    await pruned.pruned_through(12)


@only_objects
async def test_a_delayed_write_of_a_shorter_index_page_is_repaired(pruned):
    name = page_name(pruned.validator.node.ledger.genesis_hash, 5)
    page = pruned.objects()[name]
    pruned.store.put(name, page[: len(page) // 2])
    await pruned.validator.node.pruner._run_once()
    assert pruned.objects()[name] == page


async def test_pending_reads_are_limited(pruned, monkeypatch):
    reading, release = list[str](), asyncio.Event()

    async def blob(_source: object, blob_id: str, **_options: object) -> bytes:
        reading.append(blob_id)
        await release.wait()
        return b"data"

    await pruned.validator.stop()
    monkeypatch.setattr(source.BucketSource, "blob", blob)
    history = pruned.validator.node.pruned
    reads = [asyncio.create_task(history.blobs(["ab" * 32])) for _ in range(pruned_history.MAX_PENDING_READS)]
    await eventually(lambda: reading)
    with pytest.raises(pruned_history.Busy):
        await history.blobs(["ab" * 32])
    assert len(reading) == pruned_history.MAX_CONCURRENT_READS
    release.set()
    await asyncio.gather(*reads)


def record_backfills(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that gets the lowest height that each step of a backfill aims for."""
    fetched, extend = list[int](), HistoryFetcher._backfill_batch

    async def record(history: HistoryFetcher, lowest: int) -> None:
        fetched.append(lowest)
        await extend(history, lowest)

    monkeypatch.setattr(HistoryFetcher, "_backfill_batch", record)
    return fetched


@pytest.mark.parametrize("how", ["restart", "join", "restore"])
async def test_a_storage_node_does_not_fetch_pruned_history(pruned, monkeypatch, how):
    # The restore must start from snapshot 12. Whether that is due would depend on how the blocks fall into segments.
    monkeypatch.setattr("agentworld_core.ledger.snapshot.BLOCK_BYTES_PER_SNAPSHOT_BYTE", 0)
    await pruned.grow(13)
    await pruned.uploaded()
    fetched = record_backfills(monkeypatch)
    name = "g0" if how == "join" else "v0"
    if how != "join":
        await pruned.validator.stop()
    if how == "restore":
        shutil.rmtree(pruned.world.material.node_folder("v0") / "data")
        pruned.configure(reached=13)
        monkeypatch.setattr("agentworld_node.consensus.validator.ANNOUNCE_SECONDS", 0.05)
    node = (await pruned.start(name)).node
    await pruned.world.height(13)
    await eventually(lambda: node.pruned.height == 8 and not node.pruner.unavailable_blocks, what="a whole history")
    await node.history.complete()
    assert set(fetched) == (set() if how == "restart" else {9})
    await pruned.grow(16)
    await pruned.pruned_through(12, name)
    await pruned.assert_serves_history(pruned.world.nodes[name])
    await pruned.assert_serves_by_hash(pruned.world.nodes[name], 3)


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_restored_node_fetches_unpruned_history_only_from_the_replica_of_a_damaged_bucket(
    unpruned, monkeypatch, *, is_damaged
):
    monkeypatch.setattr("agentworld_core.ledger.snapshot.BLOCK_BYTES_PER_SNAPSHOT_BYTE", 0)
    monkeypatch.setattr("agentworld_node.consensus.validator.ANNOUNCE_SECONDS", 0.05)
    await unpruned.grow(13)
    await unpruned.uploaded()
    entry = layout.snapshot_entry_name(unpruned.validator.node.ledger.genesis_hash, 12)
    await eventually(lambda: entry in unpruned.objects(), what="the snapshot")
    replica, first_object = obstore.store.S3Store(prefix="other"), unpruned.object_of(2)
    await unpruned.validator.stop()
    for name, data in unpruned.objects().items():
        await replica.put_async(name, data)
    if is_damaged:
        await unpruned.store.delete_async(first_object)
    shutil.rmtree(unpruned.world.material.node_folder("v0") / "data")
    fetched = record_backfills(monkeypatch)
    unpruned.configure(reached=13, restored={"from": as_manifest(OTHER_SPEC), "height": 13})
    running = await unpruned.start("v0")
    await eventually(lambda: running.node.pruned.height == 8 and not running.node.pruner.unavailable_blocks)
    assert min(fetched) == (1 if is_damaged else 9)
    await unpruned.assert_serves_history(running)
    await unpruned.assert_serves_by_hash(running, 3)


async def test_a_restarted_storage_node_catches_up_through_pruned_blocks(unpruned):
    await unpruned.start("g0", roles=("storage",))
    await unpruned.world.height(10)
    await unpruned.world.nodes["g0"].stop()
    unpruned.configure()
    await unpruned.grow(19)
    await unpruned.pruned_through(16)
    await unpruned.start("g0", roles=("storage",))
    await unpruned.world.height(19)


async def test_blocks_are_pruned_only_while_pruning_is_enabled(unpruned):
    node = unpruned.validator.node
    await node.pruner._run_once()
    assert node.ledger.first_height == 1
    assert not any("/verified/" in name or "/hashes/" in name for name in unpruned.objects())
    unpruned.configure()
    await unpruned.pruned_through(8)
    unpruned.configure(prune=False)
    await eventually(lambda: node.ledger.first_height == 1, what="all blocks on disk")
    assert node.ledger.receipt(unpruned.registration.action_id) is not None
    assert not node.ledger.unreadable(range(1, 11))


async def test_old_snapshots_reach_the_bucket_before_their_blocks_are_pruned(alone, store, tmp_path, monkeypatch):
    monkeypatch.setattr("agentworld_core.ledger.snapshot.BLOCK_BYTES_PER_SNAPSHOT_BYTE", 0)
    monkeypatch.setattr(scan.BucketScanner, "sweep", AsyncMock())  # it would also upload them, sooner or later
    write_key(tmp_path)
    world = PruningWorld(alone, store)
    world.configure(prune=False)
    node = (await world.start("v0")).node
    await world.grow(10)
    entries = {height: layout.snapshot_entry_name(node.ledger.genesis_hash, height) for height in (3, 6, 9)}
    await eventually(lambda: node.bucket.is_complete and entries[9] in world.objects(), what="the last snapshot")
    # The bucket lacks the old snapshots, as if the node had computed them after it uploaded their blocks.
    old_parts = [entries[3], entries[6], *(str(world.bundles[height - 1].block.snapshot_ref) for height in (3, 6))]
    store.delete([name for name in world.objects() if any(part in name for part in old_parts)])
    snapshots_at_pruning, prune_through = dict[int, list[int]](), node.ledger.retention.prune_through

    async def look_and_prune(last: int) -> None:
        snapshots_at_pruning[last] = [height for height in range(3, last + 1, 3) if entries[height] in world.objects()]
        await prune_through(last)

    monkeypatch.setattr(node.ledger.retention, "prune_through", look_and_prune)
    with monkeypatch.context() as patch:
        patch.setattr(type(node.ledger.kept), "is_building", True)
        world.configure(prune=True)
        await eventually(lambda: node.pruner.is_intact, what="the first check")
        assert node.pruner._next_page() is None
    await world.pruned_through(8)
    assert snapshots_at_pruning == {4: [3], 8: [3, 6]}
    for running in (world.validator, await join_late(alone)):
        assert await starts(running, 2, 5, 8) == [0, 3, 6]


async def test_the_only_node_rebuilds_a_lost_snapshot_that_the_bucket_lacks(pruned, store):
    await pruned.validator.stop()
    material = pruned.world.material
    reference = str(pruned.bundles[8].block.snapshot_ref)
    lose_blob(material.node_folder("v0") / "data", reference)
    await store.delete_async([item["path"] for item in store.list().collect() if reference in item["path"]])
    with pytest.raises(HistoryMissing) as lost:
        await pruned.start("v0")
    await recover_snapshot(material.config("v0"), lost.value, network=pruned.world.network("v0"), timeout_seconds=5)
    await pruned.start("v0")
    await pruned.grow(11)


async def test_a_pruned_action_has_no_receipt_and_is_never_executed_again(unpruned):
    # Each move is its agent's last action, so after a plain nonce_used the client would sign and execute it again.
    movers, entries = registrations(2, prefix="mover")
    moves = [mover.act("agent.move", {"to": [7, 7]}) for mover in movers]
    await unpruned.world.commit("v0", [*entries, *moves])
    async with unpruned.validator.client() as client:  # after a plain wrong_key, it would sign with the new key
        await ConnectedAgent(client, movers[1]).rekey(generate())
    unpruned.configure()
    await unpruned.grow(16)
    await unpruned.pruned_through(12)
    await unpruned.validator.stop()  # a running node has the receipts of its last 64 blocks in memory
    running = await unpruned.start("v0")
    await eventually(lambda: running.node.health.not_ready() is None, what="the node is ready")
    for move in moves:
        assert (await get(running.url, f"/v1/actions/{move.action_id}"))[0] == 404
        for route in ROUTES:
            result = await ask_over(route, running, move)
            assert result.get("error", {}).get("code") == "receipt_pruned", (route, result)
    assert running.height == 16


async def test_a_new_action_with_a_used_or_pending_nonce_is_not_reported_as_pruned(pruned):
    late = agent("a0").act("agent.move", {"to": [7, 7]})
    await pruned.world.commit("v0", [agent("a0").act("agent.move", {"to": [8, 8]})])
    (receipt,) = await pruned.world.commit("v0", [late])
    assert receipt["action_id"] != late.action_id, "the client has signed it again"

    first = agent("a0").act("agent.move", {"to": [7, 7]})
    rival = sign_action(dataclasses.replace(first, timestamp_ms=first.timestamp_ms + 1), pruned.agent.signer)
    _, refused = await several(pruned.validator, [first, rival])
    assert (refused["error"]["code"], refused["error"].get("waiting")) == ("nonce_used", first.action_id)
