"""``agentworld follow`` fails over between gateways, and ``agentworld network`` reports their connections."""

import asyncio
import json
import os
import re
import signal

from tests import processes
from tests.integration.worlds import CLI, LocalWorld, agents, moves, registrations, run_cli, world
from tests.waiting import until

BLOCKS = 12


async def test_follow_prints_every_block_once_across_gateway_failovers(tmp_path):
    async with LocalWorld(tmp_path, world(2, gateway={"replicas": 2})) as local:
        await local.up()
        gateways = ["aurora-gateway-0", "aurora-gateway-1"]
        urls = [local.url(name) for name in gateways]
        words = ("follow", "--from", "1", "--count", str(BLOCKS), "-o", "json")
        chosen = [word for url in urls for word in ("--gateway", url)]
        follower = await processes.create_subprocess_exec(
            *CLI, *words, *chosen, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
        )
        assert follower.stdout is not None
        assert follower.stderr is not None
        actors = agents(1)
        found: list[int] = []
        async with local.client() as client:
            await client.submit(registrations(actors), wait=True)
            for number in range(BLOCKS):
                found.append(json.loads(await asyncio.wait_for(follower.stdout.readline(), 60))["height"])
                if number in (3, 7):
                    # Kill the followed gateway. Later, once it is back, kill the one that replaced it.
                    await local.same_head(gateways)
                    os.kill(local.note_processes()[gateways[number == 7]], signal.SIGKILL)
                await client.submit(moves(actors, 1), wait=True)
        says = (await follower.stderr.read()).decode()
        assert (await follower.wait(), found) == (0, list(range(1, BLOCKS + 1)))
        assert re.search(rf"{urls[0]}\b.* to {urls[1]}\b.* height \d", says), says
        assert re.search(rf"{urls[1]}\b.* to {urls[0]}\b.* height \d", says), says

        async def is_well() -> bool:
            return (await run_cli("network", "doctor", "--gateway", urls[0])).returncode == 0

        await until(is_well, "all nodes are connected again")
        peers = json.loads((await run_cli("network", "peers", "--gateway", urls[0], "-o", "json")).stdout)
        assert {peer["node_id"]: peer["connected"] for peer in peers["peers"]}.items() >= {
            "aurora-0": True,
            "aurora-1": True,
        }.items()
