"""Run the benchmarks, write build/bench.json, and update the tables in the manual and in README.md.

``SUBJECTS`` lists the benchmarks. The docstring of each function describes its workload. Worlds have the defaults of a
new World unless a subject says otherwise, but no mempool limit per client. Latency runs from the time at which a
request was scheduled to its receipt. The subjects that submit actions fail unless the validators end with the same
chain, which contains every acknowledged action exactly once.

The results are published after each subject, in one table for each machine and version of agent-world. If a subject or
one of its cases fails, its logs stay in build/, the others still run, and the exit code is 1.

In build/bench.json, a higher ``ratio`` is always better. For a CPU time or a latency, ``ratio`` and ``goal`` are
therefore the inverses of those in the table.

A subject moves to another table when it is measured again. The output and build/bench.json also say whether each result
meets its goal. A missed goal does not fail the run.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from tests.bench import (
    age,
    backup,
    consensus,
    debugging,
    failover,
    fleet,
    greedy,
    growth,
    joining,
    mesa_peer,
    release,
    study,
    tls,
    town,
    town_release,
    wan,
)
from tests.bench.report import ROOT, Result, describe_machine, format_row, publish, write_json

# Each subject gets an empty directory on the disk under test, and whether this is a quick run.
SUBJECTS: dict[str, Callable[[Path, bool], list[Result]]] = {
    "town": town_release.measure_town,
    "memory": town.measure_memory,
    "metering": town.compare_with_engine_meter,
    "cometbft": consensus.compare_with_cometbft,
    "wan": wan.measure_wan,
    "release": release.compare_with_release,
    "latency": consensus.measure_latency,
    "greedy": greedy.measure_greedy,
    "tls": tls.compare_with_plain_http,
    "beats": consensus.measure_beats,
    "failover": failover.measure_failover,
    "join": joining.measure_join,
    "backup": backup.measure_backup,
    "debug": debugging.measure_debug,
    "age": age.measure_age,
    "mesa": mesa_peer.compare_with_mesa,
    "study": study.measure_study,
    "growth": growth.measure_growth,
    "fleet": fleet.measure_fleet,
}
ONLY_BY_NAME = ("memory",)  # takes an hour


def parse_subjects(text: str) -> list[str]:
    """Return the subjects in a comma-separated list, or the default ones if it is empty."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    unknown = [name for name in names if name not in SUBJECTS]
    if unknown:
        raise argparse.ArgumentTypeError(f"unknown subject {', '.join(unknown)}; choose from {', '.join(SUBJECTS)}")
    return list(dict.fromkeys(names)) or [name for name in SUBJECTS if name not in ONLY_BY_NAME]


def run_subject(name: str, parent_dir: Path, quick: bool) -> list[Result]:
    """Run one subject. If it fails, keep its logs and return an incorrect result, so that the others still run."""
    work_dir = Path(tempfile.mkdtemp(prefix=f"bench-{name}-", dir=parent_dir))
    try:
        results = SUBJECTS[name](work_dir, quick)
    except Exception as error:  # noqa: BLE001 - reported here, in bench.json and by the exit code
        traceback.print_exc()
        results = [Result(id=name, case="failed", ours=0, unit="", error=repr(error))]
    if any(result.error for result in results):
        print(f"bench: {name} failed; its logs are in {work_dir}", file=sys.stderr)
    else:
        shutil.rmtree(work_dir)
    return results


def main(arguments: list[str], root: Path = ROOT) -> int:
    """Return 1 if a subject failed. A missed goal is not a failure."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    parser.add_argument("--only", type=parse_subjects, default="", help=f"some of: {','.join(SUBJECTS)}")
    parser.add_argument("--quick", action="store_true", help="test the benchmarks with tiny sizes; publish nothing")
    parser.add_argument("--output", type=Path, default=root / "build/bench.json")
    options = parser.parse_args(arguments)
    output = options.output.resolve()
    output.parent.mkdir(parents=True, exist_ok=True)
    machine = describe_machine()
    print(machine, flush=True)
    all_results: list[Result] = []
    for name in options.only:
        started = time.monotonic()
        results = run_subject(name, output.parent, options.quick)
        print(*map(format_row, results), f"{name} took {time.monotonic() - started:.0f} s", sep="\n", flush=True)
        all_results += results
        write_json(all_results, machine, output)
        if not options.quick and not all(result.error for result in results):
            publish(results, machine, subjects=list(SUBJECTS), root=root)
    failed = dict.fromkeys(result.id for result in all_results if result.error)
    print(f"bench: wrote {output}; failed subjects: {', '.join(failed) or 'none'}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
