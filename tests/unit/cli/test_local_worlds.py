"""Choosing a local world from defaults, and the commands ``init``, ``list`` and ``reset`` on stopped worlds."""

import dataclasses
import errno
import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from agentworld_cli import local_worlds
from agentworld_cli.app import FAILED, NO_ANSWER, app
from agentworld_cli.commands import status as status_command
from agentworld_cli.commands.up import next_steps
from agentworld_cli.local.world_choice import WorldChoice, choose_world, conflicting_project, minimal_manifests
from agentworld_cli.local_worlds import (
    DATA_VARIABLE,
    LocalWorld,
    only_running_world_dir,
    record_world,
    world_arguments,
)
from agentworld_cli.options import DEFAULT_GATEWAY
from agentworld_cli.world_view import observe_command
from agentworld_client import keys
from agentworld_client.errors import GatewayUnreachable
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import AgentWorldError
from agentworld_supervisor.status import WorldState
from agentworld_supervisor.waiting import _exit_error
from agentworld_supervisor.world_dir import WorldDir

pytestmark = pytest.mark.quick


def invoke(*words: object, text: str | None = None) -> Result:
    return CliRunner().invoke(app, [str(word) for word in words], input=text)


@pytest.fixture
def base(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the empty default directory for worlds, and change into an empty project directory."""
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    monkeypatch.delenv(DATA_VARIABLE, raising=False)
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "share" / "agentworld"


def create_world_dir(folder: Path, name: str = "aurora") -> WorldDir:
    """Create the directory of a stopped world, with manifests, keys and a genesis."""
    home = WorldDir(folder)
    home.prepare()
    home.save_manifests(item.manifest for item in minimal_manifests(name).manifests)
    home.make_key(f"{name}-governance", 1, asked=1)
    home.make_key(f"{name}-0-signing", 1, asked=1)
    home.genesis_file.write_bytes(b"genesis")
    (home.node_folder(f"{name}-0") / "data").mkdir(parents=True)
    return home


def names(choice: WorldChoice) -> list[str]:
    return [item.resource.name for item in choice.reading.manifests]


class TestWorldChoice:
    def test_minimal_world_is_chosen_if_no_world_exists(self, base):
        choice = choose_world(None, [], None)
        assert (choice.folder, names(choice)) == (base / "aurora", ["aurora", "aurora-0-signing"])

    @pytest.mark.parametrize("text", ["", '{"format": 2, "manifests": []}', None], ids=["empty", "newer", "missing"])
    def test_world_with_unreadable_manifests_is_not_replaced_by_a_minimal_one(self, base, text):
        home = create_world_dir(base / "aurora")
        path = home.folder / "world.json"
        path.unlink() if text is None else path.write_text(text)
        for choice in (
            choose_world(None, [], None),
            choose_world("aurora", [], None),
            choose_world(None, [], home.folder),
        ):
            assert choice == WorldChoice(base / "aurora"), "a small world in its place would take validators out"
        assert "aurora" in invoke("list").stdout

    def test_only_world_is_chosen_and_several_worlds_need_a_name(self, base):
        create_world_dir(base / "borealis", "borealis")
        assert choose_world(None, [], None) == WorldChoice(base / "borealis")
        create_world_dir(base / "aurora")
        with pytest.raises(AgentWorldError, match="`agentworld up aurora` or `agentworld up borealis`"):
            choose_world(None, [], None)
        assert choose_world("aurora", [], None) == WorldChoice(base / "aurora")
        with pytest.raises(AgentWorldError, match=": aurora, borealis"):
            choose_world("mars", [], None)
        Path("my world.yaml").touch()
        with pytest.raises(AgentWorldError, match=r"agentworld up -f 'my world\.yaml'"):
            choose_world("my world.yaml", [], None)

    def test_apply_defaults_to_the_manifest_in_the_current_directory(self, base, text_snapshot):
        Path("world.yaml").write_text("scene: a file of another program")
        refused = invoke("apply")
        assert (refused.exit_code, "world.yaml" in refused.stderr) == (FAILED, True)
        assert refused.stderr == text_snapshot
        Path("world.yaml").unlink()
        invoke("init", "mars")
        assert "agentworld/mars" in invoke("apply").stderr, "it looks for the supervisor of that world"

    def test_supervisor_exit_reason_is_reported_as_one_error(self, tmp_path, text_snapshot):
        (tmp_path / "out").write_text("error (invalid_field) --port: is taken by another program\n")
        error = str(_exit_error(tmp_path / "out"))
        assert "--port: is taken" in error
        assert "invalid_field" not in error
        assert error == text_snapshot

    def test_observe_command_is_suggested_once_the_world_has_nodes(self, base):
        state = WorldState(world="aurora", world_id="aurora", genesis_hash="ab", gateway="", data=str(base / "aurora"))
        assert observe_command(state) == ""
        peers = create_world_dir(base / "aurora").peers_file
        peers.write_text('[{"node_id": "aurora-0", "peer_id": "12D", "addresses": ["127.0.0.1:7"], "roles": []}]')
        assert observe_command(state).endswith("--world aurora --genesis-hash ab --peer 127.0.0.1:7")

    def test_manifest_in_the_current_directory_takes_precedence_over_an_existing_world(self, base):
        create_world_dir(base / "borealis", "borealis")
        Path("world.yaml").write_text("scene: a file of another program")
        assert choose_world(None, [], None).folder == base / "borealis"
        Path("world.yaml").unlink()
        assert invoke("init", "mars").exit_code == 0
        choice = choose_world(None, [], None)
        assert (choice.folder, names(choice)) == (base / "mars", ["mars", "mars-0-signing"])
        assert choose_world(None, [], base / "borealis").files == (), "a folder that is named is left as it is"

    def test_world_name_takes_precedence_over_the_environment(self, base, monkeypatch, text_snapshot):
        create_world_dir(base / "aurora")
        monkeypatch.setenv(DATA_VARIABLE, "/elsewhere")
        assert choose_world("aurora", [], Path("/elsewhere")).folder == base / "aurora"
        with pytest.raises(AgentWorldError, match="--data") as caught:
            choose_world("aurora", [], Path("/somewhere"))
        assert str(caught.value) == text_snapshot

    def test_world_of_another_project_is_detected(self, base, tmp_path):
        invoke("init")
        first = choose_world(None, [], None)
        create_world_dir(first.folder)
        record_world(first.folder, first.project)
        assert conflicting_project(choose_world(None, [], None)) == ""
        second = tmp_path / "second"
        second.mkdir()
        (second / "world.yaml").write_text(Path("world.yaml").read_text())
        assert conflicting_project(choose_world(None, [second / "world.yaml"], None)) == str(Path.cwd())
        record_world(first.folder, "")
        assert conflicting_project(choose_world(None, [second], None)) == str(Path.cwd()), (
            "going on by name changes no project"
        )
        Path("world.yaml").unlink()
        Path.cwd().rename(tmp_path / "moved")
        assert conflicting_project(choose_world(None, [second], None)) == "", (
            "the first project is gone, so it was moved"
        )

    def test_next_steps_for_another_terminal_export_the_virtualenv_path(self, base, monkeypatch, tmp_path):
        monkeypatch.setenv("PATH", str(tmp_path))
        (tmp_path / "agentworld").touch(mode=0o700)
        data = str(base / "aurora")
        state = WorldState(world="aurora", world_id="aurora", genesis_hash="", gateway=DEFAULT_GATEWAY, data=data)
        monkeypatch.setenv("VIRTUAL_ENV", str(tmp_path))
        assert next_steps(state, new=False, elsewhere=False)[0] == "agentworld status"
        assert next_steps(state, new=False, elsewhere=True)[0].startswith("export PATH=")
        monkeypatch.delenv("VIRTUAL_ENV")
        assert next_steps(state, new=False, elsewhere=True)[0] == "agentworld status"

    def test_next_steps_with_tickets_print_them_and_take_no_name_of_a_player(self, base):
        data, access = base / ".dev" / "guess", {"players": {}}
        state = WorldState(world="guess", world_id="guess", genesis_hash="", gateway="", data=str(data), access=access)
        steps = next_steps(state, new=True, elsewhere=False)
        assert f"agentworld share --data {data} --player ada,bob" in steps
        assert "agent.register" not in str(steps)

    @pytest.mark.parametrize(
        ("running", "told"),
        [(True, "agentworld status"), (False, "agentworld up aurora")],
        ids=["starting", "stopped"],
    )
    def test_unreachable_local_gateway_is_explained_as_starting_or_stopped(
        self, base, monkeypatch, running, told, text_snapshot
    ):
        world = LocalWorld("aurora", base / "aurora", running, "http://127.0.0.1:8080")
        monkeypatch.setattr(local_worlds, "local_worlds", lambda: [world])
        error = GatewayUnreachable("no answer from http://127.0.0.1:8080: nothing runs there")
        local_worlds.explain_unreachable(error)
        assert told in str(error)
        assert str(error) == text_snapshot

    def test_unreachable_local_port_is_attributed_to_its_gateway_or_node(self, base, monkeypatch, text_snapshot):
        world = LocalWorld("aurora", base / "aurora", True, "http://127.0.0.1:8080")
        monkeypatch.setattr(local_worlds, "local_worlds", lambda: [world])
        folder = world.folder / "nodes" / "aurora-1"
        folder.mkdir(parents=True)
        (folder / "config.json").write_text('{"http_port": 8081}')
        for port, told in (
            (8080, "gateway"),
            (8081, "node aurora-1"),
            (8081, str(folder / "log")),
            (8082, "http://127.0.0.1:8080"),
        ):
            error = GatewayUnreachable(f"no answer from http://127.0.0.1:{port} in time")
            local_worlds.explain_unreachable(error)
            assert told in str(error)
            assert str(error) == text_snapshot

    def test_status_shows_supervisor_problems_when_the_gateway_is_unreachable(self, base, monkeypatch):
        async def silent(_client: GatewayClient) -> dict[str, Any]:
            raise GatewayUnreachable("no answer")

        async def behind(_gateway: str) -> WorldState:
            return dataclasses.replace(known, problems=("the log is damaged",))

        known = WorldState(world="aurora", world_id="aurora", genesis_hash="", gateway=DEFAULT_GATEWAY, data="")
        monkeypatch.setattr(GatewayClient, "status", silent)
        monkeypatch.setattr(status_command, "world_state_for_gateway", behind)
        result = invoke("status")
        assert (result.exit_code, "no answer" in result.stderr) == (NO_ANSWER, True)
        assert "the log is damaged" in result.stdout

    def test_minimal_world_belongs_to_the_project_in_which_it_was_started(self, base, tmp_path):
        first = choose_world(None, [], None)
        create_world_dir(first.folder)
        record_world(first.folder, first.project)
        invoke("init")
        assert conflicting_project(choose_world(None, [], None)) == "", "its manifests were written later"
        second = tmp_path / "second"
        second.mkdir()
        Path("world.yaml").rename(second / "world.yaml")
        assert conflicting_project(choose_world(None, [second], None)) == str(Path.cwd())

    @pytest.mark.parametrize("block_file", ["log/0.wal", "world.sqlite"])
    def test_node_data_directory_is_refused_as_a_world_directory(self, base, tmp_path, block_file, text_snapshot):
        (tmp_path / "restored" / block_file).parent.mkdir(parents=True)
        (tmp_path / "restored" / block_file).touch()
        with pytest.raises(AgentWorldError, match="`agentworld verify ") as caught:
            choose_world(None, [], tmp_path / "restored")
        assert str(caught.value) == text_snapshot


class TestInitListAndReset:
    def test_init_does_not_overwrite_manifests(self, base, text_snapshot):
        assert invoke("init").exit_code == 0
        written = Path("world.yaml").read_text()
        again = invoke("init", "mars")
        assert (again.exit_code, Path("world.yaml").read_text()) == (FAILED, written)
        assert "world.yaml" in again.stderr
        assert again.stderr == text_snapshot
        assert "is not an id" in invoke("init", "My World").stderr

    def test_init_leaves_no_partial_file_on_a_full_disk(self, base, monkeypatch):
        def full(_descriptor: int) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

        monkeypatch.setattr("os.fsync", full)
        refused = invoke("init")
        assert (refused.exit_code, list(Path.cwd().iterdir())) == (FAILED, [])
        assert "No space left on device" in refused.stderr

    def test_list_includes_worlds_outside_the_default_directory(self, base, tmp_path, text_snapshot):
        empty = invoke("list").stdout
        assert "`agentworld up`" in empty
        assert empty == text_snapshot
        create_world_dir(base / "aurora")
        create_world_dir(tmp_path / "a place", "mars")
        record_world(tmp_path / "a place", "")
        (base / "stray").mkdir()
        (base / "notes.txt").touch()
        found = json.loads(invoke("list", "--output", "json").stdout)
        assert [(item["world"], item["running"], item["data"]) for item in found] == [
            ("aurora", False, str(base / "aurora")),
            ("mars", False, str(tmp_path / "a place")),
        ]
        assert world_arguments(tmp_path / "a place") == f"--data '{tmp_path}/a place'"
        with pytest.raises(AgentWorldError, match="`agentworld list`") as caught:
            only_running_world_dir()
        assert str(caught.value) == text_snapshot

    def test_reset_asks_for_confirmation_and_keeps_manifests_and_unrelated_files(self, base):
        home = create_world_dir(base / "aurora")
        (home.folder / "notes.txt").write_text("mine")
        shutil.copytree(home.folder / "keys", home.folder / "keys-old")
        manifests = home.manifests()
        for answer in (None, "n\n"):
            refused = invoke("reset", text=answer)
            assert (refused.exit_code, home.genesis_file.exists()) == (FAILED, True)
            assert "2 private keys" in refused.stderr
        done = invoke("reset", text="y\n")
        assert done.exit_code == 0, done.stderr
        assert sorted(path.name for path in home.folder.iterdir()) == ["keys-old", "lock", "notes.txt", "world.json"]
        assert home.manifests() == manifests
        assert "notes.txt" in done.stdout
        assert "agentworld up aurora" in done.stdout

    def test_reset_refuses_a_directory_that_is_not_a_world(self, base, tmp_path):
        for folder, text in ((tmp_path / "home", None), (tmp_path / "game", '{"kind": "World"}')):
            folder.mkdir()
            keys.save(keys.generate(), folder / "keys" / "mine.pem")
            if text is not None:
                (folder / "world.json").write_text(text)
            result = invoke("reset", "--yes", "--data", folder)
            assert (result.exit_code, (folder / "keys" / "mine.pem").exists()) == (FAILED, True)

    def test_reset_does_not_delete_the_world_of_another_project_unless_named(self, base):
        home = create_world_dir(base / "aurora")
        invoke("init")
        result = invoke("reset", "--yes")
        assert (result.exit_code, home.genesis_file.exists()) == (FAILED, True)
        assert "agentworld reset aurora" in result.stderr
        assert invoke("reset", "--yes", "aurora").exit_code == 0


class TestNamesAndRemedies:
    def test_a_listed_name_selects_its_world_wherever_that_is_stored(self, base, tmp_path):
        first, second = base / ".dev" / "lake-1", tmp_path / "elsewhere"
        record_world(create_world_dir(first, "lake").folder, "/projects/first")
        assert choose_world("lake", [], None).folder == first
        assert json.loads(invoke("list", "-o", "json").stdout)[0]["project"] == "/projects/first"
        record_world(create_world_dir(second, "lake").folder, "/projects/second")
        for command in ("up", "down", "share", "reset"):
            message = " ".join(invoke(command, "lake").stderr.split())
            assert all(str(text) in message for text in (first, second, "/projects/first", "/projects/second"))
        assert "existing worlds: lake." in invoke("up", "pond").stderr
        create_world_dir(base / "lake", "lake")
        assert choose_world("lake", [], None).folder == base / "lake"

    @pytest.mark.parametrize(
        ("command", "remedy"),
        [
            ("up lake.py", "agentworld dev lake.py"),
            ("up -f lake.py", "agentworld dev lake.py"),
            ("apply -f lake.py", "agentworld dev lake.py"),
            ("share --player ada bob", "--player ada,bob"),
            ("dev world.yaml", "agentworld up -f world.yaml"),
            ("help", "agentworld --help"),
            ("run lake.py", "agentworld dev FILE"),
            ("start", "agentworld up"),
            ("stop", "agentworld down"),
            ("logs", "nodes/*/log"),
        ],
    )
    def test_a_wrong_guess_is_pointed_to_the_right_command(self, base, command, remedy):
        Path("lake.py").write_text("def rule(state):\n    return {'a': 1}\n")
        invoke("init")
        result = invoke(*command.split())
        assert (bool(result.exit_code), remedy in " ".join(result.stderr.split())) == (True, True), result.stderr

    def test_dev_names_the_variable_that_moves_an_unusable_data_directory(self, base):
        Path("lake.py").write_text("")
        base.parent.write_text("a file in place of a directory")
        message = invoke("dev", "lake.py").stderr
        assert ("XDG_DATA_HOME" in message, "--data" in message) == (True, False), message
