"""The subject ``growth``: time every feature at a usual size and at ten times that, and list the worst growth first.

Each case of ``growth_cases.py`` runs in a process of its own, at four sizes. The first tiny run loads the code. The
second one gives the fixed cost, which is subtracted so that it cannot hide a quadratic term. Commands run inside that
process, so their start-up is not timed. The CPU time includes child processes and the servers that a case names.

The variable GROWTH_CASES selects cases by the beginnings of their names, such as ``study,build-helpers``.
"""

from __future__ import annotations

import gc
import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.bench import processes
from tests.bench.report import ROOT, Result, format_value
from tests.bench.selection import select_cases

FACTOR, TINY = 10, 3
TOLERANCE = 1.5
NOISE_SECONDS = 0.02  # a shorter time counts as this one, because its ratio would be random
CASE_SECONDS = 600


class Cost(NamedTuple):
    """The cost of one step. ``job`` is the growth of its work, and ``memory_mib`` the peak of the case's process."""

    seconds: float
    memory_mib: float
    stored_bytes: int
    job: int


class Meter:
    """Measures the steps of one run of a case. ``servers`` has the ids of further processes that work for it."""

    def __init__(self) -> None:
        self.costs: dict[str, Cost] = {}
        self.servers: list[int] = []

    @contextmanager
    def __call__(self, step: str, *, job: int = FACTOR, stores: str = "") -> Iterator[None]:
        """Measure a step, and then the file or directory that it ``stores``. A step of a fixed size has ``job=1``."""
        gc.collect()
        Path("/proc/self/clear_refs").write_text("5", encoding="ascii")  # resets the peak
        started = self._read_seconds()
        yield
        seconds = self._read_seconds() - started
        files = filter(Path.is_file, [Path(stores), *Path(stores).rglob("*")]) if stores else ()
        stored = sum(file.stat().st_size for file in files)
        self.costs[step] = Cost(seconds, processes.memory_mib(os.getpid(), "VmHWM"), stored, job)

    def _read_seconds(self) -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return time.process_time() + children.ru_utime + children.ru_stime + processes.cpu_seconds(self.servers)


def measure_growth(work_dir: Path, quick: bool) -> list[Result]:
    """Run the selected cases. A row has the growth of the CPU time, and its goal is 1.5 times that of the job."""
    from tests.bench.growth_cases import CASES  # it imports every interface

    results = []
    for name in select_cases("GROWTH_CASES", CASES):
        usual = TINY + 1 if quick else CASES[name].size
        sizes = [usual, usual + 1] if quick else [usual, usual * FACTOR]
        print(f"growth: {name}", file=sys.stderr, flush=True)
        results += _run_case(name, work_dir, sizes=sizes, unit=CASES[name].unit)
    return sorted(results, key=lambda result: (not result.error, -result.ours / (result.limit or 1)))


def _run_case(name: str, work_dir: Path, *, sizes: list[int], unit: str) -> list[Result]:
    directory = work_dir / name
    directory.mkdir()
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("AGENTWORLD_")}
    homes = {"XDG_CACHE_HOME": str(work_dir / "cache"), "XDG_DATA_HOME": str(directory / "data")}
    command = [sys.executable, "-m", __name__, name, str(directory), *map(str, [TINY - 1, TINY, *sizes])]
    try:
        with (directory / "log").open("wb") as log:
            environment = inherited | homes
            subprocess.run(command, cwd=ROOT, env=environment, stdout=log, stderr=log, timeout=CASE_SECONDS, check=True)
    except subprocess.SubprocessError as error:
        return [Result(id="growth", case=name, ours=0, unit="", error=f"{type(error).__name__}; see {directory}/log")]
    _, *runs = json.loads((directory / "costs.json").read_bytes())
    return [compare(f"{name}, {step}", [Cost(*run[step]) for run in runs], sizes=sizes, unit=unit) for step in runs[0]]


def compare(title: str, costs: list[Cost], *, sizes: list[int], unit: str) -> Result:
    """Return the row of a step from its costs at the tiny, the usual and the large size."""
    tiny, usual, large = costs
    if large.job == 1:
        growth = max(large.seconds, NOISE_SECONDS) / max(usual.seconds, NOISE_SECONDS)
    else:
        small, big = (max(cost.seconds - tiny.seconds, NOISE_SECONDS, tiny.seconds / 4) for cost in (usual, large))
        growth = big / small * (sizes[0] - TINY) / (sizes[1] - TINY) * FACTOR
    times = [format_value(cost.seconds, "s") for cost in costs]
    figures = [
        f"CPU {times[1]} to {times[2]} (fixed {times[0]})",
        f"peak {usual.memory_mib:,.0f} to {large.memory_mib:,.0f} MiB",
    ]
    if large.stored_bytes:
        figures.append(f"stored {usual.stored_bytes / 1000:,.0f} to {large.stored_bytes / 1000:,.0f} kB")
    case = f"{title}, {sizes[0]:,} to {sizes[1]:,} {unit}: {', '.join(figures)}"
    return Result(id="growth", case=case, ours=growth, unit="times", limit=large.job * TOLERANCE)


def _measure_sizes(name: str, directory: Path, *, sizes: list[int]) -> None:
    from tests.bench.growth_cases import CASES

    runs = []
    for size in sizes:
        meter, place = Meter(), directory / str(size)
        place.mkdir()
        with chdir(place):
            CASES[name].run(size, meter)
        runs.append(meter.costs)
    (directory / "costs.json").write_text(json.dumps(runs), encoding="utf-8")


if __name__ == "__main__":
    _measure_sizes(sys.argv[1], Path(sys.argv[2]), sizes=[*map(int, sys.argv[3:])])
