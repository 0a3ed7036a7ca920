"""Four validators without Python rules: throughput against CometBFT, latency, and the cost of beats."""

from __future__ import annotations

import time
from pathlib import Path
from statistics import median

from agentworld_core.messages import Parameters
from tests.bench.cometbft_peer import VERSION, CometBft
from tests.bench.processes import cpu_seconds
from tests.bench.report import Result
from tests.bench.validators import Validators
from tests.bench.workloads import PLAIN_AGENTS, plain_actions
from tests.clock import clock
from tests.waiting import wait_until

VALIDATORS = 4
BACK_TO_BACK_BLOCKS = Parameters(
    block_interval_ms=0,
    max_batch_actions=4_096,
    max_batch_bytes=4 * 1024 * 1024,
    journal_events_per_segment=4_096,
    snapshot_interval=64,
    leaseless=False,
)
LATENCY_RATE = 40


def compare_with_cometbft(work_dir: Path, quick: bool) -> list[Result]:
    """Load both systems in turn. The order alternates, so that a drift of the machine favors neither."""
    # CometBFT commits about 12,000 of the transactions that it is sent in four seconds.
    pairs, actions, seconds = (2, 256, 2) if quick else (7, 12_000, 4)
    ours, theirs = [], []
    with (
        CometBft(work_dir / "cometbft", validators=VALIDATORS) as peer,
        Validators(
            work_dir / "ours", count=VALIDATORS, actions=plain_actions(), parameters=BACK_TO_BACK_BLOCKS
        ) as world,
    ):
        world.load(PLAIN_AGENTS)
        sides = [lambda: ours.append(world.load(actions)), lambda: theirs.append(peer.load(1_000, seconds))]
        for _ in range(pairs):
            for run_side in sides:
                run_side()
            sides.reverse()
        world.verify()
        peer.verify()
    case = f"Signed built-in actions, {VALIDATORS} validators"
    shared = {"id": "cometbft", "peer": f"CometBFT {VERSION}", "headline": True}
    return [
        Result(
            case=f"{case}: highest rate",
            ours=median(run.rate for run in ours),
            theirs=median(run.rate for run in theirs),
            unit="actions/s",
            ratios=[our.rate / their.rate for our, their in zip(ours, theirs, strict=True)],
            goal=3.0,
            **shared,
        ),
        Result(
            case=f"{case}: CPU time per action, all validators together",
            ours=median(run.cpu_per_action for run in ours),
            theirs=median(run.cpu_per_action for run in theirs),
            unit="s",
            ratios=[their.cpu_per_action / our.cpu_per_action for our, their in zip(ours, theirs, strict=True)],
            **shared,
        ),
    ]


def measure_latency(work_dir: Path, quick: bool) -> list[Result]:
    """Measure the time from submitting a single action to its receipt, with the defaults of a new World."""
    with Validators(work_dir / "world", count=VALIDATORS, actions=plain_actions()) as world:
        world.load(64 if quick else PLAIN_AGENTS)
        run = world.load(LATENCY_RATE * (1 if quick else 60), per_request=1, in_flight=16, rate=LATENCY_RATE)
        world.verify()
    case = f"New World, {VALIDATORS} validators, {LATENCY_RATE} actions/s"
    return [
        Result(id="latency", case=f"{case}: p50 latency", ours=run.latency(0.5), unit="s", headline=True),
        Result(id="latency", case=f"{case}: p99 latency", ours=run.latency(0.99), unit="s"),
    ]


def measure_beats(work_dir: Path, quick: bool) -> list[Result]:
    """Measure a world without agents, in which a module counts one beat a second."""
    with Validators(work_dir / "world", count=VALIDATORS, modules=[clock()]) as world:
        wait_until(lambda: min(world.heights()) >= 2, "the module is compiled and beats are committed")
        height_before, bytes_before = max(world.heights()), world.stored_bytes()
        cpu_before, started = cpu_seconds(world.pids), time.monotonic()
        time.sleep(3 if quick else 90)  # polling the validators would add to their CPU time
        cpu_used, seconds = cpu_seconds(world.pids) - cpu_before, time.monotonic() - started
        bytes_a_day = (world.stored_bytes() - bytes_before) / seconds * 86_400
        blocks = max(world.heights()) - height_before
        assert quick or blocks >= 0.9 * seconds, f"only {blocks} beats in {seconds:.0f} s; use an idle machine"
        world.verify()
    case = f"One beat a second and no actions, {VALIDATORS} validators"
    cpu_percent = 100 * cpu_used / seconds / VALIDATORS
    return [
        Result(id="beats", case=f"{case}: CPU of each", ours=cpu_percent, unit="% of a core"),
        Result(id="beats", case=f"{case}: disk of each", ours=bytes_a_day / 1e6, unit="MB a day"),
    ]
