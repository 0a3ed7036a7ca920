"""``agentworld fork`` atomically creates the directory of a new world from the state of another."""

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import pytest
from typer.testing import Result

from agentworld.world import World
from agentworld_cli.app import FAILED, NO_ANSWER, NOT_VERIFIED
from agentworld_cli.commands import fork
from agentworld_client.keys import generate
from agentworld_core.codec import decode
from agentworld_core.ledger.fork_state import FirstState, agent_keys_of, import_fork_state
from agentworld_core.messages import GENESIS_LIMIT
from agentworld_core.planning.topology import world_parameters
from agentworld_supervisor.manifests import read_manifests
from agentworld_supervisor.supervisor import Supervisor
from agentworld_supervisor.world_dir import WorldDir
from tests.unit.cli.test_cli import invoke

COUNTER = Path(__file__).parents[4] / "examples" / "modules" / "counter" / "counter.wasm"
RULES = """from agentworld import on, start
start(0)
@on("lake.fish")
def fish(lake, action):
    return 1
"""


def fork_of(world: World, folder: Path, *options: object) -> Result:
    """Export an in-process world, and fork it into the directory ``test`` below ``folder``."""
    world.export(folder / "run.tar")
    return invoke("fork", "--as", "test", "--source", folder / "run.tar", "--data", folder / "test", *options)


def first_state(world_dir: Path) -> FirstState:
    (file,) = (world_dir / "origin").glob("*.state")
    return decode(FirstState, file.read_bytes(), limit=GENESIS_LIMIT)


@pytest.fixture(scope="module")
def archive(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return an archive with three blocks of a world that has a counter module and no beats."""
    world = World(COUNTER, name="aurora", beat_ms=0)
    ada = world.agent("ada")
    ada.act("counter.add", by=5)
    ada.act("counter.add", by=2)
    world.export(path := tmp_path_factory.mktemp("aurora") / "aurora.tar")
    return path


def test_fork_creates_the_initial_state_and_manifests(archive, tmp_path):
    folder = tmp_path / "test"
    (tmp_path / "lake.py").write_text(RULES)
    modules = ("--module", tmp_path / "lake.py", "--module", COUNTER)
    words = ("--height", 2, "--source", archive, "--data", folder, *modules)
    result = invoke("fork", "--as", "test", *words, "-o", "json")
    assert result.exit_code == 0, result.output
    found: dict[str, Any] = json.loads(result.stdout)
    assert (found["origin"]["world_id"], found["origin"]["height"], found["modules"]) == ("aurora", 2, ["lake 1.0.0"])
    first = first_state(folder)
    assert (first.height, first.genesis_hash) == (2, found["origin"]["genesis_hash"])
    (world, _) = WorldDir(folder).manifests()
    assert (world["metadata"]["name"], world["spec"]["genesis"]["beat"]) == ("test", "0s")
    assert Supervisor(folder, port=0).preview(()).outcomes == ()
    edited = read_manifests([folder / "world.yaml"])
    assert {item.change for item in Supervisor(folder, port=0).preview(edited.manifests).outcomes} == {"unchanged"}
    assert "not empty" in invoke("fork", "--as", "test", *words).stderr


def test_module_replaces_only_the_one_of_its_name_and_kept_modules_are_listed(archive, tmp_path, text_snapshot):
    (tmp_path / "lake.py").write_text(RULES)
    words = ["fork", "--source", archive, "--module"]
    beside = invoke(*words, tmp_path / "lake.py", "--as", "one", "--data", tmp_path / "one").stdout
    (kept,) = [line for line in beside.splitlines() if "counter 1.0.0" in line]
    assert " ".join(kept.split()) == text_snapshot
    (tmp_path / "counter.py").write_text(RULES)
    instead = invoke(*words, tmp_path / "counter.py", "--as", "two", "--data", tmp_path / "two").stdout
    assert "counter 1.0.1" in instead
    assert "counter 1.0.0" not in instead


def test_failed_fork_leaves_no_files(archive, tmp_path, monkeypatch, text_snapshot):
    words = ["--source", archive, "--data", tmp_path / "new"]
    assert invoke("fork", "--as", "aurora", *words).stderr == text_snapshot
    assert invoke("fork", "--as", "No name", *words).exit_code == FAILED
    assert invoke("fork", "--as", "test", "--height", 9, *words).exit_code == NO_ANSWER
    assert invoke("fork", "--as", "test", "--genesis-hash", "0" * 64, *words).exit_code == NOT_VERIFIED
    monkeypatch.setattr(fork, "minimal_manifests", lambda *_, **__: 1 / 0)
    assert invoke("fork", "--as", "test", *words).exit_code == FAILED
    assert not [*tmp_path.iterdir()]


@pytest.mark.quick
def test_fork_can_replace_the_seed_and_the_fuel_limit_and_a_reset_keeps_its_origin(archive, tmp_path):
    words = ["fork", "--as", "test", "--source", archive, "--data", tmp_path / "test"]
    assert "--seed: must have 1 to 256 characters" in invoke(*words, "--seed", "").stderr
    assert invoke(*words, "--seed", 8, "--fuel-limit", 10**9).exit_code == 0
    world = read_manifests([tmp_path / "test" / "world.yaml"]).manifests[0].resource
    parameters = world_parameters(world)
    assert (parameters.random_seed, parameters.fuel_limit) == ("8", 10**9)
    result = invoke("reset", "--data", tmp_path / "test", "--yes", "-o", "json")
    assert json.loads(result.stdout)["left"] == []
    assert (tmp_path / "test" / "origin" / "aurora-3.state").exists()


@pytest.mark.parametrize(
    ("fuel_limit", "options", "expected"),
    [(None, [], 10**7), (None, ["--fuel-limit", 10**9], 10**9), (10**8, [], 10**8), (10**13, [], 10**7)],
)
def test_a_fork_of_an_in_process_world_gets_the_limits_of_nodes_and_says_so(tmp_path, fuel_limit, options, expected):
    world = World(fuel_limit=fuel_limit)
    world.agent("ada")
    result = fork_of(world, tmp_path, *options)
    parameters = world_parameters(read_manifests([tmp_path / "test" / "world.yaml"]).manifests[0].resource)
    assert (parameters.fuel_limit or fuel_limit, parameters.max_state_bytes) == (expected, 128 * 2**20)
    assert ("--fuel-limit" in result.stdout) == (expected == 10**7)
    assert "state limit" in result.stdout


@pytest.mark.parametrize("seed", ["", 7])
def test_a_fork_of_an_in_process_world_has_no_key_that_follows_from_the_seed(tmp_path, seed):
    world = World(seed=seed)

    async def play() -> None:
        async with (
            world.connect(agents=["ada", "bob", "di"]) as (ada, bob, di),
            world.connect(agent="cy", key=generate()) as cy,
        ):
            for agent in (ada, bob, cy, di):
                await agent.register()
            await bob.rekey()
            await di.rekey(generate())
            await di.rekey()

    asyncio.run(play())
    result = fork_of(world, tmp_path)
    before = agent_keys_of(world._chain.state.tree)
    after = agent_keys_of(import_fork_state(first_state(tmp_path / "test")))
    assert [agent for agent, key in before.items() if after[agent] == key] == ["cy"]
    assert "3 discarded" in result.stdout


@pytest.mark.parametrize(
    "create",
    [
        World.from_source,
        lambda archive: World.from_source(archive, seed=5),
        lambda archive: World.from_source(archive, seed=5).fork("second"),
        lambda _: World(seed=5).fork("second", seed=6),
    ],
    ids=["copy", "seeded copy", "fork of a copy", "fork with another seed"],
)
def test_a_fork_has_no_key_that_an_earlier_world_has_derived(archive, tmp_path, create):
    world = create(archive)
    world.agents(["ada", "bob"])
    fork_of(world, tmp_path)
    after = agent_keys_of(import_fork_state(first_state(tmp_path / "test")))
    assert after.keys() == {"ada", "bob"}
    assert set(after.values()).isdisjoint(agent_keys_of(world._chain.state.tree).values())


def test_a_fork_starts_from_the_verified_state_if_it_discards_no_key(tmp_path):
    world = World()

    async def play() -> None:
        async with world.connect(agent="ada", key=generate()) as ada:
            await ada.register()

    asyncio.run(play())
    result = fork_of(world, tmp_path, "-o", "json")
    first = first_state(tmp_path / "test")
    assert first.state_root == json.loads(result.stdout)["origin"]["state_root"] == world.state_root


def test_compare_shows_the_actions_of_a_fork_and_its_origin(archive, tmp_path):
    world = World(COUNTER, name="aurora", beat_ms=0)
    world.agent("ada").act("counter.add", by=5)
    future = world.fork("test")
    world.agent("ada").act("counter.add", by=2)
    future.agent("ada").act("counter.add", by=3)
    future.export(tmp_path / "test.tar")
    result = invoke("compare", archive, "--source", tmp_path / "test.tar")
    assert result.exit_code == NOT_VERIFIED
    assert re.search(r'height 1: ada counter.add \{"by": 3\}: ok; counter \w+ 8', result.stdout)
    assert re.search(r'height 3: ada counter.add \{"by": 2\}: ok; counter \w+ 7', result.stdout)
