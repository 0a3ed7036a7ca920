"""The bucket's index pages list its blocks, and no node overwrites the entries of another node."""

from types import SimpleNamespace
from typing import Any

import pytest
from obstore.store import MemoryStore

from agentworld_client.bucket import layout, page_reader
from agentworld_client.bucket import source as bucket_source
from agentworld_client.bucket.layout import ROW_BYTES, page_name, read_page
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.owners import Owners, read_owners
from agentworld_client.bucket.source import BucketSource, find_genesis
from agentworld_core.codec import DEFAULT_LIMIT
from agentworld_core.errors import InvalidField, NotFound, TooLarge
from agentworld_core.hashing import content_id
from agentworld_core.membership.revocation import RevocationSet
from agentworld_core.planning.node_config import SealedKeys
from agentworld_node.backup import index as bucket_index
from agentworld_node.backup.index import BucketIndex, DivergentHistory
from tests.unit.node.material import settings_of

pytestmark = pytest.mark.real_time  # the object store runs its own threads

GENESIS = "ab" * 32


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (layout, bucket_index, page_reader):
        monkeypatch.setattr(module, "PAGE_ROWS", 4)
    monkeypatch.setattr(bucket_index, "READ_BACK_DELAY_SECONDS", 0.01)


@pytest.fixture
def store() -> ObjectStore:
    return ObjectStore(MemoryStore())


def node(
    store: ObjectStore, height: int, *, first: int = 1, history: str = "", sealed: SealedKeys | None = None
) -> BucketIndex:
    """Return the index of a node that has blocks ``first`` to ``height``.

    Each ``history`` gives different block ids.
    """
    ledger: Any = SimpleNamespace(
        genesis_hash=GENESIS,
        first_height=first,
        height=height,
        chain=SimpleNamespace(carried=[]),
        revocations=RevocationSet(),
        ids_at=lambda at: (content_id(f"{history}{at}".encode()), content_id(f"votes {history}{at}".encode())),
    )
    return BucketIndex(ledger=ledger, store=store, settings=settings_of(sealed=sealed or SealedKeys()))


async def noted(store: ObjectStore) -> int:
    pages = [read_page(await store.get(name), name) for name in await store.sizes(f"{GENESIS}/blocks")]
    return sum(map(len, pages))


async def test_a_lagging_node_does_not_shorten_the_index(store):
    await node(store, 10).append_through(10)
    behind = node(store, 7)
    await behind.load()
    await behind.append_through(7)
    assert (behind.height, behind.tip, await noted(store)) == (7, 10, 10)


async def test_a_page_overwritten_by_a_concurrent_write_is_written_again(store):
    await node(store, 6).append_through(6)
    name, put = page_name(GENESIS, 6), store.put
    older = await store.get(name)
    assert older is not None

    async def put_and_lose(written: str, data: bytes) -> None:
        await put(written, data)
        if written == name:
            store.put = put  # type: ignore[method-assign]
            await put(name, older)  # a delayed write from a node that read the page earlier

    store.put = put_and_lose  # type: ignore[method-assign]
    await node(store, 7).append_through(7)
    assert await noted(store) == 7


@pytest.mark.parametrize(("first", "height"), [(10, 11), (8, 14), (9, 9), (2, 22)])
async def test_a_node_without_old_blocks_appends_new_ones(store, first, height):
    await node(store, 10).append_through(10)
    index = node(store, height, first=first)
    await index.load()
    assert index.can_append
    await index.append_through(height)
    assert (index.height, await noted(store)) == (height, max(10, height))
    with pytest.raises(DivergentHistory):
        await node(store, height, first=first, history="other").load()


@pytest.mark.parametrize("there", [0, 10])
async def test_blocks_are_not_appended_after_a_gap(store, there):
    await node(store, there).append_through(there)
    index = node(store, 14, first=11)
    await index.load()
    assert (index.can_append, index.height) == (False, there)


async def test_a_deleted_page_is_treated_as_a_gap(store):
    await node(store, 10).append_through(10)
    index = node(store, 14, first=10)
    await index.load()
    await store._store.delete_async(page_name(GENESIS, 10))
    await index.append_through(14)
    assert (index.can_append, index.height) == (False, 8)


@pytest.mark.parametrize("height", [3, 9, 14])
async def test_a_divergent_history_is_rejected(store, height, text_snapshot):
    await node(store, 10).append_through(10)
    with pytest.raises(DivergentHistory) as caught:
        await node(store, height, history="other").load()
    assert str(caught.value) == text_snapshot
    assert await noted(store) == 10


async def test_has_keys_is_true_after_the_key_backup_is_uploaded(store):
    index = node(store, 1, sealed=SealedKeys(name="1-ab", data="YWJj"))
    assert not index.has_keys
    await index.upload_documents()
    assert index.has_keys
    assert await store.get(f"{GENESIS}/keys/1-ab.age") == b"abc"


async def test_find_genesis_needs_a_hash_if_the_bucket_has_several_worlds(store, text_snapshot):
    with pytest.raises(NotFound) as caught:
        await find_genesis(store)
    assert str(caught.value) == text_snapshot
    await node(store, 1).append_through(1)
    assert await find_genesis(store) == GENESIS
    await store.put(f"{'cd' * 32}/blocks/000000000001", b"")
    with pytest.raises(InvalidField) as caught:
        await find_genesis(store)
    assert GENESIS in str(caught.value)
    assert "cd" * 32 in str(caught.value)
    assert str(caught.value) == text_snapshot
    assert await find_genesis(store, "cd" * 32) == "cd" * 32


async def test_an_empty_page_is_reported_by_name(store, text_snapshot):
    await store.put(page_name(GENESIS, 1), b"")
    with pytest.raises(InvalidField) as caught:
        await BucketSource(store, GENESIS).tip()
    assert "blocks/000000000001" in caught.value.field
    assert str(caught.value) == text_snapshot


async def test_oversized_objects_are_rejected(store, text_snapshot):
    source = BucketSource(store, GENESIS)
    large = "ef" * 32
    await store.put(f"ef/{large}", b"x" * (DEFAULT_LIMIT + 1))
    await store.put(page_name(GENESIS, 1), f"{large} {large}\n".encode())
    with pytest.raises(TooLarge) as caught:
        await source.tip()
    assert (f"ef/{large}" in caught.value.field, str(DEFAULT_LIMIT) in caught.value.message) == (True, True)
    assert str(caught.value) == text_snapshot
    await store.put(page_name(GENESIS, 1), b"x" * (5 * ROW_BYTES))
    with pytest.raises(TooLarge) as caught:
        await source.header(1)
    assert "blocks/000000000001" in caught.value.field
    await store.put(f"{GENESIS}/directories/000002", b"x" * (DEFAULT_LIMIT + 1))
    with pytest.raises(TooLarge) as caught:
        await source.directory(2)
    assert "directories/000002" in caught.value.field


async def test_the_total_size_of_key_backups_and_revocations_is_limited(store, monkeypatch, text_snapshot):
    monkeypatch.setattr(bucket_source, "MAX_DOCUMENTS_BYTES", 1000)
    source = BucketSource(store, GENESIS)
    for number in range(20):
        await store.put(f"{GENESIS}/keys/{100 + number:015d}-ab.age", b"%02d" % number + b"x" * 98)
        await store.put(f"{GENESIS}/revocations/{number:032d}", b"x" * 100)
    copies = await source.sealed_keys()
    assert [copy[:2] for copy in copies] == [b"%02d" % number for number in range(19, 9, -1)]
    for number in range(9):
        await store.put(f"{GENESIS}/keys/{number:015d}-ab.age", b"t%d" % number)
    assert [copy[:2] for copy in await source.sealed_keys(near_ms=4, limit=4)] == [b"19", b"t5", b"t4", b"t3"]
    with pytest.raises(TooLarge) as caught:
        await source.revocations()
    assert "1000" in caught.value.message
    assert str(caught.value) == text_snapshot


@pytest.mark.parametrize(
    "name",
    [
        *("000000000001.bak", "._000000000001", ".DS_Store", "2027", "added", "notes.age", "1-ab (1).age"),
        *("\u0663" * 12, "9" * 20, "old/000000000001", "old/000002", "old/1-ab.age", f"old/{'ab' * 16}"),
        "old/owner_a_ab_1_1_1",
    ],
)
async def test_copies_and_metadata_in_a_bucket_are_ignored(store, name):
    for folder in ("blocks", "keys", "directories", "revocations", "owners"):
        await store.put(f"{GENESIS}/{folder}/{name}", b"not ours")
    source = bucket_source.BucketSource(store, GENESIS)
    assert (await source.tip(), await source.sealed_keys()) == (None, [])
    assert await source.documents("directories") == await source.documents("revocations") == {}
    assert await read_owners(store, GENESIS) == Owners()


@pytest.mark.parametrize("name", ["README.txt", "layers/1"])
async def test_a_foreign_folder_that_is_named_by_a_hash_is_no_second_world(store, name):
    await node(store, 1).append_through(1)
    await store.put(f"{'cd' * 32}/{name}", b"not ours")
    assert await find_genesis(store) == GENESIS
