"""Format 1 data directories are read as their releases read them, and disk damage loses only the affected records."""

import contextlib
import errno
import os
import shutil
import sqlite3
from pathlib import Path

import pytest

from agentworld_node.storage import format_v1
from agentworld_node.storage.filesystem import LOCAL_FILES
from agentworld_node.storage.world_file import WORLD_DB
from tests.unit.node.maintenance.data_dirs import files_below
from tests.unit.node.storage.format_v1_dirs import unpack


@pytest.fixture(scope="module")
def kept(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    return unpack(tmp_path_factory.mktemp("kept"))


@pytest.fixture
def folder(tmp_path: Path, kept: dict[str, Path]) -> Path:
    """Return a data directory with several packs and log segments, a blob in a file of its own, and deleted blobs."""
    return shutil.copytree(kept["whole"], tmp_path / "data")


def blobs(folder: Path) -> list[format_v1.Blob]:
    return [blob for place in format_v1.blob_locations(folder) for blob in format_v1.blobs_in(place)]


def records(folder: Path) -> list[format_v1.Record]:
    return list(format_v1.log_records(folder, format_v1.LOG))


def flip(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


def test_all_records_are_read_in_order(folder):
    found = records(folder)
    assert len(format_v1.segments(folder, format_v1.LOG)) > 2
    assert [record.sequence for record in found] == list(range(1, len(found) + 1))
    assert {record.kind for record in found} == {
        format_v1.COMMIT,
        format_v1.SNAPSHOT,
        format_v1.VOTE_LOG,
        format_v1.REVOCATION,
        format_v1.EVIDENCE,
    }
    assert {blob.data is None for blob in blobs(folder)} == {True, False}
    assert bytes(range(256)) * 16 in [blob.data for blob in blobs(folder)]


@pytest.mark.parametrize("window", [512, 4096, 10_000])
def test_the_read_window_size_does_not_change_the_result(folder, window, monkeypatch):
    flip(format_v1.segments(folder, format_v1.LOG)[0], 3000)
    flip(format_v1.blob_locations(folder)[0], 70)
    expected = records(folder), blobs(folder)
    monkeypatch.setattr(format_v1, "_WINDOW_BYTES", window)
    assert (records(folder), blobs(folder)) == expected


@pytest.mark.parametrize("offset", [0, 9, 20, 59, 61, 70, 100, 200, 3000])
def test_a_flipped_bit_loses_only_the_record_that_contains_it(folder, offset):
    log, pack = format_v1.segments(folder, format_v1.LOG)[1], format_v1.blob_locations(folder)[0]
    logged, stored = records(folder), blobs(folder)
    flip(log, offset)
    flip(pack, offset)
    for before, after in ((logged, records(folder)), (stored, blobs(folder))):
        lost = [item for item in before if item not in after]
        assert len(lost) == len(before) - len(after) <= 1
        # A damaged file header loses nothing, because the records repeat its information.
        assert len(lost) == 1 or offset < 60


def test_a_torn_last_record_is_skipped(folder):
    last = format_v1.segments(folder, format_v1.LOG)[-1]
    before = records(folder)
    os.truncate(last, last.stat().st_size - 1)
    assert records(folder) == before[:-1]
    os.truncate(last, 30)  # truncate inside the segment's header
    assert records(folder) == [record for record in before if record.sequence < int(last.stem)]


def test_an_unreadable_sector_loses_only_some_records(folder, monkeypatch):
    before, read = records(folder), os.pread

    def refuse(descriptor: int, length: int, offset: int) -> bytes:
        if offset < 6000 and offset + length > 5000:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read(descriptor, length, offset)

    monkeypatch.setattr(os, "pread", refuse)
    after = records(folder)
    assert [record for record in after if record not in before] == []
    assert len(after) > len(before) / 4


def test_other_disk_errors_are_raised_and_not_treated_as_damage(folder, monkeypatch):
    def refuse(*_: object) -> bytes:
        raise OSError(errno.ENXIO, os.strerror(errno.ENXIO))

    monkeypatch.setattr(os, "pread", refuse)
    with pytest.raises(OSError, match="No such device"):
        records(folder)


def test_an_interrupted_pin_transaction_is_rolled_back_without_changing_files(folder, tmp_path):
    pins, query = folder / "pins.sqlite", "SELECT key(hash), note FROM pins"
    before = list(format_v1.rows(pins, query))
    with contextlib.closing(sqlite3.connect(pins)) as connection:
        connection.execute("PRAGMA cache_size=1")  # makes SQLite write to the file before the commit
        connection.execute("DELETE FROM pins")
        for number in range(1000):
            connection.execute("INSERT INTO links VALUES (?, ?, '', 0)", (f"{number:064x}", "0" * 64))
        interrupted = shutil.copytree(folder, tmp_path / "interrupted")
    files = files_below(interrupted)
    assert files[interrupted / "pins.sqlite"] != pins.read_bytes()
    assert list(format_v1.rows(interrupted / "pins.sqlite", query)) == before != []
    assert files_below(interrupted) == files


def test_the_guard_replaces_the_old_files_with_a_header_that_earlier_releases_refuse(folder):
    (folder / WORLD_DB).touch()
    format_v1.install_guard(folder, files=LOCAL_FILES)
    header = folder / "log" / "00000000000000000001.wal"
    # Builds with data format 1 were run against exactly these bytes. They exit with newer_format, and the earliest
    # with corrupt_log.
    assert header.read_bytes() == bytes.fromhex("38c97c05415757414c00000200000000") + bytes(44)
    assert sorted(path.name for path in folder.rglob("*")) == ["00000000000000000001.wal", "lock", "log", WORLD_DB]
    assert not format_v1.needs_migration(folder)
    written = header.stat().st_mtime_ns
    format_v1.install_guard(folder, files=LOCAL_FILES)
    assert header.stat().st_mtime_ns == written


def test_a_directory_needs_migration_while_only_the_format_1_files_have_data(tmp_path, kept):
    assert all(format_v1.needs_migration(folder) for folder in kept.values())
    assert not format_v1.needs_migration(tmp_path)
    format_v1.install_guard(tmp_path, files=LOCAL_FILES)
    assert not format_v1.needs_migration(tmp_path)
    # The user has restored a format 1 backup. Its log is pruned, so it has no first segment that replaces the guard.
    shutil.copytree(kept["pruned"], tmp_path, dirs_exist_ok=True)
    assert format_v1.needs_migration(tmp_path)
    (tmp_path / WORLD_DB).touch()
    assert not format_v1.needs_migration(tmp_path)
