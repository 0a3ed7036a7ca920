"""``World.from_source`` forks an existing world in-process and can act as its agents without their keys."""

import asyncio
import dataclasses
import errno
import json
import pickle
import subprocess
import sys

import pytest

from agentworld import world as worlds
from agentworld.debugging import rerun
from agentworld.world import World
from agentworld_client.errors import GatewayError, VerificationFailed
from agentworld_client.keys import generate
from agentworld_client.submit import Agent
from agentworld_core.errors import AgentWorldError, NotAvailable, Unauthorized
from agentworld_util.os_errors import SystemRefused
from tests.unit.agentworld.test_parameters import invoke
from tests.unit.agentworld.test_world import COUNTER

pytestmark = pytest.mark.quick


ROOT_LABEL = "state root"
KEY = generate()


def added(world, by, name="ada"):
    return world.agent(name).act("counter.add", by=by).results["counter"]


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    """An archive in which Ada and Bob share a key. The counter is 5 at height 3, and 7 at height 4."""
    world = World(COUNTER, name="aurora", beat_ms=500)

    async def live():
        async with world.connect(agent="ada", key=KEY) as ada, world.connect(agent="bob", key=KEY) as bob:
            await ada.register()
            await bob.register()
            await ada.act("counter.add", by=5)
            await bob.act("counter.add", by=2)

    asyncio.run(live())
    world.export(path := tmp_path_factory.mktemp("aurora") / "aurora.tar")
    return path


def test_agents_can_act_in_several_forks_from_any_height(archive):
    assert added(World.from_source(archive, height=3), 1) == 6
    now = pickle.loads(pickle.dumps(World.from_source(archive)))
    assert [added(now.fork(f"by-{by}"), by, "bob") for by in (1, 2)] == [8, 9]
    assert (added(now, 3), added(now.fork("later"), 1), added(now, 1, "newcomer")) == (10, 11, 11)
    assert now.value("beat")["every_ms"] == 500


def test_same_source_seed_and_name_give_the_same_state_root(archive):
    roots = [World.from_source(archive, seed=seed).fork("run").state_root for seed in (1, 1, 2)]
    assert roots[0] == roots[1] != roots[2]


async def test_programs_keep_their_original_keys_inside_a_running_event_loop(archive, text_snapshot):
    world = World.from_source(archive)
    async with world.connect(agent="ada", key=KEY) as ada:
        await ada.register()
        bob = Agent(ada.agent.signer, world_id=world.name, actor_id="bob")
        assert (await ada.submit(bob.act("counter.add", {"by": 1}))).results == {"counter": 8}
    async with world.connect(agent="ada", key=generate()) as stranger:
        with pytest.raises(Unauthorized) as caught:
            await stranger.register()
        assert str(caught.value) == text_snapshot


@pytest.mark.slow
def test_added_rules_are_inherited_by_forks(archive, tmp_path):
    rules = tmp_path / "inn.py"
    rules.write_text("from agentworld import on\nFEE = 1\n@on('inn.stay')\ndef stay(state, action):\n    return FEE\n")
    now = World.from_source(archive, [rules], FEE=2)
    futures = now, now.fork("same"), now.fork("dear", FEE=20)
    assert [one.agent("ada").act("inn.stay").results["inn"] for one in futures] == [2, 2, 20]


@pytest.mark.slow
def test_fork_replays_and_can_be_compared_with_its_source(archive, tmp_path):
    future = World.from_source(archive, height=3).fork("other")
    added(future, 10, "bob")
    future.export(tmp_path / "other.tar")
    assert invoke("verify", "--replay", tmp_path / "other.tar").exit_code == 0
    words = "compare", tmp_path / "other.tar", "--source", archive
    found = json.loads(invoke(*words, "-o", "json").stdout)
    root = json.loads(invoke("verify", archive, "--to", 3, "-o", "json").stdout)["state_root"]
    assert (found["origin"]["state_root"], found["other_keys"]) == (root, True)
    assert [deed["results"]["counter"] for deed in found["parted"]] == [7, 15]
    output = " ".join(invoke(*words).stdout.split())
    assert "agents' keys" in output
    assert f"height 3, {ROOT_LABEL}" in output


@pytest.mark.parametrize(("seed", "says"), [(1, "new keys"), (2, "agents' keys")])
def test_compare_does_not_present_a_rekeyed_root_as_the_sources_root(archive, tmp_path, seed, says):
    World.from_source(archive, seed=1, name="one").export(tmp_path / "one.tar")
    World.from_source(archive, seed=seed, name="other").export(tmp_path / "other.tar")
    said = " ".join(invoke("compare", tmp_path / "other.tar", "--source", tmp_path / "one.tar").stdout.split())
    assert says in said
    assert f"height 4, {ROOT_LABEL}" not in said


@pytest.mark.slow
def test_compare_detects_a_fork_whose_initial_state_differs_beyond_the_keys(
    archive, tmp_path, monkeypatch, text_snapshot
):
    real = worlds.read_state(str(archive), height=4, genesis_hash=None, bucket=False, region="")
    other = World(COUNTER, name="aurora")
    for _ in range(4):
        other.step()
    tree = worlds.import_fork_state(real).update({b"modstate/counter": None})
    forged = worlds.export_fork_state(dataclasses.replace(other._chain.state, tree=tree, state_root=tree.root))
    monkeypatch.setattr(
        worlds, "read_state", lambda *_, **__: dataclasses.replace(forged, genesis_hash=real.genesis_hash)
    )
    World.from_source(archive).export(tmp_path / "forged.tar")
    result = invoke("compare", tmp_path / "forged.tar", "--source", archive)
    assert (result.exit_code, real.state_root in result.stderr) == (4, True)
    assert result.stderr == text_snapshot
    monkeypatch.undo()
    World.from_source(archive).export(tmp_path / "true.tar")
    assert invoke("compare", tmp_path / "forged.tar", "--source", tmp_path / "true.tar").exit_code == 4


@pytest.mark.slow
def test_data_directory_gives_the_same_world_as_an_archive(archive, tmp_path, text_snapshot):
    assert invoke("import", archive, "--node-data", tmp_path / "data").exit_code == 0
    assert World.from_source(tmp_path / "data", height=3).state_root == World.from_source(archive, height=3).state_root
    with pytest.raises(VerificationFailed, match="must be 0000"):
        World.from_source(tmp_path / "data", genesis_hash="0" * 64)
    with pytest.raises(GatewayError, match="the latest height is 4"):
        World.from_source(tmp_path / "data", height=5)
    with pytest.raises(GatewayError) as caught:
        World.from_source(tmp_path / "data" / "log")
    assert str(caught.value) == text_snapshot


@pytest.mark.slow
def test_the_library_can_be_imported_without_extras():
    hide = "import sys; sys.modules.update(dict.fromkeys(['obstore', 'rich', 'typer', 'wasmtime']))"
    subprocess.run([sys.executable, "-c", f"{hide}; import agentworld.debugging, agentworld.world"], check=True)


def test_a_damaged_data_directory_is_reported_with_its_code(tmp_path):
    (tmp_path / "world.sqlite").write_text("not a database" * 100)
    with pytest.raises(GatewayError) as caught:
        World.from_source(tmp_path)
    assert caught.value.code == "world_file_damaged"


@pytest.mark.parametrize("read", [World.from_source, lambda source: rerun(source, 1)], ids=["fork", "debugger"])
class TestUnreadableDataDirectory:
    def test_a_missing_package_names_the_extra(self, read, tmp_path, monkeypatch):
        monkeypatch.setitem(sys.modules, "agentworld_node.ledger.offline", None)
        with pytest.raises(NotAvailable, match=r"install .*\[node\]"):
            read(tmp_path)

    def test_an_error_of_the_system_has_a_code(self, read, tmp_path, monkeypatch):
        def deny(path):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))

        monkeypatch.setattr("agentworld_node.ledger.offline.find_data_dir", deny)
        with pytest.raises(AgentWorldError) as caught:
            read(tmp_path)
        assert caught.value.code == SystemRefused.code


@pytest.mark.parametrize(
    ("given", "token"),
    [
        pytest.param({"height": 5}, "4", id="future-height"),
        pytest.param({"height": -1}, "height", id="negative-height"),
        pytest.param({"genesis_hash": "0" * 64}, "0000", id="wrong-genesis"),
        pytest.param({"genesis_hash": "abc"}, "genesis_hash", id="invalid-genesis"),
        pytest.param({"name": "aurora"}, "aurora", id="same-name"),
        pytest.param({"TAX": 1}, "^TAX: ", id="parameter-without-script"),
        pytest.param({"source": "nowhere/aurora.tar"}, "nowhere/aurora.tar", id="missing-source"),
    ],
)
def test_invalid_source_or_options_raise_a_clear_error(archive, given, token, text_snapshot):
    with pytest.raises(AgentWorldError, match=token) as caught:
        World.from_source(**{"source": archive, **given})
    assert str(caught.value) == text_snapshot
