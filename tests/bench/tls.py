"""The throughput of a validator with TLS, relative to one with plain HTTP."""

from __future__ import annotations

import dataclasses
from functools import partial
from pathlib import Path

from agentworld_core.planning.topology import NEW_WORLD
from tests.bench.report import Result
from tests.bench.rounds import alternate, compare_rates
from tests.bench.validators import Validators
from tests.bench.workloads import PLAIN_AGENTS, plain_actions

GOAL = 0.9
# With a pause between blocks, both worlds would wait for the same timer, which would hide the cost of TLS.
NO_PAUSE = dataclasses.replace(NEW_WORLD, block_interval_ms=0)
LOADS = {
    "256 actions in a request": {"per_request": 256, "in_flight": 6},
    "one action in a request": {"per_request": 1, "in_flight": 16},
}


def compare_with_plain_http(work_dir: Path, quick: bool) -> list[Result]:
    """Send ``agent.move`` actions in turn to two worlds of one validator, without a pause between blocks.

    One world uses plain HTTP, and the other TLS. Both need a token. There are 13 pairs of runs of about 3 s, over 6
    or 16 connections. The TLS work of the client shares the cores.
    """
    pairs, seconds = (2, 0.2) if quick else (13, 3.0)
    results = []
    with (
        Validators(work_dir / "plain", count=1, actions=plain_actions(), parameters=NO_PAUSE) as plain,
        Validators(work_dir / "tls", count=1, actions=plain_actions(), parameters=NO_PAUSE, tls=True) as tls,
    ):
        for world in (plain, tls):
            world.load(PLAIN_AGENTS)
        for name, load in LOADS.items():
            # The warm-up also sets the size of a run, so that the benchmark takes equally long on every machine.
            warm_up = [world.load(128 if quick else PLAIN_AGENTS, **load) for world in (tls, plain)]
            count = max(1, round(seconds * warm_up[-1].rate))
            sides = {"TLS": partial(tls.load, count, **load), "plain": partial(plain.load, count, **load)}
            runs = alternate(sides, pairs)
            case = f"TLS and a token, 1 validator, {name}: highest rate"
            results.append(compare_rates(runs["TLS"], runs["plain"], id="tls", case=case, peer="plain HTTP", goal=GOAL))
        plain.verify()
        tls.verify()
    return results
