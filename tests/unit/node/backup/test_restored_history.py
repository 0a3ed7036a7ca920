"""A world that starts from a snapshot in its bucket runs while it fetches its history, even if that is damaged."""

import shutil
from unittest.mock import AsyncMock, Mock

import pytest

from agentworld_client.audit.checkpoint import chain_before
from agentworld_client.nodes.status import NodeStatus
from agentworld_core.errors import NotFound
from agentworld_node.snapshots import replay as snapshot_builder
from agentworld_node.sync import backfill, bucket_fallback
from tests.unit.node.backup.test_uploader import store, use, write_key  # noqa: F401 - a fixture
from tests.unit.node.material import registrations
from tests.unit.node.sync.test_state_sync import grow
from tests.waiting import eventually

pytestmark = [pytest.mark.quick, pytest.mark.real_time]


@pytest.fixture(autouse=True)
def _short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bucket_fallback, "RETRY_DELAY_SECONDS", 0)
    monkeypatch.setattr("agentworld_node.consensus.validator.ANNOUNCE_SECONDS", 0.05)
    backoff = backfill.Backoff(initial=0.05, maximum=0.05)
    monkeypatch.setattr(backfill, "Backoff", lambda **_: backoff)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["segments", "blobs"])
async def test_old_damage_is_named_and_its_repair_is_noticed(
    alone,
    store,  # noqa: F811
    tmp_path,
    layout,
    monkeypatch,
):
    monkeypatch.setattr(snapshot_builder.SnapshotBuilder, "complete", AsyncMock())  # it takes days in an old world
    write_key(tmp_path)
    (lost,) = await alone.start("v0")
    use(lost, tmp_path)
    for height in (2, 4, 7):
        await grow(alone, "v0", height)
        await eventually(lambda: lost.node.bucket.height == lost.node.ledger.height, what="the upload")
    ledger = lost.node.ledger
    name = ledger.block_hash(2) if layout == "segments" else ledger.block(2).receipts_root
    await lost.stop()
    (path,) = [item["path"] for item in store.list().collect() if name in item["path"]]
    intact = bytes(store.get(path).bytes())
    await (store.put_async(path, b"") if layout == "segments" else store.delete_async(path))
    shutil.rmtree(alone.material.node_folder("v0") / "data")
    alone.material.write_settings({"reached": 7})

    (restored,) = await alone.start("v0")
    use(restored, tmp_path)
    node = restored.node
    await eventually(lambda: node.history.damage, what="the damage is found")
    await alone.height(7)
    await alone.commit("v0", registrations(1, prefix="later")[1])
    async with restored.client() as client:
        status = NodeStatus.from_json(await client.status())
    assert name in status.bucket_problem
    assert (status.bucket_needed_blocks, status.bucket_needed_ms, status.bucket_complete) == (2, 0, False)

    use(restored, tmp_path, None)
    assert not node.history.damage, "it was found in the former bucket"
    use(restored, tmp_path)
    await store.put_async(path, intact)
    await eventually(lambda: not node.history.blocks_left and not node.history.damage, what="the whole history")

    (gateway,) = await alone.start("g0", roles=("gateway",))
    await alone.height(8)
    for running in (restored, gateway):
        assert running.node.ledger.snapshot_before(4) == 0
        async with running.client() as client:
            assert (await chain_before(client, ledger.genesis, 4)).height == 3, "the bucket's snapshot is not used"


async def test_a_failure_does_not_start_a_replay_from_block_1():
    source, outages = Mock(), [None] * (bucket_fallback.SNAPSHOT_TRIES + 1)

    async def request(operation, **_):
        try:
            return outages.pop() if outages else await operation(source)
        except NotFound:
            return None

    start = AsyncMock(side_effect=[NotFound("a chunk has not arrived"), True])
    bucket = Mock(request=request, is_suspended=True)  # only the replica answers
    fallback = bucket_fallback.BucketFallback(
        ledger=Mock(height=0), bucket=bucket, snapshots=Mock(start_from_bucket=start)
    )
    for _ in range(len(outages) + 2):
        assert await fallback.fetch_blocks(1) == ()
    assert (start.await_count, source.blocks.call_count) == (2, 0)
