"""A copy of a world directory gets its own instance, and shares no files or ports with its original."""

import json
import os
import shutil
from pathlib import Path

import pytest

from agentworld_core.errors import InvalidField
from agentworld_core.planning.node_config import Instance
from agentworld_supervisor import instance
from agentworld_supervisor.access_store import AccessStore
from agentworld_supervisor.copies import separate_node_data
from agentworld_supervisor.files import write_file
from agentworld_supervisor.instance import check_claimed, claim_instance
from agentworld_supervisor.lockfile import SupervisorLock, is_running
from agentworld_supervisor.supervisor import Supervisor, _describe_copy
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.clock import unix_ms
from tests.prerequisites import needs_linux
from tests.unit.supervisor.fakes import OneMachine, declared, world

pytestmark = pytest.mark.quick


DATABASE = "nodes/aurora-0/data/world.sqlite"
DEFAULT_TOKEN = {"name": "default", "role": "Submit"}


@pytest.fixture
def original(tmp_path: Path) -> Path:
    """Return the directory of a world without an instance, as an earlier release leaves it."""
    (tmp_path / "original").mkdir()
    machine = OneMachine(tmp_path / "original", declared(world(1)))
    machine.home.save_manifests(machine.declared.manifests())
    write_file(machine.home.folder / DATABASE, b"blocks")
    return machine.home.folder


def start(folder: Path) -> Instance:
    """Configure the nodes as ``up --port 0`` does, and return the instance in their settings."""
    supervisor = Supervisor(folder, port=0)
    state = supervisor._declared = declared(world(1))
    fleet = supervisor._create_fleet(state)
    supervisor._claim_world_dir(fleet)
    fleet.configure(state.topology(), state.topology().nodes)
    return WorldDir(folder)._settings().instance


def link_copy(folder: Path) -> Path:
    return shutil.copytree(folder, folder.with_name("copy"), copy_function=os.link, symlinks=True)


def ports(folder: Path) -> set[int]:
    return {port for config in WorldDir(folder).node_configs() for port in (config.http_port, config.p2p_port)}


def test_the_instance_survives_restarts_renames_and_being_copied(original):
    first = start(original)
    assert (len(first.id), first.is_restored) == (32, False)
    link_copy(original)
    (original / "instance.json").chmod(0o640)
    assert start(original) == first
    assert start(original.rename(original.with_name("renamed"))) == first


@pytest.mark.parametrize("has_instance", [True, False])
def test_a_copy_is_separated_from_its_original(original, *, has_instance):
    if has_instance:
        start(original)
    write_file(original / "share.json", b"{}")
    WorldDir(original).save_internal_port("aurora-0", 7)
    copy = link_copy(original)
    check_claimed(original / "nodes/aurora-0")
    with pytest.raises(InvalidField, match="is in a copy"):
        check_claimed(copy / "nodes/aurora-0")

    own = start(copy)

    check_claimed(copy / "nodes/aurora-0")
    assert own.is_restored
    assert start(copy).id == own.id != start(original).id
    assert not ports(copy) & ports(original)
    assert not (copy / DATABASE).samefile(original / DATABASE)
    assert not any((copy / name).exists() for name in ("share.json", "nodes/aurora-0/internal.json"))
    advice = f"down --data {copy} --skip-takeover"
    assert all(advice in _describe_copy(*pair, 1) for pair in ((copy, original), (original, copy)))


@pytest.mark.parametrize("is_moved", [False, True], ids=["copied", "moved"])
def test_a_copy_shares_no_credential_with_its_original(original, *, is_moved):
    state = declared(world(1, gateway={"tls": {}, "access": {"tokens": [DEFAULT_TOKEN], "players": {}}}))

    def credentials(folder: Path) -> set[bytes]:
        start(folder)
        AccessStore(WorldDir(folder)).update(state.world, {}, now_ms=unix_ms())
        names = ("tokens/default", "access/internal-key", "access/ticket-key", "access/ca.crt")
        return {(folder / name).read_bytes() for name in names}

    before, copy = credentials(original), link_copy(original)
    if is_moved:
        shutil.rmtree(original)
    assert credentials(copy) & before == (before if is_moved else set())
    assert not list(copy.rglob("*.kept-*"))
    assert is_moved or credentials(original) == before


@pytest.mark.slow
@pytest.mark.parametrize("event", ["lost", "damaged", "put back", "reused inode", "snapshot", "other machine"])
def test_a_doubtful_record_is_replaced(original, monkeypatch, event):
    first, path = start(original), original / "instance.json"
    record = json.loads(path.read_text())
    if event == "put back":
        start(original)
    elif event == "reused inode":
        record["place"]["created_ns"] -= 1
    elif event == "snapshot":
        record["place"] |= {"path": "/elsewhere", "device": -1}
    elif event == "other machine":
        monkeypatch.setattr(instance, "_MACHINE_ID_FILES", [original / DATABASE])
    path.write_text("[" if event == "damaged" else json.dumps(record))
    if event == "lost":
        path.unlink()
    second = start(original)
    assert second.is_restored
    assert second.id != first.id


@pytest.mark.parametrize(
    ("files", "party", "is_restored"),
    [("world.json", "", False), ("", "bo", False), ("keys/bo-0/g1.pem", "bo", True), ("genesis.cbor", "", True)],
    ids=["fork", "new party", "party with copied keys", "restore"],
)
def test_a_first_start_knows_whether_it_has_a_past(tmp_path, files, party, *, is_restored):
    for name in files.split():
        write_file(tmp_path / name, b"")
    claimed = claim_instance(tmp_path, party)
    assert (claimed.party, claimed.is_restored) == (party, is_restored)


def test_a_copy_with_a_link_to_the_data_of_its_original_does_not_start(original, tmp_path):
    data = (original / DATABASE).parent
    data.symlink_to(data.rename(tmp_path / "other-disk"))
    start(original)
    with pytest.raises(InvalidField, match="symbolic link"):
        start(link_copy(original))


def test_maintenance_of_a_copy_does_not_reach_the_original(original):
    database = link_copy(original) / DATABASE
    separate_node_data(database.parent)
    assert (database.read_bytes(), database.samefile(original / DATABASE)) == (b"blocks", False)


@needs_linux("/proc")
def test_a_hard_link_to_a_held_lock_is_not_held(original):
    first, second = SupervisorLock(original), SupervisorLock(original.with_name("copy"))
    first.acquire()
    write_file(original / "supervisor.json", b"{}")
    copy = link_copy(original)
    assert (is_running(original), is_running(copy)) == (True, False)
    second.acquire()
    assert (first.is_held(), (copy / "supervisor.json").exists()) == (True, False)
    first.release()
    second.release()
