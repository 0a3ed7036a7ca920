"""SIGKILL at a random disk operation loses no needed data, with real processes and files.

``STORE_KILLS=50`` runs more seeds.
"""

import asyncio
import random
import shutil
import signal
import sys
from pathlib import Path

import pytest

from agentworld_node.ledger.ledger import Ledger
from agentworld_node.maintenance.check import check
from agentworld_node.maintenance.gc import collect
from agentworld_node.storage.world_file import WorldFile
from tests import processes
from tests.effort import seeds
from tests.unit.core.ledger.chains import Chain
from tests.unit.node.maintenance.data_dirs import contents, fill, long_chain
from tests.unit.node.storage.damage import flip_blob, lose_blob

pytestmark = pytest.mark.integration

SEEDS = seeds("STORE_KILLS", 10, some=1)


@pytest.fixture(scope="module")
def chain() -> Chain:
    return long_chain()


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory, chain: Chain) -> Path:
    """A data directory in which live blobs are interleaved with garbage."""
    folder = tmp_path_factory.mktemp("made") / "data"
    rng = random.Random(5)
    for height in range(2, len(chain.bundles) + 1, 3):
        asyncio.run(fill(folder, chain, retain=2, upto=height))
        with WorldFile(folder / "world.sqlite") as world:
            world.put(rng.randbytes(rng.randrange(3_000)) for _ in range(20))
    asyncio.run(fill(folder, chain, retain=2))
    return folder


def run(folder: Path, *words: str, operation: int = 0) -> tuple[int, dict[str, int]]:
    """Run ``victim.py``. Return its exit code and the last number that it printed for each label."""
    done = processes.run([sys.executable, "-m", "tests.integration.storage.victim", operation, *words, folder])
    assert done.returncode in (0, -signal.SIGKILL), done.stdout + done.stderr
    lines = [line.split() for line in done.stdout.splitlines()]
    return done.returncode, {line[0]: int(line[1]) for line in lines if len(line) == 2 and line[1].isdecimal()}


@pytest.mark.parametrize("seed", SEEDS)
def test_killed_node_keeps_its_acknowledged_votes_and_blocks(chain, tmp_path, seed):
    for life in range(2):
        ended, promised = run(tmp_path / "data", "node", operation=random.Random(f"{seed} {life}").randrange(8, 30))
        assert ended == -signal.SIGKILL or life, "the second one may have little left to do"
        ledger = Ledger.open(tmp_path / "data", chain.genesis)
        assert ledger.height >= promised.get("committed", 0)
        assert ledger.highest_voted_height >= promised.get("voted", 0)
        assert [ledger.bundle(height) for height in range(1, ledger.height + 1)] == chain.bundles[: ledger.height]
        ledger.close()


@pytest.mark.parametrize("command", ["gc", "repair"])
@pytest.mark.parametrize("seed", SEEDS)
def test_killed_gc_or_repair_loses_no_data(made, chain, tmp_path, command, seed):
    rng = random.Random(f"{command} {seed}")
    folder, other, whole = (Path(shutil.copytree(made, tmp_path / name)) for name in ("data", "other", "whole"))
    collect(whole)
    needed = contents(whole)
    words = ["store", command]
    if command == "repair":
        words += ["--from", str(whole)]
        for name in rng.sample(sorted(needed), 12):
            spoil = rng.choice((flip_blob, lose_blob))
            spoil(folder, name)
            spoil(other, name)
    _, done = run(other, *words)
    ended, _ = run(folder, *words, operation=rng.randrange(1, done["operations"]))
    assert ended == -signal.SIGKILL
    if command == "repair":
        run(folder, *words)
    assert check(folder).is_intact
    collect(folder)
    assert contents(folder) == needed
    ledger = Ledger.open(folder, chain.genesis)
    assert (ledger.height, ledger.chain.state_root) == (13, chain.state.state_root)
    ledger.close()
