"""Find and download the block segments of a world.

The listing of a page's folder is the index of its segments. Segments overlap if several nodes have written at once, and
any of them will do. If a second copy of the world has written at the same time, they contradict each other. The reader
then follows the hash chain backwards from the head, and ignores the segments that are not on it.

The *head* is the last confirmed block. It is in the newest confirmation, or in the marker if release 0.4.0 wrote last.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from weakref import WeakValueDictionary

from agentworld_client.bucket.block_segment import (
    MAX_SEGMENT_BYTES,
    DamagedObject,
    PackedBlock,
    compressed_limit,
    decode_segment,
    packed_size,
)
from agentworld_client.bucket.layout import (
    PAGE_ROWS,
    Head,
    SegmentName,
    confirmation_name,
    first_on_page,
    head_name,
    last_on_page,
    parse_confirmation_names,
    parse_head,
    parse_segment_names,
    segment_folder,
)
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.errors import InvalidField, NotFound, TooLarge

log = logging.getLogger(__name__)

UNREADABLE = (DamagedObject, TooLarge, NotFound)
"""The errors of a single segment, as opposed to those of the store."""
MAX_SEGMENTS_PER_PAGE = 8192
MAX_CACHED_BYTES = 32 * 1024 * 1024
MAX_CACHED_BLOCKS = 1024
READ_AHEAD_PAGES = 8
READ_AHEAD_SEGMENTS = 32
READ_AHEAD_BYTES = 8 * 1024 * 1024
_FOLDER_LEVELS = 3
_MAX_HEAD_BYTES = 1024


class SegmentReader:
    """Reads blocks from the segments of the world with this genesis hash, and caches the last ones."""

    def __init__(self, store: ObjectStore, genesis_hash: str):
        self._store = store
        self._genesis_hash = genesis_hash
        # The sizes of a page's segments, by the page's first height.
        self._pages: BoundedDict[int, Mapping[SegmentName, int]] = BoundedDict(max_size=2 * READ_AHEAD_PAGES)
        self._confirmations: BoundedDict[int, list[int]] = BoundedDict(max_size=2 * READ_AHEAD_PAGES)
        self._on_chain: BoundedDict[SegmentName, bool] = BoundedDict(max_size=MAX_SEGMENTS_PER_PAGE)
        # Decoded segments with their sizes, the least recently used first.
        self._decoded: dict[SegmentName, tuple[tuple[PackedBlock, ...], int]] = {}
        self._downloaded: dict[SegmentName, bytes] = {}
        self._locks = WeakValueDictionary[SegmentName, asyncio.Lock]()
        self._page_locks = WeakValueDictionary[int, asyncio.Lock]()

    async def end(self) -> tuple[Head | None, list[SegmentName]]:
        """Return the head and the segments of the last page. If they end before the head, segments are lost."""
        names = await self.last_names()
        last = names[0].last if names else 0
        head = _latest(await self.head_on_page(last), await self.confirmation(last_on_page(last) + 1))
        if head is not None and head.height > last:
            names = await self.last_names()  # a node may have written since the first listing
        return head, names

    async def head_on_page(self, height: int) -> Head | None:
        """Return the newest confirmation in the last listing of a page, or the marker if that is newer."""
        page, head = first_on_page(height), None
        for first in [*self._confirmations.get(page, []), page] if height else ():
            if head := await self.confirmation(first):
                break
        return _latest(head, await self.marker())

    async def marker(self) -> Head | None:
        """Return the block in the marker, or None if the marker is missing or damaged."""
        return await self._read_head(head_name(self._genesis_hash), range(1, 10**12))

    async def confirmation(self, first: int) -> Head | None:
        """Return the last block that was confirmed together with block ``first``, if a confirmation starts there."""
        heights = range(first, last_on_page(first) + 1)
        return await self._read_head(confirmation_name(self._genesis_hash, first), heights)

    async def _read_head(self, name: str, heights: range) -> Head | None:
        def parse(data: bytes) -> Head:
            head = parse_head(data, name)
            if head.height not in heights:
                raise InvalidField("has a height that does not match its name", field=name)
            return head

        try:
            return await self._store.get_intact(name, parse, limit=_MAX_HEAD_BYTES)
        except (InvalidField, TooLarge) as error:
            log.warning("ignoring a confirmation in the backup: %s", error)
            return None

    async def names(self, height: int) -> list[SegmentName]:
        """List the segments of the page that contains ``height``. The one that reaches furthest comes first."""
        folder = f"{self._genesis_hash}/{segment_folder(height)}"
        listing = await self._store.sizes(folder, limit=MAX_SEGMENTS_PER_PAGE)
        sizes = self._pages[first_on_page(height)] = parse_segment_names(listing)
        self._confirmations[first_on_page(height)] = parse_confirmation_names(listing)
        self._on_chain.clear()
        return list(sizes)

    async def last_names(self) -> list[SegmentName]:
        """List the segments of the last page that has any, with one request for each level of folders."""

        async def search(levels: Sequence[str]) -> list[SegmentName]:
            if len(levels) == _FOLDER_LEVELS:
                return await self.names(int("".join(levels)) * PAGE_ROWS + 1)
            for folder in reversed(await self._store.folders("/".join([self._genesis_hash, "segments", *levels]))):
                digits = folder.rpartition("/")[2]
                if re.fullmatch("[0-9]{3}", digits) and (names := await search([*levels, digits])):
                    return names
            return []

        return await search([])

    async def last_height(self) -> int:
        """Return the height at which the segments end, or 0 if there are none."""
        return await self.last_height_among(await self.last_names())

    async def last_height_among(self, names: Sequence[SegmentName]) -> int:
        """Return the height at which the chain ends in these segments of one page, or 0 if there are none."""
        for name in names:
            if await self._is_on_chain(name, names):
                return name.last
        return min((name.first - 1 for name in names), default=0)

    async def block(self, height: int) -> PackedBlock | None:
        """Return the block at a height, or None if no segment has it."""
        return next(iter(await self.blocks(height)), None)

    async def blocks(self, start: int, *, read_ahead: bool = False) -> Sequence[PackedBlock]:
        """Return the blocks from ``start`` to the end of a segment, or none if no segment has that height.

        Raises one of ``UNREADABLE`` if all segments with that height are unreadable.
        """
        page = first_on_page(start)
        # The blobs of a batch are requested concurrently. Without the lock, each would list the page.
        async with self._page_locks.setdefault(page, asyncio.Lock()):
            is_new = page not in self._pages
            known = await self.names(start) if is_new else list(self._pages[page])
        if is_new:
            return await self._blocks_among(known, start, read_ahead=read_ahead)
        try:
            if blocks := await self._blocks_among(known, start, read_ahead=read_ahead):
                return blocks
        except UNREADABLE as error:
            log.debug("listing the page again, because a node may have replaced a segment: %s", error)
        return await self._blocks_among(await self.names(start), start, read_ahead=read_ahead)

    def cached_blob(self, blob_id: str) -> bytes | None:
        """Return a blob if it is in one of the segments that were read last."""
        for blocks, _ in reversed(self._decoded.values()):
            for block in blocks:
                if blob_id in block.blobs:
                    return block.blobs[blob_id]
        return None

    async def read(self, name: SegmentName) -> tuple[PackedBlock, ...]:
        """Return the blocks of a segment. Raises one of ``UNREADABLE``."""
        lock = self._locks.setdefault(name, asyncio.Lock())
        async with lock:
            entry = self._decoded.pop(name, None)
            if entry is None:
                blocks = await self._decode(name)
                entry = blocks, sum(packed_size(block.blobs.values()) for block in blocks)
            self._decoded[name] = entry
            while (
                sum(size for _, size in self._decoded.values()) > MAX_CACHED_BYTES
                or sum(len(cached) for cached, _ in self._decoded.values()) > MAX_CACHED_BLOCKS
            ):
                del self._decoded[next(iter(self._decoded))]
            return entry[0]

    async def block_id_in(self, name: SegmentName, height: int) -> str | None:
        """Return the hash that a segment has for a height, or None if it has none or is unreadable."""
        return name.block_id if height == name.last else (await self._block_ids(name)).get(height)

    async def _block_ids(self, name: SegmentName) -> dict[int, str]:
        """Return the hashes of a segment's blocks and of their parent by height, as far as they are readable."""
        try:
            blocks = await self.read(name)
        except UNREADABLE as error:
            log.warning("%s", error)
            blocks = ()
        return {block.height - 1: block.parent_id for block in blocks} | {name.last: name.block_id}

    async def _decode(self, name: SegmentName) -> tuple[PackedBlock, ...]:
        if data := self._downloaded.pop(name, None):
            with contextlib.suppress(*UNREADABLE):  # the error recurs below, unless the segment has a replacement
                return await asyncio.to_thread(decode_segment, data, name)
        path, limit = name.path(self._genesis_hash), compressed_limit(MAX_SEGMENT_BYTES)
        blocks = await self._store.get_intact(path, partial(decode_segment, name=name), limit=limit)
        if blocks is None:
            raise NotFound("object not found in the bucket", field=path)
        return blocks

    async def _blocks_among(
        self, names: Sequence[SegmentName], start: int, *, read_ahead: bool
    ) -> Sequence[PackedBlock]:
        errors = list[Exception]()
        for name in names:
            if name.first <= start <= name.last and await self._is_on_chain(name, names):
                if read_ahead and name not in self._decoded and name not in self._downloaded:
                    await self._read_ahead(start)
                try:
                    return (await self.read(name))[start - name.first :]
                except UNREADABLE as error:
                    errors = errors or [error]
        if errors:
            raise errors[0]
        return ()

    async def _read_ahead(self, start: int) -> None:
        """Download the next segments concurrently. No request outlives the call, so a reader may stop at any time."""
        pages = [first_on_page(start) + index * PAGE_ROWS for index in range(READ_AHEAD_PAGES)]
        # A request that fails here is repeated, and its error raised, if the reader gets that far.
        await asyncio.gather(*(self.names(page) for page in pages if page not in self._pages), return_exceptions=True)
        wanted = dict[SegmentName, int]()
        while len(wanted) < READ_AHEAD_SEGMENTS and sum(wanted.values()) < READ_AHEAD_BYTES:
            sizes = self._pages.get(first_on_page(start), {})
            name = next((name for name in sizes if name.first <= start <= name.last), None)
            if name is None:
                break
            wanted[name], start = sizes[name], name.last + 1
        limit = compressed_limit(MAX_SEGMENT_BYTES)
        downloads = (
            self._store.get(name.path(self._genesis_hash), limit=min(size, limit)) for name, size in wanted.items()
        )
        results = await asyncio.gather(*downloads, return_exceptions=True)
        self._downloaded = {name: data for name, data in zip(wanted, results, strict=True) if isinstance(data, bytes)}

    async def _is_on_chain(self, name: SegmentName, names: Sequence[SegmentName]) -> bool:
        """Return whether a segment belongs to the world's chain, given all segments of its page."""
        if name in self._on_chain:
            return self._on_chain[name]
        verdicts = {name: True}
        for other in names:
            shared = min(name.last, other.last)
            overlaps = shared >= max(name.first, other.first)
            if overlaps and await self.block_id_in(name, shared) != await self.block_id_in(other, shared):
                verdicts = await self._choose_chain(names, last_on_page(name.first))
                break
        self._on_chain.set_all(verdicts.items())
        return verdicts[name]

    async def _choose_chain(self, names: Iterable[SegmentName], page_end: int) -> dict[SegmentName, bool]:
        """Decide which segments of a page lead to the head or the next page. After the head, the longest one wins."""
        chain, verdicts = dict[int, str](), dict[SegmentName, bool]()
        if head := await self.head_on_page(page_end):
            chain[head.height] = head.block_id
        for successor in await self.names(page_end + 1):
            if successor.first == page_end + 1 and (parent_id := await self.block_id_in(successor, page_end)):
                chain.setdefault(page_end, parent_id)
                break
        for name in names:
            ids = await self._block_ids(name)
            verdicts[name] = all(chain.get(height, block_id) == block_id for height, block_id in ids.items())
            if verdicts[name]:
                chain |= ids
        return verdicts


def _latest(*heads: Head | None) -> Head | None:
    return max(filter(None, heads), key=lambda head: head.height, default=None)
