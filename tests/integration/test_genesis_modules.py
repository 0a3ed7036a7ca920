"""The modules of a genesis run on real nodes, and reach joining nodes, archives and forks with their state."""

import asyncio
import json
import re
import shutil
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from agentworld.world import World
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from tests.counter import total
from tests.integration.worlds import LocalWorld, agents, registrations, run_cli, run_json, verify, world
from tests.readme import ROOT

NAMES = ("counter", "market")
MODULES = [
    {"moduleId": name, "version": "1.0.0", "artifact": {"configMapKeyRef": {"name": name, "key": f"{name}.wasm"}}}
    for name in NAMES
]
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


async def check_forks_of_the_running_world(local: LocalWorld, client: GatewayClient, ada: Agent, height: int) -> None:
    """Fork the world at the height at which the counter was 5. It has reached 6 since."""
    # An in-process fork needs no agent key. It can read from the gateway or from the live data directory.
    for source in (client.url, local.data):
        now = await asyncio.to_thread(World.from_source, source, height=height)
        assert now.agent(ada.actor_id).act("counter.add", by=2).results == {"counter": 7}

    # A fork command that is killed must not leave a data directory at the target path.
    first = local.data.with_name("first")
    words = ["fork", "--as", "first", "--height", str(height), "--gateway", client.url, "--data", str(first)]
    killed = await asyncio.create_subprocess_exec(sys.executable, "-c", DIE_BEFORE_THE_LAST_STEP, *words)
    assert await killed.wait() == -signal.SIGKILL
    assert not first.exists()

    made = await run_json(*words)
    assert (made["origin"]["world_id"], made["origin"]["height"]) == ("aurora", height)
    async with running(first) as other:
        assert await answer(other, Agent(ada.signer, world_id="first", actor_id=ada.actor_id), 10) == 15
        assert (await verify(other.url))["world_id"] == "first"
        compared = await run_cli("compare", client.url, "--gateway", other.url, "-o", "json")
        assert [deed["results"]["counter"] for deed in json.loads(compared.stdout)["parted"]] == [15, 6]


async def test_genesis_modules_run_and_reach_joining_nodes_archives_and_forks(tmp_path):
    (ada,), archive = agents(1), str(tmp_path / "aurora.tar")
    async with LocalWorld(tmp_path, world(1, genesis={"modules": MODULES})) as local:
        for name in NAMES:  # these directories stand in for the ConfigMaps
            shutil.copytree(ROOT / "examples/modules" / name, tmp_path / "manifests" / name)
        pinned = ("--genesis-hash", (await local.up()).genesis_hash)
        async with local.client("aurora-gateway-0") as client:
            await client.submit([*registrations([ada]), ada.act("counter.add", {"by": 2})], wait=True)
            assert await answer(client, ada, 3) == 5
            assert await total(client.url) == [5, 2]
            listed = (await run_json("module", "list", "--gateway", client.url))["modules"]
            assert [(item["module_id"], item["from"]) for item in listed] == [(name, "genesis") for name in NAMES]

            # The module files are not needed after the genesis: a joining node fetches the code from its peers.
            for name in NAMES:
                shutil.rmtree(tmp_path / "manifests" / name)
            await local.apply(world(2, genesis={"modules": MODULES}))
            joined = await local.settled()
            assert [node.phase for node in joined.nodes if node.node_id == "aurora-1"] == ["Voting"]
            height = (await local.same_head([*local.validators(), "aurora-gateway-0"]))["height"]
            assert await answer(client, ada, 1) == 6

            head = await local.same_head([*local.validators(), "aurora-gateway-0"])
            report = await verify(client.url, *pinned)
            assert (report["height"], report["state_root"]) == (head["height"], head["state_root"])
            await run_json("export", archive, "--gateway", client.url, *pinned)
            await check_forks_of_the_running_world(local, client, ada, height)

    imported = await run_json("import", archive, "--node-data", str(tmp_path / "copy"), *pinned)
    assert imported["state_root"] == head["state_root"]
    await run_json("fork", "--as", "second", "--source", archive, "--data", str(tmp_path / "second"))
    async with running(tmp_path / "second") as other:
        assert await answer(other, Agent(ada.signer, world_id="second", actor_id=ada.actor_id), 10) == 16


async def test_world_with_a_missing_module_does_not_start(tmp_path):
    local = LocalWorld(tmp_path, world(1, genesis={"modules": MODULES}))
    result = await run_cli("up", "-f", str(tmp_path / "manifests"), "--data", str(local.data), "--port", "0")
    assert result.returncode == 1
    for name in NAMES:
        assert re.search(rf"'{name}'.*kubectl create configmap {name} --from-file", result.stderr)
    assert not (local.data / "genesis.cbor").exists()
