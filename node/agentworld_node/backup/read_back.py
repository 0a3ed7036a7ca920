"""Read objects back from the bucket with the readers of a restore, and replace the bad ones that this node has.

Each ``check_`` method returns a description of the damage that remains, or an empty string. A repair counts only if the
object can be read afterwards. Errors of the whole bucket are raised.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

from agentworld_client.bucket.block_segment import PackedBlock, damage_error, packed_size
from agentworld_client.bucket.layout import (
    DAMAGED_OBJECT_REMEDY,
    Row,
    SegmentName,
    first_on_page,
    page_name,
    segment_folder,
)
from agentworld_client.bucket.object_store import BucketUnreachable, explained_errors
from agentworld_client.bucket.page_reader import PageReader
from agentworld_client.bucket.restorable import check_restorable, find_newest_height
from agentworld_client.bucket.source import BucketSource
from agentworld_core.codec import DEFAULT_LIMIT, decode
from agentworld_core.errors import AgentWorldError, NotAvailable, NotFound
from agentworld_core.ledger.validate import check_committed
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_core.membership.revocation import check_revocation
from agentworld_core.messages import CommitCertificate, Revocation, WorldBlock
from agentworld_node.backup.blob_upload import MAX_CONCURRENT_UPLOADS, put_blob
from agentworld_node.backup.index import BucketIndex, DivergentHistory
from agentworld_node.backup.ownership import NotOwner
from agentworld_node.backup.reader import FIELD
from agentworld_node.backup.segment_writer import SegmentWriter
from agentworld_node.ledger.blocks import block_blob_ids

log = logging.getLogger(__name__)

Step = Callable[[], Awaitable[object]]

DOCUMENTS_PER_SCAN = 32
"""A scan reads this many of the newest directories and as many older ones in turn. The same holds for revocations."""


def _select_for_scan[T](items: Sequence[T], scan: int) -> list[T]:
    older = max(0, len(items) - DOCUMENTS_PER_SCAN)
    first = scan * DOCUMENTS_PER_SCAN
    return [*(items[(first + step) % older] for step in range(min(older, DOCUMENTS_PER_SCAN))), *items[older:]]


class ReadBack:
    """Checks objects for one scan. It remembers the intact ones, so a repeated check reads only the damaged ones."""

    def __init__(self, index: BucketIndex, spec: ObjectStoreSpec):
        self._index, self._spec = index, spec
        self._ledger, self._store, self._genesis_hash = index.ledger, index.store, index.ledger.genesis_hash
        self.writer = SegmentWriter(ledger=index.ledger, store=index.store)
        self.intact_blobs = set[str]()
        self.bytes_read = 0
        #: The height of the snapshot that ``check_snapshot`` has found intact, or 0.
        self.snapshot_height = 0
        self._intact = set[SegmentName | str]()
        self.clear_caches()

    def clear_caches(self) -> None:
        """Forget the listings and downloads, because the bucket has changed or to free their memory."""
        self._source = BucketSource(self._store, self._genesis_hash)
        self._pages = PageReader(self._store, self._genesis_hash)
        self._names = dict[int, list[SegmentName]]()

    def use_listing(self, names: Iterable[SegmentName]) -> None:
        """Take the segments of whole pages from a listing, which saves a request for each page."""
        pages = dict[int, list[SegmentName]]()
        for name in names:
            pages.setdefault(first_on_page(name.first), []).append(name)
        self._names |= pages

    async def attempt(self, step: Step, *, subject: str = FIELD) -> str:
        """Run a step, and return its error if that concerns only some objects. A store's error names ``subject``."""
        try:
            with explained_errors(self._spec, field=subject):
                await step()
        except BucketUnreachable, DivergentHistory, NotOwner:
            raise
        except AgentWorldError as error:
            if self._ledger.failure is not None:
                raise
            if isinstance(error, NotAvailable):
                await self._store.folders()  # a store also fails for a single object that is archived or has rotted
            return str(error)
        return ""

    async def _ensure(self, read: Step, repair: Step, *, subject: str) -> str:
        damage = await self.attempt(read, subject=subject)
        if not damage:
            return ""
        failure = await self._repair(damage, repair)
        damage = await self.attempt(read, subject=subject)
        return damage and damage + failure

    async def _repair(self, damage: str, repair: Step) -> str:
        """Try a repair. If it fails, return a sentence to append to the description of the damage."""
        failure = await self.attempt(repair)
        self.clear_caches()
        if failure:
            return f". This node could not repair it: {failure}"
        log.warning("uploaded an object to the bucket again: %s", damage.partition(";")[0])
        return ""

    async def check_restore(self) -> str:
        """Run the check with which every restore starts."""
        return await self.attempt(self._read_restore_point)

    @property
    def _has_many_documents(self) -> bool:
        return max(len(self._ledger.chain.directories), len(self._ledger.revocations)) > 2 * DOCUMENTS_PER_SCAN

    async def _read_restore_point(self) -> None:
        if self._has_many_documents:
            await self._source.block(await find_newest_height(self._source))  # the documents are read in turn
            return
        chain = await check_restorable(self._source)
        self.intact_blobs.add(self._genesis_hash)
        # These need no second download. Another node may also have uploaded a different revocation of the same key.
        self._intact |= {f"revocations/{statement.key_id}" for statement in chain.revocations}
        if not chain.warnings:
            self._intact |= {f"directories/{directory.epoch:06d}" for directory in chain.directories}

    async def check_documents(self, scan: int = 0) -> str:
        """Check the genesis, the current key backup, and the directories and revocations for a scan's number."""
        carried = _select_for_scan(self._ledger.chain.carried[1:], scan)
        revocations = _select_for_scan(self._ledger.revocations.in_order, scan)
        directory_ids = await asyncio.to_thread(lambda: [item.content_hash for item in carried])
        damage = await self._check_blobs([self._genesis_hash, *directory_ids])
        for name, content in list(self._index.documents(carried, revocations)):
            if name not in self._intact:
                data = content()
                repair = partial(self._store.put_or_repair, f"{self._genesis_hash}/{name}", data)
                damage = await self._ensure(partial(self._read_document, name, data), repair, subject=name) or damage
        return damage

    def _is_other_revocation(self, name: str, data: bytes) -> bool:
        """Return whether another node has uploaded a different, valid revocation of the same key."""
        latest = self._ledger.chain.directories[-1]
        try:
            statement = decode(Revocation, data)
            check_revocation(statement, latest.directory, forced=True, omitted=latest.omitted)
        except AgentWorldError:
            return False
        return name == f"revocations/{statement.key_id}"

    async def _read_document(self, name: str, expected: bytes) -> None:
        path = f"{self._genesis_hash}/{name}"

        def compare(data: bytes) -> bytes:
            if data != expected and not self._is_other_revocation(name, data):
                raise damage_error(path, "it differs from this node's copy")
            return data

        if await self._store.get_intact(path, compare, limit=DEFAULT_LIMIT) is None:
            if self._has_many_documents:  # those that this scan does not read may be lost too
                self._index.forget_documents()
            raise NotFound("object not found in the bucket", field=path)
        self._intact.add(name)

    async def check_snapshot(self) -> str:
        """Check the bucket's last snapshot, after uploading one that is due.

        If it is damaged and this node no longer has it, the node uploads its latest snapshot instead.
        """
        snapshots, through = self._index.snapshots, self._index.height
        latest = through - through % self._ledger.genesis.parameters.snapshot_interval
        if not latest:
            return ""
        failure = await self.attempt(partial(snapshots.upload_new, range(latest, through + 1)))
        height = max(await snapshots.listed(through), default=0)
        damage = await self._check_snapshot_at(height) if height else ""
        if damage and height < latest:
            snapshots.forget_uploads()
            await self.attempt(partial(snapshots.upload, latest))  # after a failure, the damage is reported
            if latest in await snapshots.listed(latest):
                log.warning("uploaded the snapshot at height %d in place of a damaged one: %s", latest, damage)
                damage = await self._check_snapshot_at(latest)
        return damage or failure

    async def _check_snapshot_at(self, height: int) -> str:
        references, chunk_ids = list[str](), list[str]()

        async def read_header() -> None:
            block = await asyncio.to_thread(self._ledger.block, height)
            if block is None:
                bundle = await self._source.block(height)
                block = bundle.block
                await asyncio.to_thread(check_committed, block, bundle.certificate, self._ledger.directory_at(height))
            references.append(str(block.snapshot_ref))

        async def read_manifest() -> None:
            chunk_ids.extend(await self._source.chunk_ids(references[0]))

        damage = await self.attempt(read_header) or await self._check_blobs(references)
        damage = damage or await self.attempt(read_manifest) or await self._check_blobs(chunk_ids)
        if not damage:
            self.snapshot_height = height
        return damage

    async def _check_blobs(self, blob_ids: Iterable[str]) -> str:
        new_ids = [blob_id for blob_id in dict.fromkeys(blob_ids) if blob_id not in self.intact_blobs]
        damage = ""
        for start in range(0, len(new_ids), MAX_CONCURRENT_UPLOADS):
            checks = (
                self._ensure(partial(self._read_blob, blob_id), partial(self._upload_blob, blob_id), subject=blob_id)
                for blob_id in new_ids[start : start + MAX_CONCURRENT_UPLOADS]
            )
            for result in await asyncio.gather(*checks, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
                damage = damage or result
        return damage

    async def _read_blob(self, blob_id: str) -> bytes:
        data = await self._source.blob(blob_id)
        self.bytes_read += len(data)
        self.intact_blobs.add(blob_id)
        return data

    async def _upload_blob(self, blob_id: str) -> None:
        blob, is_compressed = await asyncio.to_thread(self._ledger.blob, blob_id), self._index.follows_schedule
        await put_blob(
            self._store, self._genesis_hash, blob_id=blob_id, blob=blob, is_compressed=is_compressed, replace=True
        )

    async def check_block(self, height: int) -> tuple[int, str]:
        """Check a block with the rest of its segment. Return the first height that this has covered, and the damage."""
        if not self._index.follows_schedule:
            return height, await self._check_listed_block(height)
        first, damage = await self._check_segments(height)
        if damage and height >= self._ledger.first_height:
            failure = await self._repair(damage, partial(self._upload_segments, height))
            first, damage = await self._check_segments(height)
            damage = damage and damage + failure
        # An upgraded world also has the blocks that it has uploaded in the older layout.
        if damage and await self._store.exists(page_name(self._genesis_hash, height)):
            older_damage = await self._check_listed_block(height)
            return height, older_damage and (damage if await self._segments_with(height) else older_damage)
        return first, damage

    async def _segments_on_page(self, height: int) -> list[SegmentName]:
        page = first_on_page(height)
        if page not in self._names:
            self._names[page] = self.writer.without_foreign(await self._source.segments.names(height))
        return self._names[page]

    async def _segments_with(self, height: int) -> list[SegmentName]:
        return [name for name in await self._segments_on_page(height) if name.first <= height <= name.last]

    async def _check_segments(self, height: int) -> tuple[int, str]:
        """Like ``check_block``, without replacing a segment. If segments overlap, one intact segment is enough."""
        earlier_ends = [name.last for name in await self._segments_on_page(height) if name.last < height]
        folder = f"{self._genesis_hash}/{segment_folder(height)}"
        damage = f"{folder}: has no segment with block {height}; restore the segment from a copy of the bucket"
        for name in await self._segments_with(height):
            separate_ids = list[str]()
            damage = await self.attempt(partial(self._read_segment, name, separate_ids), subject=name.relative_path)
            damage = damage or await self._check_blobs(separate_ids)
            if not damage:
                self._intact.add(name)
                return name.first, ""
        return max(earlier_ends, default=first_on_page(height) - 1) + 1, damage

    async def _read_segment(self, name: SegmentName, separate_ids: list[str]) -> None:
        """Verify a segment, and add the blobs of its blocks that it does not contain to ``separate_ids``."""

        def verify(blocks: Sequence[PackedBlock]) -> None:
            for block in blocks:
                if block.height <= self._ledger.height:
                    row, blobs = Row(block.block_id, block.certificate_id), block.blobs
                    ids = self._verify_block(block.height, row, (blobs[row.block], blobs[row.certificate]))
                    separate_ids.extend(blob_id for blob_id in ids if blob_id not in blobs)

        if name not in self._intact:
            blocks = await self._source.segments.read(name)
            self.bytes_read += sum(packed_size(block.blobs.values()) for block in blocks)
            await asyncio.to_thread(verify, blocks)

    def _verify_block(self, height: int, row: Row, encoded: tuple[bytes, bytes]) -> list[str]:
        """Verify the header and the certificate of a block, and return the content ids of all its blobs."""
        block = decode(WorldBlock, encoded[0])
        if block.height != height:
            raise damage_error(page_name(self._genesis_hash, height), f"it has a wrong block at height {height}")
        if height < self._ledger.first_height or Row(*self._ledger.ids_at(height)) != row:
            check_committed(block, decode(CommitCertificate, encoded[1]), self._ledger.directory_at(height))
        return block_blob_ids(block, block_id=row.block, certificate_id=row.certificate)

    async def _upload_segments(self, height: int) -> None:
        """Replace the segments with this block as far as this node has their blocks, or fill the gap."""
        for name in await self._segments_with(height):
            first, last = max(name.first, self._ledger.first_height), min(name.last, self._ledger.height)
            while first <= last:
                first = (await self.writer.write(first, last)).last + 1
        await self.writer.fill_page(height, through=self._index.height)

    async def _check_listed_block(self, height: int) -> str:
        """Check a block that an index page lists, and that has an object for each blob."""
        blob_ids, key = list[str](), f"block {height}"

        async def read() -> None:
            rows = await self._pages.rows(height)
            if not rows:
                page = page_name(self._genesis_hash, height)
                raise NotFound(f"does not list block {height}", field=page, remedy=DAMAGED_OBJECT_REMEDY)
            encoded = await self._read_blob(rows[0].block), await self._read_blob(rows[0].certificate)
            blob_ids.extend(await asyncio.to_thread(self._verify_block, height, rows[0], encoded))

        async def repair() -> None:
            if height >= self._ledger.first_height:
                await self._check_blobs(self._ledger.ids_at(height))  # the next read reports a failure
            await self._index.repair_page(height, suspect=height)

        if key in self._intact:
            return ""
        damage = await self._ensure(read, repair, subject=key) or await self._check_blobs(blob_ids)
        if not damage:
            self._intact.add(key)
        return damage
