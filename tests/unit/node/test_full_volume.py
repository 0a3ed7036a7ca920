"""A world stops before its volumes are full, and resumes after pruning or an expansion. Each volume is a real tmpfs."""

import contextlib
import dataclasses
import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from obstore.store import MemoryStore

from agentworld_client.nodes.status import NodeStatus
from agentworld_node import disk_monitor
from agentworld_node.ledger import persistence
from agentworld_node.node import Node
from agentworld_node.storage.space import SPARE_FILE
from tests.unit.node.backup.test_pruning import PruningWorld, store  # noqa: F401 - a fixture
from tests.unit.node.backup.test_uploader import write_key
from tests.unit.node.conftest import ALONE
from tests.unit.node.material import Material, agent
from tests.unit.node.running import memory_world
from tests.waiting import eventually

pytestmark = pytest.mark.real_time

VOLUME_BYTES = 8 * 1024 * 1024


class FillingWorld(PruningWorld):
    @property
    def nodes(self) -> list[Node]:
        return [running.node for running in self.world.nodes.values()]

    @property
    def volumes(self) -> list[Path]:
        return [Path(self.world.material.config(name).data_folder) for name in self.world.material.names]

    async def restart(self) -> None:
        await self.world.stop()
        await self.world.start(retain_snapshots=1)

    async def add_blocks(self, until_bytes: int = VOLUME_BYTES) -> None:
        """Grow the history but not the state, with actions that are refused, until the world stops."""
        while self.nodes[0].ledger.persistence.used_bytes < until_bytes and not await self.stays_halted():
            running = min(self.world.nodes.values(), key=lambda item: item.node.ledger.full)
            payloads = [{"object_id": "same", "data": os.urandom(7000).hex()} for _ in range(8)]
            async with running.client(patience=0) as client:
                await client.submit([self.agent.act("object.create", payload) for payload in payloads])
            await eventually(lambda node=running.node: not len(node.mempool) or node.ledger.full or self.is_halted())

    async def stays_halted(self) -> bool:
        """Return whether the world is still halted after its nodes have deleted their old snapshots."""
        for node in self.nodes:
            await node.ledger.wait_until_idle()
        has_room = [await node.ledger.persistence.check_space() for node in self.nodes]
        return 3 * has_room.count(False) >= len(has_room)

    async def enable_pruning(self) -> None:
        height = self.validator.height // 2
        self.configure()
        await eventually(lambda: all(node.ledger.first_height > height for node in self.nodes), seconds=180)

    def is_halted(self) -> bool:
        return 3 * sum(node.ledger.full for node in self.nodes) >= len(self.nodes)

    async def assert_resumes(self) -> None:
        await eventually(lambda: not any(node.health.not_ready() for node in self.nodes), what="all nodes are ready")
        await self.world.commit("v0", [agent("late").act("agent.register", {"position": [0, 0]})])


@pytest.fixture(params=[1, pytest.param(4, marks=pytest.mark.long)])
async def filling(
    request: pytest.FixtureRequest,
    tmp_path: Path,
    store: MemoryStore,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[FillingWorld]:
    """Yield a running world without a backup."""
    monkeypatch.setattr(persistence, "WRITE_RETRY_SECONDS", 0.05)
    monkeypatch.setattr(disk_monitor, "CHECK_SECONDS", 0.05)
    monkeypatch.setattr(disk_monitor, "SAMPLE_SECONDS", 0.05)
    names = tuple(f"v{number}" for number in range(request.param))
    material = Material(tmp_path, validators=names, others=(), parameters=dataclasses.replace(ALONE, rules=6))
    write_key(tmp_path)
    with contextlib.ExitStack() as mounts:
        async with memory_world(material, start=False) as world:
            filling = FillingWorld(world, store)
            for volume in filling.volumes:
                volume.mkdir(parents=True, exist_ok=True)
                if not mount(volume, f"size={VOLUME_BYTES}"):
                    pytest.skip("cannot mount a tmpfs; run this test as root on Linux")
                mounts.callback(subprocess.run, ["umount", "--lazy", volume], check=True)
            filling.configure(None)
            await filling.restart()
            await world.commit("v0", [filling.registration])
            yield filling


def mount(volume: Path, options: str) -> bool:
    command = ["mount", "-t", "tmpfs", "-o", options, "none", str(volume)]
    return bool(shutil.which("mount")) and subprocess.run(command, capture_output=True, check=False).returncode == 0


async def test_enabling_backup_and_pruning_revives_a_world_that_was_restarted_while_full(filling):
    await filling.add_blocks()
    await filling.restart()
    await filling.add_blocks()
    async with next(item for item in filling.world.nodes.values() if item.node.ledger.full).client() as client:
        status = NodeStatus.from_json(await client.status())
    assert (status.storage_state, status.storage_seconds_left) == ("full", 0)
    assert "expand the volume" in status.sync_reason
    assert "pruneToBucket" in status.sync_reason
    await filling.enable_pruning()
    await filling.assert_resumes()


async def test_expanding_the_volumes_revives_a_full_world(filling):
    await filling.add_blocks()
    assert all(mount(volume, f"remount,size={2 * VOLUME_BYTES}") for volume in filling.volumes)
    await filling.assert_resumes()


@pytest.mark.long
@pytest.mark.parametrize("filling", [1], indirect=True)
@pytest.mark.parametrize("is_stopped", [False, True])
async def test_pruning_works_after_another_program_has_taken_the_last_byte(filling, is_stopped):
    await filling.add_blocks(until_bytes=VOLUME_BYTES * 5 // 8)
    await eventually(lambda: all((volume / SPARE_FILE).exists() for volume in filling.volumes))
    if is_stopped:
        await filling.world.stop()
    for volume in filling.volumes:
        with pytest.raises(OSError, match="No space"):
            (volume / "other").write_bytes(bytes(VOLUME_BYTES))
    if is_stopped:
        await filling.restart()
    await filling.enable_pruning()
    await filling.assert_resumes()


@pytest.mark.parametrize("filling", [1], indirect=True)
async def test_pruning_returns_its_space_to_other_nodes_on_a_nearly_full_volume(filling):
    (volume,), ledger = filling.volumes, filling.nodes[0].ledger
    database, reserve = ledger.retention._world, VOLUME_BYTES // 8
    stored = database.put(os.urandom(reserve // 2) for _ in range(5))
    database.delete(stored[:1])  # too small a part for the routine shrinking
    assert database.truncate_wal()
    ledger.persistence.space.create_spare_file()
    # This stops a gateway, but not the validator, which counts its spare file as free.
    (volume / "other").write_bytes(bytes(shutil.disk_usage(volume).free - reserve * 15 // 16))
    assert await ledger.persistence.check_space()
    await ledger.retention.delete_archived()
    assert shutil.disk_usage(volume).free > reserve * 5 // 4
