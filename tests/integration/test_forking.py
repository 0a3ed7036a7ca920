"""Forks of a running world and of its archive keep the agents and rules, and run on real nodes."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from agentworld.world import World
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from tests.integration.test_genesis_modules import MODULES, copy_modules
from tests.integration.worlds import LocalWorld, agents, registrations, run_cli, run_json, verify, world

# The fork takes only milliseconds, so a signal from another process could come too late.
DIE_BEFORE_THE_LAST_STEP = """
import os, runpy, signal, sys
def die(event, arguments):
    if event == "os.rename" and str(arguments[0]).endswith(".first.new"):
        os.kill(os.getpid(), signal.SIGKILL)
sys.addaudithook(die)
runpy.run_module("agentworld_node", run_name="__main__")
"""


@asynccontextmanager
async def running(folder: Path) -> AsyncIterator[GatewayClient]:
    """Start the world in a data directory, yield a client of its gateway, and stop it afterwards."""
    try:
        state = await run_json("up", "--data", str(folder), "--port", "0", "--detach")
        async with GatewayClient(state["gateway"], patience=200) as client:
            yield client
    finally:
        await run_cli("down", "--data", str(folder))


async def answer(client: GatewayClient, actor: Agent, by: int) -> Any:
    """Add to the counter and return its new value."""
    (receipt,) = await client.submit([actor.act("counter.add", {"by": by})], wait=True)
    assert receipt["ok"], receipt
    return receipt["results"]["counter"]


async def test_agents_keep_acting_in_forks_of_a_running_world_and_of_its_archive(tmp_path: Path) -> None:
    (ada,) = agents(1)
    first, second, archive = tmp_path / "first", tmp_path / "second", tmp_path / "aurora.tar"
    async with LocalWorld(tmp_path, world(2, genesis={"modules": MODULES})) as local:
        copy_modules(tmp_path / "manifests")
        await local.up()
        async with local.client() as client:
            await client.submit(registrations([ada]), wait=True)
            assert await answer(client, ada, 5) == 5
            height = (await client.status())["head"]["height"]
            assert await answer(client, ada, 1) == 6

            # An in-process fork needs no agent key. It can read from the gateway or from the live data directory.
            for source in (client.url, local.data):
                now = await asyncio.to_thread(World.from_source, source, height=height)
                assert now.agent(ada.actor_id).act("counter.add", by=2).results == {"counter": 7}

            # A fork command that is killed must not leave a data directory at the target path.
            words = ["fork", "--as", "first", "--height", str(height), "--gateway", client.url, "--data", str(first)]
            killed = await asyncio.create_subprocess_exec(sys.executable, "-c", DIE_BEFORE_THE_LAST_STEP, *words)
            assert await killed.wait() == -signal.SIGKILL
            assert not first.exists()

            made = await run_json(*words)
            assert (made["origin"]["world_id"], made["origin"]["height"]) == ("aurora", height)
            await run_json("export", str(archive), "--gateway", client.url)
            future = Agent(ada.signer, world_id="first", actor_id=ada.actor_id)
            async with running(first) as other:
                assert await answer(other, future, 10) == 15
                assert (await verify(other.url))["world_id"] == "first"
                compared = await run_cli("compare", client.url, "--gateway", other.url, "-o", "json")
                parted = json.loads(compared.stdout)["parted"]
                assert [deed["results"]["counter"] for deed in parted] == [15, 6]
    await run_json("fork", "--as", "second", "--source", str(archive), "--data", str(second))
    async with running(second) as other:
        assert await answer(other, Agent(ada.signer, world_id="second", actor_id=ada.actor_id), 10) == 16
