"""Run forty agents with names and icons in the town, until Ctrl-C: ``python folk.py``.

With ``--wait``, the program waits up to ten minutes for the world to start, as a pod that is deployed with it must.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import sys
from collections.abc import Callable
from typing import Any

from people import NEW, habit

from agentworld_client.agent import ConnectedAgent, connect
from agentworld_client.errors import ActionNotTaken, GatewayError, GatewayUnreachable
from agentworld_client.submit import submit_all
from agentworld_core.errors import AgentWorldError

NAMES = """
    alma ben cleo dan elsa finn gil hana ivo jana kai lea max nora otto pia quin rita sam tess
    udo vera wim xena yuri zoe arne bea carl dora emil fay gus hedi ines joel kim luis mia nils
""".split()  # noqa: SIM905 - as a list they would take forty lines
FACES = "🐻🦊🐸🐼🐯🐰🐨🦉🐷🐵🦁🐧🐱"
COLORS = ["tomato", "steelblue", "orchid", "teal", "darkorange", "slateblue", "olivedrab"]
NEWS = [
    *("{} saw a bear", "{} gives a feast", "Rex stole a loaf from {}", "{} is in love with {}", "{} owes {} gold"),
    *("{} has lost a sheep", "{} sings at night", "{} wants to be mayor", "wool will be dear", "rain is coming"),
]
START = "run `agentworld dev town.py looks.py` in another terminal"
if os.environ.get("KUBERNETES_SERVICE_HOST"):  # set in every pod
    START = "check the state of the deployment with `kubectl get worlds,worldmodules`"
SIDE = 60
DICE = random.Random()


def somewhere() -> list[int]:
    """Return a random position in the town."""
    return [DICE.randrange(SIDE), DICE.randrange(SIDE)]


def wish(one: dict[str, Any], place: list[int], goal: list[int]) -> tuple[str, dict[str, Any]]:
    """Return an agent's next action: a step toward its goal or, once there, an activity. May update ``goal``."""
    if place != goal:
        return "agent.move", {"to": [at + max(-3, min(3, to - at)) for at, to in zip(place, goal, strict=True)]}
    if DICE.randrange(25) == 0:
        return "town.tell", {"news": DICE.choice(NEWS).format(*DICE.sample(NAMES, 2))}
    kind, fields = habit(one, DICE, SIDE)
    if kind == "agent.move":
        goal[:] = fields["to"]
        return wish(one, place, goal)
    return kind, fields


async def answer(one: ConnectedAgent) -> None:
    """Reply to each message with the agent's latest news. A language model could write the reply instead."""
    async for message in one.inbox():
        heard = (await one.client.rows("town", "people", one.id)).get(one.id, NEW)["news"]
        with contextlib.suppress(ActionNotTaken):  # the sender may have left
            await one.act("message.send", to=message.sender, body=f"They say: {heard}" if heard else "Good day!")


async def arrive(one: ConnectedAgent, number: int) -> None:
    """Register an agent and give it an icon and a color, unless an earlier run has done so."""
    await one.register(*somewhere())
    if await one.client.value(f"object/{one.id}") is None:
        look = {"icon": FACES[number % len(FACES)], "color": COLORS[number % len(COLORS)]}
        await one.act("object.create", object_id=one.id, data=look)


async def live(folk: list[ConnectedAgent]) -> None:
    """Submit an action for about half of the agents at each beat, so that they pause and speed up with the world."""
    client, goals = folk[0].client, {one.id: somewhere() for one in folk}
    while True:
        async with contextlib.aclosing(folk[0].events(kind="step.beat")) as beats:
            await anext(beats)
        have = await client.rows("town", "people")
        places = {entry["key"]: entry["value"]["position"] for entry in await client.state_entries("agent/")}
        here = [one for one in folk if f"agent/{one.id}" in places and DICE.randrange(2)]
        wishes = [one.agent.act(*wish(have.get(one.id, NEW), places[f"agent/{one.id}"], goals[one.id])) for one in here]
        await submit_all(client, wishes, wait=True)


async def main(connect: Callable[..., Any] = connect) -> None:
    """Register the agents, then run their actions and message replies concurrently."""
    async with connect(agents=NAMES) as folk:
        if "town" not in (await folk[0].client.description())["modules"]:
            print(f"Waiting for the town rules, which are not deployed in this world yet: {START}", flush=True)
        await asyncio.gather(*(arrive(one, number) for number, one in enumerate(folk)))
        print(f"{len(folk)} people live in the town", flush=True)
        await asyncio.gather(live(folk), *map(answer, folk))


async def wait_for_gateway() -> None:
    """Return once the gateway answers, or after about ten minutes."""
    for _ in range(60):
        try:
            async with connect(agents=[]):  # tries for ten seconds
                return
        except (GatewayError, GatewayUnreachable) as error:
            if not error.retryable:
                raise
            print(f"Waiting for the gateway: {error.message}", flush=True)
            await asyncio.sleep(1)


if __name__ == "__main__":
    try:
        with contextlib.suppress(KeyboardInterrupt):
            if "--wait" in sys.argv:
                asyncio.run(wait_for_gateway())
            asyncio.run(main())
    except GatewayUnreachable as error:
        sys.exit(f"Cannot reach the town ({error.message}): {START}. Set AGENTWORLD_GATEWAY to use another URL.")
    except AgentWorldError as error:
        sys.exit(f"The agents stopped with an error: {error}")
