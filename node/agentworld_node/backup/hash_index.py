"""Find the height of a pruned block from the hash of one of its blobs.

Clients and peers ask for blobs by hash alone, but block segments are named by height. An index on the node's disk would
grow forever, and a new node would lack it. So a node writes a *table* to the bucket before it prunes a page.

A table of level 0 lists the blobs of one page. Each further level covers 16 times as many pages, and is split by one
more digit of the hash. All tables thus have about the same size, and a lookup reads at most 16 of each level. Tables
can be rebuilt from the blocks, and a restore does not need them.
"""

from __future__ import annotations

import asyncio
import logging
import struct
import zlib
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial

from agentworld_client.bucket.block_segment import DamagedObject, damage_error
from agentworld_client.bucket.object_store import ObjectStore, OverwriteRefused
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import TooLarge
from agentworld_node.backup.verified_pages import count_verified_pages, ensure_object, lost_write_error

log = logging.getLogger(__name__)

DIGITS = "0123456789abcdef"
FAN_OUT = len(DIGITS)
KEY_BYTES = 8
_ENTRY = struct.Struct(f">{KEY_BYTES}sQ")
CHECKSUM_BYTES = 4
# A table of small blocks has about 25 kB. The limit fits a page of blocks with 4,096 event segments each.
MAX_TABLE_BYTES = 20 * 1024 * 1024
CONCURRENT_TABLES = 4
MAX_CACHED_TABLE_BYTES = 64 * 1024
MAX_CACHED_TABLES = 128

ReadPage = Callable[[int], Awaitable[Mapping[str, int]]]
"""Reads the page with this number from the bucket, and returns the heights of its blobs by content id."""


@dataclass(frozen=True)
class Table:
    """Names the table for the hashes that start with ``prefix``, from a page on. Pages are numbered from 0."""

    first_page: int
    prefix: str = ""

    @property
    def pages(self) -> int:
        """The number of pages that the table covers."""
        return int(FAN_OUT ** len(self.prefix))

    def path(self, genesis_hash: str) -> str:
        """Return the name of the object."""
        return f"{genesis_hash}/hashes/{len(self.prefix)}/{self.first_page:010d}{self.prefix and '-'}{self.prefix}"

    def parts(self) -> list[Table]:
        """Return the tables of the level below from which this one is merged."""
        firsts = range(self.first_page, self.first_page + self.pages, self.pages // FAN_OUT)
        return [Table(first, self.prefix[:-1]) for first in firsts]


def tables_for(blob_id: str, pages: int) -> Iterator[Table]:
    """Yield the tables that may list a blob of the first ``pages`` pages, newest first.

    The last page is never part of a merged table, because it is merged only when the next page is added.
    """
    end, level = pages - 1, 0
    yield Table(end)
    while end:
        while end % FAN_OUT ** (level + 1) == 0:
            level += 1
        end -= FAN_OUT**level
        yield Table(end, blob_id[:level])


class HashIndex:
    """Reads and writes the tables of one world. Only ``find`` uses a cache."""

    def __init__(self, store: ObjectStore, genesis_hash: str):
        self._store = store
        self._genesis_hash = genesis_hash
        self._cache: BoundedDict[Table, bytes] = BoundedDict(max_size=MAX_CACHED_TABLES)
        self._old_pages = (0, 0)

    async def find(self, blob_id: str, pages: int) -> int | Table | None:
        """Return the height of a block in the first ``pages`` pages that has this blob, or None if there is none.

        If the answer depends on a table that is missing or corrupt, that table is returned instead.
        """
        tables = await self._without_old(list(tables_for(blob_id, pages)), pages)
        damaged = None
        for start in range(0, len(tables), CONCURRENT_TABLES):
            group = tables[start : start + CONCURRENT_TABLES]
            for table, entries in zip(group, await asyncio.gather(*map(self._read_cached, group)), strict=True):
                if entries is None:
                    damaged = table
                elif (height := _search(entries, _key_of(blob_id))) is not None:
                    return height
        return damaged

    async def has(self, table: Table) -> bool:
        """Return whether the bucket has this table intact."""
        return await self._read(table) is not None

    async def merge(self, pages: int, read_page: ReadPage) -> None:
        """Write the merged tables that end after ``pages`` pages. This continues the work of an interrupted call."""
        level = 1
        while pages and pages % FAN_OUT**level == 0:
            # The 16 tables that differ in their last digit are written together and in order, so the last proves all.
            for number in range(FAN_OUT - 1, FAN_OUT**level, FAN_OUT):
                for table in await self._without_old([Table(pages - FAN_OUT**level, f"{number:0{level}x}")], pages):
                    await self.ensure(table, pages, read_page=read_page)
            level += 1

    async def add_page(self, page: int, heights: Mapping[str, int]) -> bytes:
        """Write the table of a page, and return its entries. Call ``merge(page)`` before a new page is added."""
        return await self._write(Table(page), {_key_of(blob_id): height for blob_id, height in heights.items()})

    async def ensure(self, table: Table, pages: int, *, read_page: ReadPage) -> bytes:
        """Return the entries of a table within the first ``pages`` pages. Build it if it is missing or corrupt."""
        if (entries := await self._read(table)) is not None:
            return entries
        if not table.prefix:
            return await self.add_page(table.first_page, await read_page(table.first_page))
        heights_by_digit = {digit: dict[bytes, int]() for digit in DIGITS}
        for part in await self._without_old(table.parts(), pages):
            for key, height in _ENTRY.iter_unpack(await self.ensure(part, pages, read_page=read_page)):
                heights_by_digit[key.hex()[len(part.prefix)]][key] = height
        written = {
            digit: await self._write(Table(table.first_page, table.prefix[:-1] + digit), heights)
            for digit, heights in heights_by_digit.items()
        }
        return written[table.prefix[-1]]

    async def _without_old(self, tables: list[Table], pages: int) -> list[Table]:
        """Omit the tables of pages that were pruned with an object per blob, which need none."""
        counted_for, count = self._old_pages
        if counted_for != pages:
            count = await count_verified_pages(self._store, self._genesis_hash, at_most=pages)
            self._old_pages = pages, count
        return [table for table in tables if table.first_page + table.pages > count]

    async def _read_cached(self, table: Table) -> bytes | None:
        entries = self._cache[table] if table in self._cache else await self._read(table)
        if entries is not None and len(entries) <= MAX_CACHED_TABLE_BYTES:
            self._cache[table] = entries
        return entries

    async def _read(self, table: Table) -> bytes | None:
        """Return the entries of a table, or None if it is missing or corrupt."""
        name = table.path(self._genesis_hash)
        try:
            return await self._store.get_intact(name, partial(_parse, name), limit=MAX_TABLE_BYTES)
        except DamagedObject, TooLarge:
            log.warning("ignoring the corrupt object %s in the bucket", name)
            return None

    async def _write(self, table: Table, heights: Mapping[bytes, int]) -> bytes:
        name = table.path(self._genesis_hash)
        entries = b"".join(_ENTRY.pack(*item) for item in sorted(heights.items()))
        try:
            await ensure_object(self._store, name, entries + _checksum(name, entries))
        except OverwriteRefused:
            # An intact table will do. Its writer has read the same blocks from a segment with other certificates.
            is_intact = partial(self.has, table)
            await self._store.put_or_repair(name, entries + _checksum(name, entries), is_intact=is_intact)
            if not await is_intact():
                raise lost_write_error(name) from None
        return entries


def _parse(name: str, data: bytes) -> bytes:
    entries = data[:-CHECKSUM_BYTES]
    if len(entries) % _ENTRY.size or data[-CHECKSUM_BYTES:] != _checksum(name, entries):
        raise damage_error(name, "its checksum is wrong")
    return entries


def _key_of(blob_id: str) -> bytes:
    return bytes.fromhex(blob_id)[:KEY_BYTES]


def _checksum(name: str, entries: bytes) -> bytes:
    return zlib.crc32(name.encode() + entries).to_bytes(CHECKSUM_BYTES)


def _search(entries: bytes, key: bytes) -> int | None:
    offset = entries.find(key)
    while offset > 0 and offset % _ENTRY.size:
        offset = entries.find(key, offset + 1)
    return None if offset < 0 else int(_ENTRY.unpack_from(entries, offset)[1])
