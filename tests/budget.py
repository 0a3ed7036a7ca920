"""Compare the recorded times of the tests with their budgets: ``python -m tests.budget [--all] DIRECTORY``.

It prints each excess, or with ``--all`` every budget and the most expensive files. A time never fails the command,
because the speed of a machine is only an estimate.
"""

from __future__ import annotations

import argparse
import statistics
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path

from tests.times import Run, read_runs

QUICK_TESTS = "make test"
BUDGETS = {
    QUICK_TESTS: 300,
    "tests/chart": 155,
    "tests/cluster": 50,
    "tests/compat": 390,
    "tests/e2e": 1500,
    "tests/install": 290,
    "tests/integration": 1850,
    "tests/previous_release": 460,
    "tests/simulation": 950,
    "tests/unit": 150,
    "tests/unit/agentworld": 680,
    "tests/unit/cli": 170,
    "tests/unit/client": 90,
    "tests/unit/control": 110,
    "tests/unit/core": 140,
    "tests/unit/node": 690,
    "tests/unit/operator": 520,
    "tests/unit/sandbox": 200,
    "tests/unit/supervisor": 45,
}
"""CPU seconds on CI's slow machine. A test counts for the innermost directory, and a quick one for `make test` too."""
WORKLOAD_SECONDS = 0.13
"""The result of ``times.time_workload`` on that machine."""
REPORTED_FILES = 20


def read_costs(record: Path) -> dict[str, float]:
    """Return the CPU seconds that each test of a record would take on CI's slow machine.

    The rest of the stage's time, such as that of the collection and of detached processes, is spread over its tests
    by their wall time.
    """
    runs = read_runs(record)
    if not runs:
        return {}
    stage_file, rest = record.with_suffix(".cpu"), 0.0
    if stage_file.exists():
        rest = float(stage_file.read_text(encoding="utf-8")) - sum(run.cpu for run in runs.values())
    rest_per_second = rest / max(1.0, sum(run.wall for run in runs.values()))
    factor = WORKLOAD_SECONDS / average_workload(runs.values())
    return {test_id: (run.cpu + run.wall * rest_per_second) * factor for test_id, run in runs.items()}


def average_workload(runs: Iterable[Run]) -> float:
    # Each sample stands for the same time, and the work done in that time is proportional to its reciprocal.
    return statistics.harmonic_mean([run.workload_cpu for run in runs if run.workload_cpu])


def directory_of(file: str) -> str:
    """Return the innermost directory that has a budget, or else the file's own."""
    parents = [parent.as_posix() for parent in Path(file).parents]
    return next((parent for parent in parents if parent in BUDGETS), parents[0])


def sum_files(records: Iterable[Path]) -> Counter[str]:
    """Return the cost of each test file. A test that several records have counts once, with its latest run."""
    costs: dict[str, float] = {}
    for record in sorted(records, key=lambda path: path.stat().st_mtime):
        costs |= read_costs(record)
    files: Counter[str] = Counter()
    for test_id, seconds in costs.items():
        files[test_id.partition("::")[0]] += seconds
    return files


def sum_directories(files: Mapping[str, float]) -> Counter[str]:
    directories: Counter[str] = Counter()
    for file, seconds in files.items():
        directories[directory_of(file)] += seconds
    return directories


def report(directory: Path, *, is_complete: bool) -> list[str]:
    files = sum_files(directory.glob("*.tsv"))
    used = sum_directories(files)
    if (quick_record := directory / "test.tsv").exists():
        used[QUICK_TESTS] = sum(read_costs(quick_record).values())
    rows = [(name, seconds, BUDGETS.get(name, 0)) for name, seconds in sorted(used.items())]
    if is_complete:
        return [
            f"{'CPU s':>7} {'budget':>7}  on CI's slow machine",
            *(f"{seconds:7.0f} {budget:7}  {name}" for name, seconds, budget in rows),
            *(f"{seconds:7.0f} {'':7}  {file}" for file, seconds in files.most_common(REPORTED_FILES)),
        ]
    return [
        f"OVER BUDGET: {name} takes {seconds:.0f} of {budget} CPU seconds; `make times` lists the most expensive files"
        for name, seconds, budget in rows
        if seconds > budget
    ]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--all", action="store_true")
    parser.add_argument("directory", type=Path)
    arguments = parser.parse_args()
    for line in report(arguments.directory, is_complete=arguments.all):
        print(line)
