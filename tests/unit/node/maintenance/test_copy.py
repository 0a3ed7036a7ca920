"""``store copy`` takes a consistent copy of a data directory while its node is running."""

import asyncio
from pathlib import Path

import pytest

from agentworld_core.errors import InvalidField
from agentworld_node.alerts.queue import AlertQueue
from agentworld_node.ledger.data_dir import read_world
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.maintenance.check import check
from agentworld_node.maintenance.copy import copy_data_dir
from agentworld_node.storage.sqlite_file import SqliteFile
from agentworld_node.storage.world_file import WorldFile
from tests.unit.node.maintenance.data_dirs import fill, sign_for


async def test_the_copy_is_consistent_even_if_the_node_commits_meanwhile(tmp_path, chain, monkeypatch):
    data, target, copy_to = tmp_path / "data", tmp_path / "copies" / "first", SqliteFile.copy_to
    await fill(data, chain, upto=6)
    (data / "audit.jsonl").write_text("{}\n")
    AlertQueue.open(data / "alerts.sqlite").close()
    ledger = Ledger.open(data, chain.genesis)
    loop = asyncio.get_running_loop()

    def copy_late(file: SqliteFile, path: Path) -> None:
        """Commit two blocks and store a vote before the first byte of the world database is copied."""
        if isinstance(file, WorldFile):
            for bundle in chain.bundles[6:8]:
                asyncio.run_coroutine_threadsafe(ledger.apply(bundle), loop).result()
            sign_for(data, 9)
        copy_to(file, path)

    monkeypatch.setattr(SqliteFile, "copy_to", copy_late)
    size = await asyncio.to_thread(copy_data_dir, data, target)
    ledger.close()
    assert size == sum(path.stat().st_size for path in target.rglob("*") if path.is_file())
    assert {path.name for path in target.iterdir()} == {
        "world.sqlite",
        "votes.sqlite",
        "alerts.sqlite",
        "audit.jsonl",
        "log",
    }
    report = check(target)
    assert (report.is_intact, report.height) == (True, 6)
    await fill(target, chain)
    assert check(target).height == 13


def test_a_nonempty_target_is_refused(folder, tmp_path, text_snapshot):
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "file").touch()
    with pytest.raises(InvalidField) as caught:
        copy_data_dir(folder, tmp_path / "full")
    assert caught.value.field == "TARGET"
    assert str(caught.value) == text_snapshot


async def test_a_reader_keeps_its_view_when_the_node_starts_and_commits(tmp_path, chain):
    data, copy = tmp_path / "data", tmp_path / "copy.sqlite"
    await fill(data, chain, upto=3)
    with read_world(data) as world:
        world.begin_read()
        await fill(data, chain, retain=1)
        assert world.tip().height == 3
        world.copy_to(copy)
    with WorldFile.open_read_only(copy) as copied:
        copied.check_integrity()
        assert copied.tip().height == 3
