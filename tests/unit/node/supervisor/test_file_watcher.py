"""The file watcher reports each completed save once, however the editor writes the file."""

from __future__ import annotations

from pathlib import Path

import pytest

from agentworld_node.supervisor.file_watcher import POLLS_UNTIL_DELETED, FileWatcher


def looks(saves: FileWatcher, count: int = 3) -> int:
    """Poll ``count`` times, and return the number of saves that were reported."""
    return sum(saves.poll() for _ in range(count))


def alone(_file: Path) -> list[Path]:
    return []


def test_each_save_counts_once_whichever_way_an_editor_writes_it(tmp_path: Path) -> None:
    path, other = tmp_path / "lake.py", tmp_path / "lake.py.swp"
    saves = FileWatcher(path, alone)
    assert looks(saves) == 0
    path.write_text("one")
    assert looks(saves) == 1, "a file that is there from the start, or comes later"
    path.write_text("two, in place")
    assert looks(saves) == 1
    other.write_text("three, by another file that takes its name")
    other.replace(path)
    assert looks(saves) == 1
    path.unlink()
    assert looks(saves) == 0
    path.write_text("four, after it was deleted")
    assert looks(saves) == 1
    saves.report_again()
    assert looks(saves) == 1, "when it could not be used"


def test_what_is_still_written_is_not_taken(tmp_path: Path) -> None:
    path = tmp_path / "lake.py"
    saves = FileWatcher(path, alone)
    for length in range(1, 5):
        path.write_text("#" * length)
        assert not saves.poll()
    path.write_text("")
    assert looks(saves) == 0
    path.write_text("whole")
    assert looks(saves) == 1


def test_what_a_file_needs_is_watched_too_and_may_come_later(tmp_path: Path) -> None:
    code, manifest = tmp_path / "lake.wasm", tmp_path / "lake.json"
    saves = FileWatcher(code, lambda _file: [manifest])
    manifest.write_text("{}")
    assert looks(saves) == 0
    code.write_text("code")
    assert looks(saves) == 1
    manifest.write_text('{"name": "lake"}')
    assert looks(saves) == 1
    manifest.unlink()
    assert looks(saves) == 1


@pytest.mark.slow
def test_a_file_that_does_not_come_back_is_told_once(tmp_path: Path) -> None:
    saves = FileWatcher(tmp_path / "lake.py", alone)
    told = []
    for _ in range(POLLS_UNTIL_DELETED + 5):
        saves.poll()
        told.append(saves.was_deleted)
    assert told.count(True) == 1
