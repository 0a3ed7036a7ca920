"""Read the index pages, which list the blocks that a world has uploaded before protocol version 6."""

from __future__ import annotations

import re

from agentworld_client.bucket.layout import (
    DAMAGED_OBJECT_REMEDY,
    PAGE_ROWS,
    ROW_BYTES,
    Row,
    first_on_page,
    page_name,
    read_page,
)
from agentworld_client.bucket.object_store import OBJECTS_PER_LISTING, ObjectStore
from agentworld_core.errors import InvalidField


class PageReader:
    """Reads the index pages of one world. It reuses the last page only if that is full, because others can grow."""

    def __init__(self, store: ObjectStore, genesis_hash: str):
        self._store = store
        self._genesis_hash = genesis_hash
        self._page: tuple[int, list[Row]] = (0, [])

    async def rows(self, start: int) -> list[Row]:
        """Return the rows from height ``start`` to the end of its page."""
        first, name = first_on_page(start), page_name(self._genesis_hash, start)
        if self._page[0] != first or len(self._page[1]) < PAGE_ROWS:
            self._page = first, read_page(await self._store.get(name, limit=PAGE_ROWS * ROW_BYTES), name)
        return self._page[1][start - first :]

    async def _list_after(self, page: int) -> list[str]:
        """Return the names of the next pages from the page with this number on."""
        folder = f"{self._genesis_hash}/blocks"
        listing = await self._store.sizes_after(folder, f"{folder}/{page * PAGE_ROWS:012d}")
        names = (name for name in listing if re.fullmatch(f"{folder}/[0-9]{{12}}", name))
        return [name for name in names if name == page_name(self._genesis_hash, int(name[-12:]))]

    async def _last_page(self) -> str | None:
        """Return the name of the last page. A binary search avoids listing all pages of an old world."""
        names, low, high = await self._list_after(0), 0, None
        # Copies such as ``NAME.bak`` can fill a part of a listing, so only a much shorter one is surely the last.
        while len(names) > OBJECTS_PER_LISTING // 4 and high != low + 1 and low * PAGE_ROWS < 10**12:
            middle = 2 * low + len(names) - 1 if high is None else (low + high) // 2
            if later := await self._list_after(middle):
                names, low = later, middle
            else:
                high = middle
        return max(names, default=None)

    async def last_height(self) -> int:
        """Return the height at which the pages end, or 0 if there are none."""
        last_page = await self._last_page()
        if last_page is None:
            return 0
        self._page, first = (0, []), first_on_page(int(last_page.rpartition("/")[2]))
        rows = await self.rows(first)
        if not rows:
            raise InvalidField("is an empty block index", field=last_page, remedy=DAMAGED_OBJECT_REMEDY)
        return first + len(rows) - 1
