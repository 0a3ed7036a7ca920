"""Upload blobs as one object each, which is how worlds before protocol version 6 store all of their blocks."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial

from agentworld_client.bucket.blob_reader import BlobReader
from agentworld_client.bucket.block_segment import compress
from agentworld_client.bucket.layout import blob_name, compressed_blob_name
from agentworld_client.bucket.object_store import OBJECTS_PER_LISTING, ObjectStore
from agentworld_core.codec import schema_number, schema_table
from agentworld_core.ledger.snapshot import StateChunk
from agentworld_core.messages import SnapshotManifest
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound
from agentworld_node.util.aio import start_shared_task

# The number of large blobs that are read and uploaded concurrently. Each can be up to 64 MiB in size.
MAX_CONCURRENT_UPLOADS = 4
# A block has about six blobs, and each takes two round trips. With few at a time, a distant bucket would fall behind.
MAX_CONCURRENT_SMALL_UPLOADS = 64
SMALL_BLOB_BYTES = 32 * 1024
# A scan ends after this many listings that have shown no loss. That covers all blobs of up to 35,000 blocks.
MAX_SCAN_LISTINGS = 257


def list_blobs_to_upload(ledger: Ledger, first: int, last: int) -> list[str]:
    """Return the content ids of all blobs of the blocks ``first`` to ``last``, including the genesis for block 1.

    The list is rotated by a random offset, so that nodes that upload the same blocks share the work.
    """
    unique_ids = dict.fromkeys(blob_id for height in range(first, last + 1) for blob_id in ledger.blobs_at(height))
    blob_ids = list(unique_ids)
    start = random.randrange(len(blob_ids))  # noqa: S311 - not used for security
    genesis_ids = [ledger.genesis_hash] if first == 1 else []
    return [*genesis_ids, *blob_ids[start:], *blob_ids[:start]]


async def scan_missing_blobs(ledger: Ledger, store: ObjectStore) -> AsyncIterator[list[str]]:
    """Yield the ids of this node's blobs that are missing from the bucket or have another size there.

    The scan starts at a random id, so that nodes share the work, and successive scans cover a large world. The parts
    of snapshots are left out, because the bucket has only some snapshots.
    """
    start, listings_left = secrets.token_hex(32), MAX_SCAN_LISTINGS
    for first, end in ((start, "f" * 64), ("", start)):
        position = first
        while listings_left and (sizes := await asyncio.to_thread(_next_group, ledger, position, end=end)):
            lowest = min(sizes)
            remote = await store.sizes_after(lowest[:2], blob_name(lowest)[:-1])
            if len(remote) == OBJECTS_PER_LISTING:
                last_name = max(*remote, blob_name(lowest))
                sizes = {blob_id: size for blob_id, size in sizes.items() if blob_name(blob_id) <= last_name}
            different = [blob_id for blob_id, size in sizes.items() if remote.get(blob_name(blob_id)) != size]
            if missing := await asyncio.to_thread(_without_snapshots, ledger, different):
                yield missing
            # A few missing blobs are normal, because other nodes have uploaded their own certificates.
            if len(missing) <= len(sizes) // 2:
                listings_left -= 1
            position = max(sizes)


def _next_group(ledger: Ledger, after: str, *, end: str) -> dict[str, int]:
    """Return the sizes of the next blobs up to the id ``end`` that share their first two hexadecimal digits."""
    entries = itertools.takewhile(lambda entry: entry.blob_hash <= end, ledger.blobs(after))
    groups = itertools.groupby(itertools.islice(entries, OBJECTS_PER_LISTING), key=lambda entry: entry.blob_hash[:2])
    return next((dict(group) for _, group in groups), {})


def _without_snapshots(ledger: Ledger, blob_ids: Sequence[str]) -> list[str]:
    numbers = [number for number, kind in schema_table().items() if kind in (StateChunk, SnapshotManifest)]
    blobs = zip(blob_ids, ledger.each_blob(blob_ids), strict=True)
    return [blob_id for blob_id, blob in blobs if blob is not None and schema_number(blob) not in numbers]


async def put_blob(
    store: ObjectStore, genesis_hash: str, *, blob_id: str, blob: bytes, is_compressed: bool, replace: bool = False
) -> None:
    """Upload a blob as an object of its own, unless that exists. With ``replace``, upload it in any case."""
    put = store.put_or_repair if replace else store.put_once
    if not is_compressed:
        await put(blob_name(blob_id), blob)
        return
    # The zlib of another node may compress the blob to other bytes.
    is_intact = partial(BlobReader(store, genesis_hash).has_compressed, blob_id, size=len(blob))
    await put(compressed_blob_name(genesis_hash, blob_id), await asyncio.to_thread(compress, blob), is_intact=is_intact)


async def upload_blobs(ledger: Ledger, blob_ids: Sequence[str], put: Callable[[str, bytes], Awaitable[None]]) -> None:
    """Call ``put`` with the id and content of each blob, several at a time, skipping any that is unreadable."""
    large_slots, remaining_ids = asyncio.Semaphore(MAX_CONCURRENT_UPLOADS), iter(blob_ids)

    async def upload(blob_id: str) -> None:
        async with large_slots:  # the size is unknown until the blob is read
            blob = await asyncio.to_thread(ledger.blob, blob_id)
            if len(blob) > SMALL_BLOB_BYTES:
                await put(blob_id, blob)
                return
        await put(blob_id, blob)

    async def upload_remaining() -> None:
        for blob_id in remaining_ids:
            # The blob may belong to a deleted snapshot. Otherwise it is damaged, and a later scan uploads it after
            # it has been repaired from peers.
            with contextlib.suppress(BlobNotFound, BlobCorrupt):
                await upload(blob_id)

    count = min(len(blob_ids), MAX_CONCURRENT_SMALL_UPLOADS)
    workers = [start_shared_task(upload_remaining(), name="upload-blobs") for _ in range(count)]
    try:
        await asyncio.gather(*workers)
    finally:
        for worker in workers:
            worker.cancel()
