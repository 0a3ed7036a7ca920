"""The numbers that Python rules draw in a seeded world depend only on the seed and on the agents' decisions.

The test vectors in docs/reference/modules.md are part of the protocol. Never change them to make a test pass.
"""

import hashlib
import itertools
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agentworld.world import World
from agentworld_cli.genesis_options import genesis_fields
from agentworld_core.hashing import content_id
from agentworld_core.manifests.resources import parse_manifest
from tests.unit.agentworld.scripts import create_script_fixture
from tests.unit.core.manifests.samples import manifest

MANUAL = Path(__file__).parents[3] / "docs/reference/modules.md"
DICE = '''"""Dice."""
from agentworld import chance, choice, emit, every_beat, on, on_event, refuse, sample, shuffle

def draw():
    numbers, letter, letters = [chance(1000) for _ in range(5)], choice("abcdef"), list("abcdef")
    shuffle(letters)
    parts = [numbers, [letter], ["".join(letters)], sample(range(100), 3)]
    emit("dice.drawn", row=[" ".join(map(str, part)) for part in parts])

@on("agent.register")
@on("dice.roll")
def roll(state, action):
    draw()

@on_event("agent.moved")
def stumble(state, event):
    draw()

@every_beat()
def weather(state):
    draw()

@on("dice.risk")
def risk(state, action):
    if chance(2) == 1:
        refuse("bad luck")
    return chance(1000)
'''


def expected_row(seed: str, fields: list[str]) -> list[str]:
    """Compute a test vector from the description in the manual, without any code of this project."""
    source = hashlib.sha256(f"agentworld/v1/seed\0{seed}".encode()).digest() + "\0".join([*fields, ""]).encode()

    def words() -> Iterator[int]:
        for index in itertools.count():
            yield from struct.unpack(">4Q", hashlib.sha256(source + f"/dice/{index}".encode()).digest())

    stream = words()
    numbers, letter = [1 + next(stream) % 1000 for _ in range(5)], "abcdef"[next(stream) % 6]
    letters, pool = list("abcdef"), list(range(100))
    for i in range(5, 0, -1):
        j = next(stream) % (i + 1)
        letters[i], letters[j] = letters[j], letters[i]
    for i in range(3):
        j = i + next(stream) % (100 - i)
        pool[i], pool[j] = pool[j], pool[i]
    return [" ".join(map(str, numbers)), letter, "".join(letters), " ".join(map(str, pool[:3]))]


def published_vectors() -> list[list[str]]:
    section = MANUAL.read_text(encoding="utf-8").partition("### Test vectors")[2].partition("\n#")[0]
    lines = [line for line in section.splitlines() if line.startswith("| `")]
    return [[cell.strip(" `") for cell in line.split("|")[1:-1]] for line in lines]


dice = create_script_fixture("dice.py", DICE)


def drawn(world: World) -> list[Any]:
    return [row["row"] for row in world.table("dice.drawn")]


def test_the_published_vectors_follow_from_the_published_description():
    vectors = published_vectors()
    assert [row[1:] for row in vectors] == [expected_row("7", row[0].split()) for row in vectors]
    assert len(vectors) == 5


@pytest.mark.parametrize("native", [False, True])
def test_a_script_draws_the_published_vectors(dice, native):
    world = World(dice, seed=7, native=native, strict=True)
    ada = world.agent("ada")
    ada.act("dice.roll")
    ada.act("dice.roll")
    ada.act("agent.move", to=[1, 1])
    world.step(ms=1_000)
    assert drawn(world) == [row[1:] for row in published_vectors()]


def test_only_the_seed_and_the_decisions_change_the_numbers(dice, save_script):
    plain = World(dice, seed=7, strict=True)
    ada, bob = plain.agents(["ada", "bob"])
    plain.step([agent.action("dice.roll") for agent in (ada, bob, ada)], ms=2_000)

    edited = DICE.replace("Dice.", "Fair dice.").replace("def draw():\n", 'def draw():\n    emit("dice.rattled")\n')
    noisy = World(save_script("dice.py", edited), seed=7, name="noisy", strict=True)
    ada, bob = noisy.agent("ada"), noisy.agent("bob")
    noisy.step(ms=2_500)
    for number, agent in enumerate((ada, bob, ada)):
        agent.act("object.create", object_id=f"record-{number}", data="seal")
        agent.act("message.send", to=agent.id, body="hello")
        agent.act("mailbox.clear", up_to=1_000)
        agent.action("dice.roll")  # skips a nonce
        agent.act("dice.roll")
    assert drawn(noisy) == drawn(plain)

    other = World(dice, seed=8)
    other.agent("ada")
    assert drawn(other)[0] != drawn(plain)[0]


def test_forks_continue_with_the_numbers_of_their_parent(dice):
    world = World(dice, seed=7, strict=True)
    world.agent("ada").act("dice.roll")
    world.step(ms=1_000)
    earlier = drawn(world)
    fork = world.fork("other")
    for one in (world, fork):
        one.agent("ada").act("dice.roll")
        one.step(ms=1_000)
    assert drawn(world) == earlier + drawn(fork)
    assert not any(row in earlier for row in drawn(fork))


def test_retries_of_an_action_that_is_refused_at_random_draw_the_same_in_a_fast_world(dice):
    def run(*, fast: bool) -> list[Any]:
        world = World(dice, seed=7, strict=True, fast=fast)
        ada, bob = world.agents(["ada", "bob"])
        actions = [agent.action("dice.risk") for agent in (ada, bob) * 10]
        actions += [bob.action("agent.leave"), bob.action("dice.risk"), bob.action("agent.register", position=[0, 0])]
        actions += [agent.action("dice.risk") for agent in (ada, bob) * 10]
        return [receipt.results or receipt.code for receipt in world.step(actions)]

    outcomes = run(fast=False)
    assert 10 < outcomes.count("denied") < 30
    assert run(fast=True) == outcomes


async def genesis_seed_of(seed: str) -> str:
    async with World(seed=seed).connect(agent="ada") as ada:
        return (await ada.client.genesis()).parameters.random_seed


@pytest.mark.parametrize("seed", ["7" * 256, "é" * 200, "🎲" * 256], ids=["digits", "accents", "emoji"])
async def test_a_manifest_an_option_and_an_in_process_world_give_a_genesis_the_same_seed(seed):
    world = parse_manifest(manifest("World", "aurora", {"genesis": genesis_fields(seed, None)}))
    assert await genesis_seed_of(seed) == world.spec.genesis.random_seed == seed


async def test_an_in_process_world_hashes_a_seed_that_is_too_long_for_a_genesis():
    assert await genesis_seed_of("é" * 257) == content_id("é".encode() * 257)
