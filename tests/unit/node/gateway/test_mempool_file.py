"""The file that preserves pending actions across a restart is written atomically, and never prevents a start."""

import errno
import os
from pathlib import Path

import pytest

from agentworld_core.codec import encode, encode_value
from agentworld_core.hashing import digest
from agentworld_node.gateway.mempool_file import MempoolFile, PoolDamaged, SavedAction, read_mempool_file
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.maintenance.check import check
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.world.agents import register
from tests.unit.node.storage.faults import CrashDisk, PowerCut

OLD = [SavedAction(action=register("ada"), source="client 192.0.2.1", waited_ms=7, own=True, accepted_at_ms=5)]
NEW = [*OLD, SavedAction(action=register("bob"), source="peer p", waited_ms=0, own=False, accepted_at_ms=1234)]


def signed(document: object) -> bytes:
    body = encode_value(document)  # type: ignore[arg-type]
    return digest(body) + body


def document(**changes: object) -> bytes:
    return signed({"format": "agentworld-pool-1", "world": "aurora", "actions": [], **changes})


def item(**changes: object) -> dict[str, object]:
    right = {"action": encode(register("ada")), "source": "client 192.0.2.1", "waited_ms": 7, "own": True}
    return {**right, "accepted_at_ms": 5, **changes}


def test_saved_actions_are_loaded_until_the_file_is_removed(tmp_path):
    file = MempoolFile(tmp_path / "pool.cbor", "aurora")
    assert file.load() == []
    file.write(OLD)
    file.write(NEW)
    assert file.load() == file.load() == NEW
    assert os.listdir(tmp_path) == ["pool.cbor"]
    file.remove()
    file.remove()
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize(
    "spoil",
    [
        lambda data: b"",
        lambda data: data[:20],
        lambda data: data[:-1],
        lambda data: data[:100] + bytes([data[100] ^ 1]) + data[101:],
        lambda data: signed([]),
        lambda data: signed({}),
        lambda data: document(format="agentworld-fool-1"),
        lambda data: document(world="mars"),
        lambda data: document(actions=[{"action": b"garbage", "source": "", "waited_ms": 0, "own": True}]),
        lambda data: document(actions=[item(waited_ms="5")]),
        lambda data: document(actions=[item(waited_ms=-5)]),
        lambda data: document(actions=[item(waited_ms=2**64 - 1)]),
        lambda data: document(actions=[item(accepted_at_ms="5")]),
        lambda data: document(actions=[item(accepted_at_ms=None)]),
        lambda data: document(actions=[item(accepted_at_ms=2**64 - 1)]),
        lambda data: document(actions=[item(own="no")]),
        lambda data: document(actions=[item(source=7)]),
        lambda data: document(actions=[7]),
        lambda data: document(actions=7),
    ],
)
def test_a_damaged_or_foreign_file_is_set_aside_with_a_warning(tmp_path, caplog, spoil):
    file = MempoolFile(tmp_path / "pool.cbor", "aurora")
    for number in (1, 2):
        file.write(NEW)
        spoiled = spoil(file.path.read_bytes())
        file.path.write_bytes(spoiled)
        assert file.load() == []
        assert (tmp_path / f"pool.cbor.damaged-{number}").read_bytes() == spoiled
        assert str(file.path) in caplog.text
        assert file.load() == []


def test_a_file_with_a_newer_format_is_set_aside_as_newer(tmp_path, caplog, text_snapshot):
    file = MempoolFile(tmp_path / "pool.cbor", "aurora")
    file.path.write_bytes(document(format="agentworld-pool-2"))
    assert file.load() == []
    assert caplog.messages == text_snapshot
    assert (tmp_path / "pool.cbor.newer-1").exists()


def test_a_file_that_cannot_be_read_or_moved_only_logs_a_warning(tmp_path, caplog, monkeypatch, text_snapshot):
    disk = CrashDisk(tmp_path)
    file = MempoolFile(tmp_path / "pool.cbor", "aurora", files=disk)
    file.write(NEW)
    disk.unreadable.add(file.path)

    def refuse(_source: Path, _target: Path) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    with monkeypatch.context() as patch:
        patch.setattr(disk, "rename", refuse)
        assert file.load() == []
    assert caplog.records[-1].levelname == "WARNING"
    assert caplog.records[-1].msg == text_snapshot
    disk.unreadable.clear()
    assert file.load() == NEW


@pytest.mark.parametrize("seed", range(8))
def test_a_power_cut_at_any_step_leaves_the_old_file_or_the_new_one(tmp_path, seed):
    operation = 0
    finished = False
    while not finished:
        operation += 1
        disk = CrashDisk(tmp_path, seed=seed)
        file = MempoolFile(tmp_path / "pool.cbor", "aurora", files=disk)
        file.write(OLD)
        disk.cut_power_in(operation)
        try:
            file.write(NEW)
            finished = True
        except PowerCut:
            pass
        disk.crash()
        found = file.load()
        assert found in ((NEW,) if finished else (OLD, NEW))
        # Leftovers of the interrupted write do not block the next one.
        file.write(NEW)
        assert file.load() == NEW
    assert operation > 4


def test_a_failed_write_keeps_the_old_file(tmp_path):
    disk = CrashDisk(tmp_path)
    file = MempoolFile(tmp_path / "pool.cbor", "aurora", files=disk)
    file.write(OLD)
    disk.failing_syncs = 1
    with pytest.raises(OSError, match="Input/output"):
        file.write(NEW)
    assert file.load() == OLD


def test_store_check_counts_saved_actions_and_reports_a_damaged_file_without_moving_it(tmp_path):
    Ledger.open(tmp_path, Chain().genesis).close()
    assert (check(tmp_path).waiting, check(tmp_path).pool_problem) == (0, "")
    file = MempoolFile(tmp_path / "pool.cbor", "aurora")
    file.write(NEW)
    report = check(tmp_path)
    assert (report.waiting, report.pool_problem, report.is_intact) == (2, "", True)
    file.path.write_bytes(b"garbage")
    report = check(tmp_path)
    assert (report.waiting, report.is_intact) == (0, True)
    assert str(file.path) in report.pool_problem
    assert report.as_dict()["pool_problem"] == report.pool_problem
    with pytest.raises(PoolDamaged):
        read_mempool_file(file.path)
