"""Read the index pages, which list the blocks that a world has uploaded before protocol version 6."""

from __future__ import annotations

from collections.abc import Iterable

from agentworld_client.bucket.layout import (
    DAMAGED_OBJECT_REMEDY,
    PAGE_ROWS,
    ROW_BYTES,
    Row,
    first_on_page,
    head_name,
    page_name,
    read_page,
)
from agentworld_client.bucket.object_store import ObjectStore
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

    async def last_height(self, listing: Iterable[str]) -> int:
        """Return the height at which the pages in a listing of ``blocks/`` end, or 0 if there are none."""
        names = [name for name in listing if name != head_name(self._genesis_hash)]
        last_page = max((name for name in names if name.rpartition("/")[2].isdecimal()), default=None)
        if last_page is None:
            return 0
        self._page, first = (0, []), first_on_page(int(last_page.rpartition("/")[2]))
        rows = await self.rows(first)
        if not rows:
            raise InvalidField("is an empty block index", field=last_page, remedy=DAMAGED_OBJECT_REMEDY)
        return first + len(rows) - 1
