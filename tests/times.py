"""A pytest plugin that records the wall and CPU time of every test, and a report of the most expensive files.

``--record-times=FILE`` writes one row per test. ``python -m tests.times FILE...`` prints the report.

A test's time includes its fixtures. A shared fixture therefore counts for the first test that uses it, and the CPU time
of its processes for the last one. CPU time covers the pytest process and the subprocesses that ended during the test.
It leaves out detached worlds, the commands of a fork server and the pods of a cluster. These show only in wall time.

The speed of a virtual machine can change by half within a minute. The plugin therefore also times a fixed workload
every few seconds, so that the times of the tests can be compared with the speed that the machine had while they ran.
"""

from __future__ import annotations

import csv
import gc
import json
import resource
import sys
import time
from collections import defaultdict
from collections.abc import Generator, Iterable
from dataclasses import dataclass
from pathlib import Path

import pytest

REPORTED_FILES = 20
WORKLOAD_INTERVAL_SECONDS = 8.0
"""The CPU time of the tests between two runs of the workload, which then adds less than one percent."""
_LAST_READING = pytest.StashKey[float]()


@dataclass
class Cost:
    """The seconds that one test took."""

    wall: float = 0.0
    cpu: float = 0.0
    call_cpu: float = 0.0
    """The part of ``cpu`` that was spent outside fixtures."""
    is_chosen: bool = False
    """Whether the test has the marker ``quick`` explicitly, and not as the default of its directory."""
    workload_cpu: float = 0.0
    """The result of ``time_workload`` after this test, or 0 if the workload did not run then."""


def cpu_seconds() -> float:
    usages = (resource.getrusage(resource.RUSAGE_SELF), resource.getrusage(resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def time_workload() -> float:
    """Return the CPU time of a fixed amount of work."""
    was_collecting = gc.isenabled()
    gc.disable()  # the cost of a collection depends on the other objects of this process
    try:
        started = time.thread_time()
        rows = {f"agent-{number}": {"position": [number % 97, number // 97]} for number in range(20_000)}
        sorted(json.loads(json.dumps(rows)).items(), key=lambda item: item[1]["position"])
        return time.thread_time() - started
    finally:
        if was_collecting:
            gc.enable()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("test times").addoption(
        "--record-times", type=Path, metavar="FILE", help="write the wall and CPU time of each test to FILE"
    )


def pytest_configure(config: pytest.Config) -> None:
    # With pytest-xdist the controller receives the reports of all workers.
    if (path := config.getoption("--record-times")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder(path))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    item.stash[_LAST_READING] = cpu_seconds()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add our measurements to the report, with which pytest-xdist sends them to the controller."""
    report = yield
    previous, item.stash[_LAST_READING] = item.stash[_LAST_READING], cpu_seconds()
    report.cpu_seconds = item.stash[_LAST_READING] - previous
    report.is_chosen = any(not marker.kwargs.get("by_default") for marker in item.iter_markers("quick"))
    return report


class Recorder:
    """Add up the setup, call and teardown of each test, and write the sums when the run ends."""

    def __init__(self, path: Path):
        self._path = path
        self._costs: defaultdict[str, Cost] = defaultdict(Cost)
        self._cpu_until_workload = 0.0
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)  # an interrupted run must not leave the times of an earlier one

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        cost = self._costs[report.nodeid]
        cpu = getattr(report, "cpu_seconds", 0.0)  # the report about a crashed worker has no measurements
        cost.wall += report.duration
        cost.cpu += cpu
        cost.is_chosen = getattr(report, "is_chosen", False)
        if report.when == "call":
            cost.call_cpu = cpu
        self._cpu_until_workload -= cpu
        if report.when == "teardown" and self._cpu_until_workload <= 0:
            cost.workload_cpu = time_workload()
            self._cpu_until_workload = WORKLOAD_INTERVAL_SECONDS

    def pytest_sessionfinish(self) -> None:
        with self._path.open("w", encoding="utf-8", newline="") as file:
            writer = csv.writer(file, delimiter="\t", lineterminator="\n")
            writer.writerow(["wall", "cpu", "call_cpu", "workload_cpu", "chosen", "test"])
            for test_id, cost in self._costs.items():
                seconds = (f"{value:.3f}" for value in (cost.wall, cost.cpu, cost.call_cpu, cost.workload_cpu))
                writer.writerow([*seconds, "yes" if cost.is_chosen else "no", test_id])


def read_costs(path: Path) -> dict[str, Cost]:
    """Return the costs that a ``Recorder`` has written, by test id."""
    with path.open(encoding="utf-8", newline="") as file:
        return {
            row["test"]: Cost(
                wall=float(row["wall"]),
                cpu=float(row["cpu"]),
                call_cpu=float(row["call_cpu"]),
                is_chosen=row["chosen"] == "yes",
                workload_cpu=float(row.get("workload_cpu", 0)),
            )
            for row in csv.DictReader(file, delimiter="\t")
        }


def format_report(paths: Iterable[Path]) -> str:
    """Return a table of the test files with the longest wall time, summed over all given records."""
    files: defaultdict[str, list[Cost]] = defaultdict(list)
    for path in paths:
        for test_id, cost in read_costs(path).items():
            files[test_id.partition("::")[0]].append(cost)
    ranked = sorted(files.items(), key=lambda item: -sum(cost.wall for cost in item[1]))
    total = (f"all {len(files)} files", [cost for costs in files.values() for cost in costs])
    lines = [f"{'wall s':>7} {'CPU s':>7} {'tests':>6}  most expensive files"]
    for name, costs in [*ranked[:REPORTED_FILES], total]:
        wall, cpu = sum(cost.wall for cost in costs), sum(cost.cpu for cost in costs)
        lines.append(f"{wall:7.0f} {cpu:7.0f} {len(costs):6}  {name}")
    return "\n".join(lines)


if __name__ == "__main__":
    print(format_report(map(Path, sys.argv[1:])))
