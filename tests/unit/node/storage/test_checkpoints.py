"""Checkpoints of the world database avoid SQLite's WAL-reset bug, and are as durable as commits."""

import contextlib
import sqlite3
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from agentworld_node.storage.world_file import WorldFile
from tests.unit.node.storage.faults import written_log


class Spy:
    """Records the checkpoints of all connections, with the settings that each one runs under."""

    def __init__(self) -> None:
        self.modes: list[str] = []
        self.settings: set[tuple[int, ...]] = set()
        self.on_checkpoint: Callable[[], object] = lambda: None


def settings_of(connection: sqlite3.Connection) -> tuple[int, ...]:
    names = ("fullfsync", "synchronous", "cell_size_check")
    return tuple(connection.execute(f"PRAGMA {name}").fetchone()[0] for name in names)


@pytest.fixture
def spy(monkeypatch: pytest.MonkeyPatch) -> Spy:
    spy, connect = Spy(), sqlite3.connect

    class Connection(sqlite3.Connection):
        def execute(self, statement: str, *values: object) -> sqlite3.Cursor:
            if "wal_checkpoint" in statement:
                spy.modes.append(statement.partition("(")[2].rstrip(")"))
                spy.settings.add(settings_of(self))
                spy.on_checkpoint()
            return super().execute(statement, *values)

    monkeypatch.setattr(sqlite3, "connect", lambda *given, **named: connect(*given, **named, factory=Connection))
    return spy


@pytest.fixture
def world(spy: Spy, tmp_path: Path):
    with WorldFile(tmp_path / "world.sqlite") as opened:
        opened.put([b"one"])
        yield opened


def test_all_connections_have_the_same_settings(world, spy):
    world.checkpoint()
    assert spy.settings == {settings_of(world._connection)} == {settings_of(world._reader)}


def test_no_checkpoint_runs_unless_a_page_was_written_since_the_last(world, spy):
    world.checkpoint()
    world.put([b"one"])  # already stored, so no page is written
    world.checkpoint()
    assert spy.modes == ["PASSIVE", "RESTART"]
    world.put([b"two"])
    world.checkpoint()
    assert spy.modes == ["PASSIVE", "RESTART"] * 2


def test_a_checkpoint_blocked_by_a_reader_is_retried_in_restart_mode(world, spy, tmp_path):
    with contextlib.closing(WorldFile.open_read_only(tmp_path / "world.sqlite")) as reader:
        reader.begin_read()
        world.checkpoint()
    salt, _ = written_log(tmp_path / "world.sqlite-wal")
    world.checkpoint()
    assert spy.modes == ["PASSIVE", "RESTART", "RESTART"]
    world.put([b"two"])
    assert written_log(tmp_path / "world.sqlite-wal")[0] != salt


def test_checkpoints_do_not_overlap(world, spy):
    has_started, may_continue = threading.Event(), threading.Event()
    spy.on_checkpoint = lambda: (has_started.set(), may_continue.wait(60))
    with ThreadPoolExecutor() as threads:
        first = threads.submit(world.checkpoint)
        assert has_started.wait(60)
        world.put([b"two"])
        second = threads.submit(world.checkpoint)
        wait([second], timeout=0.2)
        running = list(spy.modes)
        may_continue.set()
    assert (first.result(), second.result(), running) == (None, None, ["PASSIVE"])
