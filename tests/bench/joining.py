"""The time that a new node needs to catch up with a world of 100,000 blocks."""

from __future__ import annotations

import asyncio
import statistics
import time
from pathlib import Path

from agentworld_client import keys
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.planning.topology import NEW_WORLD
from agentworld_node.observer import Origin, observe
from tests.bench.old_worlds import OBSERVER, prepare_towns
from tests.bench.report import Result
from tests.waiting import eventually

IDENTITY_FILE = "observer.pem"


def measure_join(work_dir: Path, quick: bool) -> list[Result]:
    """Time a node with an empty data directory that fetches the newest snapshot and executes the blocks after it.

    The node runs inside this process, so starting Python is not included. The median of seven joins counts.
    """
    old, _ = prepare_towns(work_dir, quick)
    joins = 1 if quick else 7
    with old.copied_to(work_dir / "town") as town, town.running():
        address = f"127.0.0.1:{town.validator_config['p2p_port']}"
        origin = Origin(world_id=town.genesis.world_id, genesis_hash=genesis_hash(town.genesis), peers=[address])
        keys.save(OBSERVER, work_dir / IDENTITY_FILE)
        # The first join warms up the validator and this process, and does not count.
        _, *seconds = [asyncio.run(join(origin, work_dir / f"node-{n}", town.height)) for n in range(1 + joins)]
    case = f"Town of {town.height:,} blocks: time until a new node is ready"
    return [Result(id="join", case=case, ours=statistics.median(seconds), unit="s")]


async def join(origin: Origin, data_dir: Path, height: int) -> float:
    """Return the seconds until a node with an empty data directory has the last block and is ready."""
    started = time.perf_counter()
    async with observe(origin, folder=data_dir, identity_file=data_dir.with_name(IDENTITY_FILE)) as observer:
        node = observer.node
        await eventually(
            lambda: node.ledger.height >= height and node.health.not_ready() is None,
            seconds=120,
            what="the new node is ready",
        )
        seconds = time.perf_counter() - started
        begun_at = node.ledger.start_height
    assert height - begun_at < NEW_WORLD.snapshot_interval, f"the node began at {begun_at}, not at the last snapshot"
    return seconds
