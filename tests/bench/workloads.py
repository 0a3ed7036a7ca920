"""Endless streams of signed actions. Each agent has its own key, and the agents act in turn."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Sequence

from agentworld_client.submit import Agent
from agentworld_core.hashing import digest
from agentworld_core.messages import ActionEnvelope
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.actions import make_action, sign_action
from tests.unit.node.material import WORLD, registrations

# With few agents, two actions of one agent would be in flight at different validators, and could arrive out of order.
PLAIN_AGENTS = 2_048
LARGE_AGENTS = 30
LARGE_ACTION_BYTES = 15_000
# After these actions, every agent has something to sell and can find something to buy.
TOWN_SETUP = ("agent.register", "town.work", "town.work", "town.sell")
TOWN_HABITS = ("town.work", "town.sell", "town.buy", "town.tell")
MIXED_HABITS = (*TOWN_HABITS, "agent.move", "town.build", "guild.gamble", "town.work", "agent.move", "guild.withdraw")
"""The habits in a town with a guild. The rules refuse every attempt to build or to withdraw, which is a fifth."""
MIXED_REFUSALS = ("town.build", "guild.withdraw")


def _signer(name: str) -> Ed25519Signer:
    return Ed25519Signer(digest(name.encode()))


def plain_actions() -> Iterator[ActionEnvelope]:
    """Yield the registrations of ``PLAIN_AGENTS`` agents, and then moves of about 280 bytes."""
    signers = [_signer(f"agent-{number}") for number in range(PLAIN_AGENTS)]
    for number in itertools.count():
        is_new = number < PLAIN_AGENTS
        action = make_action(
            world_id=WORLD,
            actor_id=f"agent-{number % PLAIN_AGENTS}",
            kind="agent.register" if is_new else "agent.move",
            payload={"position": [0, 0]} if is_new else {"to": [number, -number]},
            nonce=1 + number // PLAIN_AGENTS,
            timestamp_ms=1_700_000_000_000 + number,
        )
        yield sign_action(action, signers[number % PLAIN_AGENTS])


def crowd_actions(count: int) -> Iterator[ActionEnvelope]:
    """Yield registrations, and then moves of random agents, so that every chunk changes between two snapshots."""
    rng = random.Random(1)
    agents, actions = registrations(count)
    yield from actions
    while True:
        yield rng.choice(agents).act("agent.move", {"to": [rng.randrange(1000), rng.randrange(1000)]})


def large_actions() -> Iterator[ActionEnvelope]:
    """Yield the registrations of ``LARGE_AGENTS`` agents, and then actions that each create an object of 15 kB."""
    agents, actions = registrations(LARGE_AGENTS)
    yield from actions
    rng = random.Random(1)
    for number, agent in enumerate(itertools.cycle(agents)):
        data = rng.randbytes(LARGE_ACTION_BYTES // 2).hex()
        yield agent.act("object.create", {"object_id": f"object-{number}", "data": data})


def town_actions(population: int, habits: Sequence[str] = TOWN_HABITS) -> Iterator[ActionEnvelope]:
    """Yield actions for examples/town, on a map where an agent has three neighbors on average."""
    rng, side = random.Random(1), round(10 * population**0.5)
    positions = [[rng.randrange(side), rng.randrange(side)] for _ in range(population)]
    offsets = [rng.randrange(len(habits)) for _ in range(population)]
    agents = [Agent(_signer(f"p{n:05}"), world_id=WORLD, actor_id=f"p{n:05}") for n in range(population)]
    for day in itertools.count():
        for agent, position, offset in zip(agents, positions, offsets, strict=True):
            kind = TOWN_SETUP[day] if day < len(TOWN_SETUP) else habits[(day + offset) % len(habits)]
            goods = ("bread", "wood", "wool")[position[0] // 10 % 3]
            payloads = {
                "agent.register": {"position": position},
                "town.sell": {"goods": goods, "price": 1},
                "town.buy": {"goods": goods, "most": 1},
                "town.tell": {"news": f"day {day}"},
                "agent.move": {"to": [position[0], position[1] + day % 7]},  # the land there has the same goods
                "guild.withdraw": {"tokens": 1_000_000},
            }
            yield agent.act(kind, payloads.get(kind, {}))
