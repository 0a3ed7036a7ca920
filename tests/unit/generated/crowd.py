"""A town with a guild, in whose large blocks the kernel makes long runs of calls that often depend on each other."""

from __future__ import annotations

import dataclasses
import functools
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from agentworld.modules import read_module
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.ledger.solo import solo_genesis
from agentworld_core.messages import GenesisModule
from agentworld_core.planning.topology import NEW_WORLD
from agentworld_core.world.modules.sandbox import Sandbox
from tests.unit.generated.inputs import AUTHOR, WORLD, Request, key_of
from tests.unit.generated.world import VALIDATOR, GeneratedBlock, commit, sign_all

ROOT = Path(__file__).parents[3]
GOODS = ["bread", "wood", "wool"]
WEIGHTS = {
    "town.work": 100,
    "town.sell": 60,
    "town.buy": 50,
    "town.tell": 30,
    "town.build": 5,
    "town.none": 1,
    "guild.gamble": 20,
    "guild.withdraw": 10,
    "agent.move": 20,
    "agent.leave": 1,
    "agent.register": 3,
}


@functools.cache
def _build_modules() -> list[GenesisModule]:
    return [read_module(ROOT / "tests/bench/guild.py"), read_module(ROOT / "examples/town/town.py")]


def generate_crowd(seed: int, sandbox: Sandbox, *, version: int) -> Iterator[GeneratedBlock]:
    """Yield the blocks of a seed. The worlds of odd seeds have a random seed, and every third has a small state."""
    rng, limit = random.Random(seed), 64 * 1024 if seed % 3 == 2 else 0
    parameters = dataclasses.replace(
        NEW_WORLD, leaseless=True, rules=version, random_seed="crowd" * (seed % 2), max_state_bytes=limit
    )
    genesis = solo_genesis(
        WORLD, VALIDATOR, key_of(AUTHOR), parameters=parameters, created_at_ms=0, modules=_build_modules()
    )
    chain, names = chain_from_genesis(genesis, sandbox=sandbox), [f"p{n}" for n in range(rng.choice([20, 60]))]
    requests, last_nonce = [_draw_request(rng, name, "agent.register") for name in names], 0
    for size in (30, 300, 3, 150, 0):
        actions = sign_all(rng, requests, first_nonce=last_nonce + 1)
        block = commit(genesis, chain, actions, None, time_ms=chain.time_ms + rng.choice([1, 1000]))
        yield block
        chain, last_nonce = block.execution.chain_after(block.bundle.block), last_nonce + len(requests)
        weights = [weight * rng.choice([1, 1, 5]) for weight in WEIGHTS.values()]
        requests = [_draw_request(rng, rng.choice(names), kind) for kind in rng.choices([*WEIGHTS], weights, k=size)]


def _draw_request(rng: random.Random, name: str, kind: str) -> Request:
    goods, place = rng.choice(GOODS), [rng.randrange(40), rng.randrange(40)]
    payloads: dict[str, dict[str, Any]] = {
        "agent.register": {"position": place},
        "agent.move": {"to": place},
        "town.sell": {"goods": goods, "price": rng.randrange(9)},
        "town.buy": {"goods": goods, "most": 5},
        "town.tell": {"news": goods * rng.choice([1, 20])},
        "guild.withdraw": {"tokens": rng.choice([1, 30, 0.5])},
    }
    return Request(name, kind, payloads.get(kind, {}))
