"""A copy of a bucket restores although it lacks some objects, and although the world's own bucket is gone."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from agentworld_client.bucket.restorable import check_restorable
from agentworld_core.manifests.world_spec import RestoreSpec
from agentworld_node.sync import bucket_fallback
from tests.unit.node.backup.test_segments import Bucket, chain
from tests.unit.node.material import settings_of

pytestmark = pytest.mark.real_time  # the object store runs its own threads


async def test_a_missing_or_damaged_directory_is_read_from_its_block(tmp_path: Path) -> None:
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
async def test_a_failed_bucket_does_not_hold_up_a_node_at_its_restore_point(
    monkeypatch: pytest.MonkeyPatch, restored: int, reached: int, waits: bool
) -> None:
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
