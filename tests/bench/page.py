"""The page with a large world: ``python -m tests.bench.page``.

It makes a town of 10,000 people, each with a look and a row, and 100,000 blocks on the disk, starts its validator, and
looks at random blocks in Chromium. Then 100 and 1,000 people move or speak each second while the page is open, with all
of them on the map and then so few that they have faces. It takes a quarter of an hour, most of it for the blocks.

Each is measured twice. ``shared``: the validator and the program of the people work on the same cores meanwhile.
``alone``: as a visitor has it, whose machine does not run the world. The stream's blocks are held back in the page
while people act, and when all else rests the page gets them, at the pace at which they came.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import itertools
import json
import random
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import aiohttp

from agentworld.modules import read_module
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent, submit_all
from agentworld_core.messages import ActionEnvelope
from agentworld_core.planning.cluster import NEW_WORLD
from agentworld_node.ledger.data_folder import STATES
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.files import LOCAL_FILES
from agentworld_node.storage.state_files import StateFiles
from agentworld_sandbox import WasmSandbox
from tests.bench.material import VALIDATOR, agent_signer, next_block, unsynced
from tests.bench.validators import Validators
from tests.browser import Chromium, Page, page
from tests.integration.worlds import until
from tests.unit.node.material import WORLD

PARAMETERS = dataclasses.replace(NEW_WORLD, leaseless=True)
LAND = (400, 250)
MOVES_IN_A_BLOCK = 2
JOINING = 250
"""So many come in one block: it has fuel for the rules of all."""
MOMENTS = 20
SECONDS = 10
LEAD_SECONDS = 0.5
"""Until people are on their way."""
RATES = (100, 1_000)
ZOOMS = 6
DICE = random.Random(1)

RULES = """from agentworld import emit, on, rows

people, shown = rows("people"), rows("map")


@on("town.speak")
def speak(town, action, n: int):
    people[action.actor] = {"gold": n, "houses": n % 7, "goods": {"bread": n % 5, "wood": n % 3}, "news": f"news {n}"}
    shown.setdefault(action.actor, {"icon": "🦊🧙👷🐑AB"[n % 6], "color": ["teal", "tomato", "#c08a30", "plum"][n % 4]})
    emit("town.spoke", says=f"I have {n} gold")
"""

SHOW = """(() => {
  const began = performance.now();
  const slider = document.querySelector("#height");
  slider.value = HEIGHT;
  slider.dispatchEvent(new Event("input"));
  window.took = null;
  // The address names a block when it is shown.
  const look = () => (location.hash === "#HEIGHT" ? (took = performance.now() - began) : requestAnimationFrame(look));
  look();
})()"""
# A frame counts when the map is drawn in it, which begins with this call.
COUNTING = """window.drawn = [];
const begin = CanvasRenderingContext2D.prototype.setTransform;
CanvasRenderingContext2D.prototype.setTransform = function (...how) {
  if (this.canvas.id === "map") drawn.push(document.timeline.currentTime);
  begin.apply(this, how);
};"""
HOLDING = """window.held = null;
window.EventSource = class extends EventSource {
  constructor(address) {
    super(address);
    window.hand = (data) => this.dispatchEvent(new MessageEvent("block", { data }));
    this.addEventListener("block", (event) => {
      if (!held || !event.isTrusted) return;
      held.push([performance.now(), event.data]);
      event.stopImmediatePropagation();
    });
  }
};"""
HAND_ON = """{
  const all = held.splice(0);
  window.due = all.length;
  for (const [at, data] of all) setTimeout(() => (hand(data), due--), at - all[0][0]);
  due;
}"""


def walk(agent: Agent) -> ActionEnvelope:
    """Returns a move to anywhere."""
    return agent.act("agent.move", {"to": [DICE.randint(-size, size) for size in LAND]})


def speak(agent: Agent) -> ActionEnvelope:
    """Returns the action that changes a row, and the first time gives a look."""
    return agent.act("town.speak", {"n": DICE.randrange(10_000)})


async def grow(folder: Path, world: Validators, agents: Sequence[Agent], blocks: int) -> None:
    """Makes the blocks of the validator, with the states that it would have kept on the way."""
    ledger = Ledger.open(folder, world.material.genesis, sandbox=WasmSandbox())
    states = StateFiles(folder / STATES, LOCAL_FILES)
    joining = [one.act("agent.register", {"position": [DICE.randint(-size, size) for size in LAND]}) for one in agents]
    joining += map(speak, agents)
    with unsynced():
        while ledger.height < blocks:
            actions, joining = joining[:JOINING], joining[JOINING:]
            bundle, execution = next_block(
                ledger.chain, actions or [walk(agent) for agent in DICE.sample(agents, MOVES_IN_A_BLOCK)]
            )
            await ledger.apply(bundle, execution=execution)
            if ledger.height % PARAMETERS.snapshot_interval == 0:
                states.put(ledger.height, ledger.chain.tree)
    await ledger.settle()
    ledger.close()


async def look_back(seen: Page, url: str, blocks: int, moments: int) -> None:
    """Prints how long a random block takes at the gateway, and until the page shows one."""
    answers, shown = [], []
    async with aiohttp.ClientSession() as session:
        for height in DICE.sample(range(10, blocks), moments):
            began = time.perf_counter()
            async with session.get(f"{url}/v1/state", params={"prefix": "agent/agent-1", "height": height}) as response:
                await response.read()
            answers.append(time.perf_counter() - began)
    for height in DICE.sample(range(10, blocks), moments):
        await seen.run(SHOW.replace("HEIGHT", str(height)))
        shown.append(await until(lambda: seen.run("took"), f"block {height} is shown") / 1000)
    for what, times in (("the gateway answers after", answers), ("the page shows it after", shown)):
        print(f"a random block: {what} {statistics.median(times):.2f} s, at most {max(times):.2f} s", flush=True)


@contextlib.asynccontextmanager
async def acting(url: str, agents: Sequence[Agent], rate: int) -> AsyncIterator[list[float]]:
    """Lets so many agents act each second, of whom each tenth speaks; in the end the list has how many did."""
    reached: list[float] = []

    async def act() -> None:
        taken, began = 0, time.monotonic()
        async with GatewayClient(url) as client:
            while not ended.is_set():
                due = time.monotonic() + 0.25
                some = enumerate(DICE.sample(agents, min(len(agents), rate // 4)))
                receipts = await submit_all(client, [walk(one) if place % 10 else speak(one) for place, one in some])
                taken += sum("error" not in receipt for receipt in receipts)
                await asyncio.sleep(max(0.0, due - time.monotonic()))
        reached.append(taken / (time.monotonic() - began))

    ended = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(act())
        yield reached
        ended.set()


async def frames(seen: Page, seconds: float) -> str:
    """Returns how smooth the page is in the next seconds."""

    async def busy() -> float:
        metrics: list[dict[str, Any]] = (await seen.call("Performance.getMetrics"))["metrics"]
        return next(one["value"] for one in metrics if one["name"] == "TaskDuration")

    before = await busy()
    await seen.run("drawn = []")
    await asyncio.sleep(seconds)
    times = json.loads(await seen.run("JSON.stringify(drawn)"))
    used = await busy() - before
    gaps = sorted(after - at for at, after in itertools.pairwise(times))
    return (
        f"{1000 * len(gaps) / sum(gaps):.1f} frames a second, 95 % within {gaps[len(gaps) * 95 // 100]:.0f} ms and all"
        f" within {gaps[-1]:.0f} ms; {1000 * used / len(times):.1f} ms of processor time a frame"
    )


async def look_on(seen: Page, url: str, agents: Sequence[Agent], *, what: str, rate: int, seconds: float) -> None:
    """Prints how smooth the page is while so many agents act each second: on shared cores, and alone."""
    async with acting(url, agents, rate) as reached:
        await asyncio.sleep(LEAD_SECONDS)
        smooth = await frames(seen, seconds)
    print(f"{what}, shared: {reached[0]:.0f} actions and {smooth}", flush=True)
    await seen.run("held = []")
    async with acting(url, agents, rate) as reached:
        await asyncio.sleep(LEAD_SECONDS + seconds)
    async with GatewayClient(url) as client:  # what is sent before it is in blocks then
        await submit_all(client, [walk(agents[0])], wait=True)
    assert await seen.run(HAND_ON), "blocks were held"
    await asyncio.sleep(LEAD_SECONDS)
    print(f"{what}, alone: {reached[0]:.0f} actions and {await frames(seen, seconds)}", flush=True)
    await until(lambda: seen.run("!due"), "the page has the blocks that were held")
    await seen.run("for (const [, data] of held) hand(data); held = null")


async def look(folder: Path, url: str, agents: Sequence[Agent], given: argparse.Namespace) -> None:
    """Opens the page and measures."""
    async with page(folder, Chromium) as seen:
        await seen.call("Page.addScriptToEvaluateOnNewDocument", source=COUNTING + HOLDING)
        await seen.call("Performance.enable", timeDomain="threadTicks")
        await seen.open(f"{url}/")
        await seen.shows("#modules", f"map {len(agents):,} rows")
        await look_back(seen, url, given.blocks, given.moments)
        await seen.click("#live")
        await seen.click("#columns button", "gold")
        for rate in RATES:
            await look_on(seen, url, agents, what="all on the map", rate=rate, seconds=given.seconds)
        for _ in range(ZOOMS):
            await seen.click("#in")
        for rate in RATES:
            await look_on(seen, url, agents, what="with faces", rate=rate, seconds=given.seconds)


def main() -> None:
    """Prints eleven lines."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--blocks", type=int, default=100_000)
    parser.add_argument("--agents", type=int, default=10_000)
    parser.add_argument("--moments", type=int, default=MOMENTS)
    parser.add_argument("--seconds", type=float, default=SECONDS, help="of each count of frames")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "town.py").write_text(RULES, encoding="utf-8")
        world = Validators(folder / "world", count=1, parameters=PARAMETERS, modules=[read_module(folder / "town.py")])
        agents = [
            Agent(agent_signer(f"walker-{number}"), world_id=WORLD, actor_id=f"walker-{number}")
            for number in range(given.agents)
        ]
        began = time.monotonic()
        asyncio.run(grow(Path(world.material.config(VALIDATOR).data_folder), world, agents, given.blocks))
        print(f"{given.blocks:,} blocks made in {time.monotonic() - began:.0f} s", flush=True)
        with world:
            asyncio.run(look(folder, world.urls[0], agents, given))


if __name__ == "__main__":
    main()
