"""Work at startup that grows with the history resumes after a kill, instead of starting from zero."""

import asyncio
import contextlib
import itertools
import json
import os
import shutil
import sqlite3
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from agentworld_node.ledger import copy_job, migration, recovery
from agentworld_node.ledger.data_dir import DataDir, read_world
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage import format_v1
from agentworld_node.storage.world_file import WORLD_DB, WorldFile
from tests.unit.node.ledger.test_migration import KillAfterWrites, Killed, contents
from tests.unit.node.maintenance.data_dirs import change, fill, long_chain
from tests.unit.node.storage.damage import flip_page
from tests.unit.node.storage.format_v1_dirs import unpack

BATCH_ROWS = 8


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copy_job, "BATCH_ROWS", BATCH_ROWS)


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the rows and records that are read from damaged files and from files of format 1."""
    counts = Counter[str]()

    def counted(name: str, read: Callable[..., Iterator[object]]) -> Callable[..., Iterator[object]]:
        def wrapped(*arguments: object) -> Iterator[object]:
            for item in read(*arguments):
                counts[name] += 1
                yield item

        return wrapped

    monkeypatch.setattr(format_v1, "rows", counted("rows", format_v1.rows))
    monkeypatch.setattr(format_v1, "_records", counted("records", format_v1._records))
    return counts


@pytest.fixture(scope="module")
def intact(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("intact")
    asyncio.run(fill(folder, long_chain(28)))
    return folder


def damaged_copy(intact: Path, folder: Path, table: str) -> Path:
    shutil.copytree(intact, folder)
    change(folder, "UPDATE facts SET value = 'damaged' WHERE name = 'in_use'")
    with contextlib.closing(sqlite3.connect(folder / WORLD_DB)) as connection:
        (page,) = connection.execute("SELECT rootpage FROM sqlite_master WHERE name = ?", (table,)).fetchone()
    flip_page(folder / WORLD_DB, page=page)
    return folder


def open_until_killed(folder: Path, *, writes: int) -> bool:
    """Open a data directory, and return whether the process was killed before it had finished."""
    with pytest.MonkeyPatch.context() as patched:
        KillAfterWrites(patched, writes)
        try:
            DataDir.open(folder).close()
        except Killed:
            return True
    return False


def contents_of(folder: Path) -> dict[str, object]:
    with read_world(folder) as world:
        return contents(world)


@pytest.mark.parametrize("table", ["kinds", "receipts"])
def test_a_rebuild_finishes_although_every_start_is_killed(intact, tmp_path, table):
    folder = damaged_copy(intact, tmp_path / "data", table)
    assert any(not open_until_killed(folder, writes=12) for _ in range(40))
    assert contents_of(folder) == contents_of(intact)
    assert sorted(path.name for path in folder.glob(f"{WORLD_DB}*")) == [WORLD_DB, f"{WORLD_DB}.damaged-1"]


@pytest.mark.parametrize("stride", [5, pytest.param(1, marks=pytest.mark.long)])
def test_a_rebuild_gives_the_same_result_wherever_it_is_killed(intact, tmp_path, stride):
    expected = contents_of(intact)
    for writes in itertools.count(0, stride):
        folder = damaged_copy(intact, tmp_path / str(writes), "receipts")
        if not open_until_killed(folder, writes=writes):
            break
        DataDir.open(folder).close()
        assert contents_of(folder) == expected
    assert writes > 20


def test_a_backup_that_replaces_the_damaged_file_ends_the_rebuild(intact, tmp_path):
    folder = damaged_copy(intact, tmp_path / "data", "kinds")
    assert open_until_killed(folder, writes=12)
    shutil.copy2(intact / WORLD_DB, folder)
    DataDir.open(folder).close()
    assert [path.name for path in folder.glob(f"{WORLD_DB}*")] == [WORLD_DB]
    assert contents_of(folder) == contents_of(intact)


@pytest.mark.quick
def test_a_rebuild_starts_again_if_its_own_file_is_damaged(intact, tmp_path):
    folder = damaged_copy(intact, tmp_path / "data", "kinds")
    assert open_until_killed(folder, writes=12)
    flip_page(folder / f"{WORLD_DB}.new", page=1)
    DataDir.open(folder).close()
    assert contents_of(folder) == contents_of(intact)


def test_a_linked_file_is_rebuilt_on_its_own_disk(intact, tmp_path):
    folder, target = damaged_copy(intact, tmp_path / "data", "kinds"), tmp_path / "large" / WORLD_DB
    target.parent.mkdir()
    (folder / WORLD_DB).rename(target)
    (folder / WORLD_DB).symlink_to(target)
    DataDir.open(folder).close()
    assert (folder / WORLD_DB).resolve() == target.resolve()
    assert contents_of(folder) == contents_of(intact)


def test_an_integrity_check_does_not_repeat_finished_steps(intact, tmp_path, monkeypatch):
    folder = shutil.copytree(intact, tmp_path / "data")
    change(folder, "UPDATE facts SET value = 'another place' WHERE name = 'in_use'")
    full_scans = []
    monkeypatch.setattr(WorldFile, "_run_integrity_check", lambda world: full_scans.append(world.data_dir))

    def kill(_world: WorldFile) -> None:
        raise Killed

    with contextlib.closing(sqlite3.connect(folder / WORLD_DB)) as other, pytest.MonkeyPatch.context() as patched:
        # The last connection that closes writes to the file, which a killed process does not do.
        other.execute("SELECT * FROM facts").fetchall()
        patched.setattr(WorldFile, "spans", kill)
        with pytest.raises(Killed):
            DataDir.open(folder)
        patched.undo()
        DataDir.open(folder).close()
    assert full_scans == [folder]
    assert [path.name for path in folder.glob(f"{WORLD_DB}*")] == [WORLD_DB]


def test_a_resumed_migration_does_not_reread_copied_data(tmp_path, reads):
    folder = unpack(tmp_path)["whole"]
    expected = contents_of(folder)
    votes = sum(1 for _ in format_v1.log_records(folder, format_v1.VOTES))
    first_run = reads.copy()

    def kill(*_arguments: object, **_options: object) -> None:
        raise Killed

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(migration, "select_usable_range", kill)
        with pytest.raises(Killed):
            DataDir.open(folder)
    reads.clear()
    DataDir.open(folder).close()
    assert reads["records"] == votes
    assert reads["rows"] < first_run["rows"] / 2
    assert contents_of(folder) == expected


def test_a_migration_starts_again_when_a_backup_has_replaced_the_old_files(tmp_path):
    backup = unpack(tmp_path)["whole"]
    folder = shutil.copytree(backup, tmp_path / "data")
    DataDir.open(folder).close()
    change(folder, "DELETE FROM receipts WHERE true")  # SQLite 3.34 counts no rows without a condition
    shutil.copytree(backup, folder, dirs_exist_ok=True)
    DataDir.open(folder).close()
    assert contents_of(folder) == contents_of(backup)


def test_a_replay_resumes_at_the_last_snapshot_that_it_has_passed(intact, tmp_path, monkeypatch):
    folder, genesis = shutil.copytree(intact, tmp_path / "data"), long_chain(2).genesis
    change(folder, "DELETE FROM snapshots")
    execute, heights = recovery.execute, []

    def execute_until_killed(chain, *arguments):
        heights.append(chain.next_height)
        if len(heights) == 20:
            raise Killed
        return execute(chain, *arguments)

    monkeypatch.setattr(recovery, "execute", execute_until_killed)
    with pytest.raises(Killed):
        Ledger.open(folder, genesis)
    Ledger.open(folder, genesis).close()
    assert heights == [*range(1, 21), *range(19, 29)]


# Directories of format 1 that an administrator has rearranged


@pytest.fixture
def legacy(tmp_path: Path) -> Path:
    return unpack(tmp_path / "legacy")["whole"]


@pytest.mark.parametrize("name", ["blobs", "votes", "blobs/packs"])
def test_a_linked_directory_is_migrated(legacy, tmp_path, name):
    expected, target = contents_of(legacy), tmp_path / "large"
    (legacy / name).rename(target)
    (legacy / name).symlink_to(target)
    (target / "holiday.jpg").touch()
    DataDir.open(legacy).close()
    assert contents_of(legacy) == expected
    assert [path.name for path in target.iterdir()] == ["holiday.jpg"]


def test_a_link_to_a_missing_disk_stops_the_migration_before_it_deletes_anything(legacy, tmp_path):
    shutil.rmtree(legacy / "blobs")
    (legacy / "blobs").symlink_to(tmp_path / "not-mounted")
    segments = format_v1.segments(legacy, format_v1.LOG)
    with pytest.raises(Exception, match=r"blobs.*not-mounted.*mount"):
        DataDir.open(legacy)
    assert format_v1.segments(legacy, format_v1.LOG) == segments


@pytest.mark.parametrize(("call", "name"), [("rmdir", "blobs"), ("unlink", ".pack"), ("unlink", "index.sqlite")])
def test_old_files_that_cannot_be_deleted_cause_only_a_warning(legacy, monkeypatch, caplog, call, name):
    expected, delete = contents_of(legacy), getattr(os, call)

    def refuse(path: Path, **options: object) -> None:
        if str(path).endswith(name):
            raise OSError(16, "Device or resource busy", str(path))
        delete(path, **options)

    monkeypatch.setattr(os, call, refuse)
    DataDir.open(legacy).close()
    assert contents_of(legacy) == expected
    assert ("blobs, which is a mount point" if call == "rmdir" else f"{name}: Device or resource busy") in caplog.text


def test_files_of_the_user_are_kept_and_their_directory_is_reported_once(legacy, caplog):
    (legacy / "blobs" / "lost+found").mkdir()  # as on a mounted disk
    own = [legacy / name for name in ("index.sqlite.bak", "log/node.log", "votes/README", "blobs/README")]
    for path in own:
        path.touch()
    for _ in range(2):
        DataDir.open(legacy).close()
    assert [path for path in own if not path.exists()] == []
    assert (legacy / "blobs" / "lost+found").is_dir()
    reports = [record for record in caplog.records if "cannot delete" in record.message and "blobs" in record.message]
    assert [record.levelname for record in reports] == ["WARNING"]


def test_the_migration_notice_warns_when_blobs_move_to_another_disk(legacy, monkeypatch, text_snapshot):
    blobs = str(legacy.resolve() / "blobs")
    assert blobs not in format_v1.migration_notice(legacy)
    assert format_v1.migration_notice(legacy) == text_snapshot
    stat = Path.stat

    def stat_with_mounted_blobs(path: Path, **options: object) -> os.stat_result:
        mode, inode, device, *rest = stat(path, **options)
        return os.stat_result((mode, inode, device + 1 if "blobs" in path.parts else device, *rest))

    monkeypatch.setattr(Path, "stat", stat_with_mounted_blobs)
    assert blobs in format_v1.migration_notice(legacy)


def test_up_announces_a_migration_before_it_begins(legacy):
    world = legacy.parent / "world"
    command = [sys.executable, "-m", "agentworld_node", "up", "--data", str(world), "--port", "0", "--dry-run"]
    done = subprocess.run([*command, "--output", "json"], capture_output=True, text=True, timeout=120, check=True)
    notices = [notice for notice in json.loads(done.stdout)["notices"] if "format 2" in notice]
    assert [notice.split()[0] for notice in notices] == [str(data) for data in sorted(world.glob("nodes/*/data"))] != []


def test_a_linked_sqlite_file_is_read_with_its_write_ahead_log(tmp_path):
    """SQLite keeps the log beside the target of a link. After a crash, the newest rows are only there."""
    link, target = tmp_path / format_v1.PINS, tmp_path / "other-disk" / format_v1.PINS
    target.parent.mkdir()
    running = tmp_path / "running.sqlite"
    with contextlib.closing(sqlite3.connect(running, isolation_level=None)) as connection:
        connection.executescript(
            "CREATE TABLE pins (hash); PRAGMA journal_mode=WAL; INSERT INTO pins VALUES ('newest');"
        )
        for suffix in ("", "-wal"):
            shutil.copy(f"{running}{suffix}", f"{target}{suffix}")
    link.symlink_to(target)
    assert list(format_v1.rows(link, "SELECT hash FROM pins")) == [("newest",)]
