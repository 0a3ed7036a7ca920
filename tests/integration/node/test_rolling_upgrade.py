"""Rolling upgrade of validators from a release to the current code, and rollback, under load.

The world then moves to the current code permanently, and to each newer protocol version, also under load.

The release refuses the current data format, so a rolled-back validator starts with an empty data directory. It also
needs a new key, because a node that has lost the record of its votes could equivocate with the old one.
"""

from __future__ import annotations

import asyncio
import dataclasses
import shutil
import subprocess
from pathlib import Path

import pytest

from agentworld_client.agent import commit
from agentworld_client.errors import ActionNotTaken
from agentworld_core.hashing import content_id
from agentworld_core.membership.directory import with_keys
from agentworld_core.messages import GenesisModule, genesis_module
from agentworld_core.world.agent_keys import AGENT_REKEY, rekey_payload
from agentworld_core.world.state import AGENT_KEYS, MAX_PROTOCOL_VERSION
from tests.archives import extract
from tests.integration.node.cluster_of_nodes import Cluster, cluster, run_cli
from tests.integration.node.test_processes import all_blocks
from tests.unit.core.world.modules.governed import manifest
from tests.unit.node.material import PARAMETERS, WORLD, Agent, Material, member, next_epoch, registrations, signer
from tests.unit.sandbox.wat import module
from tests.waiting import until

RELEASE = "6c3cbafe"
"""Nodes of older releases need packages that are not among the current dependencies."""
ROOT = Path(__file__).parents[3]


@pytest.fixture
def release(tmp_path: Path) -> str:
    """The path of the release's ``node`` directory, extracted from git."""
    if subprocess.run(["git", "cat-file", "-e", RELEASE], cwd=ROOT, capture_output=True, check=False).returncode:
        pytest.skip(f"this copy of the repository lacks commit {RELEASE}; run `git fetch --unshallow`")
    packed = subprocess.run(["git", "archive", RELEASE, "node"], cwd=ROOT, capture_output=True, check=True).stdout
    extract(packed, tmp_path / "release")
    return str(tmp_path / "release/node")


def build_observer_of_moves() -> GenesisModule:
    """Return a module that is called for every move. From version 3 on, a move is refused if that call fails."""
    code = module("(i32.store8 (i32.const 0) (i32.const 0xa0)) (i64.const 1)")  # the output is an empty map
    subscriptions = [{"action_kinds": ["agent.move"], "stage": "post_action"}]
    declared = manifest("moves", content_id(code), kind="reducer", exports=["reduce"], subscriptions=subscriptions)
    return genesis_module(declared, code)


async def act(world: Cluster, agent: Agent, done: asyncio.Event, *, pause: float = 0.0) -> list[str]:
    """Commit actions one at a time, `pause` seconds apart, until `done` is set, and return their ids."""
    committed = []
    while not done.is_set():
        action = agent.act("agent.move", {"to": [len(committed), 0]})
        (receipt,) = await world.commit("g0", [action])
        assert receipt["ok"], receipt
        committed.append(receipt["action_id"])
        await asyncio.sleep(pause)
    return committed


async def roll_back(world: Cluster, name: str, release: str) -> None:
    """Restart a stopped validator on the release, with an empty data directory and a new key."""
    node = world[name]
    node.code = release
    node.start()
    assert await node.ended() == 1
    assert "error (newer_format)" in node.log.read_text()
    shutil.rmtree(world.material.node_folder(name) / "data")
    world.material.write_keys(name, generations=(2,), active=2)
    async with world["g0"].client() as client:
        current = await client.directory()
        renewed = with_keys(current, name, member(name, generations=(2,)).keys)
        await client.publish_directory(next_epoch(current, members=renewed))

        async def is_in_force() -> bool:
            return int((await client.status())["directory"]["epoch"]) > current.epoch

        await until(is_in_force, f"{name} has a new key")
    await world.start(name)


async def upgrade_protocol(world: Cluster, version: int) -> None:
    """Raise the world's protocol version, and wait until it applies."""
    async with world["g0"].client() as client:
        await client.publish_directory(next_epoch(await client.directory(), rules=version))

        async def is_upgraded() -> bool:
            return await client.value("rules") == {"number": version}

        await until(is_upgraded, f"the world has protocol version {version}")


async def upgrade_protocol_under_load(world: Cluster, agents: list[Agent]) -> list[str]:
    """Upgrade to versions 4, 5 and the newest, replace a key while other agents act, and return the committed ids."""
    (changing, *others), done, new_signer = agents, asyncio.Event(), signer("new")
    payload = rekey_payload(WORLD, changing.actor_id, old_public_key=changing.signer.public_key, new_signer=new_signer)
    renewed = Agent(new_signer, world_id=WORLD, actor_id=changing.actor_id)
    async with asyncio.TaskGroup() as tasks, world["g0"].client() as client:
        acting = [tasks.create_task(act(world, agent, done)) for agent in others]
        await upgrade_protocol(world, AGENT_KEYS - 1)
        change = changing.act(AGENT_REKEY, payload)
        with pytest.raises(ActionNotTaken, match="needs protocol version 5"):
            await commit(client, change)
        await upgrade_protocol(world, AGENT_KEYS)
        receipts = await world.commit("g0", [change])
        await upgrade_protocol(world, MAX_PROTOCOL_VERSION)
        receipts += await world.commit("g0", [renewed.act("agent.move", {"to": [5, 5]})])
        assert [receipt["ok"] for receipt in receipts] == [True, True]
        done.set()
    return [receipt["action_id"] for receipt in receipts] + [one for task in acting for one in task.result()]


# Without a pause, the load takes all cores, and each rolled-back validator has many more blocks to fetch.
@pytest.mark.parametrize("pause", [0.5, pytest.param(0.0, marks=pytest.mark.long)], ids=["paced", "saturated"])
async def test_rolling_upgrade_from_the_release_and_rollback_lose_no_action(
    tmp_path: Path, release: str, pause: float
) -> None:
    parameters = dataclasses.replace(PARAMETERS, rules=1)
    material = Material(tmp_path, others=["g0"], parameters=parameters, modules=[build_observer_of_moves()])
    async with cluster(material) as world:
        for node in world.nodes.values():
            node.code = release
        await world.start()
        agents, actions = registrations(3)
        await world.commit("g0", actions)
        done = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            acting = [tasks.create_task(act(world, agent, done, pause=pause)) for agent in agents]
            for name in material.validators:
                await world[name].stop()
                world[name].code = ""
                await world.start(name)
            for name in material.validators:
                await world[name].stop()
                await roll_back(world, name, release)
            done.set()
        committed = [action.action_id for action in actions] + [one for task in acting for one in task.result()]
        for name, node in world.nodes.items():
            await node.stop()
            node.code = ""
            await world.start(name)
        committed += await upgrade_protocol_under_load(world, agents)
        await world.same_head()
        async with world["v0"].client() as client:
            found = [action.action_id for bundle in await all_blocks(client) for action in bundle.batch.actions]
        assert sorted(found) == sorted(committed)
        code, out, err = await run_cli("verify", "--replay", "--gateway", world["v0"].url)
        assert code == 0, out + err
        assert f"a0 has the key {signer('new').key_id}" in out
