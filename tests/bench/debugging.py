"""The time of ``agentworld debug`` in a town of 100,000 blocks, relative to a young town."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import closing
from functools import partial
from pathlib import Path

from agentworld_core.planning.topology import NEW_WORLD
from agentworld_node.ledger.offline import DataDirSource
from tests.bench.old_worlds import OldWorld, compare_ages, prepare_towns
from tests.bench.report import Result

GOAL = 1 / 1.25
INTERVAL = NEW_WORLD.snapshot_interval
ARCHIVE = "world.tar"


def measure_debug(work_dir: Path, quick: bool) -> list[Result]:
    """Time the whole command, with the start of Python, for an action in the middle of the history.

    The action is 160 blocks after a snapshot. Each source has five pairs of runs.
    """
    cached = prepare_towns(work_dir, quick)
    for town in cached:
        if not (town.folder / ARCHIVE).exists():
            town.run("export", ARCHIVE, "--source", str(town.data_dir))

    def time_middle(town: OldWorld, *, source: str) -> float:
        place = {"gateway": town.gateway_url, "data directory": town.data_dir, "archive": ARCHIVE}[source]
        return time_debug(town, town.height - town.height // INTERVAL // 2 * INTERVAL, source=str(place))

    with (
        cached[0].copied_to(work_dir / "old") as old,
        cached[1].copied_to(work_dir / "young") as young,
        old.running(),
        young.running(),
    ):
        return [
            compare_ages(
                partial(time_middle, source=source),
                (old, young) if source == "gateway" else cached,
                pairs=1 if quick else 5,
                id="debug",
                case=f"Town of {old.height:,} blocks, {source}: time to debug an action, "
                f"{old.height % INTERVAL} blocks after a snapshot",
                goal=GOAL,
            )
            for source in ("gateway", "data directory", "archive")
        ]


def time_debug(town: OldWorld, height: int, *, source: str) -> float:
    """Return the seconds to debug the action at a height by its ID. That must reproduce the recorded outcome."""
    with closing(DataDirSource(town.data_dir)) as data:
        (action,) = asyncio.run(data.block(height)).batch.actions
    started = time.perf_counter()
    output = town.run("debug", action.action_id, "town.py", "--source", source, "-o", "json")
    seconds = time.perf_counter() - started
    assert json.loads(output)["same"], output
    return seconds
