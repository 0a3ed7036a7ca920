"""Four validators without Python rules: the comparison with CometBFT, latency, and the cost of beats."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median

from tests.bench.cometbft_peer import VERSION, CometBft
from tests.bench.image_python import prepare_python, read_image_python_version
from tests.bench.processes import LoadRun, cpu_seconds
from tests.bench.report import Result
from tests.bench.rounds import IdleMeter, alternate, compare_cpu_time, compare_latency, compare_rates, report_overhead
from tests.bench.validators import Validators
from tests.bench.workloads import PLAIN_AGENTS, plain_actions
from tests.clock import clock
from tests.waiting import wait_until

VALIDATORS = 4
QUIET_RATE = 40
STEADY_RATES = (QUIET_RATE, 400)
PEER = f"CometBFT {VERSION}"
SOCKETS = "single actions over 1,000 WebSockets"
HTTP = "single actions over 1,000 HTTP connections"
BATCHES = "batches of 256 actions"
PEER_SOCKETS, PEER_BURSTS = f"{PEER}, {SOCKETS}", f"{PEER}, bursts"
RATE_GOALS = {
    (SOCKETS, PEER_SOCKETS): 1.15,
    (SOCKETS, PEER_BURSTS): 1.0,
    (HTTP, PEER_BURSTS): 0.75,
    (BATCHES, PEER_BURSTS): 1.3,
}


def steady_seconds(quick: bool) -> float:
    return 0.25 if quick else 4.0


def load_steadily(world: Validators, rate: int, *, quick: bool, socket: bool = False) -> LoadRun:
    """Send single actions, evenly spaced. Up to 1,000 connections take turns, as independent agents would."""
    count = round(rate * steady_seconds(quick))
    return world.load(count, per_request=1, in_flight=min(count, 1_000) // VALIDATORS, rate=rate, socket=socket)


def compare_with_cometbft(work_dir: Path, quick: bool) -> list[Result]:
    """Compare the highest rates, and the CPU time and latency at steady rates.

    Each of nine rounds runs every load once. The first run needs Go to build CometBFT, and micromamba to install the
    images' Python for our nodes. Both stay in build/peers.

    Our actions have about 280 bytes and come from 2,048 agents, each of which stays with one validator. The peer's
    transactions have 250 bytes, and are sent with ``broadcast_tx_sync``.

    Our highest rate is that of 10,240 actions, over 1,000 WebSockets, over 1,000 HTTP connections, or in requests of
    256 over 24 connections. Each connection waits for its receipts before it sends again. The time runs from the first
    message to the last receipt.

    The peer gets the same load over 1,000 WebSockets. It also gets a load that suits it better: 12,000 transactions
    over one WebSocket to each validator, in bursts of 1,500 a second, as its own load tool sends them. That time runs
    from the first burst to the votes for the block with the last transaction.

    At a steady rate, single actions are evenly spaced for 4 s, over up to 1,000 WebSockets, or 32 for the peer. Our
    latency ends with the receipt. The peer's ends when one validator announces the block's height to a single
    subscriber.

    All rounds use the same world, which grows to about 300,000 actions. Our later rounds are slower, because nearly
    every action then rewrites its own page of the receipt index. CometBFT's transaction index is turned off.
    """
    version = read_image_python_version()
    python, idle = prepare_python(version), IdleMeter()
    with (
        CometBft(work_dir / "cometbft", validators=VALIDATORS) as peer,
        Validators(work_dir / "ours", count=VALIDATORS, actions=plain_actions(), python=python) as world,
    ):
        world.load(PLAIN_AGENTS)
        loads = _plan_loads(world, peer, quick=quick)
        loads |= {name: idle.wrap(load, world.pids) for name, load in loads.items() if name.startswith(PEER)}
        runs = alternate(loads, 2 if quick else 9)
        world.verify()
        peer.verify()
    return _compare_runs(runs, f"{VALIDATORS} validators on Python {version}", idle)


def _plan_loads(world: Validators, peer: CometBft, *, quick: bool) -> dict[str, Callable[[], LoadRun]]:
    """Return the loads of a round, in an order that keeps the two runs of each ratio close in time."""
    actions, burst, bursts = (256, 64, 1) if quick else (10_240, 1_500, 2)
    in_flight = (64 if quick else 1_000) // VALIDATORS
    loads = {
        PEER_SOCKETS: partial(peer.load_and_wait, actions, in_flight=in_flight),
        SOCKETS: partial(world.load, actions, in_flight=in_flight, socket=True),
        PEER_BURSTS: partial(peer.load, burst, bursts),
        HTTP: partial(world.load, actions, in_flight=in_flight, per_request=1),
        BATCHES: partial(world.load, actions, in_flight=24 // VALIDATORS, per_request=256),
    }
    for rate in STEADY_RATES:
        loads[f"steady {rate}"] = partial(load_steadily, world, rate, quick=quick, socket=True)
        loads[f"{PEER}, steady {rate}"] = partial(peer.load_steadily, rate, steady_seconds(quick))
    return loads


def _compare_runs(runs: Mapping[str, Sequence[LoadRun]], nodes: str, idle: IdleMeter) -> list[Result]:
    shared = {"id": "cometbft", "peer": f"a tuned {PEER}"}
    results = []
    for (ours, theirs), goal in RATE_GOALS.items():
        is_same = theirs == PEER_SOCKETS
        sides = runs[ours], runs[theirs]
        case = f"{nodes}, {ours}, {'the same load on both sides' if is_same else 'against bursts'}"
        results.append(compare_rates(*sides, case=f"{case}: highest rate", goal=goal, headline=is_same, **shared))
        results.append(compare_cpu_time(*sides, case=f"{case}: CPU time per action", **shared))
    for rate in STEADY_RATES:
        sides = runs[f"steady {rate}"], runs[f"{PEER}, steady {rate}"]
        case = f"{nodes}, a steady {rate} actions/s"
        results.append(compare_cpu_time(*sides, case=f"{case}: CPU time per action", **shared))
        results.append(
            compare_latency(*sides, case=f"{case}: p50 latency", headline=rate == STEADY_RATES[-1], **shared)
        )
    overheads = {
        "our load generator": _generator_cores(runs[name] for name in runs if not name.startswith(PEER)),
        "CometBFT's load generator": _generator_cores(runs[name] for name in runs if name.startswith(PEER)),
        "our idle validators during CometBFT's runs": idle.cores,
    }
    return results + [report_overhead("cometbft", name, cores=cores) for name, cores in overheads.items()]


def _generator_cores(loads: Iterable[Sequence[LoadRun]]) -> float:
    """Return the cores that the generator has used in the load for which it needs the most."""
    return max(median(run.generator_cpu_seconds / run.seconds for run in runs) for runs in loads)


def measure_latency(work_dir: Path, quick: bool) -> list[Result]:
    """Measure the time from submitting a single action to its receipt, with the defaults of a new World.

    Each HTTP request has one ``agent.move``. They are evenly spaced and sent to the validators in turn for 60 s, which
    is long enough for a p99.
    """
    with Validators(work_dir / "world", count=VALIDATORS, actions=plain_actions()) as world:
        world.load(64 if quick else PLAIN_AGENTS)
        run = world.load(QUIET_RATE * (1 if quick else 60), per_request=1, in_flight=16, rate=QUIET_RATE)
        world.verify()
    case = f"New World, {VALIDATORS} validators, {QUIET_RATE} actions/s"
    return [
        Result(id="latency", case=f"{case}: p50 latency", ours=run.latency(0.5), unit="s"),
        Result(id="latency", case=f"{case}: p99 latency", ours=run.latency(0.99), unit="s"),
    ]


def measure_beats(work_dir: Path, quick: bool) -> list[Result]:
    """Measure a world without agents, in which a module counts one beat a second.

    The figure for a day is extrapolated from 90 s.
    """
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
