"""The supervisor's reconciler with simulated nodes: processes, files and the reported status.

The membership and key logic that it shares with the operator is tested in ``tests/unit/control``.
"""

import contextlib
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from agentworld_client import keys as key_files
from agentworld_client.nodes.status import NodeStatus
from agentworld_core.errors import StateMismatch
from agentworld_core.manifests.delivery_spec import RevocationSpec
from agentworld_core.ordering.rate import RateLimit
from agentworld_core.planning.node_config import SETTINGS_FILE, NodeConfig
from agentworld_node.config_files import read_settings
from agentworld_supervisor import reconciler
from agentworld_supervisor import world_dir as home_module
from agentworld_supervisor.files import write_file
from agentworld_supervisor.status import WorldState
from tests.effort import few_of
from tests.unit.supervisor.fakes import Chain, OneMachine, declared, governance, key, resource, settled_machine, world


class Clock:
    """A wall clock that the test advances."""

    def __init__(self) -> None:
        self.now = 1_700_000_000_000

    def __call__(self) -> int:
        return self.now


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(reconciler, "unix_ms", clock)
    return clock


def states(state: WorldState, name: str = "aurora-0") -> list[tuple[int, str]]:
    found = next(item for item in state.keys if item.name == name)
    return [(generation["generation"], generation["state"]) for generation in found.generations]


def written(folder: Path) -> dict[Path, int]:
    """Return the modification time of each path below a directory."""
    return {path: path.stat().st_mtime_ns for path in folder.rglob("*")}


def private_keys(folder: Path) -> list[str]:
    return sorted(f"{path.parent.name}/{path.name}" for path in folder.glob("keys/*/*.pem"))


async def test_a_new_world_converges_and_later_reconciles_write_nothing(tmp_path):
    machine = OneMachine(tmp_path, declared(world(4)))
    state = await machine.settle()

    assert [node.phase for node in state.nodes] == ["Voting"] * 4
    assert (state.epoch, state.members, state.voting, state.problems) == (1, 4, 4, ())
    before = written(tmp_path)
    await machine.passes(3)
    assert written(tmp_path) == before
    assert {path.stat().st_mode & 0o777 for path in before if path.is_file()} == {0o600}, "only the owner has access"


async def test_a_rotation_restarts_no_node_and_leaves_no_private_key_behind(tmp_path, clock):
    overlap: dict[str, Any] = {"rotation": {"overlap": "10s"}}
    machine = await settled_machine(tmp_path, world(4))
    machine.edit(key(generation=2, **overlap), governance(generation=2, **overlap))
    state = await machine.settle()
    assert any("stays trusted until 2023-11-14 22:13:30 UTC" in note for note in state.notes)
    assert len(private_keys(tmp_path)) == 6, "while the overlap of the validator lasts"
    clock.now += 10_000
    assert (await machine.once()).settled is False
    await machine.settle()
    machine.restart()
    state = await machine.settle()

    assert states(state) == states(state, "aurora-governance") == [(1, "Retired"), (2, "Active")]
    assert private_keys(tmp_path) == [
        "aurora-0/g2.pem", "aurora-1/g1.pem", "aurora-2/g1.pem", "aurora-3/g1.pem", "aurora-governance/g2.pem"
    ]  # fmt: skip
    assert [path.name for path in sorted((tmp_path / "nodes/aurora-0/keys").iterdir())] == ["active", "g2.pem"]


async def test_a_node_stops_after_it_has_left_the_directory_and_its_data_stays(tmp_path, text_snapshot):
    machine = await settled_machine(tmp_path, world(4))
    machine.chain.behind.add("aurora-4")
    machine.edit(world(5))
    state = await machine.passes(5)
    assert (state.members, state.nodes[4].phase) == (4, "Syncing")
    (note,) = [note for note in state.notes if note.startswith("Joining: ")]
    assert "aurora-4" in note
    assert note == text_snapshot
    machine.chain.behind.clear()
    assert (await machine.settle()).nodes[4].phase == "Voting"

    machine.edit(world(4))
    while "stop aurora-4" not in machine.fleet.history:
        await machine.once()
    assert len(machine.chain.current.members) == 4
    assert len((await machine.settle()).nodes) == 4
    assert not (tmp_path / "nodes/aurora-4/config.json").exists()
    assert (tmp_path / "nodes/aurora-4/identity.pem").exists(), "deletionPolicy Retain"


async def test_a_drained_validator_leaves_the_membership_and_can_rejoin(tmp_path):
    machine = await settled_machine(tmp_path, world(4))
    machine.edit(resource("Validator", "aurora-3", world="aurora", drain=True))
    state = await machine.settle()

    assert (state.members, state.nodes[3].phase) == (3, "Stopped")
    machine.edit(resource("Validator", "aurora-3", world="aurora", drain=False))
    state = await machine.settle()
    assert (state.members, state.nodes[3].phase) == (4, "Voting")


async def test_a_suspended_validator_stays_a_member(tmp_path):
    machine = await settled_machine(tmp_path, world(4))
    machine.edit(resource("Validator", "aurora-2", world="aurora", suspend=True))
    state = await machine.settle()

    assert (state.members, state.voting, state.nodes[2].phase, state.phase) == (4, 3, "Suspended", "Running")


async def test_scaling_down_stops_at_the_size_that_the_quorum_tolerates(tmp_path):
    machine = await settled_machine(tmp_path, world(4))
    machine.edit(world(1))
    state = await machine.passes(6)
    assert (state.phase, state.voting, state.members) == ("Running", 3, 3)


async def test_a_revocation_is_signed_as_declared_and_unconfirmed_nodes_are_listed(tmp_path):
    machine = await settled_machine(tmp_path, world(4))
    lost = machine.home.ring("aurora-1").active_key_id
    machine.chain.silent.add("aurora-3")
    machine.edit(key("aurora-1", "aurora-1", revoked=[{"keyId": lost, "reason": "lost", "at": "2023-01-02T03:04:05Z"}]))
    state = await machine.passes(8)
    assert [(item.applied_by, item.pending_nodes) for item in state.revocations] == [(3, ("aurora-3",))]
    signed = machine.home.signed().revocations[lost]
    assert (signed.reason, signed.revoked_at_ms, signed.requester_id) == ("lost", 1_672_628_645_000, "aurora-1")
    machine.chain.silent.clear()
    state = await machine.settle()
    assert [(item.applied_by, item.pending_nodes) for item in state.revocations] == [(4, ())]


async def test_refused_changes_are_reported_as_problems_with_a_remedy(tmp_path, text_snapshot):
    machine = await settled_machine(tmp_path, world(3))
    machine.chain.refuses = StateMismatch("is not what follows")
    lost = machine.home.ring("aurora-governance").active_key_id
    machine.edit(key(generation=2), governance(revoked=[{"keyId": lost}]))
    problems = (await machine.passes(4)).problems
    assert any("is not what follows" in problem for problem in problems)
    assert any(f"key {lost}" in problem and "spec.generation" in problem for problem in problems)
    assert problems == text_snapshot
    machine.edit(world(1))
    assert any("aurora-1, aurora-2 may not leave" in item for item in (await machine.once()).problems)


async def test_lost_blocks_are_accepted_only_if_continue_at_names_the_remaining_height(tmp_path, text_snapshot):
    machine = await settled_machine(tmp_path, world(4))
    assert machine.home.reached() == 10
    machine.home.save_reached(25)
    machine.restart()
    (lost,) = {says for says in (await machine.passes(2)).problems if says.startswith("BlocksLost")}
    assert "11 to 25" in lost
    assert lost == text_snapshot
    assert 'agentworld.dev/continue-at: "10"' in lost
    machine.edit(world(4, annotations={"agentworld.dev/continue-at": "9"}))
    await machine.passes(2)
    assert machine.home.reached() == 25
    machine.edit(world(4, annotations={"agentworld.dev/continue-at": "10"}))
    assert (await machine.settle()).problems == ()
    assert machine.home.reached() == 10


async def test_paused_applies_no_changes_and_hibernated_stops_all_nodes(tmp_path):
    machine = await settled_machine(tmp_path, world(4))
    machine.edit(world(4, paused=True), key(generation=2))
    state = await machine.passes(3)
    assert (state.phase, state.voting, len(machine.home.signers("aurora-0"))) == ("Paused", 4, 1)

    machine.edit(world(4, hibernated=True))
    state = await machine.passes(2)
    assert (state.phase, {node.phase for node in state.nodes}) == ("Hibernated", {"Stopped"})
    machine.edit(world(4))
    assert (await machine.settle()).voting == 4


async def test_changed_settings_cause_a_rolling_restart(tmp_path):
    machine = await settled_machine(tmp_path, world(4, gateway={"replicas": 1}))
    machine.edit(world(4, gateway={"replicas": 1}, mempool={"maxActions": 50, "maxPerActor": 5}))
    machine.chain.behind.add("aurora-3")
    await machine.passes(3)
    assert not [line for line in machine.fleet.history if line.startswith("stop")], "not while another one is behind"

    machine.chain.behind.clear()
    await machine.settle()
    names = (0, 1, 2, 3, "gateway-0")
    assert machine.fleet.history[5:] == [f"{word} aurora-{name}" for name in names for word in ("stop", "start")]


async def test_hot_reloadable_settings_restart_no_node(tmp_path):
    machine = await settled_machine(tmp_path, world(4))
    before = list(machine.fleet.history)
    machine.edit(world(4, revocation={"reconcileInterval": "5s"}))
    await machine.settle()
    assert machine.fleet.history == before
    for config in machine.home.node_configs():
        settings = read_settings(Path(config.peers_file).with_name(SETTINGS_FILE))
        assert settings.revocation == RevocationSpec(reconcile_interval_ms=5_000)
        assert settings.reconcile_lease not in ("", config.lease.path)
        assert settings.secrets_folder == str(machine.home.secrets_folder)


async def test_secrets_of_alert_sinks_are_stored_privately_while_they_are_referenced(tmp_path, text_snapshot):
    def revocation(*names: str) -> dict[str, Any]:
        sinks = [{"webhook": {"url": "https://x.example", "secretRef": {"name": name}}} for name in names]
        return {"delivery": {"sinks": sinks}}

    machine = await settled_machine(tmp_path, world(1, revocation=revocation("pager", "mail")))
    secrets = machine.declared.world.spec.secrets
    (lacking,) = machine.home.save_secrets({"pager_token": b"sesame"}, secrets)
    assert "token of Secret mail" in lacking
    assert lacking == text_snapshot
    assert machine.home.save_secrets({"mail_token": b"open"}, secrets) == []
    pager = machine.home.secrets_folder / "pager_token"
    assert (pager.read_bytes(), pager.stat().st_mode & 0o777) == (b"sesame", 0o600)
    machine.edit(world(1, revocation=revocation("pager")))
    assert machine.home.save_secrets({}, machine.declared.world.spec.secrets) == []
    assert [path.name for path in machine.home.secrets_folder.glob("[!.]*")] == ["pager_token"]


async def test_a_rate_limit_is_set_changed_and_removed_in_a_running_world(tmp_path):
    machine = await settled_machine(tmp_path, world(1, gateway={"replicas": 1}))
    for rate in ({"requestsPerSecond": 5, "burst": 9}, {"requestsPerSecond": 6}, None):
        before = len(machine.fleet.history)
        machine.edit(world(1, gateway={"replicas": 1, "rateLimit": rate}))
        await machine.settle()
        restarted = [line for line in machine.fleet.history[before:] if line.startswith("start")]
        assert restarted == ["start aurora-0", "start aurora-gateway-0"]
        limit = None if rate is None else RateLimit(per_second=rate["requestsPerSecond"], burst=rate.get("burst", 6))
        assert [config.rate_limit for config in machine.home.node_configs()] == [limit] * 2


async def test_observers_and_gateways_follow_their_replica_counts(tmp_path):
    machine = OneMachine(tmp_path, declared(world(1, gateway={"replicas": 1}, observers={"replicas": 2})))
    nodes = {node.node_id: node.phase for node in (await machine.settle()).nodes}
    assert nodes == {
        "aurora-0": "Voting",
        "aurora-gateway-0": "Serving",
        "aurora-observer-0": "Serving",
        "aurora-observer-1": "Serving",
    }
    machine.edit(world(1, gateway={"replicas": 0}, observers={"replicas": 1}))
    await machine.settle()
    assert [config.node_id for config in machine.home.node_configs()] == ["aurora-0", "aurora-observer-0"]


class Killed(BaseException):
    """Simulates that the supervisor was killed."""


@pytest.mark.parametrize("after_write", [False, True], ids=["before the write", "after the write"])
@pytest.mark.parametrize("first", few_of(range(12), 1, 2))
async def test_a_supervisor_killed_at_any_write_converges_to_the_same_state_after_a_restart(
    tmp_path, monkeypatch, clock, first, after_write
):
    """This covers the files that each step writes. The steps themselves are tested in ``tests/unit/control``."""
    overlap: dict[str, Any] = {"rotation": {"overlap": "1s"}}
    start = await settled_machine(tmp_path / "start", world(1))
    began = clock.now
    outcomes = []
    for number in range(first, 200, 12):
        clock.now = began
        folder = tmp_path / str(number)
        shutil.copytree(tmp_path / "start", folder)
        chain = Chain()
        chain.directories = list(start.chain.directories)
        machine = OneMachine(folder, start.declared, chain)
        machine.edit(world(2), key(generation=2, **overlap), governance(generation=2, **overlap))
        with monkeypatch.context() as patch:
            killed = kill_at_write(patch, number, after_write)
            with contextlib.suppress(Killed):
                await finish(machine, clock)
        machine.restart()
        state = await finish(machine, clock)
        members = [(member.member_id, len(member.keys)) for member in chain.current.members]
        outcomes.append((states(state), states(state, "aurora-governance"), members, len(chain.directories)))
        if not killed():
            break
    else:
        pytest.fail("the edit never came to its end undisturbed")
    assert number > first, "there were writes to be killed at"
    assert outcomes == [outcomes[-1]] * len(outcomes)


async def finish(machine: OneMachine, clock: Clock) -> WorldState:
    """Reconcile until the world has converged and the overlap of retired keys has ended."""
    await machine.settle()
    clock.now += 2_000
    await machine.once()
    return await machine.settle()


def kill_at_write(patch: pytest.MonkeyPatch, number: int, after: bool) -> Callable[[], bool]:
    """Raise ``Killed`` before or after the given write to the world directory, counted from 0.

    Return a function that returns whether that write was reached.
    """
    count = iter(range(1_000_000))
    fired: list[int] = []

    def killing(write: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*arguments: Any, **named: Any) -> Any:
            mine = next(count) == number
            if mine:
                fired.append(number)
            if mine and not after:
                raise Killed
            result = write(*arguments, **named)
            if mine:
                raise Killed
            return result

        return wrapper

    patch.setattr(home_module, "write_file", only_changes(killing, write_file))
    patch.setattr(key_files, "save", killing(key_files.save))
    return lambda: bool(fired)


def only_changes(killing: Callable[..., Any], write: Callable[..., bool]) -> Callable[..., bool]:
    """Apply ``killing`` only to writes that change a file, because the other writes do not touch the disk."""
    counted = killing(write)

    def wrapper(path: Path, data: bytes, **named: Any) -> bool:
        same = path.exists() and path.read_bytes() == data
        return write(path, data, **named) if same else bool(counted(path, data, **named))

    return wrapper


async def test_a_missing_governance_key_is_reported_and_not_regenerated(tmp_path):
    machine = await settled_machine(tmp_path, world(1))
    path = machine.home.folder / "keys" / "aurora-governance" / "g1.pem"
    kept = path.read_bytes()
    path.unlink()
    state = await machine.passes(3)
    assert any(str(path) in problem and "copy" in problem for problem in state.problems)
    assert not path.exists()
    path.write_bytes(kept)
    path.chmod(0o600)
    assert (await machine.settle()).problems == ()


async def test_a_validator_that_lost_all_copies_of_its_key_gets_a_new_generation(tmp_path, text_snapshot):
    machine = await settled_machine(tmp_path, world(4))
    gone = [tmp_path / "keys" / "aurora-1" / "g1.pem", tmp_path / "nodes" / "aurora-1" / "keys" / "g1.pem"]
    for path in gone:
        path.unlink()

    state = await machine.once()
    (problem,) = [problem for problem in state.problems if str(gone[0]) in problem]
    assert problem == text_snapshot
    assert (await machine.settle()).problems == ()
    assert [path.exists() for path in gone] == [False, False]
    assert [*machine.home.signers("aurora-1")] == [2]


async def test_validator_keys_are_recovered_after_the_key_directory_is_deleted(tmp_path):
    machine = await settled_machine(tmp_path, world(4))
    before = {name: machine.home.signers(name)[1].key_id for name in ("aurora-0", "aurora-3", "aurora-governance")}
    aside = (tmp_path / "keys").rename(tmp_path / "keys.aside")

    machine.restart()
    state = await machine.passes(3)
    assert [machine.home.signers(name)[1].key_id for name in before if name != "aurora-governance"] == [
        key_id for name, key_id in before.items() if name != "aurora-governance"
    ]
    assert any(f"{tmp_path}/keys/aurora-governance/g1.pem is missing" in problem for problem in state.problems)
    assert {report.voting for report in machine.poller.reports.values()} == {True}

    (aside / "aurora-governance").rename(tmp_path / "keys" / "aurora-governance")
    assert (await machine.settle()).problems == ()


async def test_nothing_is_signed_until_a_restored_world_has_its_blocks(tmp_path):
    machine = await settled_machine(tmp_path, world(2))
    epochs = len(machine.chain.directories)
    machine.home.save_reached(411)
    machine.restart()
    machine.edit(key("aurora-0", "aurora-0", generation=2))
    await machine.passes(5)
    assert (len(machine.chain.directories), machine.chain.announced) == (epochs, None)
    machine.home.save_reached(10)
    machine.restart()
    await machine.settle()
    assert len(machine.chain.directories) > epochs


async def test_the_disk_is_reported_as_full_if_only_the_gateway_has_stopped(tmp_path, monkeypatch):
    machine = await settled_machine(tmp_path, world(1, gateway={"replicas": 1}))
    report = machine.poller._report

    def with_forecast(config: NodeConfig, genesis: str) -> NodeStatus:
        return replace(report(config, genesis), storage_seconds_left=0 if "gateway" in config.node_id else 600)

    monkeypatch.setattr(machine.poller, "_report", with_forecast)
    assert (await machine.once()).storage.seconds_left == 0
