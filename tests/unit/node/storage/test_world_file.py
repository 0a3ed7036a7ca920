"""The world database returns blobs unchanged, and frees their space when they are deleted."""

import random
import sqlite3
import threading

import pytest

from agentworld_core.hashing import content_id
from agentworld_core.messages import Receipt
from agentworld_node.storage.errors import BlobNotFound
from agentworld_node.storage.world_file import BlobRef, BlockRow, Pin, WorldFile


def test_put_and_get_all_keep_the_order_of_blobs_including_duplicates(tmp_path):
    items = [b"one" * 100, b"", b"one" * 100, b"two"]
    with WorldFile(tmp_path / "world.sqlite") as world:
        for together in (True, False):
            assert world.put(items, together=together) == [content_id(item) for item in items]
        assert world.get_all(world.put(items)) == items


def test_shared_content_is_freed_when_its_last_blob_is_deleted(tmp_path):
    items = [random.randbytes(50_000) for _ in range(40)]
    with WorldFile(tmp_path / "world.sqlite") as world:
        before = world.used_bytes
        names = world.put(items, together=True)
        assert world.delete(names[1:]) == 39
        assert world.get(names[0]) == items[0]
        assert world.delete(names) == 1
        assert world.used_bytes < before + 50_000
        with pytest.raises(BlobNotFound):
            world.get(names[0])


def test_a_pinned_blob_is_not_deleted(tmp_path):
    with WorldFile(tmp_path / "world.sqlite") as world:
        kept, gone = world.put([b"kept", b"gone"], together=True)
        world.pin(Pin(kept, "blob", 0, "", 0), [BlobRef(kept, "blob", 0)])
        assert world.delete([kept, gone]) == 1
        assert world.get(kept) == b"kept"
        world.unpin(kept)
        assert world.delete([kept]) == 1


@pytest.mark.parametrize("count", [0, 1, 31, 32, 33, 100])
@pytest.mark.parametrize("distinct", [40, 10**9])
def test_an_action_is_located_at_its_first_receipt_or_its_success(tmp_path, count, distinct):
    rng, expected = random.Random(count), {}
    with WorldFile(tmp_path / "world.sqlite") as world:
        for height in (2, 3, 1):
            ids = [content_id(b"%d" % rng.randrange(distinct)) for _ in range(count)]
            receipts = [
                Receipt(name, height, index, rng.random() < 0.3, "", "", 0, 0) for index, name in enumerate(ids)
            ]
            world.put_block(BlockRow(height, *[content_id(b"")] * 3, 0, 0, count, 0), receipts)
            for item in receipts:
                here = height, item.position
                expected[item.action_id] = here if item.ok else min(here, expected.get(item.action_id, here))
            assert world.locate_actions(expected) == expected


def test_closing_waits_for_a_checkpoint_in_another_thread(tmp_path, monkeypatch):
    world, files_after_close = WorldFile(tmp_path / "world.sqlite"), []
    world.put([b"data"])
    connect = world._connect

    def close() -> None:
        world.close()
        files_after_close.extend(path.name for path in tmp_path.iterdir())

    def connect_and_close(**options: float) -> sqlite3.Connection:
        connection = connect(**options)
        closer.start()
        closer.join(0.2)
        return connection

    closer = threading.Thread(target=close)
    monkeypatch.setattr(world, "_connect", connect_and_close)
    world.checkpoint()
    closer.join()
    assert files_after_close == ["world.sqlite"]
