"""Rebuild a recent snapshot that is damaged on this node and that the bucket has skipped.

A node that has pruned cannot replay from block 1, and may have no peers. It replays from the bucket's nearest snapshot.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Collection
from functools import partial

from agentworld_client.audit.history import state_at
from agentworld_client.bucket.source import BucketSource
from agentworld_core.errors import StateMismatch
from agentworld_core.ledger.snapshot import build_snapshot
from agentworld_core.messages import WorldBlock
from agentworld_core.world.tree import Tree
from agentworld_node.backup.reader import BucketReader
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound

log = logging.getLogger(__name__)


async def rebuild_snapshot(bucket: BucketReader, *, blob_ids: Collection[str] | None = None) -> bool:
    """Rebuild the newest snapshot whose block the bucket has, and return whether there was one.

    With ``blob_ids``, only a snapshot that has one of them counts.
    """
    for block in await asyncio.to_thread(_find_snapshots, bucket.ledger, blob_ids):
        if await bucket.request(partial(_rebuild, bucket.ledger, block)):
            return True
    return False


def _find_snapshots(ledger: Ledger, blob_ids: Collection[str] | None) -> list[WorldBlock]:
    blocks = list[WorldBlock]()
    try:
        for block in itertools.islice(ledger.snapshot_blocks(), ledger.retention.snapshots):
            parts = set(ledger.snapshot_blobs(block))
            if blob_ids is None or not parts.isdisjoint(blob_ids):
                blocks.append(block)
    except (BlobNotFound, BlobCorrupt) as error:
        log.info("a header must be repaired before its snapshot: %s", error)
    return blocks


async def _rebuild(ledger: Ledger, block: WorldBlock, source: BucketSource) -> bool:
    tip = await source.tip()
    if tip is None or tip.height < block.height:
        return False
    tree = await state_at(source, ledger.genesis, block.height)
    build = partial(build_snapshot, tree, world_id=block.world_id, height=block.height, since=Tree.empty())
    snapshot = await asyncio.to_thread(build)
    if snapshot.snapshot_ref != block.snapshot_ref:
        raise StateMismatch("the bucket's blocks lead to another state", field="height", value=block.height)
    for blob_id in await asyncio.to_thread(ledger.missing_or_corrupt, snapshot.blobs):
        await ledger.store_blobs([snapshot.blobs[blob_id]])
    log.info("rebuilt the snapshot at height %d from the bucket", block.height)
    return True
