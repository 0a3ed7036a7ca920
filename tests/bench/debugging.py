"""The time of ``agentworld debug`` in a town of 100,000 blocks, relative to a young town.

Building the towns takes minutes, so they are cached in build/, each with a copy of its rules.
``python -m tests.bench.debugging`` only fills the cache.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from unittest import mock

from agentworld.modules import engine
from agentworld_client.audit.export import export
from agentworld_core.messages import Genesis
from agentworld_node.ledger.offline import DataDirSource
from tests.bench.histories import build_history
from tests.bench.joining import HEIGHT, PARAMETERS
from tests.bench.processes import build_environment
from tests.bench.report import LATENCY, ROOT, Result
from tests.bench.town import build_module
from tests.bench.validators import Validators
from tests.bench.workloads import town_actions
from tests.unit.node import material

POPULATION = 100
GOAL = 1 / 1.25
YOUNG_HEIGHT = 4 * PARAMETERS.snapshot_interval + HEIGHT % PARAMETERS.snapshot_interval


def measure_debug(work_dir: Path, quick: bool) -> list[Result]:
    """Time the whole command, with the start of Python, for an action that is 160 blocks after a snapshot.

    The towns have 100 residents, one validator, one action in each block, and a beat in every tenth. Every block was
    executed, signed and stored by a node's ledger, without consensus or a network. The action is the last one for a
    gateway and a data directory, because a node deletes old snapshots. In an archive, it is in the middle of the
    history. Each source has five pairs of runs. A quick run has only one town.
    """
    heights, pairs = ((POPULATION + 4,), 1) if quick else ((YOUNG_HEIGHT, HEIGHT), 5)
    towns = {height: prepare_town(work_dir if quick else ROOT / "build", height) for height in heights}
    interval = PARAMETERS.snapshot_interval
    commands: dict[str, dict[int, list[str]]] = {"gateway": {}, "data directory": {}, "archive": {}}
    with ExitStack() as stack:
        for height, town_dir in towns.items():
            world = Validators(work_dir / f"world-{height}", count=1, parameters=PARAMETERS)
            shutil.copytree(town_dir / "data", world.data_dir)
            shutil.copy(town_dir / "genesis.cbor", world.material.genesis_file)
            stack.enter_context(world)
            middle = height - height // interval // 2 * interval
            commands["gateway"][height] = build_command(town_dir, height, source=world.urls[0])
            commands["data directory"][height] = build_command(town_dir, height, source=town_dir / "data")
            commands["archive"][height] = build_command(town_dir, middle, source=town_dir / "world.tar")
        if not quick:
            time_command(commands["archive"][HEIGHT])  # fills the cache of compiled modules
        return [compare(source, by_height, pairs=pairs) for source, by_height in commands.items()]


def build_command(town_dir: Path, height: int, *, source: Path | str) -> list[str]:
    """Return the command that debugs the action at a height by its ID."""
    with closing(DataDirSource(town_dir)) as data:
        (action,) = asyncio.run(data.block(height)).batch.actions
    arguments = [action.action_id, str(town_dir / "town.py"), "--source", str(source), "-o", "json"]
    return [sys.executable, "-m", "agentworld_node", "debug", *arguments]


def time_command(command: list[str]) -> float:
    """Return the seconds that a command takes. It must reproduce the recorded outcome."""
    started = time.perf_counter()
    output = subprocess.check_output(command, env=build_environment(()), timeout=300)
    seconds = time.perf_counter() - started
    assert json.loads(output)["same"], output
    return seconds


def compare(source: str, commands: Mapping[int, list[str]], *, pairs: int) -> Result:
    """Run the commands for the two towns, which are keyed by their heights, in alternating order."""
    young, old = min(commands), max(commands)
    runs = [
        {height: time_command(commands[height]) for height in sorted(commands, reverse=pair % 2 == 1)}
        for pair in range(pairs)
    ]
    return Result(
        id="debug",
        case=f"Town of {old:,} blocks, {source}: time to debug an action, "
        f"{old % PARAMETERS.snapshot_interval} blocks after a snapshot",
        ours=median(run[old] for run in runs),
        unit="s",
        peer=f"a town of {young:,} blocks",
        theirs=median(run[young] for run in runs),
        ratios=[run[young] / run[old] for run in runs],
        quantity=LATENCY,
        goal=GOAL,
    )


def prepare_town(cache_dir: Path, height: int) -> Path:
    """Return a directory with the rules, genesis, data directory and archive of a town. Build it if it is missing."""
    town_dir = cache_dir / f"bench-town-history-v{PARAMETERS.rules}-{height}"
    archive, block_ms = town_dir / "world.tar", PARAMETERS.block_interval_ms
    if archive.exists():
        return town_dir

    def create_genesis() -> Genesis:
        module = build_module(Path(shutil.copy(ROOT / "examples/town/town.py", town_dir)))
        # The history must end in the past, so that a node can continue it.
        with mock.patch.object(material, "now_ms", return_value=material.now_ms() - height * block_ms):
            return material.make_genesis(["v0"], PARAMETERS, modules=[module])

    build_history(town_dir, height, create_genesis=create_genesis, actions=town_actions(POPULATION), block_ms=block_ms)
    with closing(DataDirSource(town_dir)) as source:
        asyncio.run(export(source, archive, sandbox=engine()))
    return town_dir


if __name__ == "__main__":
    print(*(prepare_town(ROOT / "build", height) for height in (YOUNG_HEIGHT, HEIGHT)), sep="\n")
