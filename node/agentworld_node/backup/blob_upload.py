"""Upload blobs as one object each, which is how worlds before protocol version 6 store all of their blocks."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

from agentworld_client.bucket.layout import blob_name
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound
from agentworld_node.util.aio import start_shared_task

# The number of large blobs that are read and uploaded concurrently. Each can be up to 64 MiB in size.
MAX_CONCURRENT_UPLOADS = 4
# A block has about six blobs, and each takes two round trips. With few at a time, a distant bucket would fall behind.
MAX_CONCURRENT_SMALL_UPLOADS = 64
SMALL_BLOB_BYTES = 32 * 1024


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

    The ids are compared in groups that share their first two hexadecimal digits. The scan starts at a random group,
    so that nodes that start together share the work.
    """
    start_prefix = f"{random.randrange(256):02x}"  # noqa: S311 - not used for security
    entries = itertools.chain(
        (entry for entry in ledger.blobs() if entry.blob_hash >= start_prefix),
        (entry for entry in ledger.blobs() if entry.blob_hash < start_prefix),
    )
    groups = itertools.groupby(entries, key=lambda entry: entry.blob_hash[:2])

    def next_group() -> tuple[str, dict[str, int]] | None:
        return next(((prefix, dict(group)) for prefix, group in groups), None)

    while (group := await asyncio.to_thread(next_group)) is not None:
        prefix, sizes = group
        remote_sizes = await store.sizes(prefix)
        yield [blob_id for blob_id, size in sizes.items() if remote_sizes.get(blob_name(blob_id)) != size]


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
