"""The ledger recovers from SIGKILL or a disk error in any transaction of block production and maintenance.

Each seed runs several crashing processes ("lives") in turn on one data directory. After each, the directory must be
intact, contain every acknowledged block, and have the state root that a run without crashes has at that height.
``CRASH_RUNS=200`` runs more seeds, and ``CRASH_SEED=7`` only that one.
"""

import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from agentworld_node.ledger.ledger import Ledger
from agentworld_node.maintenance.check import check
from tests import processes
from tests.effort import seeds
from tests.integration.node.production import FAILED, FAULT, KILL, WHOLE, History, create_sandbox

pytestmark = pytest.mark.integration

LIVES = 4
ONE = os.environ.get("CRASH_SEED")
SEEDS = [int(ONE)] if ONE else seeds("CRASH_RUNS", 20, some=1)


class Producer:
    """A client of the ``production.py`` process, which forks the lives."""

    def __init__(self, process: subprocess.Popen[str]):
        self._process = process
        assert self._line() == "ready"

    def life(self, folder: Path, seed: int, mode: str, number: int) -> tuple[int, int]:
        """Run one life. Return its exit code (negative for a signal) and the last acknowledged height."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{folder} {seed} {mode} {number}\n")
        self._process.stdin.flush()
        acknowledged = 0
        while True:
            word, _, value = self._line().partition(" ")
            if word == "ended":
                return int(value), acknowledged
            acknowledged = int(value)

    def _line(self) -> str:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        assert line.endswith("\n"), "the producer has ended"
        return line.strip()


@pytest.fixture(scope="module")
def history() -> History:
    return History()


@pytest.fixture(scope="module")
def producer() -> Iterator[Producer]:
    command = [sys.executable, "-m", "tests.integration.node.production"]
    with processes.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield Producer(process)
        assert process.stdin is not None
        process.stdin.close()
        assert process.wait(60) == 0


def restarted(folder: Path, history: History) -> int:
    """Open the ledger as a crash left it, assert that it matches the reference history, and return its height."""
    ledger = Ledger.open(folder, history.chain.genesis, sandbox=create_sandbox())
    try:
        assert ledger.chain.state_root == history.root(ledger.height)
        for height in range(1, ledger.height + 1):
            assert ledger.bundle(height) == history.chain.bundles[height - 1]
        return ledger.height
    finally:
        ledger.close()


@pytest.mark.parametrize("seed", SEEDS)
def test_every_restart_reaches_the_state_root_of_a_run_without_crashes(tmp_path, history, producer, seed):
    print(f"seed {seed}: CRASH_SEED={seed} runs it alone")
    rng = random.Random(seed)
    folder = tmp_path / "data"
    height = 0
    for life in range(LIVES):
        mode, number = rng.choice((KILL, KILL, FAULT)), rng.randrange(1, 50)
        code, acknowledged = producer.life(folder, seed, mode, number)
        assert code in (0, -signal.SIGKILL if mode == KILL else FAILED), f"seed {seed}, life {life}: exit {code}"
        print(f"life {life}: {mode} in transaction {number}: exit {code}, height {acknowledged} acknowledged")
        height = max(height, acknowledged)
        found = restarted(folder, history)
        assert found >= height, f"seed {seed}, life {life}: height {height} was acknowledged, {found} is there"
        height = found
        assert check(folder).is_intact, f"seed {seed}, life {life}: {check(folder)}"
    assert producer.life(folder, seed, WHOLE, 1)[0] == 0
    assert restarted(folder, history) == history.last
