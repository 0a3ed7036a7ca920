"""What language models cost: the tokens of a look, and how many agents one gateway and one MCP server carry.

``python -m tests.bench.models tokens PYTHON`` needs a Python that has the package ``transformers``.
``python -m tests.bench.models agents 1000`` runs a town, and lets each agent look and act every ten seconds.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import subprocess
import tempfile
import time
from pathlib import Path
from statistics import median, quantiles

import aiohttp
from mcp import Client

from agentworld.world import World
from agentworld_client.mcp_server import serving
from agentworld_client.system_errors import raise_open_files
from tests.bench.processes import cpu_seconds, memory_mib
from tests.integration.test_developing import session
from tests.integration.test_mcp import TOWN, first_line, mcp_process
from tests.integration.worlds import LocalWorld, resource

PAUSE = 10
REVISION = "2026-07-28"
COUNT = """
import json, sys, transformers
tokens = transformers.AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
for name, text in json.load(sys.stdin).items():
    print(f"{name}: {len(tokens(text)['input_ids'])} tokens, {len(text)} characters")
"""


async def texts() -> dict[str, str]:
    """Returns looks in towns in which everybody has just traded, by an agent who has sold and got a message."""
    found, dice = {}, random.Random(1)
    for count in (20, 10_000):
        world, side = World([TOWN]), round(10 * count**0.5)
        people = world.agents(f"p{number:05}" for number in range(count))
        world.step(one.action("town.work") for one in people[:20])
        world.step(one.action("town.sell", goods="bread", price=12) for one in people[:20])
        world.step(one.action("agent.move", to=[dice.randrange(side), dice.randrange(side)]) for one in people)
        async with world.connect(agent=people[0].id) as me, serving([me]) as server, Client(server) as client:
            world.step(one.action("town.work") for one in people)
            world.step((one.action("town.buy", goods="bread", most=20) for one in people[1:21]), ms=1000)
            people[1].act("message.send", to=me.id, body="Will you have more bread tomorrow?")
            found[f"a look with {count:,} agents"] = (await client.call_tool("look")).content[0].text
            tools = (await client.list_tools()).tools
    print(*found.values(), sep="\n\n", end="\n\n")
    return found | {f"{len(tools)} tools": json.dumps([[one.name, one.description, one.input_schema] for one in tools])}


async def live(http: aiohttp.ClientSession, url: str, token: str, turns: int, took: dict[str, list[float]]) -> None:
    """Looks and acts in plain requests: the official client would need more of the machine than the server does."""
    meta = {"io.modelcontextprotocol/protocolVersion": REVISION, "io.modelcontextprotocol/clientCapabilities": {}}
    begin = time.monotonic() + random.uniform(0, PAUSE)
    for turn in range(turns):
        await asyncio.sleep(begin + turn * PAUSE - time.monotonic())
        for tool in ("look", "town_work"):
            headers = {"Authorization": f"Bearer {token}", "Accept": "application/json, text/event-stream"}
            headers |= {"MCP-Protocol-Version": REVISION, "Mcp-Method": "tools/call", "Mcp-Name": tool}
            request = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": tool, "_meta": meta}}
            began = time.monotonic()
            async with http.post(url, json=request, headers=headers) as response:
                answer = await response.json()
            took["failed" if answer["result"].get("isError") else tool].append(time.monotonic() - began)


async def carry(folder: Path, count: int, turns: int) -> None:
    """Prints how long calls take, and what the two processes need."""
    os.environ["XDG_DATA_HOME"] = str(folder / "share")
    town = resource("World", "aurora", validators={"replicas": 1}, gateway={"replicas": 1})
    async with LocalWorld(folder, town) as local:
        await local.up()
        os.environ.update(AGENTWORLD_GATEWAY=local.client("aurora-gateway-0").url, AGENTWORLD_DATA=str(local.data))
        async with session(TOWN, folder / "dev") as dev:
            await dev.says("is in force")
        names = ",".join(f"p{number}" for number in range(count))
        async with (
            mcp_process("--agent", names, "--http", 0, "-o", "json") as process,
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http,
        ):
            served, took = await first_line(process), {"look": [], "town_work": [], "failed": []}
            pids = {"MCP server": process.pid, "gateway": local.note_processes()["aurora-gateway-0"]}
            used, began = {name: cpu_seconds([pid]) for name, pid in pids.items()}, time.monotonic()
            await asyncio.gather(*(live(http, served["url"], one, turns, took) for one in served["tokens"].values()))
            seconds = time.monotonic() - began
            print(f"{count:,} agents, {turns} turns in {seconds:.0f} s, {len(took.pop('failed'))} calls failed")
            for tool, times in took.items():
                print(f"{tool}: {median(times):.3f} s, 99 % within {quantiles(times, n=100)[-1]:.3f} s")
            for name, pid in pids.items():
                cores = (cpu_seconds([pid]) - used[name]) / seconds
                print(f"{name}: {cores:.2f} cores, {memory_mib(pid):.0f} MiB")
            print(f"load of the machine: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


def main() -> None:
    """Measures once."""
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="what", required=True)
    commands.add_parser("tokens").add_argument("python")
    agents = commands.add_parser("agents")
    agents.add_argument("count", type=int)
    agents.add_argument("--turns", type=int, default=6)
    given = parser.parse_args()
    if given.what == "tokens":
        subprocess.run([given.python, "-c", COUNT], input=json.dumps(asyncio.run(texts())), text=True, check=True)
        return
    raise_open_files()
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(carry(Path(folder), given.count, given.turns))


if __name__ == "__main__":
    main()
