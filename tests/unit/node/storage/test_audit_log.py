"""The audit log stays a valid hash chain, and never stops the node, despite full disks, power cuts and tampering."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.membership.audit import APPLIED, REFUSED, AuditChain
from agentworld_node.storage import audit_log
from agentworld_node.storage.audit_log import AUDIT, AuditLog
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem
from tests.effort import few_of
from tests.unit.node.storage.faults import CrashDisk, PowerCut
from tests.waiting import eventually

GENESIS = "a" * 64


def opened(folder: Path, files: FileSystem | CrashDisk = LOCAL_FILES) -> AuditLog:
    return AuditLog(folder, node_id="v0", genesis_hash=GENESIS, files=files)  # type: ignore[arg-type]


def entries(log: AuditLog, after: int = 0) -> list[dict[str, Any]]:
    """Return the entries after a sequence number, and verify that they form a hash chain."""
    chain = AuditChain(GENESIS)
    return [chain.verify_next(line) for line in log.lines(after, 10**6)]


def fill(log: AuditLog, numbers: range, outcome: str = APPLIED) -> None:
    for number in numbers:
        log.add("directory", {"epoch": number}, outcome, reason="x" * 50)


@asynccontextmanager
async def writing(log: AuditLog) -> AsyncIterator[None]:
    task = asyncio.create_task(log.run())
    yield
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    log.close()


async def test_entries_are_served_once_durable_and_the_log_continues_after_a_restart(tmp_path):
    log = opened(tmp_path)
    fill(log, range(3))
    assert (log.last_sequence, entries(log)) == (0, [])
    async with writing(log):
        await eventually(lambda: log.last_sequence == 3)
    again = opened(tmp_path)
    fill(again, range(2, 5))
    again.close()
    assert [entry["about"]["epoch"] for entry in entries(again)] == [0, 1, 2, 3, 4], "nothing is said twice"
    assert [json.loads(line)["sequence"] for line in again.lines(3, 1)] == [4]


def test_an_outcome_is_logged_only_when_it_changes(tmp_path):
    log = opened(tmp_path)
    for state in ("in_sync", "in_sync", "diverged", "diverged", "in_sync"):
        log.add("comparison", {"member": "v1"}, state)
    log.close()
    assert [entry["outcome"] for entry in entries(log)] == ["in_sync", "diverged", "in_sync"]


def test_a_refusal_is_logged_again_only_for_a_new_reason_even_after_a_restart(tmp_path):
    about = {"epoch": 2, "hash": "a" * 64}
    for reason in ("unsigned: has 0 of 1", "unsigned: has 0 of 2", "key_revoked: is by k1", "key_revoked: is by k2"):
        log = opened(tmp_path)
        log.add("directory", about, REFUSED, reason=reason)
        log.close()
    assert [entry["reason"] for entry in entries(log)] == ["unsigned: has 0 of 1", "key_revoked: is by k1"]


def test_refusals_are_rate_limited_and_skipped_entries_are_counted(tmp_path, monkeypatch):
    now = 10**12
    monkeypatch.setattr(audit_log, "unix_ms", lambda: now)
    monkeypatch.setattr(audit_log, "BURST", 10)
    log = opened(tmp_path)
    fill(log, range(1000), REFUSED)
    fill(log, range(1000, 1003))
    now += audit_log.REFILL_MS
    fill(log, range(2000, 2002), REFUSED)
    log.close()
    assert [entry["about"]["epoch"] for entry in entries(log)] == [*range(10), 1000, 1001, 1002, 2000]
    assert [entry["left_out"] for entry in entries(log)][-4:] == [990, 0, 0, 0]


def test_the_oldest_entries_are_deleted_and_the_rest_stays_a_valid_chain(tmp_path, monkeypatch):
    monkeypatch.setattr(audit_log, "MAX_BYTES", 8_000)
    log = opened(tmp_path)
    for number in range(100):
        fill(log, range(number, number + 1))
        log.close()
        assert (tmp_path / AUDIT).stat().st_size <= 8_000
    kept = entries(log)
    assert 5 < len(kept) < 50
    assert kept[-1]["sequence"] == log.last_sequence == 100
    assert entries(opened(tmp_path)) == kept
    assert entries(log, after=98) == kept[-2:]


def test_a_torn_last_line_is_truncated_and_the_truncation_is_logged(tmp_path, text_snapshot):
    log = opened(tmp_path)
    fill(log, range(3))
    log.close()
    path = tmp_path / AUDIT
    path.write_bytes(path.read_bytes()[:-20])
    again = opened(tmp_path)
    again.close()
    assert [entry["kind"] for entry in entries(again)] == ["directory", "directory", "log"]
    assert entries(again)[-1]["outcome"] == "cut"
    assert re.sub(r"\d+", "N", entries(again)[-1]["reason"]) == text_snapshot
    assert entries(opened(tmp_path)) == entries(again)


def test_a_tampered_log_is_set_aside_and_the_tampering_is_logged(tmp_path):
    log = opened(tmp_path)
    fill(log, range(5))
    log.close()
    path = tmp_path / AUDIT
    path.write_bytes(changed := path.read_bytes().replace(b'"epoch":2', b'"epoch":7'))
    again = opened(tmp_path)
    again.close()
    assert [entry["kind"] for entry in entries(again)] == ["directory", "directory", "log"]
    assert (tmp_path / f"{AUDIT}.damaged-1").read_bytes() == changed


async def test_a_full_disk_delays_entries_and_loses_none(tmp_path):
    disk = CrashDisk(tmp_path)
    log = opened(tmp_path, disk)
    async with writing(log):
        fill(log, range(3))
        await eventually(lambda: log.last_sequence == 3)
        disk.capacity = disk.used() + 100
        fill(log, range(3, 6))
        await eventually(lambda: disk.used() == disk.capacity, what="a full disk")
        assert log.last_sequence == 3
        disk.capacity = None
        await eventually(lambda: log.last_sequence == 6)
    assert len(entries(opened(tmp_path, disk))) == 6


@pytest.mark.parametrize("seed", few_of(range(40), 4, 10))
def test_a_power_cut_at_any_moment_loses_nothing_that_was_served(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(audit_log, "MAX_BYTES", 4_000)
    disk = CrashDisk(tmp_path, seed=seed)
    served: dict[int, str] = {}
    for number in range(12):
        log = opened(tmp_path, disk)
        fill(log, range(10 * number, 10 * number + 3))
        log.close()
        served |= {entry["sequence"]: entry["hash"] for entry in entries(log)}
        fill(log, range(10 * number + 3, 10 * number + 6))
        disk.cut_power_in(disk.rng.randint(1, 6))
        with suppress(PowerCut):
            log.close()
        disk.crash()
        found = {entry["sequence"]: entry["hash"] for entry in entries(opened(tmp_path, disk))}
        assert max(found) >= max(served)
        assert all(served[sequence] == found[sequence] for sequence in served.keys() & found.keys())
