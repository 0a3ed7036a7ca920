"""The time from killing the leader to the next block, measured with the code and the checks of ``make handover``."""

from __future__ import annotations

import asyncio
import json
import statistics
import sys
from pathlib import Path

from tests.bench.report import Result
from tests.integration.blackbox import handover, isolation
from tests.integration.blackbox.checker import check_history
from tests.integration.blackbox.storm import note_accusations, note_errors
from tests.integration.blackbox.world import Setup, running

SETUP = Setup(seed=1)
RECOVERY_SECONDS = 30.0
GAPS_FILE = "gaps.json"


def measure_failover(work_dir: Path, quick: bool) -> list[Result]:
    """Run this module in its own namespaces, where each validator gets a network interface and a disk.

    Six clients submit actions while the leader is killed with SIGKILL and restarted, nine times. The lease is shorter
    than a World's default. The requirements are those of ``make handover``.
    """
    kills = 1 if quick else 9
    if reason := isolation.prepare():
        raise RuntimeError(reason)
    if exit_code := isolation.run_inside(__name__, [str(work_dir), str(kills)]):
        raise ChildProcessError(f"the failover run exited with code {exit_code}; see its output above")
    gaps = json.loads((work_dir / GAPS_FILE).read_text(encoding="utf-8"))
    lease_seconds = SETUP.lease.duration_ms / 1000
    case = f"Leader killed, {SETUP.validators} validators, {lease_seconds:g} s lease: time to the next block"
    return [
        Result(id="failover", case=f"{case}, median", ours=statistics.median(gaps), unit="s"),
        Result(id="failover", case=f"{case}, longest of {kills}", ours=max(gaps), unit="s"),
    ]


async def kill_leaders(work_dir: Path, kills: int) -> list[float]:
    async with running(work_dir, SETUP) as world:
        await world.flows()
        gaps = [await handover.crash(world, number, print) for number in range(kills)]
        await note_accusations(world)
        await world.finish(seconds=RECOVERY_SECONDS)
    note_errors(world)
    violations = check_history(world.history, patience=RECOVERY_SECONDS)
    assert not violations, "\n".join(map(str, violations))
    return gaps


if __name__ == "__main__":
    directory = Path(sys.argv[1])
    (directory / GAPS_FILE).write_text(json.dumps(asyncio.run(kill_leaders(directory, int(sys.argv[2])))))
