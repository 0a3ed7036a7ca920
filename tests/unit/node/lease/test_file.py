"""The file lease store implements compare-and-swap without a lock, which a suspended process could hold forever."""

import asyncio
import json
import os
import sys
from pathlib import Path

import pytest

from agentworld_core.errors import NotAvailable
from agentworld_core.ordering.lease import LeaseRecord, LeaseWrite
from agentworld_node.lease.file import POLL_SECONDS, VERSIONS_KEPT, FileLeaseStore
from tests.prerequisites import needs_linux

ROOT = Path(__file__).parents[4]


def wanted(holder: str | None, term: int, version: str | None) -> LeaseWrite:
    return LeaseWrite(holder=holder, term=term, duration_ms=1000, expected_version=version)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "lease.json"


async def test_a_record_is_read_as_it_was_written(path):
    store = FileLeaseStore(path)
    assert await store.read() is None
    first = await store.write(wanted("a", 1, None))
    assert first == LeaseRecord(holder="a", term=1, duration_ms=1000, version="1")
    assert await store.write(wanted("b", 2, "7")) is None, "a version that does not exist yet"
    assert await FileLeaseStore(path).read() == first
    released = await store.write(wanted(None, 1, "1"))
    assert await store.read() == released == LeaseRecord(holder=None, term=1, duration_ms=1000, version="2")


async def test_old_versions_are_deleted_and_no_temporary_files_remain(path):
    store = FileLeaseStore(path)
    version = None
    for _ in range(5 * VERSIONS_KEPT):
        record = await store.write(wanted("a", 1, version))
        version = record.version
    assert len(os.listdir(path.parent)) == VERSIONS_KEPT


async def test_a_legacy_record_in_a_regular_file_is_read_and_replaced(path):
    path.with_name("lease.json.000000000007").write_text('{"holder": "a", "term": 3, "duration_ms": 1000}')
    store = FileLeaseStore(path)
    assert await store.read() == LeaseRecord(holder="a", term=3, duration_ms=1000, version="7")
    assert await store.write(wanted("b", 4, "7")) == await store.read()


@needs_linux("/proc")
async def test_acquiring_the_lease_syncs_once_and_renewing_it_does_not_sync(path, monkeypatch):
    synced: list[str] = []
    monkeypatch.setattr(os, "fsync", lambda number: synced.append(os.readlink(f"/proc/self/fd/{number}")))
    store = FileLeaseStore(path)
    taken = await store.write(wanted("a", 1, None))
    assert synced == [str(path.parent)]
    assert await store.write(wanted("a", 1, taken.version)) is not None
    assert len(synced) == 1


async def test_a_stale_write_fails_even_after_its_version_was_deleted(path):
    slow, quick = FileLeaseStore(path), FileLeaseStore(path)
    await quick.write(wanted("a", 1, None))
    stale = LeaseRecord(holder="slow", term=2, duration_ms=1000, version="2")
    version: str | None = "1"
    for _ in range(3 * VERSIONS_KEPT):
        record = await quick.write(wanted("a", 1, version))
        version = record.version
    current = await quick.read()
    assert not slow._create_version(stale, durable=True), "its number was free again, and yet it is not the record"
    assert await quick.read() == current
    assert len(os.listdir(path.parent)) == VERSIONS_KEPT


async def test_read_and_write_failures_raise_not_available(path, tmp_path, text_snapshot):
    with pytest.raises(NotAvailable):
        await FileLeaseStore(tmp_path / "nowhere" / "lease.json").read()
    path.with_name("lease.json.000000000001").symlink_to("garbage")
    with pytest.raises(NotAvailable) as caught:
        await FileLeaseStore(path).read()
    assert (caught.value.field, caught.value.message.partition(":")[0]) == text_snapshot
    with pytest.raises(NotAvailable):
        await FileLeaseStore(path).write(wanted("a", 1, None))


@pytest.mark.parametrize(
    "text",
    [
        '{"holder":"a","term":1e999,"duration_ms":1000}',
        '{"holder":"a","term":1,"duration_ms":Infinity}',
        '{"holder":"a","term":18446744073709551617,"duration_ms":1000}',
        '{"holder":"a","term":"1","duration_ms":1000}',
        '{"holder":"a","term":true,"duration_ms":1000}',
        '{"holder":["a"],"term":1,"duration_ms":1000}',
        '{"holder":7,"term":1,"duration_ms":1000}',
        "[" * 2000,
        "[]",
    ],
)
async def test_a_malformed_record_raises_not_available(path, text, text_snapshot):
    path.with_name("lease.json.000000000001").symlink_to(text)
    with pytest.raises(NotAvailable) as caught:
        await FileLeaseStore(path).read()
    assert (caught.value.field, caught.value.message.partition(":")[0]) == text_snapshot


async def test_changed_returns_once_for_a_write_by_another_store(path):
    watching = FileLeaseStore(path)
    os.utime(path.parent, ns=(1, 1))  # with a coarse clock, a recent mtime could equal that of the next write
    await watching.changed()  # records the current state of the directory
    noticed = asyncio.create_task(watching.changed())
    await asyncio.sleep(0)
    assert not noticed.done()
    assert await FileLeaseStore(path).write(wanted("a", 1, None)) is not None
    await noticed
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(2 * POLL_SECONDS):
            await watching.changed()


async def test_a_missing_directory_is_not_reported_as_a_change(tmp_path):
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(2 * POLL_SECONDS):
            await FileLeaseStore(tmp_path / "nowhere" / "lease.json").changed()


@pytest.mark.real_time
async def test_racing_processes_never_write_the_same_version_or_term(path):
    rounds, names = 150, ("a", "b", "c")
    script = Path(__file__).with_name("racer.py")
    racers = [
        await asyncio.create_subprocess_exec(
            sys.executable,
            str(script),
            str(path),
            name,
            str(rounds),
            stdout=asyncio.subprocess.PIPE,
            env=os.environ | {"PYTHONPATH": str(ROOT / "node")},
        )
        for name in names
    ]
    outputs = [await racer.communicate() for racer in racers]
    won = [tuple(item) for out, _ in outputs for item in json.loads(out)]
    assert len({version for version, _ in won}) == len(won), "a version was written twice"
    assert len({term for _, term in won}) == len(won), "two holders had one term"
    record = await FileLeaseStore(path).read()
    assert int(record.version) == record.term == len(won) >= rounds
