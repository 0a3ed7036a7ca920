"""Run agents with a simple random strategy in the town: ``python people.py [COUNT] [DAYS]``."""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

from agentworld_client.agent import connect
from agentworld_client.submit import Agent, submit_all
from agentworld_core.errors import AgentWorldError

GOODS = ["bread", "wood", "wool"]  # as in town.py, which is not imported so that agents can be deployed without it
NEW = {"goods": {}, "news": "", "houses": 0}


def habit(one: dict[str, Any], dice: random.Random, side: int) -> tuple[str, dict[str, Any]]:
    """Choose an agent's next action from its row in the ``people`` table. Return the action's kind and payload."""
    missing = [goods for goods in GOODS if not one["goods"].get(goods)]
    spare = [goods for goods in GOODS if one["goods"].get(goods, 0) > 1]
    if not missing:
        return "town.build", {}
    whim = dice.randrange(10)
    if whim == 0:
        return "agent.move", {"to": [dice.randrange(side), dice.randrange(side)]}
    if whim < 3 and one["news"]:
        return "town.tell", {}
    if whim < 6 and spare:
        return "town.sell", {"goods": spare[0], "price": dice.randint(5, 50)}
    if whim < 9 and spare:
        return "town.buy", {"goods": dice.choice(missing), "most": 50}
    return "town.work", {}


async def live(connect: Callable[..., Any], count: int, days: int) -> AsyncIterator[dict[str, Any]]:
    """Register ``count`` agents and submit one action per agent and day. Yield their rows after each day."""
    dice, side = random.Random(1), round(10 * count**0.5)
    async with connect(agent="mayor") as mayor:
        await mayor.register()
        # Many agents can share one key and one connection.
        people = {
            name: Agent(mayor.agent.signer, world_id=mayor.agent.world_id, actor_id=name)
            for name in (f"p{number:05}" for number in range(count))
        }
        wishes = {
            name: ("agent.register", {"position": [dice.randrange(side), dice.randrange(side)]}) for name in people
        }
        for day in range(days + 1):
            await submit_all(mayor.client, [people[name].act(*wish) for name, wish in wishes.items()], wait=True)
            have = await mayor.client.rows("town", "people", "p", most=count)
            wishes = {name: habit(have.get(name, NEW), dice, side) for name in people}
            if not day:
                wishes["p00000"] = "town.tell", {"news": "there will be a market"}
            yield have


async def main(count: int = 100, days: int = 40) -> None:
    """Run the agents, and print the town's progress after each day."""
    began = time.monotonic()
    async for people in live(connect, count, days):
        houses = sum(one["houses"] for one in people.values())
        heard = sum(one["news"] != "" for one in people.values())
        print(f"{time.monotonic() - began:6.1f} s: {houses} houses, {heard} have heard the news", flush=True)


if __name__ == "__main__":
    try:
        asyncio.run(main(*map(int, sys.argv[1:])))
    except AgentWorldError as error:
        sys.exit(f"The agents stopped with an error: {error}")
