"""The subject ``wan``: run the cases of ``wan_cases.py``, each in its own namespaces, and collect their results.

The cases of one stage run at the same time, because they mostly wait for their links. A case that needs the cores has
a stage of its own. The variable WAN_CASES selects cases by the beginnings of their names, such as
``burst,commit-lease``.

Append ``-lease`` or ``-turns`` to a name to run it only with a lease or only without one. All cases together take about
10 minutes, and a case that takes over five minutes fails.
"""

from __future__ import annotations

import dataclasses
import json
import os
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.bench import cometbft_peer, wan_cases
from tests.bench.report import Result
from tests.bench.selection import select_cases
from tests.bench.wan_cases import Trial
from tests.integration.blackbox import isolation
from tests.wan import network
from tests.wan.network import Shape

RESULTS_FILE = "results.json"
STAGE_SECONDS = 300
"""The time after which the remaining cases of a stage count as failed."""

CONTINENT, WORLD = Shape(round_trip_ms=80), Shape(round_trip_ms=250)
LOSSY = Shape(round_trip_ms=250, loss_percent=1)


@dataclass(frozen=True, kw_only=True)
class Case:
    """A measurement over links of one ``shape``. Its rows in the table begin with its ``title``."""

    name: str
    title: str
    measure: Callable[[Trial], list[Result]]
    shape: Shape
    leaseless: bool = False


def _with_and_without_lease(
    name: str, title: str, measure: Callable[[Trial], list[Result]], shape: Shape
) -> list[Case]:
    create = partial(Case, measure=measure, shape=shape)
    return [
        create(name=f"{name}-lease", title=f"{title}, {shape}, with a lease"),
        create(name=f"{name}-turns", title=f"{title}, {shape}, without a lease", leaseless=True),
    ]


def _catch_ups(name: str, shape: Shape) -> list[Case]:
    return _with_and_without_lease(name, "A validator returns after 6 MB of blocks", wan_cases.catch_up, shape)


def _bursts(name: str, shape: Shape, *, goal: float, max_leader_changes: int | None = None) -> list[Case]:
    measure = partial(wan_cases.commit_burst, goal=goal, max_leader_changes=max_leader_changes)
    return _with_and_without_lease(name, "A burst of 4,000 actions", measure, shape)


def _comparison(shape: Shape) -> Case:
    name = f"cometbft-{shape.round_trip_ms:03g}ms"
    return Case(name=name, title=f"4 validators, {shape}", measure=wan_cases.compare_with_cometbft, shape=shape)


STAGES = (
    [
        *_catch_ups("catchup-slow", Shape(round_trip_ms=80, mbit_per_second=2)),
        *_catch_ups("catchup-lossy", LOSSY),
        *_bursts("burst-slow", Shape(round_trip_ms=80, mbit_per_second=1), goal=1.5, max_leader_changes=0),
        *_bursts("burst-lossy", LOSSY, goal=2),
    ],
    _with_and_without_lease("commit", "Single actions", wan_cases.time_commits, WORLD),
    _with_and_without_lease("absent", "One of four validators absent", wan_cases.lose_validator, CONTINENT),
    [_comparison(CONTINENT)],
    [_comparison(WORLD)],
)
CASES = {case.name: case for stage in STAGES for case in stage}


def measure_wan(work_dir: Path, quick: bool) -> list[Result]:
    """Run the selected cases. A case that fails gets a row that says so, and the others keep their figures."""
    names = select_cases("WAN_CASES", CASES)
    if reason := network.prepare():
        raise RuntimeError(reason)
    if any(CASES[name].measure is wan_cases.compare_with_cometbft for name in names):
        cometbft_peer.build_programs()  # the namespaces have no route to the Go module proxy
    results = []
    for stage in STAGES:
        results += run_stage([case for case in stage if case.name in names], work_dir, quick=quick)
    return [dataclasses.replace(result, partial=len(names) < len(CASES)) for result in results]


def run_stage(cases: Sequence[Case], work_dir: Path, *, quick: bool) -> list[Result]:
    deadline = time.monotonic() + STAGE_SECONDS
    options = ["--quick"] if quick else []
    processes = [isolation.start_inside(__name__, [case.name, str(work_dir), *options]) for case in cases]
    results = []
    try:
        for case, process in zip(cases, processes, strict=True):
            results += collect_results(case, process, work_dir=work_dir, deadline=deadline)
    finally:
        for process in processes:
            process.kill()
            process.wait()
    return results


def collect_results(case: Case, process: subprocess.Popen[bytes], *, work_dir: Path, deadline: float) -> list[Result]:
    """Wait for the process of a case, and return its results or a result that describes its failure."""
    try:
        exit_code = process.wait(max(0.0, deadline - time.monotonic()))
    except subprocess.TimeoutExpired:
        return [describe_failure(case, f"not finished after {STAGE_SECONDS} s")]
    if exit_code:
        return [describe_failure(case, f"exited with code {exit_code}")]
    return [Result(**fields) for fields in json.loads((work_dir / case.name / RESULTS_FILE).read_text("utf-8"))]


def describe_failure(case: Case, cause: str) -> Result:
    return Result(id="wan", case=f"{case.title}: case `{case.name}`", ours=0, unit="", error=cause)


def run_case(case: Case, work_dir: Path, *, quick: bool) -> None:
    """Run one case inside its namespaces, and write its results to its directory."""
    os.environ["no_proxy"] = "*"  # a proxy of this machine is not reachable from here
    started, folder = time.monotonic(), work_dir / case.name
    folder.mkdir()
    trial = Trial(title=case.title, folder=folder, shape=case.shape, leaseless=case.leaseless, quick=quick)
    try:
        results = case.measure(trial)
    except Exception as error:  # noqa: BLE001 - reported here, in the table and by the exit code
        traceback.print_exc()
        results = [describe_failure(case, repr(error)[:200])]
    (folder / RESULTS_FILE).write_text(json.dumps(list(map(dataclasses.asdict, results))), "utf-8")
    print(f"  {case.name} took {time.monotonic() - started:.0f} s", flush=True)


if __name__ == "__main__":
    run_case(CASES[sys.argv[1]], Path(sys.argv[2]), quick="--quick" in sys.argv)
