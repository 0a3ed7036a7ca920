"""Run the files of long tests that have gone longest without passing, and update their rows in ``long.tsv``.

Each file runs in a pytest process of its own, and its row is updated as soon as it ends. With a time limit, a file
starts only if its last duration fits into the remaining time. It is interrupted if it turns out not to fit.

This module is also a pytest plugin, which refuses a long test whose file has no row. No test can therefore drop out of
`make long` unnoticed.
"""

from __future__ import annotations

import argparse
import csv
import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.times import read_runs

TABLE = Path("tests/long.tsv")
LOGS = Path("build/long")
CLEANUP_SECONDS = 300
"""The time for an interrupted file to stop its processes and its cluster."""


@dataclass
class Row:
    file: str
    areas: list[str]
    seconds: int
    """The duration of the last run, or 0 if it has never been measured."""
    commit: str
    """The last commit at which the file has passed, or nothing."""


def read_table(path: Path) -> list[Row]:
    with path.open(encoding="utf-8", newline="") as file:
        return [
            Row(row["file"], row["area"].split(","), int(row["seconds"].strip("-") or 0), row["passed_at"].strip("-"))
            for row in csv.DictReader(file, delimiter="\t")
        ]


def write_table(path: Path, rows: Sequence[Row]) -> None:
    lines = [f"{row.file}\t{','.join(row.areas)}\t{row.seconds or '-'}\t{row.commit or '-'}\n" for row in rows]
    path.write_text("".join(["file\tarea\tseconds\tpassed_at\n", *lines]), encoding="utf-8")


@pytest.hookimpl(tryfirst=True)  # before -m removes the long tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    files = {item.nodeid.partition("::")[0] for item in items if item.get_closest_marker("long")}
    if missing := files - {row.file for row in read_table(config.rootpath / TABLE)}:
        raise pytest.UsageError(f"{min(missing)} has long tests; give it a row in {TABLE}")


def git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout


def count_ages(rows: Sequence[Row]) -> dict[str, float]:
    """Return the number of commits since each file has passed. It is infinite if the history has no such commit."""
    history = git("rev-list", "HEAD").split()
    return {
        row.file: next(
            (age for age, commit in enumerate(history) if row.commit and commit.startswith(row.commit)), math.inf
        )
        for row in rows
    }


def describe_ages(ages: Mapping[str, float]) -> str:
    if unknown := sum(math.isinf(age) for age in ages.values()):
        return f"{unknown} of {len(ages)} files of long tests have no recorded pass; run `make long MINUTES=20`"
    return f"all files of long tests have passed within the last {max(ages.values()) + 1} commits"


def lane_of(file: str) -> str:
    """Return the lane of a file. The lanes run at the same time, and each runs one file after the other."""
    directory = Path(file).parts[1]
    if directory in ("cluster", "e2e"):
        return "cluster"
    return "computing" if directory in ("simulation", "unit") else "processes"


class Runner:
    """Run files until the deadline, and keep the table up to date."""

    def __init__(self, table: list[Row], *, minutes: float):
        self._table = table
        self._deadline = time.monotonic() + minutes * 60
        self._lock = threading.Lock()
        has_changes = git("status", "--porcelain", "--", ".", f":!{TABLE}")
        self._commit = None if has_changes else git("rev-parse", "--short=9", "HEAD").strip()
        if has_changes:
            print("The checkout has uncommitted changes, so no pass is recorded.")
        self.results: dict[str, str] = {}

    def stop(self) -> None:
        self._deadline = 0

    def run_lane(self, rows: Sequence[Row]) -> None:
        for row in rows:
            started = time.monotonic()
            if started + row.seconds >= self._deadline:
                continue
            log = LOGS / f"{row.file.removeprefix('tests/').replace('/', '.')}.log"
            result = self._run_file(row.file, log)
            seconds = math.ceil(time.monotonic() - started)
            with self._lock:
                self.results[row.file] = result
                # A run that ends early gives only a lower bound of the duration.
                row.seconds = seconds if result == "passed" else max(row.seconds, seconds)
                if result == "passed" and self._commit:
                    row.commit = self._commit
                write_table(TABLE, self._table)
                print(f"{result:11} {seconds:5} s  {row.file}", "" if result == "passed" else f"see {log}", flush=True)

    def _run_file(self, file: str, log: Path) -> str:
        record = log.with_suffix(".tsv")
        command = [sys.executable, "-m", "pytest", "-m", "long", f"--record-times={record}", file]
        if lane_of(file) == "computing":
            command += ["--numprocesses=auto", "--dist=worksteal"]
        with log.open("wb") as output:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0)
        while process.poll() is None:
            if time.monotonic() >= self._deadline:
                return interrupt(process, log)
            time.sleep(0.1)
        if process.returncode:
            return "FAILED"
        return "passed" if any(run.has_passed for run in read_runs(record).values()) else "skipped"


def interrupt(process: subprocess.Popen[bytes], log: Path) -> str:
    """Stop a run of pytest, and return its result."""
    os.killpg(process.pid, signal.SIGINT)
    try:
        process.wait(CLEANUP_SECONDS)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        return "FAILED"
    lines = log.read_bytes().splitlines()
    return "FAILED" if any(line.startswith((b"FAILED ", b"ERROR ")) for line in lines) else "interrupted"


def run(table: list[Row], chosen: Sequence[Row], *, minutes: float) -> int:
    """Run the chosen files from the stalest one, and return the exit status."""
    ages = count_ages(table)
    lanes: dict[str, list[Row]] = {}
    for row in sorted(chosen, key=lambda row: -ages[row.file]):
        lanes.setdefault(lane_of(row.file), []).append(row)
    LOGS.mkdir(parents=True, exist_ok=True)
    runner = Runner(table, minutes=minutes)
    # A background job inherits an ignored SIGINT. A handler also makes the tests interruptible again.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    with ThreadPoolExecutor(len(lanes)) as pool:
        try:
            list(pool.map(runner.run_lane, lanes.values()))
        finally:
            runner.stop()
    results = list(runner.results.values())
    print(f"\n{results.count('passed')} of {len(chosen)} files have passed, and {results.count('FAILED')} have failed")
    for row in chosen:
        if row.seconds >= minutes * 60:
            print(f"{row.file} needs at least MINUTES={row.seconds // 60 + 1}")
    print(describe_ages(count_ages(table)))
    return int("FAILED" in results)


def main() -> int:
    table = read_table(TABLE)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--area", choices=sorted({area for row in table for area in row.areas}))
    parser.add_argument("--minutes", type=float, default=math.inf)
    parser.add_argument("--dry-run", action="store_true", help="only check the options, and print the table's age")
    options = parser.parse_args()
    if options.dry_run:
        print(describe_ages(count_ages(table)))
        return 0
    return run(table, [row for row in table if options.area in (None, *row.areas)], minutes=options.minutes)


if __name__ == "__main__":
    sys.exit(main())
