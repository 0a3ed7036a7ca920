"""Read a world's blocks from its bucket. The bucket is not trusted, so callers must verify the blocks."""

from __future__ import annotations

import asyncio
import bisect
import logging
import re
from collections.abc import AsyncIterator, Container, Iterable, Mapping, Sequence

from agentworld_client.bucket.blob_reader import BlobReader
from agentworld_client.bucket.block_segment import MAX_SEGMENT_BYTES, PackedBlock, packed_size
from agentworld_client.bucket.layout import Row, last_on_page, segment_folder
from agentworld_client.bucket.object_store import FOREIGN_OBJECTS_REMEDY, ObjectStore, replaced_name
from agentworld_client.bucket.page_reader import PageReader
from agentworld_client.bucket.segment_reader import UNREADABLE, SegmentReader
from agentworld_client.bucket.snapshot_search import find_snapshot, list_snapshots
from agentworld_client.source import NOT_INDEXED, Tip
from agentworld_core.blob_protocol import MAX_BLOB_BYTES
from agentworld_core.codec import DEFAULT_LIMIT, decode
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound, TooLarge
from agentworld_core.ids import check_hash, is_hash
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.snapshot import MANIFEST_LIMIT, load_manifest
from agentworld_core.membership.directory_chain import DirectoryChain
from agentworld_core.messages import (
    GENESIS_LIMIT,
    MAX_BATCH_BYTES,
    ActionBatch,
    BlockBundle,
    CommitCertificate,
    Directory,
    Genesis,
    Revocation,
    Revocations,
    WorldBlock,
)
from agentworld_util.clock import timestamp
from agentworld_util.fetch_ahead import fetch_ahead
from agentworld_util.text import listing

log = logging.getLogger(__name__)

MAX_PARALLEL_DOWNLOADS = 8
"""The number of blocks or documents that are downloaded concurrently."""
MAX_PARALLEL_SMALL_BLOCKS = 32
"""The number of blocks that are downloaded concurrently after small ones, whose time is spent on round trips."""
SMALL_BLOCK_BYTES = 32 * 1024
# One call of `blocks` downloads no further blocks once it has this many bytes.
MAX_RESULT_BYTES = 16 * 1024 * 1024
BATCH_LIMIT = MAX_BATCH_BYTES + DEFAULT_LIMIT
"""The maximum size of a block's batch: its actions, plus a membership directory that it may carry."""
_DOCUMENT_NAMES = {"directories": "[0-9]{6,7}", "revocations": "[0-9a-f]{32}", "keys": r"[0-9]+-[0-9a-f]+\.age"}
_WORLD_FOLDERS = {"blobs", "blocks", "owners", "segments", *_DOCUMENT_NAMES}
MAX_DOCUMENTS_BYTES = 64 * 1024 * 1024
"""The download limit for all revocations together. Key backups and invalid directories each have the same."""
MAX_DESCRIBED_WORLDS = 32
"""The number of worlds whose last blocks are read for one message. It names only the newest few."""


def check_documents_size(folder: str, size: int) -> None:
    """Raise TooLarge if ``size`` is too much unverified data to download from one prefix."""
    if size > MAX_DOCUMENTS_BYTES:
        raise TooLarge(f"contains more than {MAX_DOCUMENTS_BYTES} bytes", field=folder, remedy=FOREIGN_OBJECTS_REMEDY)


def _last_replacements(names: Iterable[str]) -> dict[str, str]:
    return {replaced_name(name): name for name in names}


async def list_worlds(store: ObjectStore) -> list[str]:
    """Return the genesis hashes of all worlds that have had this name in a bucket."""
    return [name for name in await store.folders() if is_hash(name)]


async def describe_worlds(store: ObjectStore, hashes: Sequence[str]) -> str:
    """List genesis hashes for a message, each with the unverified height and time of its last block, newest first."""

    async def describe(genesis_hash: str) -> tuple[int, str]:
        source = BucketSource(store, genesis_hash)
        try:
            tip = await source.tip()
            if tip is None:
                return 0, f"{genesis_hash} (no blocks)"
            time_ms = max(0, (await source.header(tip.height)).timestamp_ms)
        except AgentWorldError:
            return 0, f"{genesis_hash} (its last block is damaged)"
        return time_ms, f"{genesis_hash} (height {tip.height} at {timestamp(time_ms)})"

    described = await asyncio.gather(*map(describe, hashes[:MAX_DESCRIBED_WORLDS]))
    described.sort(key=lambda item: -item[0])
    return listing([*(text for _, text in described), *hashes[MAX_DESCRIBED_WORLDS:]], limit=8)


async def find_genesis(store: ObjectStore, wanted: str | None = None) -> str:
    """Return the genesis hash of the world in a bucket: ``wanted`` if it is given, or else the only one.

    A bucket can hold several worlds that had the same name at different times. Raises InvalidField if there are several
    and ``wanted`` is None, and NotFound if there is no such world.
    """
    hashes = await list_worlds(store)
    if len(hashes) > 1 and wanted is None:  # another program may name its folders by hashes too
        hashes = [name for name in hashes if await _has_world_folders(store, name)]
    if wanted in hashes or (len(hashes) == 1 and wanted is None):
        return wanted or hashes[0]
    if len(hashes) > 1 and wanted is None:
        message = f"the bucket contains {len(hashes)} worlds with this name"
        raise InvalidField(
            message, field="--genesis-hash", remedy=f"specify one of: {await describe_worlds(store, hashes)}"
        )
    remedy = "check the bucket name, the prefix and the world name"
    raise NotFound("does not contain this world", field="bucket", value=wanted, remedy=remedy)


async def _has_world_folders(store: ObjectStore, genesis_hash: str) -> bool:
    return any(folder.rpartition("/")[2] in _WORLD_FOLDERS for folder in await store.folders(genesis_hash))


class BucketSource:
    """A ``WorldSource`` that reads the world with this genesis hash from a bucket.

    With ``up_to``, ``tip`` and ``blocks`` behave as if the chain ended at that height. A block is read from a
    segment if there is one, and otherwise through the index pages.
    """

    def __init__(self, store: ObjectStore, genesis_hash: str, *, up_to: int | None = None):
        self._store = store
        self.genesis_hash = genesis_hash
        self._up_to = up_to
        self._pages = PageReader(store, genesis_hash)
        self._directory_names = dict[str, str]()
        self._listing_lock = asyncio.Lock()
        self._separate_blobs = BlobReader(store, genesis_hash)
        self.segments = SegmentReader(store, genesis_hash)
        self._next_height = 0  # a call of `blocks` that starts here continues the previous one

    async def genesis(self) -> Genesis:
        """Return the genesis document."""
        return decode(Genesis, await self.blob(self.genesis_hash, limit=GENESIS_LIMIT), limit=GENESIS_LIMIT)

    async def tip(self) -> Tip | None:
        """Return the latest block that has been uploaded completely, or None if there is none."""
        height, reported = await self._last_heights()
        if height < min(reported, self._up_to or reported):
            raise self._missing_segment_error(height + 1, reported)
        if not height:
            return None
        block = await self.header(height if self._up_to is None else min(height, self._up_to))
        return Tip(block.height, block_hash_of(block), block.state_root)

    def _missing_segment_error(self, height: int, reported: int) -> NotFound:
        return NotFound(
            f"has no segment with block {height}, although the backup had reached block {reported}",
            field=f"{self.genesis_hash}/{segment_folder(height)}",
            remedy="restore the segment from a copy of the bucket, or restore the world at an earlier height",
        )

    def ending_at(self, height: int) -> BucketSource:
        """Return a source whose chain ends at this height, and which later damage therefore does not affect."""
        return BucketSource(self._store, self.genesis_hash, up_to=height)

    async def last_height(self) -> int:
        """Return the greatest height that was uploaded, even if that block is now damaged or lost. Ignore ``up_to``."""
        return max(await self._last_heights())

    async def _last_heights(self) -> tuple[int, int]:
        """Return the height at which the stored blocks end, and the height of the head. Each is 0 if there is none."""
        head, names = await self.segments.end()
        height = await self.segments.last_height_among(names)
        if head is None or height < head.height:
            height = max(height, await self._pages.last_height())
        return height, 0 if head is None else head.height

    async def blocks(self, start: int, *, limit: int = 64) -> tuple[BlockBundle, ...]:
        """Return up to ``limit`` consecutive blocks from height ``start``, stopping at the end of a page.

        The result is empty if ``start`` is beyond the latest block. Large consecutive calls read ahead.
        """
        limit = min(limit, last_on_page(start) - start + 1)
        if self._up_to is not None:
            limit = min(limit, self._up_to - start + 1)
        if limit <= 0 or start < 1:
            return ()
        bundles = await self._blocks_from_segments(start, limit) or await self._blocks_from_rows(start, limit)
        if bundles:
            return bundles
        # A node that took a lost segment for the end of the chain would commit other blocks at its heights.
        head, names = await self.segments.end()
        reached = head.height if head and start <= head.height else await self.segments.last_height_among(names)
        if start <= reached:
            bundles = await self._blocks_from_segments(start, limit)  # it may have been written just now
            if not bundles:
                raise self._missing_segment_error(start, reached)
        return bundles

    async def _blocks_from_segments(self, start: int, limit: int) -> tuple[BlockBundle, ...]:
        read_ahead = start == self._next_height and limit > MAX_PARALLEL_DOWNLOADS
        bundles, size = list[BlockBundle](), 0
        while len(bundles) < limit and size < MAX_SEGMENT_BYTES:
            try:
                packed = await self._packed_blocks(start + len(bundles), read_ahead=read_ahead)
            except UNREADABLE:
                if not bundles:
                    raise
                break  # the caller gets the error with its next call, which starts at this height
            if not packed:
                break
            for block in packed[: limit - len(bundles)]:
                bundle, length = await self._unpack(block)
                bundles.append(bundle)
                size += length
                if size >= MAX_RESULT_BYTES:
                    break
        self._next_height = start + len(bundles)
        return tuple(bundles)

    async def _packed_blocks(self, start: int, *, read_ahead: bool = False) -> Sequence[PackedBlock]:
        """Return the blocks from ``start`` to the end of their segment, or none if the index pages must be used."""
        try:
            return await self.segments.blocks(start, read_ahead=read_ahead)
        except UNREADABLE:
            if await self._pages.rows(start):
                return ()
            raise

    async def _unpack(self, packed: PackedBlock) -> tuple[BlockBundle, int]:
        """Decode a block of a segment, and return the bundle and the size of its blobs."""
        block, size = decode(WorldBlock, packed.blobs[packed.block_id]), packed_size(packed.blobs.values())
        batch = packed.blobs.get(block.action_root)
        if batch is None:
            batch = await self.blob(block.action_root, limit=BATCH_LIMIT)
            size += len(batch)
        certificate = decode(CommitCertificate, packed.blobs[packed.certificate_id])
        return BlockBundle(block, decode(ActionBatch, batch, limit=BATCH_LIMIT), certificate), size

    async def _blocks_from_rows(self, start: int, limit: int) -> tuple[BlockBundle, ...]:
        rows = (await self._pages.rows(start))[:limit]
        bundles, size, count = list[BlockBundle](), 0, MAX_PARALLEL_DOWNLOADS
        while rows and size < MAX_RESULT_BYTES:
            results = await asyncio.gather(*map(self._bundle, rows[:count]))
            bundles += [bundle for bundle, _ in results]
            size += sum(length for _, length in results)
            rows = rows[count:]
            count = MAX_PARALLEL_SMALL_BLOCKS if size <= SMALL_BLOCK_BYTES * len(bundles) else MAX_PARALLEL_DOWNLOADS
        return tuple(bundles)

    async def block(self, block: str | int) -> BlockBundle:
        """Return a block by height or hash. Raise NotFound if the bucket does not have it."""
        text = str(block)
        height = int(text) if text.isdecimal() and len(text) < 20 else 0
        if is_hash(text):
            height = decode(WorldBlock, await self.blob(text, limit=DEFAULT_LIMIT)).height
        if height > 0 and (bundles := await self.blocks(height, limit=1)):
            return bundles[0]
        raise NotFound("not found in the bucket", field="block", value=block)

    async def block_id(self, height: int) -> str | None:
        """Return the hash of the block at a height, or None if it is beyond the latest block."""
        if packed := await self._packed_blocks(height):
            return packed[0].block_id
        rows = await self._pages.rows(height)
        return rows[0].block if rows else None

    async def header(self, height: int) -> WorldBlock:
        """Return the block at a height without its actions and certificate. Raise NotFound if it does not exist."""
        block_id = await self.block_id(height)
        if block_id is None:
            raise NotFound("not found in the bucket", field="block", value=height)
        return decode(WorldBlock, await self.blob(block_id, limit=DEFAULT_LIMIT))

    async def height_of_action(self, action_id: str) -> int | None:
        """Raise NotFound, because a bucket has no index of actions."""
        raise NotFound(
            "actions cannot be looked up in a bucket", field="action_id", value=action_id, reason=NOT_INDEXED
        )

    async def directory(self, epoch: int | None = None) -> Directory:
        """Return the membership directory of an epoch, by default the latest. Raise NotFound for an unknown epoch."""
        if epoch is None:
            return (await self.directories())[-1]
        if epoch == 1:
            return (await self.genesis()).directory
        path = f"{self.genesis_hash}/directories/{epoch:06d}"
        async with self._listing_lock:
            if path not in self._directory_names:
                self._directory_names = _last_replacements(await self._list("directories"))
        name = self._directory_names.get(path)
        if name is None or (data := await self._store.get(name, limit=DEFAULT_LIMIT)) is None:
            raise NotFound("not found in the bucket", field="epoch", value=epoch)
        return decode(Directory, data)

    async def blob(self, content_hash: str, *, limit: int = MAX_BLOB_BYTES, height: int | None = None) -> bytes:
        """Download the blob with a content hash, and verify the hash.

        A blob inside a segment is found only with its block's ``height``, or if that block was read recently.
        Raises NotFound if it is missing, TooLarge if it exceeds ``limit`` bytes, and HashMismatch if it is corrupt.
        """
        check_hash(content_hash, field="hash")
        data = self.segments.cached_blob(content_hash)
        if data is None and height is not None and (packed := await self._packed_blocks(height)):
            data = packed[0].blobs.get(content_hash)
        if data is not None:
            if len(data) > limit:
                raise TooLarge(f"exceeds the limit of {limit} bytes", field="blob", value=content_hash)
            return data
        return await self._separate_blobs.read(content_hash, limit=limit)

    async def has_separate_blob(self, content_hash: str) -> bool:
        """Return whether a blob has an object of its own, without downloading it."""
        return await self._separate_blobs.exists(content_hash)

    async def snapshot_before(self, height: int) -> int:
        """Return the height of the nearest snapshot at or below ``height`` of which no object is missing, or 0.

        The caller must verify that block and its snapshot, and can ask again for a lower height if they are damaged.
        """
        interval = max(1, (await self.genesis()).parameters.snapshot_interval)
        height = min(height, self._up_to or height)
        heights = range(height - height % interval, 0, -interval)
        if not heights:
            return 0
        listed = await list_snapshots(self._store, self.genesis_hash, up_to=height, interval=interval)
        return await find_snapshot(heights, listed, is_complete=self._has_snapshot)

    async def chunk_ids(self, snapshot_ref: str) -> list[str]:
        """Download the manifest of a snapshot, and return the content ids of its chunks."""
        data = await self.blob(snapshot_ref, limit=MANIFEST_LIMIT)
        return list(dict.fromkeys(chunk.content_hash for chunk in load_manifest(snapshot_ref, lambda _: data).chunks))

    async def _has_snapshot(self, height: int) -> bool:
        try:
            reference = (await self.header(height)).snapshot_ref
            if reference is None:
                return False
            ids = await self.chunk_ids(reference)
        except AgentWorldError as error:  # a failure of the store has another type here
            log.debug("the bucket has no usable snapshot at height %d: %s", height, error)
            return False
        for start in range(0, len(ids), MAX_PARALLEL_SMALL_BLOCKS):
            group = ids[start : start + MAX_PARALLEL_SMALL_BLOCKS]
            if not all(await asyncio.gather(*map(self.has_separate_blob, group))):
                return False
        return True

    # Documents that cannot be derived from the blocks.

    async def directories(self) -> list[Directory]:
        """Return the verified membership directories from the genesis on, up to the first one that is missing."""
        chain, sizes = DirectoryChain((await self.genesis()).directory), await self._list("directories")
        async for _, data in self._download({name: sizes[name] for name in _last_replacements(sizes).values()}):
            directory = decode(Directory, data)
            if directory.epoch != len(chain.verified) + 1:
                break
            chain.append(directory)
        return chain.verified

    async def revocations(self) -> Revocations:
        """Return the key revocations that nodes have uploaded, sorted by key id."""
        documents = await self.documents("revocations")
        revocations = [decode(Revocation, documents[name]) for name in _last_replacements(documents).values()]
        return Revocations((await self.genesis()).world_id, tuple(sorted(revocations, key=lambda item: item.key_id)))

    async def sealed_keys(self, *, near_ms: int | None = None, limit: int | None = None) -> Sequence[bytes]:
        """Return the encrypted key backups, newest first.

        If they exceed ``limit`` or the size limit, the newest ones and those closest to the time ``near_ms`` are taken.
        """
        sizes = await self._list("keys")
        names = sorted(sizes)
        centers = [len(names)]
        if near_ms is not None:
            centers.append(bisect.bisect(names, f"{self.genesis_hash}/keys/{near_ms:015d}"))
        order = sorted(range(len(names)), key=lambda index: min(abs(index - center) for center in centers))
        backups, size = dict[str, bytes](), 0
        async for name, data in self._download({names[index]: sizes[names[index]] for index in order[:limit]}):
            size += len(data)
            if size > MAX_DOCUMENTS_BYTES:
                break
            backups[name] = data
        return [backups[name] for name in sorted(backups, reverse=True)]

    async def _list(self, folder: str) -> dict[str, int]:
        """Return the sizes of our objects under one of the world's prefixes, without copies such as ``NAME.bak``."""
        path = f"{self.genesis_hash}/{folder}"
        sizes, own_name = await self._store.sizes(path), re.compile(f"{path}/{_DOCUMENT_NAMES[folder]}")
        return {name: sizes[name] for name in sizes if own_name.fullmatch(replaced_name(name))}

    async def _download(self, sizes: Mapping[str, int]) -> AsyncIterator[tuple[str, bytes]]:
        async def get(name: str) -> tuple[str, bytes | None]:
            return name, await self._store.get(name, limit=DEFAULT_LIMIT)

        async for name, data in fetch_ahead(get, sizes, size_of=sizes.__getitem__):
            if data is not None:
                yield name, data

    async def stream_documents(self, folder: str, *, skip: Container[str] = ()) -> AsyncIterator[tuple[str, bytes]]:
        """Yield the name and content of each object under one of the world's prefixes, followed by its replacements.

        ``skip`` holds names without the prefix.
        """
        sizes = await self._list(folder)
        async for item in self._download({name: sizes[name] for name in sizes if name.rpartition("/")[2] not in skip}):
            yield item

    async def documents(self, folder: str, *, skip: Container[str] = ()) -> dict[str, bytes]:
        """Collect the objects of ``stream_documents``. Raises TooLarge if their total size exceeds the limit."""
        documents, size = dict[str, bytes](), 0
        async for name, data in self.stream_documents(folder, skip=skip):
            size += len(data)
            check_documents_size(folder, size)
            documents[name] = data
        return documents

    async def _bundle(self, row: Row) -> tuple[BlockBundle, int]:
        """Download a block with its batch and certificate, and return the bundle and its size in bytes."""
        encoded, certificate = await asyncio.gather(
            self.blob(row.block, limit=DEFAULT_LIMIT), self.blob(row.certificate, limit=DEFAULT_LIMIT)
        )
        block = decode(WorldBlock, encoded)
        batch = await self.blob(block.action_root, limit=BATCH_LIMIT)
        bundle = BlockBundle(
            block, decode(ActionBatch, batch, limit=BATCH_LIMIT), decode(CommitCertificate, certificate)
        )
        return bundle, len(encoded) + len(certificate) + len(batch)
