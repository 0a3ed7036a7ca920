"""The time that a new node needs to catch up with a world of 100,000 blocks.

Building that world takes minutes, so it is cached in build/. ``python -m tests.bench.joining`` only fills the cache.
"""

from __future__ import annotations

import asyncio
import dataclasses
import shutil
import statistics
import time
from functools import partial
from pathlib import Path

from agentworld_core.codec import decode
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.messages import Genesis
from agentworld_core.planning.topology import NEW_WORLD
from agentworld_node.observer import Origin, observe
from tests.bench.histories import build_history
from tests.bench.report import ROOT, Result
from tests.bench.validators import Validators
from tests.bench.workloads import plain_actions
from tests.unit.node.material import WORLD, make_genesis
from tests.waiting import eventually

HEIGHT = 100_000
PARAMETERS = dataclasses.replace(NEW_WORLD, leaseless=True)


def measure_join(work_dir: Path, quick: bool) -> list[Result]:
    """Time a node with an empty data directory that fetches the newest snapshot and executes the blocks after it.

    The node runs inside this process, so starting Python is not included. The median of seven joins counts. The world
    has one validator, 2,048 agents and one action in each block.
    """
    # In a world with a single snapshot, a new node would start from the genesis instead.
    height, joins = (600, 1) if quick else (HEIGHT, 7)
    history_dir = prepare_history(work_dir if quick else ROOT / "build", height)
    world = Validators(work_dir / "world", count=1, parameters=PARAMETERS)
    shutil.copytree(history_dir / "data", world.data_dir)
    shutil.copy(history_dir / "genesis.cbor", world.material.genesis_file)
    origin = Origin(
        world_id=WORLD,
        genesis_hash=genesis_hash(decode(Genesis, world.material.genesis_file.read_bytes())),
        peers=[f"127.0.0.1:{port}" for port in world.p2p_ports.values()],
    )
    with world:
        # The first join warms up the validator and this process, and does not count.
        _, *seconds = [asyncio.run(join(origin, work_dir / f"node-{n}", height)) for n in range(1 + joins)]
    case = f"World of {height:,} blocks: time until a new node is ready"
    return [Result(id="join", case=case, ours=statistics.median(seconds), unit="s")]


async def join(origin: Origin, data_dir: Path, height: int) -> float:
    """Return the seconds until a node with an empty data directory has the last block and is ready."""
    started = time.perf_counter()
    async with observe(origin, folder=data_dir) as observer:
        node = observer.node
        await eventually(
            lambda: node.ledger.height == height and node.not_ready() is None, seconds=120, what="the new node is ready"
        )
        seconds = time.perf_counter() - started
        begun_at = node.ledger.start_height
    assert height - begun_at < PARAMETERS.snapshot_interval, f"the node began at {begun_at}, not at the last snapshot"
    return seconds


def prepare_history(cache_dir: Path, height: int) -> Path:
    """Return a directory with the genesis and the data of a world of this height. Build any blocks that are missing."""
    history_dir = cache_dir / f"bench-history-v{PARAMETERS.rules}-{height}"
    create_genesis = partial(make_genesis, ["v0"], PARAMETERS)
    build_history(history_dir, height, create_genesis=create_genesis, actions=plain_actions(), block_ms=1)
    return history_dir


if __name__ == "__main__":
    print(prepare_history(ROOT / "build", HEIGHT))
