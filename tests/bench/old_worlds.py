"""Local worlds with a long history and its backup, which the subjects ``age``, ``debug`` and ``join`` share.

Each is an ordinary world with one validator. While it is stopped, its ledger appends the blocks, without consensus or a
network. That takes minutes, so the worlds are cached in build/, and the subjects run copies of them.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pyrage
import yaml

from agentworld_client import keys
from agentworld_client.access.own_worlds import DEFAULT_TOKEN_FILE
from agentworld_client.gateway import GatewayClient
from agentworld_core.codec import decode
from agentworld_core.ids import peer_id_of
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.messages import ActionEnvelope, Genesis
from agentworld_core.planning.topology import NEW_WORLD
from agentworld_supervisor.endpoints import find_endpoint
from tests.bench.histories import commit_blocks, open_without_sync
from tests.bench.processes import free_ports
from tests.bench.report import ROOT, Result
from tests.bench.rounds import compare_costs, measure_pairs
from tests.bench.workloads import crowd_actions, town_actions
from tests.integration.buckets import SECRET, object_store, serving, skip_takeover_wait
from tests.integration.worlds import CLI, agents, registrations, resource
from tests.waiting import wait_until

OLD_HEIGHT, YOUNG_HEIGHT = 100_000, 10_144
"""Both are 160 blocks after a snapshot, so a start replays the same number of blocks."""
QUICK_HEIGHT = 600
"""In a world with a single snapshot, a new node would start from the genesis."""
CACHE_DIR = ROOT / "build"
POPULATION = 100
VALIDATOR = "aurora-0"
OBSERVER = keys.generate()
"""The identity of the node that ``join`` starts."""


class OldWorld:
    """A folder with a world directory, its manifests, and the directory of an S3 server."""

    def __init__(self, folder: Path, height: int):
        self.folder = folder
        self.height = height
        self.world_dir = folder / "world"
        self.data_dir = self.world_dir / "nodes" / VALIDATOR / "data"
        self.bucket_port, self.gateway_port = free_ports(2)
        self.gateway_url = f"http://127.0.0.1:{self.gateway_port}"

    @property
    def genesis(self) -> Genesis:
        return decode(Genesis, (self.world_dir / "genesis.cbor").read_bytes())

    @property
    def validator_config(self) -> dict[str, Any]:
        return json.loads((self.data_dir.parent / "config.json").read_text())

    @property
    def validator_pid(self) -> int:
        return json.loads((self.data_dir.parent / "pid").read_text())["pid"]

    def connect_to_gateway(self) -> GatewayClient:
        return GatewayClient(self.gateway_url, token_file=self.world_dir / DEFAULT_TOKEN_FILE)

    def connect_to_validator(self) -> GatewayClient:
        endpoint = find_endpoint(self.world_dir, VALIDATOR, client_port=self.validator_config["http_port"])
        return GatewayClient(endpoint.url, credentials=endpoint.credentials)

    async def read_storage_status(self) -> dict[str, Any]:
        async with self.connect_to_validator() as client:
            return (await client.status())["storage"] or {}

    async def commit_action(self) -> int:
        """Register a new agent, and return the height of that action."""
        async with self.connect_to_gateway() as client:
            (answer,) = await client.submit(registrations(agents(1, prefix=f"a{time.time_ns()}")), wait=True)
        assert answer["status"] == "committed", answer
        return answer["height"]

    def run(self, *words: str) -> str:
        """Run an ``agentworld`` command in the folder, and return its output."""
        environment = os.environ | {
            "AGENTWORLD_DATA": str(self.world_dir),
            "AGENTWORLD_GATEWAY": self.gateway_url,
            "XDG_DATA_HOME": str(self.folder / "share"),
            "XDG_CACHE_HOME": str(self.folder / "cache"),
        }
        done = subprocess.run(
            [*CLI, *words], check=False, cwd=self.folder, env=environment, capture_output=True, text=True, timeout=3600
        )
        assert done.returncode == 0, f"{words}: {done.stdout} {done.stderr}"
        return done.stdout

    @contextmanager
    def running(self, *down_options: str) -> Iterator[None]:
        try:
            self.run("up", "-f", "world.yaml", "--port", str(self.gateway_port), "--detach")
            yield
        finally:
            self.run("down", *down_options)

    @contextmanager
    def serving_bucket(self) -> Iterator[None]:
        """Start the S3 server, and write the manifests with its address."""
        identity = pyrage.x25519.Identity.from_str((self.folder / "identity.txt").read_text())
        storage, backup = {"objectStore": object_store(self.bucket_port)}, {"recipients": [str(identity.to_public())]}
        spec = {"validators": {"replicas": 1}, "network": {"allowedPeers": [peer_id_of(OBSERVER.public_key)]}}
        documents = [resource("World", "aurora", **spec, storage=storage, backup=backup), SECRET]
        if (rules := self.folder / "town.py").exists():
            code, source = {rules.name: rules.read_text()}, {"configMapRef": {"name": "town"}, "entry": rules.name}
            documents.append({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "town"}, "data": code})
            documents.append(resource("WorldModule", "town", world="aurora", source=source))
        (self.folder / "world.yaml").write_text(yaml.safe_dump_all(documents))
        with serving(self.folder, self.bucket_port):
            yield

    @contextmanager
    def copied_to(self, folder: Path) -> Iterator[OldWorld]:
        """Yield a stopped copy whose S3 server is running, and which owns the backup there."""
        shutil.copytree(self.folder, folder, symlinks=True, ignore=shutil.ignore_patterns("*.tar*"))
        copy = OldWorld(folder, self.height)
        with copy.serving_bucket():
            asyncio.run(skip_takeover_wait(copy.world_dir, genesis_hash(copy.genesis), port=copy.bucket_port))
            yield copy


def prepare_town(cache_dir: Path, height: int) -> OldWorld:
    """Return a town of 100 residents with one action in each block. Build it if it is missing."""
    folder = cache_dir / f"bench-old-town-v{NEW_WORLD.rules}-{height}"
    return prepare_world(OldWorld(folder, height), town_actions(POPULATION), per_block=1, is_town=True)


def prepare_towns(work_dir: Path, quick: bool) -> tuple[OldWorld, OldWorld]:
    """Return the old and the young town. In a quick run, they are the same."""
    if quick:
        return (town := prepare_town(work_dir, QUICK_HEIGHT)), town
    return prepare_town(CACHE_DIR, OLD_HEIGHT), prepare_town(CACHE_DIR, YOUNG_HEIGHT)


def prepare_crowd(cache_dir: Path, height: int, *, agent_count: int) -> OldWorld:
    """Return a world without rules that has four actions in each block. Build it if it is missing."""
    folder = cache_dir / f"bench-old-crowd-v{NEW_WORLD.rules}-{height}"
    return prepare_world(OldWorld(folder, height), crowd_actions(agent_count), per_block=4, is_town=False)


def compare_ages(
    measure: Callable[[OldWorld], float], towns: Sequence[OldWorld], *, pairs: int, **fields: Any
) -> Result:
    """Time something in the old and the young town, in alternating order."""
    old, young = towns
    seconds = measure_pairs(partial(measure, old), partial(measure, young), pairs=pairs)
    return compare_costs(seconds, unit="s", quantity="time", peer=f"a town of {young.height:,} blocks", **fields)


def prepare_world(world: OldWorld, actions: Iterator[ActionEnvelope], *, per_block: int, is_town: bool) -> OldWorld:
    marker = world.folder / "complete"
    if not marker.exists():
        print(f"building {world.folder}", flush=True)
        create(world, is_town=is_town)
        append_blocks(world, actions, per_block=per_block)
        back_up(world)
        marker.touch()
    return world


def create(world: OldWorld, *, is_town: bool) -> None:
    if world.folder.exists():  # from an interrupted build
        shutil.rmtree(world.folder)
    world.folder.mkdir(parents=True)
    (world.folder / "identity.txt").write_text(str(pyrage.x25519.Identity.generate()))
    if is_town:
        shutil.copy(ROOT / "examples/town/town.py", world.folder)
    with world.serving_bucket(), world.running():
        world.run("apply", "-f", "world.yaml", "--wait")
        asyncio.run(world.commit_action())  # the appended blocks take their term of the lease from this one


def append_blocks(world: OldWorld, actions: Iterator[ActionEnvelope], *, per_block: int) -> None:
    key = keys.load(world.world_dir / "keys" / VALIDATOR / "g1.pem")
    with open_without_sync(world.data_dir, world.genesis) as ledger:
        batches = (list(itertools.islice(actions, per_block)) for _ in range(ledger.height, world.height))
        # The history must end in the past, so that the validator can continue it.
        refused = asyncio.run(commit_blocks(ledger, batches, key=key, block_ms=1))
    assert refused < world.height * per_block / 2, f"{refused} actions were refused"
    # Only an empty gateway starts from a snapshot. This one would execute all the new blocks.
    shutil.rmtree(world.world_dir / "nodes/aurora-gateway-0/data")


def back_up(world: OldWorld) -> None:
    def is_complete() -> bool:
        storage = asyncio.run(world.read_storage_status())
        return bool(storage.get("bucket_complete")) and storage["bucket_height"] >= world.height

    with world.serving_bucket(), world.running():
        wait_until(is_complete, "the backup is complete", seconds=3600, pause=1)
