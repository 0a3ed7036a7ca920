"""Floats pass through a real node, from and to the command line and both client libraries."""

import contextlib
import csv
from collections.abc import AsyncIterator
from pathlib import Path

import numpy as np

from agentworld_client.agent import connect
from tests.integration.pages import create_world
from tests.integration.worlds import output_of
from tests.prerequisites import needs_nodejs
from tests.unit.node.api.test_typescript_client import run as run_javascript

RULES = """
from agentworld import emit, on, start

start({"wind": 0.25})

@on("sea.sail")
def sail(state, action, speed: float, drag: float = 0.5):
    state["wind"] += speed
    emit("sea.sailed", speed=speed)
    return state["wind"]
"""


@contextlib.asynccontextmanager
async def sea(folder: Path, rules: str = RULES) -> AsyncIterator[str]:
    """Run a world with one module, and yield the URL of its gateway."""
    async with create_world(folder, "sea", rules) as local:
        yield str((await local.up()).gateway)


async def command(gateway: str, *words: str) -> str:
    """Run ``agentworld`` against a gateway, and return its output."""
    return await output_of(*words, "-g", gateway)


@needs_nodejs
async def test_every_client_sends_and_reads_floats(tmp_path):
    async with sea(tmp_path) as gateway:
        async with connect(gateway, agent="ada") as ada:
            await ada.register()
            assert (await ada.act("sea.sail", speed=np.float32(0.5))).results == {"sea": 0.75}
        actions = ("sea.sail", "speed=-.25", "sea.sail", "speed=1e-1", "sea.sail", '{"speed": 1.5}')
        assert "sea returned 2.1" in await command(gateway, "submit", "--agent", "ada", *actions)
        program = f"""
import {{ Agent, get, makeKey }} from "./agentworld.js";
const {{ world_id: world }} = await get("{gateway}/v1/status");
const ivy = new Agent({{ gateway: "{gateway}", world, id: "ivy", ...(await makeKey()) }});
await ivy.act("agent.register", {{ position: [0, 0] }});
for (const speed of [2, 0.125]) console.log((await ivy.act("sea.sail", {{ speed }})).results.sea);
"""
        assert await run_javascript(tmp_path, program) == (0, "4.1\n4.225\n")
        table = csv.DictReader((await command(gateway, "events", "sea.sailed")).splitlines())
        assert [row["speed"] for row in table] == ["0.5", "-0.25", "0.1", "1.5", "2.0", "0.125"]
        assert '"speed": float' in await command(gateway, "types", "python")
