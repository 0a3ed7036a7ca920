"""The cost of examples/town with 10,000 agents, each of which acts once in ten seconds."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from agentworld_core.codec import decode
from agentworld_core.messages import GenesisModule, Parameters
from agentworld_core.planning.topology import NEW_WORLD
from tests.bench.processes import build_environment, memory_mib
from tests.bench.release_peer import prepare_release
from tests.bench.report import ROOT, Result
from tests.bench.rounds import alternate, compare_cpu_time
from tests.bench.validators import Validators
from tests.bench.workloads import MIXED_HABITS, MIXED_REFUSALS, TOWN_HABITS, TOWN_SETUP, town_actions

POPULATION, QUICK_POPULATION = 10_000, 200
STEADY_LOAD = {"per_request": 10, "in_flight": 64, "rate": 1_000}
ENGINE_METER_RELEASE, ENGINE_METER_COMMIT = "agent-world 0.3.0", "83aa0d45"
BUILD_PROGRAM = """
import pathlib, sys
from agentworld.modules import read_module
from agentworld_core.codec import encode
sys.stdout.buffer.write(encode(read_module(pathlib.Path(sys.argv[1]))))
"""


def build_module(source: Path, *, code: Sequence[Path] = ()) -> GenesisModule:
    """Build rules with this checkout, or with the release in the directories ``code``."""
    command = [sys.executable, "-c", BUILD_PROGRAM, source]
    return decode(GenesisModule, subprocess.check_output(command, env=build_environment(code), timeout=300))


@contextmanager
def running_town(
    folder: Path,
    *,
    validators: int,
    population: int,
    code: Sequence[Path] = (),
    parameters: Parameters = NEW_WORLD,
    settings: dict[str, object] | None = None,
    python: Path = Path(sys.executable),
    mixed: bool = False,
) -> Iterator[Validators]:
    """Run the town with this checkout, or with the release in the directories ``code``.

    A ``mixed`` town has a seed and the module guild.py, and its agents have ``MIXED_HABITS``.
    """
    sources = [Path(__file__).with_name("guild.py")] if mixed else []
    world = Validators(
        folder,
        count=validators,
        actions=town_actions(population, MIXED_HABITS if mixed else TOWN_HABITS),
        refused_kinds=MIXED_REFUSALS if mixed else (),
        modules=[build_module(source, code=code) for source in (*sources, ROOT / "examples/town/town.py")],
        code=code,
        parameters=replace(parameters, random_seed="mixed") if mixed else parameters,
        python=python,
    )
    if settings:
        world.material.write_settings(settings)
    with world:
        # One kind at a time: the rules would refuse a sale that overtakes the seller's work.
        for _ in TOWN_SETUP:
            world.load(population)
        yield world


def compare_with_engine_meter(work_dir: Path, quick: bool) -> list[Result]:
    """Compare the town's CPU time under protocol version 6 with that in the last release that used wasmtime's meter.

    Each side has one validator, and the module that its own release builds. They get the steady load of ``town`` in
    turn, for 15 rounds of 5 s. The peer comes from the git history.
    """
    population, actions, rounds = (QUICK_POPULATION, QUICK_POPULATION, 2) if quick else (POPULATION, 5_000, 15)
    code = prepare_release(ENGINE_METER_COMMIT)
    with (
        running_town(work_dir / "ours", validators=1, population=population) as ours,
        running_town(
            work_dir / "theirs", validators=1, population=population, code=code, parameters=replace(NEW_WORLD, rules=5)
        ) as theirs,
    ):
        worlds = {"this version": ours, ENGINE_METER_RELEASE: theirs}
        runs = alternate({name: partial(world.load, actions, **STEADY_LOAD) for name, world in worlds.items()}, rounds)
        for world in worlds.values():
            world.verify()
    case = f"Town of {population:,} agents, 1 validator: CPU time per action"
    return [compare_cpu_time(*runs.values(), id="metering", case=case, peer=ENGINE_METER_RELEASE, goal=1 / 1.05)]


def measure_one_validator(work_dir: Path, quick: bool) -> list[Result]:
    """Measure CPU, latency and disk of one validator at a steady rate.

    10,000 agents work, sell, buy and talk. One validator gets 1,000 actions a second for 90 s, ten in a request, and
    the result names the rate that it achieved. Disk is the growth of its database, snapshots included.
    """
    population, steady_actions = (QUICK_POPULATION, QUICK_POPULATION) if quick else (POPULATION, 90_000)
    with running_town(work_dir / "one", validators=1, population=population) as world:
        bytes_before = world.stored_bytes()
        steady = world.load(steady_actions, **STEADY_LOAD)
        bytes_per_action = (world.stored_bytes() - bytes_before) / steady.committed
        world.verify()
    one = f"Town of {population:,} agents, 1 validator, {steady.rate:,.0f} actions/s"
    return [
        Result(id="town", case=f"{one}: CPU", ours=steady.cpu_seconds / steady.seconds, unit="cores"),
        Result(id="town", case=f"{one}: p99 latency", ours=steady.latency(0.99), unit="s"),
        Result(id="town", case=f"{one}: disk per action", ours=bytes_per_action, unit="bytes"),
    ]


def measure_memory(work_dir: Path, quick: bool) -> list[Result]:
    """Measure the resident memory of one validator before and after an hour at a steady rate.

    The environment variable MEMORY_MINUTES sets another duration, which the result then states.

    The town is offered 1,000 actions a second. The first figure is taken after every agent's first four actions. A
    slower machine commits fewer actions, so the result states their number.
    """
    full_minutes = int(os.environ.get("MEMORY_MINUTES", "60"))
    population, minutes, minute_seconds = (QUICK_POPULATION, 2, 0.2) if quick else (POPULATION, full_minutes, 60)
    with running_town(work_dir / "town", validators=1, population=population) as world:
        (pid,) = world.pids
        at_start, actions = memory_mib(pid), 0
        for minute in range(1, minutes + 1):
            actions += world.offer(minute_seconds, **STEADY_LOAD)
            print(f"minute {minute}: {memory_mib(pid):.0f} MiB after {actions:,} actions", flush=True)
        at_end = memory_mib(pid)
    assert actions, "no action succeeded"
    town = f"Town of {population:,} agents, 1 validator"
    end = f"after {minutes} minutes and {actions:,} actions"
    return [
        Result(id="memory", case=f"{town}: memory at the start", ours=at_start, unit="MiB"),
        Result(id="memory", case=f"{town}: memory {end}", ours=at_end, unit="MiB"),
    ]
