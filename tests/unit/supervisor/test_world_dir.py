"""The world directory: its files, recovery from damage, the supervisor's lock and record, and port allocation."""

import dataclasses
import errno
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from agentworld_client import keys as key_files
from agentworld_core.errors import InvalidField, NewerFormat, NotAvailable
from agentworld_supervisor.files import write_file
from agentworld_supervisor.lockfile import (
    AlreadyRuns,
    SupervisorLock,
    SupervisorRecord,
    WorldDirDeleted,
    find_supervisor,
    is_running,
    orphaned_supervisors,
    remove_record,
    running_copies,
    running_supervisor,
    write_record,
)
from agentworld_supervisor.ports import free_port, is_free
from agentworld_supervisor.processes import last_line, start_time
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.os_errors import SystemRefused
from tests.prerequisites import needs_linux
from tests.unit.supervisor.fakes import OneMachine, declared, key, world

RECORD = SupervisorRecord(pid=1, url="http://127.0.0.1:1", token="t", world="aurora", gateway="", version="0")


def found(folder: Path, name: str) -> list[Path]:
    return list(folder.rglob(name))


def test_a_directory_with_unrelated_files_is_refused_with_a_remedy(tmp_path, text_snapshot):
    (tmp_path / "thesis.txt").write_text("")

    with pytest.raises(InvalidField, match="--data: ") as caught:
        WorldDir(tmp_path).prepare()
    assert str(caught.value) == text_snapshot


def test_a_path_that_is_a_file_is_refused(tmp_path):
    (tmp_path / "file").write_text("")

    with pytest.raises(InvalidField, match="--data: cannot be used"):
        WorldDir(tmp_path / "file").prepare()


def test_a_user_supplied_key_is_used(tmp_path):
    mine = key_files.generate()
    key_files.save(mine, tmp_path / "w/keys/aurora-0/g1.pem")

    machine = OneMachine(tmp_path / "w", declared(world(1)))

    assert machine.home.ring("aurora-0").active_key_id == mine.key_id
    genesis = machine.home.genesis()
    assert genesis is not None
    assert genesis.directory.members[0].keys[0].key_id == mine.key_id


def test_a_lost_key_ring_file_is_rebuilt_from_the_keys(tmp_path):
    machine = OneMachine(tmp_path, declared(world(1)))
    ring = machine.home.ring("aurora-0")
    (tmp_path / "keys/aurora-0/ring.json").unlink()

    assert machine.home.ring("aurora-0") == ring


def test_a_newer_format_is_not_reported_as_damage(tmp_path, text_snapshot):
    (tmp_path / "world.json").write_text('{"format": 2, "manifests": []}')
    with pytest.raises(NewerFormat) as caught:
        WorldDir(tmp_path).manifests()
    assert str(caught.value) == text_snapshot


@pytest.mark.parametrize(("name", "remedy"), [("world.json", "agentworld up -f"), ("genesis.cbor", "backup")])
def test_a_damaged_file_is_reported_with_its_path_and_a_remedy(tmp_path, name, remedy, text_snapshot):
    home = WorldDir(tmp_path)
    write_file(tmp_path / name, b"{damaged")

    with pytest.raises(InvalidField, match=f"is damaged: .*; .*{remedy}") as caught:
        _ = (home.manifests(), home.genesis())
    assert caught.value.remedy == text_snapshot
    assert caught.value.field == str(tmp_path / name)


@pytest.mark.parametrize("damage", [b"", b"{damaged", b"[1]", None], ids=["empty", "cut", "other", "a folder"])
async def test_damaged_files_that_can_be_regenerated_are_set_aside_and_regenerated(tmp_path, damage):
    machine = OneMachine(tmp_path, declared(world(2)))
    machine.edit(key(generation=2))
    await machine.settle()
    names = ["config.json", "identity.pem", "ring.json"]
    spoiled = [path for name in names for path in found(tmp_path, name)]
    nodes = ["aurora-0", "aurora-1"]
    peers = [machine.home.identity(name).public_key for name in nodes]
    for path in [*spoiled, tmp_path / "next-directory.cbor", tmp_path / "revocations/x.cbor", tmp_path / "peers.json"]:
        path.unlink(missing_ok=True)
        if damage is None:
            path.mkdir(parents=True)
        else:
            write_file(path, damage)

    machine.restart()
    state = await machine.settle()
    assert (state.problems, state.phase, state.voting) == ((), "Running", 2)
    assert [machine.home.identity(name).public_key for name in nodes] == peers, "the nodes are who they were"
    assert all(path.with_name(f"{path.name}.unusable").exists() for path in spoiled)


def test_unknown_fields_in_a_node_configuration_are_ignored(tmp_path):
    machine = OneMachine(tmp_path, declared(world(1)))
    path = tmp_path / "nodes/aurora-0/config.json"
    known = machine.home.node_config("aurora-0")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"speed": 9}))

    assert machine.home.node_config("aurora-0") == known


def test_a_deleted_world_directory_is_not_recreated(tmp_path, text_snapshot):
    machine = OneMachine(tmp_path / "world", declared(world(1)))
    shutil.rmtree(tmp_path / "world")

    with pytest.raises(SystemRefused, match="No such file or directory") as caught:
        machine.home.save_manifests([])
    assert str(caught.value) == text_snapshot
    with pytest.raises(SystemRefused):
        machine.home.identity("aurora-1")
    with pytest.raises(SystemRefused):
        machine.home.make_key("aurora-1", 1, asked=1)
    assert not (tmp_path / "world").exists()


def test_a_file_system_without_symlinks_is_refused(tmp_path, monkeypatch, text_snapshot):
    def refuse(*_: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr("os.symlink", refuse)
    with pytest.raises(InvalidField, match="--data: ") as caught:
        WorldDir(tmp_path / "world").prepare()
    assert str(caught.value) == text_snapshot


def test_a_missing_genesis_is_not_regenerated_if_nodes_have_blocks(tmp_path, text_snapshot):
    machine = OneMachine(tmp_path, declared(world(1)))
    write_file(tmp_path / "nodes/aurora-0/data/log/1.wal", b"blocks")
    machine.home.genesis_file.unlink()

    with pytest.raises(InvalidField, match="genesis") as caught:
        machine.restart()
    assert str(caught.value) == text_snapshot


def test_files_are_written_only_when_they_change(tmp_path):
    path = tmp_path / "new" / "file"

    assert [write_file(path, b"a"), write_file(path, b"a"), write_file(path, b"b")] == [True, False, True]
    assert path.read_bytes() == b"b"
    assert [item.name for item in path.parent.iterdir()] == ["file"]


def test_one_supervisor_holds_the_lock(tmp_path, text_snapshot):
    first, second = SupervisorLock(tmp_path), SupervisorLock(tmp_path)
    assert not is_running(tmp_path)
    first.acquire()

    assert is_running(tmp_path)
    with pytest.raises(AlreadyRuns, match=r"process \d+") as caught:
        second.acquire()
    assert re.sub(r"\d+", "<pid>", caught.value.message) == text_snapshot
    first.release()
    second.acquire()
    second.release()


def test_the_lock_is_lost_if_its_directory_is_deleted_or_replaced(tmp_path):
    folder = tmp_path / "world"
    write_file(folder / "genesis.cbor", b"")
    lock, other = SupervisorLock(folder), SupervisorLock(folder)
    lock.acquire()
    lock.check(folder / "genesis.cbor")
    assert orphaned_supervisors(folder) == []
    (folder / "lock").unlink()
    lock.check(folder / "genesis.cbor")
    assert lock.is_held(), "a lock file that alone was deleted is made again"

    shutil.rmtree(folder)
    with pytest.raises(WorldDirDeleted, match="was deleted, moved or replaced"):
        lock.check(folder / "genesis.cbor")
    write_file(folder / "genesis.cbor", b"")
    other.acquire()
    with pytest.raises(WorldDirDeleted):
        lock.check(folder / "genesis.cbor")
    lock.release()
    other.release()


@needs_linux("/proc")
def test_a_running_copy_of_a_world_directory_is_detected(tmp_path):
    for name in ("original", "copy", "other"):
        write_file(tmp_path / name / "genesis.cbor", b"other" if name == "other" else b"one")
    code = "import sys, time; file = open(sys.argv[1], 'w'); print(flush=True); time.sleep(600)"
    for name, found in (("copy", True), ("other", False)):
        lock = tmp_path / name / "lock"
        with subprocess.Popen([sys.executable, "-c", code, str(lock)], stdout=subprocess.PIPE) as holder:
            assert holder.stdout is not None
            holder.stdout.readline()
            expected = [(holder.pid, tmp_path / name)] if found else []
            assert running_copies(tmp_path / "original", "genesis.cbor") == expected
            holder.kill()


def test_unknown_fields_in_the_supervisor_record_are_ignored(tmp_path):
    lock = SupervisorLock(tmp_path)
    lock.acquire()
    newer = dataclasses.asdict(RECORD) | {"pid": os.getpid(), "colour": "red"}
    write_file(tmp_path / "supervisor.json", json.dumps(newer).encode())

    record = find_supervisor(tmp_path)
    assert record is not None
    assert record.url == RECORD.url
    lock.release()


def test_the_record_of_a_dead_supervisor_is_ignored(tmp_path, text_snapshot):
    write_record(tmp_path, RECORD)
    assert (tmp_path / "supervisor.json").stat().st_mode & 0o777 == 0o600
    assert find_supervisor(tmp_path) is None
    with pytest.raises(NotAvailable, match="agentworld up --data") as caught:
        running_supervisor(tmp_path)
    assert str(caught.value) == text_snapshot

    lock = SupervisorLock(tmp_path)
    lock.acquire()
    assert find_supervisor(tmp_path) is None
    write_record(tmp_path, RECORD)
    assert running_supervisor(tmp_path) == RECORD
    remove_record(tmp_path)
    with pytest.raises(NotAvailable, match="still starting"):
        running_supervisor(tmp_path)
    (tmp_path / "supervisor.json").write_text(json.dumps({"pid": 1}))
    assert find_supervisor(tmp_path) is None
    lock.release()


def test_a_stale_record_is_not_attributed_to_the_next_supervisor(tmp_path):
    with subprocess.Popen(["true"]) as killed:
        pass
    write_record(tmp_path, dataclasses.replace(RECORD, pid=killed.pid))
    lock = SupervisorLock(tmp_path)
    lock.acquire()

    with pytest.raises(NotAvailable, match="still starting"):
        running_supervisor(tmp_path)
    lock.release()


@needs_linux("/proc")
def test_free_ports_are_below_the_ephemeral_range():
    lowest = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    port = free_port()

    assert is_free(port)
    assert port < max(lowest, 32_768)


def test_a_missing_loopback_address_is_reported_with_a_remedy(monkeypatch, text_snapshot):
    monkeypatch.setattr("agentworld_supervisor.ports.LOOPBACK", "192.0.2.1")
    with pytest.raises(NotAvailable, match=r"192\.0\.2\.1") as caught:
        free_port()
    assert str(caught.value) == text_snapshot
    assert caught.value.remedy


def test_free_port_never_returns_the_same_port_twice():
    assert len({free_port() for _ in range(500)}) == 500


def test_start_time_is_known_only_for_existing_processes():
    assert start_time(1) is not None
    assert start_time(2**22 + 1) is None


def test_last_line_returns_the_last_nonempty_line_of_a_log(tmp_path):
    path = tmp_path / "log"
    assert last_line(path) == ""
    path.write_text("x" * 5000 + "\nTraceback\nValueError: no\n\n")
    assert last_line(path) == "ValueError: no"
