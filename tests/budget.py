"""Check the times that `make test` has recorded against its budget: ``python -m tests.budget FILE``.

The limits are CPU seconds on the machine of docs/develop/testing.md. A fixed workload measures how much slower this
machine was during the tests, and the limits grow by that ratio. A slow or busy machine therefore causes no warning.
The ratio is only an estimate, so a violation never fails the command.

It warns if `make test` would take over four minutes on two cores, or if a test without a marker is far over half a
second.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.times import Cost, read_costs

TOTAL_SECONDS = 340.0
"""With collection and waiting, this much CPU time takes under four minutes on two cores."""
SLOW_SECONDS = 0.5
"""The meaning of the marker ``slow``. Tests above it are listed."""
WARNING_SECONDS = 3.0
"""A test above it gets a warning. The margin allows for imports and compilations that the first test pays for."""
REFERENCE_SECONDS = 0.044
"""The result of ``times.time_workload`` on the machine for which the limits are stated."""


def recorded_slowdown(costs: Mapping[str, Cost]) -> float:
    """Return how many times slower than the reference the machine was during the tests, and at least 1."""
    samples = [cost.workload_cpu for cost in costs.values() if cost.workload_cpu]
    # Each sample stands for the same CPU time, and the work done in that time is proportional to its reciprocal.
    return max(1.0, statistics.harmonic_mean(samples) / REFERENCE_SECONDS) if samples else 1.0


def check(costs: Mapping[str, Cost], slowdown: float) -> tuple[list[str], list[str]]:
    """Return the lines of a report, and the violations of the budget."""
    total = sum(cost.cpu for cost in costs.values()) / slowdown
    seconds = {test_id: cost.call_cpu / slowdown for test_id, cost in costs.items() if not cost.is_chosen}
    expensive = sorted((test_id for test_id in seconds if seconds[test_id] > SLOW_SECONDS), key=seconds.get)[::-1]
    report = [f"make test used {total:.0f} of {TOTAL_SECONDS:.0f} CPU seconds, after division by {slowdown:.2f}"]
    if expensive:
        report.append(f"over {SLOW_SECONDS} s, and marked neither slow nor quick:")
        report += [f"{seconds[test_id]:6.1f}  {test_id}" for test_id in expensive]
    violations = [
        f"{test_id} is too expensive; mark it slow, or quick if it is the only test of its feature"
        for test_id in expensive
        if seconds[test_id] > WARNING_SECONDS
    ]
    if total > TOTAL_SECONDS:
        violations.append(f"{report[0]}; mark its most expensive tests slow")
    return report, violations


def main(path: Path) -> None:
    if not path.is_file():
        sys.exit(f"{path} does not exist; `make test` writes it")
    costs = read_costs(path)
    report, violations = check(costs, recorded_slowdown(costs))
    print("\n".join(report), flush=True)
    for violation in violations:
        print(f"warning: {violation}", file=sys.stderr)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
