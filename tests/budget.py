"""Check the times that `make test` has recorded against its budget: ``python -m tests.budget FILE``.

The limits are CPU seconds on the machine of docs/develop/testing.md. A fixed workload measures how much slower this
machine is, and the limits grow by that ratio. A slow or busy machine therefore does not fail the check.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections.abc import Mapping
from pathlib import Path

from tests.times import Cost, read_costs

TOTAL_SECONDS = 340.0
"""With collection and waiting, this much CPU time takes under four minutes on two cores."""
SLOW_SECONDS = 0.5
"""The meaning of the marker ``slow``. Tests above it are listed."""
FAILING_SECONDS = 3.0
"""A test above it fails the check. The margin allows for imports and compilations that the first test pays for."""
REFERENCE_SECONDS = 0.066
"""The CPU time of ``_run_workload`` on the machine for which the limits are stated."""


def _run_workload() -> float:
    started = time.process_time()
    rows = {f"agent-{number}": {"position": [number % 97, number // 97]} for number in range(20_000)}
    sorted(json.loads(json.dumps(rows)).items(), key=lambda item: item[1]["position"])
    return time.process_time() - started


def measure_slowdown() -> float:
    """Return how many times slower this machine is than the reference, and at least 1."""
    return max(1.0, statistics.median(_run_workload() for _ in range(21)) / REFERENCE_SECONDS)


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
        if seconds[test_id] > FAILING_SECONDS
    ]
    if total > TOTAL_SECONDS:
        violations.append("make test is over its budget; mark its most expensive tests slow")
    return report, violations


def main(path: Path) -> None:
    if not path.is_file():
        sys.exit(f"{path} does not exist; `make test` writes it")
    report, violations = check(read_costs(path), measure_slowdown())
    print("\n".join(report), flush=True)
    if violations:
        sys.exit("\n".join(violations))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
