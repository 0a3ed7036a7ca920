"""The latency of an honest player beside greedy ones, and the rate of a busy agent that has a world to itself."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from agentworld_client.agent import ConnectedAgent, connect
from agentworld_core.planning.topology import NEW_WORLD
from tests.bench.consensus import VALIDATORS
from tests.bench.processes import LoadRun, cpu_seconds
from tests.bench.protection import issue_ticket
from tests.bench.release_peer import prepare_release
from tests.bench.report import Result
from tests.bench.rounds import alternate, compare_latency, compare_rates
from tests.bench.town import ENGINE_METER_COMMIT, ENGINE_METER_RELEASE, build_module
from tests.bench.validators import Validators
from tests.bench.workloads import plain_actions
from tests.unit.core.membership.worlds import signer
from tests.unit.node.material import agent

GREEDY_PLAYERS, CALLS_IN_FLIGHT = 5, 3
ENDLESS_DEPTH, BUSY_DEPTH = 10**7, 3_000
RULES = """
from agentworld import on, start

start({})


@on("race.search")
def search(state, action, depth: int):
    return sum(i * i % 7 for i in range(depth))
"""


def measure_greedy(work_dir: Path, quick: bool) -> list[Result]:
    """Compare a player's latency with and without greedy players, and a busy agent's rate with that in 0.3.0.

    All players have tickets and use one follower. The honest one pauses for 0.1 to 0.7 s before each of ten cheap
    actions, in each of five rounds. Each greedy one always has three calls pending that run out of fuel.

    The busy agent submits 120 expensive calls at once, in each of seven rounds. Both versions run the same module under
    protocol version 5. The peer comes from the git history.

    An honest action that arrives during the turn of the greedy players still waits for that block. Release 0.3.0 is the
    peer because it throttles no agent.
    """
    source = work_dir / "race.py"
    source.write_text(RULES, encoding="utf-8")
    return [compare_with_quiet_world(source, quick), compare_busy_agent(source, quick)]


def compare_with_quiet_world(source: Path, quick: bool) -> Result:
    rounds, count = (1, 2) if quick else (5, 10)
    folder, modules, rng = source.with_name("players"), [build_module(source)], random.Random(1)
    with (
        Validators(folder, count=VALIDATORS, actions=plain_actions(), modules=modules, tls=True, tickets=True) as world,
        asyncio.Runner() as runner,
    ):

        def play(rivals: Sequence[ConnectedAgent]) -> LoadRun:
            pauses = [rng.uniform(0.1, 0.7) for _ in range(count)]
            return runner.run(_play(world, honest, rivals=rivals, pauses=pauses))

        world.load(1)  # waits for a leader
        clients = AsyncExitStack()
        try:
            honest, *greedy = (runner.run(_enter(world, f"p{n}", clients)) for n in range(1 + GREEDY_PLAYERS))
            runs = alternate({"greedy": partial(play, greedy), "quiet": partial(play, ())}, rounds)
        finally:
            runner.run(clients.aclose())
        world.settled_cpu_seconds()
        world.verify()
    case = f"{VALIDATORS} validators, a player beside {GREEDY_PLAYERS} whose calls use all their fuel: p50 latency"
    return compare_latency(runs["greedy"], runs["quiet"], id="greedy", case=case, peer="a quiet world", goal=1 / 2)


def compare_busy_agent(source: Path, quick: bool) -> Result:
    rounds, count = (1, 10) if quick else (7, 120)
    release = prepare_release(ENGINE_METER_COMMIT)
    options = {"count": 1, "modules": [build_module(source, code=release)], "parameters": replace(NEW_WORLD, rules=5)}
    with ExitStack() as stack:
        worlds = {}
        for name, code in {"this version": (), ENGINE_METER_RELEASE: release}.items():
            ada = agent("ada")
            searches = map(partial(ada.act, "race.search"), itertools.repeat({"depth": BUSY_DEPTH}))
            actions = itertools.chain([ada.act("agent.register", {"position": [0, 0]})], searches)
            folder = source.with_name(f"busy-{len(worlds)}")
            worlds[name] = stack.enter_context(Validators(folder, actions=actions, code=code, **options))
            worlds[name].load(count)
        runs = alternate({name: partial(world.load, count) for name, world in worlds.items()}, rounds)
        for world in worlds.values():
            world.verify()
    case = "1 validator, one agent with expensive calls: highest rate"
    return compare_rates(*runs.values(), id="greedy", case=case, peer=ENGINE_METER_RELEASE, goal=0.95)


async def _enter(world: Validators, name: str, clients: AsyncExitStack) -> ConnectedAgent:
    ca_file = world.material.folder / "ca.crt"
    player = await clients.enter_async_context(
        connect(world.follower_url(), key=signer(name), token=issue_ticket(name), ca_file=ca_file, agent=name)
    )
    world.expect([(await player.act("agent.register", position=[0, 0])).action_id])
    return player


async def _search(world: Validators, player: ConnectedAgent, depth: int) -> float:
    """Commit one call, and return its latency."""
    action, started = player.agent.act("race.search", {"depth": depth}), time.perf_counter()
    (result,) = await player.client.submit([action], wait=True)
    assert result.get("code") == ("rule_failed" if depth == ENDLESS_DEPTH else ""), result
    world.expect([action.action_id])
    return time.perf_counter() - started


async def _play(
    world: Validators, honest: ConnectedAgent, *, rivals: Sequence[ConnectedAgent], pauses: Sequence[float]
) -> LoadRun:
    latencies: list[float] = []

    async def flood(rival: ConnectedAgent) -> None:
        while len(latencies) < len(pauses):
            await _search(world, rival, ENDLESS_DEPTH)

    cpu_before, started = cpu_seconds(world.pids), time.perf_counter()
    async with asyncio.TaskGroup() as tasks:
        for rival in [*rivals] * CALLS_IN_FLIGHT:
            tasks.create_task(flood(rival))
        for pause in pauses:
            await asyncio.sleep(pause)
            latencies.append(await _search(world, honest, 1))
    seconds, cpu_used = time.perf_counter() - started, cpu_seconds(world.pids) - cpu_before
    return LoadRun(committed=len(latencies), seconds=seconds, cpu_seconds=cpu_used, latencies=latencies)
