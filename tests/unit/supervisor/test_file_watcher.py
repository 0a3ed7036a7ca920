"""The file watcher reports each completed save once, however the editor writes the file."""

import shutil
from pathlib import Path

import pytest

from agentworld_supervisor.file_watcher import POLLS_UNTIL_DELETED, FileWatcher

pytestmark = pytest.mark.quick


def count_saves(saves: FileWatcher, count: int = 3) -> int:
    """Poll ``count`` times, and return the number of saves that were reported."""
    return sum(saves.poll() for _ in range(count))


def no_dependencies(_file: Path) -> list[Path]:
    return []


def test_each_save_is_reported_once_however_the_editor_writes_it(tmp_path):
    path, other = tmp_path / "lake.py", tmp_path / "lake.py.swp"
    saves = FileWatcher(path, no_dependencies)
    assert count_saves(saves) == 0
    path.write_text("one")
    assert count_saves(saves) == 1, "a file that is there from the start, or comes later"
    path.write_text("two, in place")
    assert count_saves(saves) == 1
    other.write_text("three, by another file that takes its name")
    other.replace(path)
    assert count_saves(saves) == 1
    path.unlink()
    assert count_saves(saves) == 0
    path.write_text("four, after it was deleted")
    assert count_saves(saves) == 1
    saves.report_again()
    assert count_saves(saves) == 1, "when it could not be used"


def test_a_link_is_followed_into_a_directory_that_is_created_again(tmp_path):
    link, target = tmp_path / "lake.py", tmp_path / "rules" / "lake.py"
    link.symlink_to(target)
    saves = FileWatcher(link, no_dependencies)
    for _ in range(2):
        target.parent.mkdir()
        for text in ("one", "the next"):
            target.write_text(text)
            assert count_saves(saves) == 1
        shutil.rmtree(target.parent)
        assert count_saves(saves) == 0


def test_a_file_that_is_still_being_written_is_not_reported(tmp_path):
    path = tmp_path / "lake.py"
    saves = FileWatcher(path, no_dependencies)
    for length in range(1, 5):
        path.write_text("#" * length)
        assert not saves.poll()
    path.write_text("")
    assert count_saves(saves) == 0
    path.write_text("whole")
    assert count_saves(saves) == 1


def test_dependencies_are_watched_and_may_be_created_later(tmp_path):
    code, manifest = tmp_path / "lake.wasm", tmp_path / "lake.json"
    saves = FileWatcher(code, lambda _file: [manifest])
    manifest.write_text("{}")
    assert count_saves(saves) == 0
    code.write_text("code")
    assert count_saves(saves) == 1
    manifest.write_text('{"name": "lake"}')
    assert count_saves(saves) == 1
    manifest.unlink()
    assert count_saves(saves) == 1


@pytest.mark.slow
def test_a_deleted_file_is_reported_once(tmp_path):
    saves = FileWatcher(tmp_path / "lake.py", no_dependencies)
    told = []
    for _ in range(POLLS_UNTIL_DELETED + 5):
        saves.poll()
        told.append(saves.was_deleted)
    assert told.count(True) == 1
