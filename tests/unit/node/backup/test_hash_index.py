"""The hash index finds the block of any pruned blob with few requests, and rebuilds its own tables."""

import pytest

from agentworld_client.bucket.layout import PAGE_ROWS, Row, encode_page, verified_page_name
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_core.errors import TooLarge
from agentworld_core.hashing import content_id
from agentworld_node.backup.hash_index import MAX_TABLE_BYTES, HashIndex, Table, tables_for

pytestmark = pytest.mark.quick


GENESIS = UNKNOWN = "ab" * 32


class DictStore(ObjectStore):
    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.writes = 0

    async def get(self, name: str, *, limit: int = 0) -> bytes | None:
        if len(self.objects.get(name, b"")) > limit:
            raise TooLarge("is too large")
        return self.objects.get(name)

    async def put(self, name: str, data: bytes) -> None:
        self.objects[name] = data
        self.writes += 1


def blob_on(page: int) -> str:
    return content_id(str(page).encode())


async def read_page(page: int) -> dict[str, int]:
    return {blob_on(page): page * PAGE_ROWS + 1}


async def index_pages(store: DictStore, pages: range) -> HashIndex:
    index = HashIndex(store, GENESIS)
    for page in pages:
        await index.merge(page, read_page)
        await index.add_page(page, await read_page(page))
    return index


@pytest.mark.parametrize("pages", [1, 2, 16, 17, 256, 257, 4096, 123_456])
def test_few_tables_cover_each_page_once(pages):
    tables = list(tables_for(UNKNOWN, pages))
    assert [table.first_page + table.pages for table in tables] + [0] == [pages] + [item.first_page for item in tables]
    assert len(tables) <= 16 * len(f"{pages:x}")


@pytest.mark.slow
@pytest.mark.parametrize("old_pages", [0, 21])
async def test_every_blob_is_found_and_a_second_node_writes_nothing(old_pages):
    store, pages = DictStore(), range(old_pages, 275)
    for page in range(old_pages):
        rows = [Row(UNKNOWN, UNKNOWN)] * PAGE_ROWS
        store.objects[verified_page_name(GENESIS, page * PAGE_ROWS + 1)] = encode_page(rows)
    await index_pages(store, pages)
    assert store.writes < 3 * pages.stop
    store.writes = 0
    index = await index_pages(store, pages)
    assert store.writes == 0
    assert [await index.find(blob_on(page), pages.stop) for page in pages] == [page * PAGE_ROWS + 1 for page in pages]
    assert await index.find(UNKNOWN, pages.stop) is None


@pytest.mark.parametrize("size", [0, 4, 20, MAX_TABLE_BYTES + 1])
async def test_a_damaged_table_is_reported_and_rebuilt(size):
    store, table = DictStore(), Table(0, blob_on(3)[0])
    index = await index_pages(store, range(18))
    before = dict(store.objects)
    store.objects[table.path(GENESIS)] = bytes(size)
    del store.objects[Table(3).path(GENESIS)]
    assert await index.find(blob_on(3), 18) == table
    await index.ensure(table, 18, read_page=read_page)
    assert store.objects == before
