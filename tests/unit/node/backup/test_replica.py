"""A copy of a bucket restores although it lacks some objects, and although the world's own bucket is gone."""

from contextlib import closing
from unittest.mock import AsyncMock, Mock

import pytest

from agentworld_client.bucket.restorable import check_restorable
from agentworld_core.errors import NotAvailable
from agentworld_core.manifests.world_spec import RestoreSpec
from agentworld_core.planning.node_config import Instance
from agentworld_node.backup import ownership
from agentworld_node.sync import backfill, bucket_fallback
from tests.unit.node.backup.test_segments import Bucket, chain
from tests.unit.node.material import settings_of

pytestmark = [pytest.mark.quick, pytest.mark.real_time]


async def test_a_missing_or_damaged_directory_is_read_from_its_block(tmp_path):
    bucket = Bucket(tmp_path, {})
    node = await bucket.node(chain().bundles[:6])
    with closing(node.ledger):
        await node.upload_through(6)
        await node.upload_documents()
    (path,) = await bucket.paths("/directories/")
    await bucket.lose(path)
    for height, epochs in {1: (1, 1), 2: (1, 2), 3: (1, 2), 4: (2, 2), None: (2, 2)}.items():
        found = await check_restorable(bucket.source(), height=height)
        assert (found.active.epoch, found.committed.epoch) == epochs
    await bucket.put(path, b"damaged")
    found = await check_restorable(bucket.source())
    assert found.active == chain().bundles[1].batch.directory
    assert path in found.warnings[0]


@pytest.mark.parametrize(("restored", "reached", "waits"), [(2, 2, False), (3, 3, True), (2, 5, True), (1, 1, True)])
async def test_a_failed_bucket_does_not_hold_up_a_node_at_its_restore_point(monkeypatch, restored, reached, waits):
    monkeypatch.setattr(bucket_fallback, "RETRY_DELAY_SECONDS", 0)
    ledger = Mock(height=1, block_hash=lambda _: None)
    bucket = Mock(
        is_configured=True,
        request=AsyncMock(side_effect=[chain().bundles[1:2], None]),
        ownership=Mock(inherited_height=0, delays_votes=False),
        settings=settings_of(reached=reached, restored=RestoreSpec(height=restored)),
    )
    fallback = bucket_fallback.BucketFallback(ledger=ledger, bucket=bucket, snapshots=Mock())
    ledger.height += len(await fallback.fetch_blocks(2))
    await fallback.fetch_blocks(3)
    assert fallback.is_restoring == waits


async def test_a_pruning_node_fetches_the_whole_history_only_if_its_own_bucket_stays_away(monkeypatch):
    clock = Mock(monotonic=Mock(return_value=1000.0))
    monkeypatch.setattr(ownership, "time", clock)
    ledger = Mock(height=600, first_height=500, failure=None, retention=Mock(keeps_history=True, archived=0))
    ledger.genesis.parameters.snapshot_interval, ledger.facts.backup_standing = 100, ""
    settings = settings_of(restored=RestoreSpec(height=600), instance=Instance(id="a" * 32, is_restored=True))
    bucket = Mock(ledger=ledger, settings=settings, awaits_credentials=False)
    connect = Mock(side_effect=NotAvailable("the bucket is unreachable"))
    bucket.ownership = ownership.BucketOwnership(bucket=bucket, connect=connect)
    history = backfill.HistoryFetcher(ledger=ledger, content=Mock(), bucket=bucket, lowest_needed=lambda: 500)

    await bucket.ownership.look_if_due()
    assert "unreachable" in bucket.ownership.problem
    assert history._target_height() == 500
    clock.monotonic.return_value += ownership.LOST_SECONDS
    assert history._target_height() == 1
