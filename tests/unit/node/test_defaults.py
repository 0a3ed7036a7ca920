"""Whole nodes run in virtual time with the defaults of a new World, which most other tests shorten."""

import asyncio
import functools
import shutil
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from obstore.store import MemoryStore

from agentworld_core.manifests.fields import as_manifest
from agentworld_core.planning.node_config import LeaseConfig
from agentworld_core.planning.topology import NEW_WORLD
from tests.unit.node.backup.test_uploader import SPEC, store_knows, write_key
from tests.unit.node.material import Material, peer_id, registrations
from tests.unit.node.running import MemoryWorld, RunningNode, get, memory_world
from tests.unit.node.sync.test_state_sync import grow
from tests.waiting import eventually

within = functools.partial(eventually, seconds=60, pause=0.5)


class Bucket:
    """The library's in-memory store without its threads, which the virtual clock would not wait for."""

    def __init__(self) -> None:
        self.objects, self.fault = MemoryStore(), ""

    async def _request(self) -> MemoryStore:
        await asyncio.sleep(0.02)
        if self.fault == "hangs":
            await asyncio.Event().wait()
        if self.fault == "refuses":
            raise OSError("HTTP error")
        return self.objects

    async def head_async(self, name: str) -> Any:
        return (await self._request()).head(name)

    async def get_async(self, name: str) -> SimpleNamespace:
        response = (await self._request()).get(name)

        async def stream(**_options: int) -> AsyncIterator[bytes]:
            yield bytes(response.bytes())

        return SimpleNamespace(meta=response.meta, stream=stream)

    async def put_async(self, name: str, data: bytes, **options: Any) -> None:
        (await self._request()).put(name, data, **options)

    async def list(self, folder: str, **options: Any) -> AsyncIterator[Any]:
        yield (await self._request()).list(folder, **options).collect()

    async def list_with_delimiter_async(self, parent: str | None) -> Any:
        return (await self._request()).list_with_delimiter(parent)

    def has_head_of(self, running: RunningNode) -> bool:
        return store_knows(self.objects, running.node.ledger.block_hash(running.height))


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Bucket:
    bucket = Bucket()
    monkeypatch.setattr("obstore.store.S3Store", lambda *_, **__: bucket)
    return bucket


def new_world(folder: Path, validators: int) -> Material:
    names = [f"v{number}" for number in range(validators)]
    return Material(folder, validators=names, parameters=NEW_WORLD, lease=LeaseConfig())


def with_backup(material: Material, *, prune: bool = False, **settings: Any) -> Material:
    write_key(material.folder)
    storage = {"objectStore": as_manifest(SPEC), "pruneToBucket": prune}
    material.write_settings({"storage": storage, "secretsFolder": str(material.folder), **settings})
    return material


async def commit_block(world: MemoryWorld, name: str = "v0") -> None:
    await world.commit(name, registrations(1, prefix=f"at{world.nodes[name].height}-")[1])


def open_alerts(world: MemoryWorld) -> list[tuple[str, str]]:
    return [subject for running in world.nodes.values() for subject in running.node.alerts.delivery.open]


@pytest.fixture
async def backed_up(tmp_path: Path, bucket: Bucket) -> AsyncIterator[MemoryWorld]:
    async with memory_world(with_backup(new_world(tmp_path, 1))) as world:
        await grow(world, "v0", 2)
        await within(lambda: bucket.has_head_of(world.nodes["v0"]) and world.nodes["v0"].node.bucket.is_complete)
        yield world


@pytest.mark.parametrize("fault", ["refuses", "hangs"])
async def test_backup_meets_its_recovery_point_and_reports_an_outage(backed_up, bucket, fault):
    running = backed_up.nodes["v0"]
    await commit_block(backed_up)
    await asyncio.sleep(15)
    assert (bucket.has_head_of(running), running.node.bucket.is_complete) == (False, True)
    await asyncio.sleep(16)
    assert bucket.has_head_of(running)

    bucket.fault = fault
    await commit_block(backed_up)
    await asyncio.sleep(61)
    for _ in range(120):
        assert running.node.bucket.lag_reason
        assert not running.node.bucket.is_complete
        await asyncio.sleep(1)
    assert running.node.bucket.problem
    bucket.fault = ""
    await within(lambda: bucket.has_head_of(running) and running.node.bucket.is_complete, seconds=90)

    bucket.fault = fault
    await commit_block(backed_up)
    await asyncio.wait_for(running.stop(), 15)


@pytest.mark.long
async def test_idle_world_repairs_its_backup_after_an_hour(backed_up, bucket):
    genesis_hash = backed_up.nodes["v0"].node.ledger.genesis_hash
    (name,) = [item["path"] for item in bucket.objects.list().collect() if genesis_hash in Path(item["path"]).name]
    genesis = bytes(bucket.objects.get(name).bytes())
    bucket.objects.put(name, b"damaged")
    for seconds, content in ((3500, b"damaged"), (200, genesis)):
        await asyncio.sleep(seconds)
        assert bytes(bucket.objects.get(name).bytes()) == content
    assert not open_alerts(backed_up)


async def test_a_node_without_blocks_waits_ten_seconds_for_peers_before_it_reads_the_bucket(backed_up):
    await backed_up.stop()
    shutil.rmtree(backed_up.material.node_folder("v0") / "data")
    with_backup(backed_up.material, reached=2)
    began = time.monotonic()
    (restored,) = await backed_up.start("v0")
    await within(lambda: restored.height == 2)
    assert time.monotonic() - began >= 10
    await commit_block(backed_up)


@pytest.mark.long
async def test_restored_validators_wait_five_minutes_for_an_absent_one(tmp_path, bucket):
    async with memory_world(with_backup(new_world(tmp_path, 4))) as world:
        await grow(world, "v0", 3)
        await world.stop()
        for name in world.nodes:
            shutil.rmtree(world.material.node_folder(name) / "data")
        with_backup(world.material, reached=3)
        first, *_ = await world.start("v0", "v1", "v2")
        await world.height(3, "v0", "v1", "v2")
        await first.node.gateway.submit(registrations(1, prefix="later")[1])
        await asyncio.sleep(260)
        assert first.height == 3
        await within(lambda: first.height == 4, seconds=90)


@pytest.mark.long
@pytest.mark.timeout(1800)
async def test_blocks_before_ten_snapshots_are_pruned_and_read_from_the_bucket(tmp_path, bucket):
    async with memory_world(with_backup(new_world(tmp_path, 1), prune=True)) as world:
        running, began = world.nodes["v0"], time.monotonic()
        ledger = running.node.ledger
        (ada,), actions = registrations(1)
        await world.commit("v0", actions)
        for height in range(2, 11 * 256 + 2):
            await running.node.gateway.submit([ada.act("agent.move", {"to": [height, 0]})])
            assert await ledger.wait_height(height, seconds=30)
        assert time.monotonic() - began > 270, "a block takes 100 ms of virtual time"
        await within(lambda: ledger.first_height > 256, seconds=600)
        assert sorted(block.height for block in ledger.snapshot_blocks()) == [256 * n for n in range(2, 12)]
        bucket.fault = "hangs"
        assert (await asyncio.wait_for(get(running.url, "/v1/blocks/2"), 10))[0] == 503
        await within(lambda: running.node.bucket.pruning_problem, seconds=600)
        bucket.fault = ""
        await within(lambda: running.node.bucket.is_complete, seconds=600)
        assert (await get(running.url, "/v1/blocks/2"))[0] == 200


async def test_loss_of_the_comparing_validator_raises_one_lasting_alert(tmp_path):
    material = new_world(tmp_path, 4)
    material.write_settings({"reconcileLease": str(tmp_path / "reconcile.json")})
    async with memory_world(material) as world:
        (lost,) = await within(
            lambda: [name for name, each in world.nodes.items() if each.node.revocation_comparer.report.compared_ms]
        )
        await asyncio.sleep(35)
        assert not open_alerts(world)
        await world.nodes.pop(lost).kill()
        await commit_block(world, min(world.nodes))
        await within(lambda: open_alerts(world), seconds=200)
        for _ in range(90):
            assert open_alerts(world) == [(lost, "reconcile_silent")]
            await asyncio.sleep(1)
        assert sum(each.node.alerts.delivery.counters.accepted for each in world.nodes.values()) == 2, "one repetition"
        await world.start(lost)
        await within(lambda: not open_alerts(world), seconds=130)


@pytest.mark.long
async def test_validator_whose_checkpoints_are_relayed_counts_as_responding(tmp_path):
    async with memory_world(new_world(tmp_path, 4), start=False) as world:
        peers_of = world.peers_of
        apart = {"v0": peer_id("v3"), "v3": peer_id("v0")}
        world.peers_of = lambda name: [peer for peer in peers_of(name) if peer.peer_id != apart.get(name)]
        first, *_ = await world.start()
        await asyncio.sleep(200)
        assert peer_id("v3") not in first.network.connected()
        assert first.node.revocation_comparer.report.named("in_sync") == ("v1", "v2", "v3")
        assert first.node.alerts.delivery.counters.accepted == 0


@pytest.mark.long
async def test_idle_node_announces_its_blocks_again_after_five_minutes(tmp_path, monkeypatch):
    async with memory_world(new_world(tmp_path, 2)) as world:
        provide = AsyncMock()
        monkeypatch.setattr(world.nodes["v0"].network.discovery, "provide", provide)
        await commit_block(world)
        first = await within(lambda: provide.call_args, seconds=90)
        await asyncio.sleep(200)
        assert provide.call_args_list.count(first) == 1
        await within(lambda: provide.call_args_list.count(first) == 2, seconds=160)
