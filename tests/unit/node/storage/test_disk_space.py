"""The world database keeps its write-ahead log small, and returns free pages to the file system."""

import random
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from unittest.mock import Mock

import pytest

from agentworld_node.storage.filesystem import FileSystem, Volume
from agentworld_node.storage.space import MAX_RESERVE_BYTES, DiskSpace
from agentworld_node.storage.world_file import WorldFile
from tests.unit.node.storage.faults import written_log

PAGE = 4096


@pytest.fixture
def world(tmp_path: Path):
    with WorldFile(tmp_path / "world.sqlite") as opened:
        yield opened


def test_shrink_releases_the_requested_number_of_pages(world):
    stored = world.put(random.randbytes(10 * PAGE) for _ in range(20))
    world.delete(stored)
    before = world._pages()[0]
    world.shrink(pages=100)
    assert world._pages()[0] <= before - 100


def test_a_checkpoint_resets_the_write_ahead_log_despite_a_concurrent_writer(world, tmp_path):
    log = tmp_path / "world.sqlite-wal"
    before, _ = written_log(log)
    with ThreadPoolExecutor() as threads:
        with world.transaction():
            world.put([b"one"])
            settling = threads.submit(world.checkpoint)
            wait([settling], timeout=0.3)
        settling.result()
    world.put([b"two"])
    assert written_log(log)[0] != before


def test_deletions_count_toward_the_uncheckpointed_bytes(world, tmp_path):
    stored = world.put(random.randbytes(100) for _ in range(20_000))
    world.checkpoint()
    world.delete(random.sample(stored, 500))
    assert world.uncheckpointed_bytes >= written_log(tmp_path / "world.sqlite-wal")[1] / 2


def test_the_reserve_is_kept_free_of_the_pages_that_the_next_checkpoint_copies(world, monkeypatch):
    files = FileSystem()
    monkeypatch.setattr(files, "volume", lambda _path: Volume(size=100 * 2**30, free=MAX_RESERVE_BYTES + 50 * PAGE))
    space = DiskSpace(world, Mock(), files)
    world.checkpoint()
    assert not space.is_short()
    world.put(random.randbytes(10 * PAGE) for _ in range(10))
    assert space.is_short(), "the new pages are only in the write-ahead log, and the database has yet to grow"
    world.checkpoint()
    assert not space.is_short()
