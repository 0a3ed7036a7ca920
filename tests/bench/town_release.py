"""The town against that of the previous release: four validators under two loads, and the replay of a history."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from agentworld_core.planning.topology import NEW_WORLD
from tests.bench import town
from tests.bench.cometbft_peer import CometBft
from tests.bench.consensus import PEER, QUIET_RATE, VALIDATORS, load_steadily
from tests.bench.image_python import prepare_python, read_image_python_version
from tests.bench.processes import LoadRun, build_environment, memory_mib
from tests.bench.release_peer import prepare_release
from tests.bench.report import Result
from tests.bench.rounds import alternate, compare_cpu_time, compare_latency, compare_rates
from tests.bench.validators import Validators
from tests.bench.workloads import PLAIN_AGENTS, TOWN_SETUP, plain_actions
from tests.releases import PREVIOUS_PROTOCOL_VERSION, PREVIOUS_RELEASE

OURS, RELEASE = "this version", "agent-world 0.7.0"
GOAL = 0.9
"""A ratio below this one is a regression, and not the noise of the measurement."""


def measure_town(work_dir: Path, quick: bool) -> list[Result]:
    """Run ``town.measure_one_validator``, and then the comparisons of this module, each in nine rounds.

    Both versions have the defaults of a new World, build the rules themselves, and run on the images' Python. The first
    run needs the git history for the release, and the tools of the subject ``cometbft``.
    """
    comparison = Comparison(work_dir, quick=quick)
    parts = comparison.compare_town, comparison.compare_mixed, comparison.compare_built_in, comparison.compare_replay
    return town.measure_one_validator(work_dir, quick) + [result for part in parts for result in part()]


class Comparison:
    def __init__(self, work_dir: Path, *, quick: bool):
        self._work_dir, self._quick = work_dir, quick
        self._population, self._rounds = (town.QUICK_POPULATION, 2) if quick else (4_096, 9)
        version = read_image_python_version()
        self._python = prepare_python(version)
        self._nodes = f"{VALIDATORS} validators on Python {version}"
        self._sides: dict[str, dict[str, Any]] = {
            OURS: {"code": (), "parameters": NEW_WORLD},
            RELEASE: {
                "code": prepare_release(PREVIOUS_RELEASE),
                "parameters": replace(NEW_WORLD, rules=PREVIOUS_PROTOCOL_VERSION),
            },
        }

    def compare_town(self) -> list[Result]:
        """Every agent acts once in a round, in requests of 256. CometBFT gets its bursts in the same rounds.

        Single actions at a steady rate follow. The resident memory is that of all validators at the end.
        """
        with ExitStack() as stack:
            peer = stack.enter_context(CometBft(self._work_dir / "cometbft", validators=VALIDATORS))
            worlds = self._start_towns(stack, "town", validators=VALIDATORS, population=self._population)
            loads = {PEER: partial(peer.load, *((64, 1) if self._quick else (1_500, 2)))}
            loads |= {name: partial(world.load, self._population) for name, world in worlds.items()}
            runs = alternate(loads, self._rounds)
            quiet = self._alternate(worlds, partial(load_steadily, rate=QUIET_RATE, quick=self._quick))
            ours, theirs = (sum(map(memory_mib, worlds[name].pids)) for name in (OURS, RELEASE))
            peer.verify()
        case = f"Town of {self._population:,} agents, {self._nodes}"
        shared, sides = {"id": "town", "peer": RELEASE}, (runs[OURS], runs[RELEASE])
        tuned = f"a tuned {PEER} that runs no rules"
        return [
            compare_rates(*sides, case=f"{case}: highest rate", goal=GOAL, **shared),
            compare_rates(runs[OURS], runs[PEER], id="town", case=f"{case}: highest rate", peer=tuned, headline=True),
            compare_cpu_time(*sides, case=f"{case}: CPU time per action", **shared),
            compare_latency(*quiet, case=f"{case}: p50 latency at {QUIET_RATE} actions/s", goal=GOAL, **shared),
            Result(case=f"{case}: memory of all", ours=ours, theirs=theirs, unit="MiB", **shared),
        ]

    def compare_mixed(self) -> list[Result]:
        """The town is seeded and has a second module. A fifth of the actions are moves, and a fifth are refused."""
        with ExitStack() as stack:
            worlds = self._start_towns(stack, "mixed", validators=VALIDATORS, population=self._population, mixed=True)
            sides = self._alternate(worlds, lambda world: world.load(self._population))
        case = f"Town with a mixed load, {self._nodes}: highest rate"
        return [compare_rates(*sides, id="town", case=case, peer=RELEASE, goal=GOAL)]

    def compare_built_in(self) -> list[Result]:
        """A world without rules gets moves over 1,000 WebSockets."""
        count, connections = (256, 64) if self._quick else (6_144, 1_000)
        with ExitStack() as stack:
            worlds = {}
            for number, (name, side) in enumerate(self._sides.items()):
                folder, options = self._work_dir / f"plain-{number}", {**side, "python": self._python}
                world = stack.enter_context(Validators(folder, count=VALIDATORS, actions=plain_actions(), **options))
                world.load(PLAIN_AGENTS)
                worlds[name] = world
            in_flight = connections // VALIDATORS
            sides = self._alternate(worlds, lambda world: world.load(count, in_flight=in_flight, socket=True))
        case = f"The built-in action, {self._nodes}: highest rate"
        return [compare_rates(*sides, id="town", case=case, peer=RELEASE, goal=GOAL)]

    def compare_replay(self) -> list[Result]:
        """Time the whole command for the data directory of one validator, which has had 1,000 actions a second.

        Both versions replay the release's history, so they must also agree on the result of each of its long blocks.
        """
        population, actions = (town.QUICK_POPULATION, town.QUICK_POPULATION) if self._quick else (1_000, 12_000)
        options = {"validators": 1, "population": population, "python": self._python, **self._sides[RELEASE]}
        with town.running_town(self._work_dir / "replay", **options) as world:
            world.load(actions, **town.STEADY_LOAD)
        count = actions + len(TOWN_SETUP) * population
        replay = partial(self._replay, world.data_dir, count)
        loads = {OURS: replay, RELEASE: partial(replay, code=world.code)}
        for load in loads.values():
            load()  # compiles the module into the user's cache
        case = f"Town with {count:,} actions in large blocks: rate of `verify --replay`"
        return [compare_rates(*alternate(loads, self._rounds).values(), id="town", case=case, peer=RELEASE, goal=GOAL)]

    def _start_towns(self, stack: ExitStack, name: str, **options: Any) -> dict[str, Validators]:
        return {
            side: stack.enter_context(
                town.running_town(self._work_dir / f"{name}-{number}", python=self._python, **options, **own)
            )
            for number, (side, own) in enumerate(self._sides.items())
        }

    def _alternate(self, worlds: dict[str, Validators], load: Callable[[Validators], LoadRun]) -> list[list[LoadRun]]:
        """Return our runs and those of the release, after checking both chains."""
        runs = alternate({name: partial(load, world) for name, world in worlds.items()}, self._rounds)
        for world in worlds.values():
            world.verify()
        return [runs[OURS], runs[RELEASE]]

    def _replay(self, data_dir: Path, actions: int, *, code: Sequence[Path] = ()) -> LoadRun:
        command = [self._python, "-m", "agentworld_node", "verify", data_dir, "--replay", "-o", "json"]
        started = time.perf_counter()
        report = json.loads(subprocess.check_output(command, env=build_environment(code), timeout=600))
        assert report["actions"] == actions, report
        return LoadRun(committed=actions, seconds=time.perf_counter() - started, cpu_seconds=0)
