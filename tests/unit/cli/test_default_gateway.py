"""Commands and agents that are given no address use the world of the project in the current directory."""

import json
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from agentworld_cli.app import FAILED, NO_ANSWER
from agentworld_cli.dev.origins import Origins
from agentworld_cli.dev.target import choose_target, dev_world_dir
from agentworld_cli.local_worlds import only_running_world_dir, record_world, world_dir_by_name
from agentworld_cli.suggestions import format_command
from agentworld_client.access.projects import DEFAULT_GATEWAY, choose_gateway
from agentworld_client.agent import connect
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable
from agentworld_supervisor.lockfile import SupervisorLock, SupervisorRecord, write_record
from tests.unit.cli.test_local_worlds import base, create_world_dir, invoke

pytestmark = pytest.mark.quick


__all__ = ["base"]

OWN = "http://127.0.0.1:8091"
AddWorld = Callable[..., Path]


@pytest.fixture
def add_world(base: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[AddWorld]:
    """Yield a function that records a project's world. A client reports its address instead of connecting."""

    def report(_self: object, url: str, **_options: object) -> None:
        raise AgentWorldError(f"would connect to {url}")

    def add(project: str, gateway: str = "", folder: Path | None = None) -> Path:
        Path(project).mkdir(exist_ok=True)
        folder = create_world_dir(folder or dev_world_dir(Path(project, "shop.py")), "shop").folder
        record_world(folder, str(Path(project).resolve()))
        if gateway:
            lock = SupervisorLock(folder)
            lock.acquire()
            locks.callback(lock.release)
            record = SupervisorRecord(pid=os.getpid(), url="", token="", world="shop", gateway=gateway, version="")
            write_record(folder, record)
        return folder

    monkeypatch.setattr(GatewayClient, "__init__", report)
    monkeypatch.delenv("AGENTWORLD_GATEWAY", raising=False)
    with ExitStack() as locks:
        yield add


@pytest.mark.parametrize("words", ["events", "module list", "inspect block 1"])
def test_commands_use_the_projects_world_unless_told_otherwise(add_world, monkeypatch, words):
    add_world("../copy", DEFAULT_GATEWAY)
    add_world(".", OWN)
    Path("agents").mkdir()
    monkeypatch.chdir("agents")
    assert f"connect to {OWN}" in invoke(*words.split()).stderr
    assert f"connect to {DEFAULT_GATEWAY}" in invoke(*words.split(), "-g", DEFAULT_GATEWAY).stderr
    assert "--gateway" in format_command("module", "list", gateway=DEFAULT_GATEWAY)
    monkeypatch.setenv("AGENTWORLD_GATEWAY", DEFAULT_GATEWAY)
    assert f"connect to {DEFAULT_GATEWAY}" in invoke(*words.split()).stderr


def test_another_projects_world_does_not_replace_a_stopped_one(add_world):
    own = add_world(".")
    assert choose_gateway() == (DEFAULT_GATEWAY, ""), "the port may be forwarded from Kubernetes"
    add_world("../copy", DEFAULT_GATEWAY)
    result = invoke("submit", "shop.buy", "-o", "json")
    assert (result.exit_code, "is stopped" in str(json.loads(result.output))) == (NO_ANSWER, True)
    assert "is stopped" in invoke("directory", "restore", "missing").stderr
    for words in ("verify missing", "audit verify missing", "types typescript missing.py"):
        assert "missing" in invoke(*words.split()).stderr.replace(str(own), ""), "it needs no gateway"
    for words in ("debug 1", "fork --as copy --source missing"):
        result = invoke(*words.split())
        assert (result.exit_code, "is stopped" in result.stderr) == (FAILED, False), result.stderr
    assert world_dir_by_name("shop", None, prefer_running=True) == own


def test_the_only_world_in_the_default_location_is_not_taken_from_another_project(add_world, base):
    other = add_world("../copy", folder=base / "shop")
    add_world(".")
    assert "another project" in invoke("reset", "--yes").stderr
    assert (other / "genesis.cbor").exists()
    add_world("../third", DEFAULT_GATEWAY, base / "third")
    with pytest.raises(InvalidField, match="another project"):
        only_running_world_dir()
    running = add_world(".", OWN, base / "own")
    assert only_running_world_dir() == running


def test_a_directory_without_a_world_is_told_whose_world_it_uses(add_world):
    other = add_world("../copy", DEFAULT_GATEWAY)
    result = invoke("module", "list", "-o", "json")
    assert f"note: using the world of {Path('../copy').resolve()}" in result.stderr
    assert "note" not in result.stdout
    Origins(other, DEFAULT_GATEWAY).record("hash", Path("lake.py"))
    assert choose_gateway() == (DEFAULT_GATEWAY, ""), "dev has deployed this project's rules there"


def test_a_world_belongs_to_the_directory_above_its_rules_from_which_it_was_started(add_world):
    add_world("rules", OWN)
    assert choose_gateway() == (OWN, "")
    add_world("more", "http://127.0.0.1:8092")
    with pytest.raises(InvalidField, match="several worlds"):
        choose_gateway()


def test_the_home_directory_is_no_project_for_its_subdirectories(add_world, monkeypatch):
    add_world("..", OWN)
    monkeypatch.setenv("HOME", str(Path.cwd().parent))
    assert choose_gateway() == (DEFAULT_GATEWAY, "")


@pytest.mark.parametrize(("gateway", "error", "text"), [(OWN, AgentWorldError, OWN), ("", NotAvailable, "is stopped")])
async def test_agents_choose_like_commands(add_world, gateway, error, text):
    add_world("../copy", DEFAULT_GATEWAY)
    add_world(".", gateway)
    with pytest.raises(error, match=text):
        await connect(agent="ada").__aenter__()


async def test_dev_names_the_world_of_a_renamed_project_while_another_project_runs(add_world):
    old = add_world("../old")
    os.rmdir("../old")
    add_world("../copy", DEFAULT_GATEWAY)
    assert str(old) in (await choose_target([Path("shop.py")], None, port=None, fresh=False)).notice


@pytest.mark.parametrize("selected_by", ["variable", "directory"])
def test_commands_for_a_copy_never_reach_its_original(add_world, base, monkeypatch, selected_by):
    add_world(".", DEFAULT_GATEWAY, base / "shop")
    running, stopped = add_world("../drill", OWN, base / "running"), add_world("../drill", folder=base / "stopped")
    for copy, expected in ((running, f"connect to {OWN}"), (stopped, "is not running")):
        if selected_by == "variable":
            monkeypatch.setenv("AGENTWORLD_DATA", str(copy))
        else:
            monkeypatch.chdir(copy)
        assert expected in invoke("module", "list").stderr
    assert "is not running" in invoke("down").stderr
    assert invoke("reset", "--yes").exit_code == 0
    assert [(folder / "genesis.cbor").exists() for folder in (base / "shop", stopped)] == [True, False]
