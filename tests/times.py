"""A pytest plugin that records the outcome, the wall time and the CPU time of every test: ``--record-times=FILE``.

A test's time includes its fixtures. A shared fixture therefore counts for the first test that uses it, and the CPU time
of its processes for the last one. CPU time covers the pytest process and the subprocesses that ended during the test.
It leaves out detached worlds and the pods of a cluster, which only hack/stages sees. That script writes the CPU time of
the whole stage into a file beside the record, with the suffix ``.cpu``.

The speed of a virtual machine can change by half within a minute. The plugin therefore also times a fixed workload
every few seconds, so that the times of the tests can be compared with the speed that the machine had while they ran.
"""

from __future__ import annotations

import csv
import gc
import json
import resource
import time
from collections import defaultdict
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path

import pytest

WORKLOAD_INTERVAL_SECONDS = 8.0
"""The time of the tests between two runs of the workload, which then adds about one percent."""
_LAST_READING = pytest.StashKey[float]()


@dataclass
class Run:
    """The seconds that one test took, and its outcome."""

    wall: float = 0.0
    cpu: float = 0.0
    workload_cpu: float = 0.0
    """The result of ``time_workload`` after this test, or 0 if the workload did not run then."""
    has_passed: bool = False
    """Whether its setup, call and teardown have all passed."""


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
        "--record-times", type=Path, metavar="FILE", help="write the outcome and the times of each test to FILE"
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
    """Add the CPU time to the report, with which pytest-xdist sends it to the controller."""
    report = yield
    previous, item.stash[_LAST_READING] = item.stash[_LAST_READING], cpu_seconds()
    report.cpu_seconds = item.stash[_LAST_READING] - previous
    return report


class Recorder:
    """Add up the setup, call and teardown of each test, and write the sums when the run ends."""

    def __init__(self, path: Path):
        self._path = path
        self._runs: defaultdict[str, Run] = defaultdict(Run)
        self._seconds_until_workload = 0.0
        path.parent.mkdir(parents=True, exist_ok=True)
        for outdated in (path, path.with_suffix(".cpu")):  # an interrupted run must not leave those of an earlier one
            outdated.unlink(missing_ok=True)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        run = self._runs[report.nodeid]
        run.wall += report.duration
        run.cpu += getattr(report, "cpu_seconds", 0.0)  # the report about a crashed worker has no measurements
        if report.when == "call" or not report.passed:
            run.has_passed = report.passed
        self._seconds_until_workload -= report.duration
        if report.when == "teardown" and self._seconds_until_workload <= 0:
            run.workload_cpu = time_workload()
            self._seconds_until_workload = WORKLOAD_INTERVAL_SECONDS

    def pytest_sessionfinish(self) -> None:
        with self._path.open("w", encoding="utf-8", newline="") as file:
            writer = csv.writer(file, delimiter="\t", lineterminator="\n")
            writer.writerow(["wall", "cpu", "workload_cpu", "passed", "test"])
            for test_id, run in self._runs.items():
                seconds = (f"{value:.3f}" for value in (run.wall, run.cpu, run.workload_cpu))
                writer.writerow([*seconds, "yes" if run.has_passed else "no", test_id])


def read_runs(path: Path) -> dict[str, Run]:
    """Return the runs that a ``Recorder`` has written, by test id."""
    with path.open(encoding="utf-8", newline="") as file:
        return {
            row["test"]: Run(float(row["wall"]), float(row["cpu"]), float(row["workload_cpu"]), row["passed"] == "yes")
            for row in csv.DictReader(file, delimiter="\t")
        }
