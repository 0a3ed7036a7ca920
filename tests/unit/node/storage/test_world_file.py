"""The world database returns blobs unchanged, and frees their space when they are deleted."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from agentworld_core.hashing import content_id
from agentworld_node.storage.errors import BlobNotFound
from agentworld_node.storage.world_file import BlobRef, Pin, WorldFile


def test_each_blob_is_answered_in_order_also_when_it_comes_twice(tmp_path: Path) -> None:
    items = [b"one" * 100, b"", b"one" * 100, b"two"]
    with WorldFile(tmp_path / "world.sqlite") as world:
        for together in (True, False):
            assert world.put(items, together=together) == [content_id(item) for item in items]
        assert world.get_all(world.put(items)) == items


def test_the_last_blob_of_a_place_takes_the_content_with_it(tmp_path: Path) -> None:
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


def test_what_is_pinned_is_not_removed(tmp_path: Path) -> None:
    with WorldFile(tmp_path / "world.sqlite") as world:
        kept, gone = world.put([b"kept", b"gone"], together=True)
        world.pin(Pin(kept, "blob", 0, "", 0), [BlobRef(kept, "blob", 0)])
        assert world.delete([kept, gone]) == 1
        assert world.get(kept) == b"kept"
        world.unpin(kept)
        assert world.delete([kept]) == 1
