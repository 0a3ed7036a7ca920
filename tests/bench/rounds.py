"""Comparisons in which the sides run in turn, and their results."""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from statistics import median
from typing import Any

from tests.bench.processes import LoadRun, cpu_seconds
from tests.bench.report import CPU_TIME, LATENCY, RATE, Result


def alternate[Name: Hashable](loads: Mapping[Name, Callable[[], LoadRun]], rounds: int) -> dict[Name, list[LoadRun]]:
    """Run each load once in every round. The order alternates, so that a drift of the machine favors none."""
    runs: dict[Name, list[LoadRun]] = defaultdict(list)
    order = list(loads)
    for _ in range(rounds):
        for name in order:
            run = loads[name]()
            runs[name].append(run)
            latency = f", p50 {run.latency(0.5) * 1e3:.0f} ms" if run.latencies else ""
            print(
                f"  {name}: {run.rate:,.0f} actions/s{latency}; CPU per action {run.cpu_per_action * 1e6:,.0f} µs, "
                f"and {run.generator_cpu_seconds / run.committed * 1e6:,.0f} µs in the client",
                flush=True,
            )
        order.reverse()
    return dict(runs)


def measure_pairs(ours: Callable[[], float], theirs: Callable[[], float], *, pairs: int) -> list[tuple[float, float]]:
    """Return our figure and theirs for each pair of runs. The order of the runs alternates."""
    return [(theirs(), ours())[::-1] if pair % 2 else (ours(), theirs()) for pair in range(pairs)]


def compare_costs(pairs: Sequence[tuple[float, float]], **fields: Any) -> Result:
    """Return the result for pairs of our figure and theirs, where less is better."""
    ours, theirs = map(median, zip(*pairs, strict=True))
    return Result(ours=ours, theirs=theirs, ratios=[their / our for our, their in pairs], **fields)


class IdleMeter:
    """Measures the CPU time that the processes of one side use while the other side has a load."""

    def __init__(self) -> None:
        self._cpu_seconds = self._seconds = 0.0

    @property
    def cores(self) -> float:
        return self._cpu_seconds / self._seconds

    def wrap(self, load: Callable[[], LoadRun], idle_pids: Sequence[int]) -> Callable[[], LoadRun]:
        def run_and_measure() -> LoadRun:
            cpu_before, started = cpu_seconds(idle_pids), time.monotonic()
            run = load()
            self._cpu_seconds += cpu_seconds(idle_pids) - cpu_before
            self._seconds += time.monotonic() - started
            return run

        return run_and_measure


def report_overhead(subject: str, name: str, *, cores: float) -> Result:
    percent = 100 * cores / len(os.sched_getaffinity(0))
    return Result(id=subject, case=f"Overhead: {name}", ours=percent, unit="% of all cores")


def compare_rates(
    ours: Sequence[LoadRun], theirs: Sequence[LoadRun], *, unit: str = "actions/s", **fields: Any
) -> Result:
    return _compare(ours, theirs, figure=lambda run: run.rate, quantity=RATE, unit=unit, **fields)


def compare_cpu_time(ours: Sequence[LoadRun], theirs: Sequence[LoadRun], **fields: Any) -> Result:
    return _compare(ours, theirs, figure=lambda run: run.cpu_per_action, quantity=CPU_TIME, unit="s", **fields)


def compare_latency(ours: Sequence[LoadRun], theirs: Sequence[LoadRun], **fields: Any) -> Result:
    return _compare(ours, theirs, figure=lambda run: run.latency(0.5), quantity=LATENCY, unit="s", **fields)


def _compare(
    ours: Sequence[LoadRun],
    theirs: Sequence[LoadRun],
    *,
    figure: Callable[[LoadRun], float],
    quantity: str,
    **fields: Any,
) -> Result:
    ratios = [figure(our) / figure(their) for our, their in zip(ours, theirs, strict=True)]
    return Result(
        ours=median(map(figure, ours)),
        theirs=median(map(figure, theirs)),
        ratios=ratios if quantity == RATE else [1 / ratio for ratio in ratios],
        quantity=quantity,
        **fields,
    )
