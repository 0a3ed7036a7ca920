"""Rolling upgrade of validators from a release to the current code, and rollback, under load.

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

from agentworld_core.membership.directory import with_keys
from tests.archives import extract
from tests.integration.node.cluster_of_nodes import Cluster, cluster, run_cli
from tests.integration.node.test_processes import all_blocks
from tests.unit.node.material import PARAMETERS, Agent, Material, member, next_epoch, registrations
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


async def act(world: Cluster, agent: Agent, done: asyncio.Event) -> list[str]:
    """Commit actions one at a time until `done` is set, and return their ids."""
    committed = []
    while not done.is_set():
        action = agent.act("agent.move", {"to": [len(committed), 0]})
        (receipt,) = await world.commit("g0", [action])
        committed.append(receipt["action_id"])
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


async def test_rolling_upgrade_from_the_release_and_rollback_lose_no_action(tmp_path: Path, release: str) -> None:
    material = Material(tmp_path, others=["g0"], parameters=dataclasses.replace(PARAMETERS, rules=1))
    async with cluster(material) as world:
        for node in world.nodes.values():
            node.code = release
        await world.start()
        agents, actions = registrations(3)
        await world.commit("g0", actions)
        done = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            acting = [tasks.create_task(act(world, agent, done)) for agent in agents]
            for name in material.validators:
                await world[name].stop()
                world[name].code = ""
                await world.start(name)
            for name in material.validators:
                await world[name].stop()
                await roll_back(world, name, release)
            done.set()
        committed = [action.action_id for action in actions] + [one for task in acting for one in task.result()]
        await world.same_head()
        async with world["v0"].client() as client:
            found = [action.action_id for bundle in await all_blocks(client) for action in bundle.batch.actions]
        assert sorted(found) == sorted(committed)
        code, out, err = await run_cli("verify", "--replay", "--gateway", world["v0"].url)
        assert code == 0, out + err
