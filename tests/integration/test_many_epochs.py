"""A local world with 5,000 rotations and revocations runs, is backed up, and is restored."""

import asyncio
import shutil

import pytest

from agentworld_client.nodes.status import NodeStatus
from agentworld_control.backend import SignedDocuments
from agentworld_control.restore.key_backup import BackedUpKey, KeyBackup
from agentworld_core.membership.rotation import KEPT_GENERATIONS, KeyRing
from agentworld_supervisor.world_dir import WorldDir
from tests.bench.histories import open_without_sync
from tests.bench.old_worlds import VALIDATOR, OldWorld, create
from tests.rotations import commit_rotations, key_of
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

COUNT = 5000


def add_history(world: OldWorld) -> None:
    """Commit the rotations, and store more public keys and revocations than the supervisor keeps."""
    folder, newest = WorldDir(world.world_dir), key_of(COUNT + 1)
    key, governor = folder.signers(VALIDATOR)[1], folder.signers("aurora-governance")[1]
    with open_without_sync(world.data_dir, world.genesis) as ledger:
        asyncio.run(commit_rotations(ledger, key, governor=governor, count=COUNT))
        folder.save_signed(
            SignedDocuments(revocations={item.key_id: item for item in ledger.revocations.in_order[-320:]})
        )
        entries = tuple(item.directory.members[0].keys[0] for item in ledger.chain.directories[-40:])
    ring = KeyRing(generations=entries, asked={item.generation: 1 for item in entries}, active_key_id=newest.key_id)
    keys = {VALIDATOR: BackedUpKey(ring, {COUNT + 1: newest})}
    folder.import_key_backup(KeyBackup(manifests=(), keys=keys, identities={}))


def read_status(world: OldWorld) -> NodeStatus:
    async def read() -> NodeStatus:
        async with world.connect_to_validator() as client:
            return NodeStatus.from_json(await client.status())

    return asyncio.run(read())


def check_backup(world: OldWorld) -> None:
    def is_backed_up() -> bool:
        status = read_status(world)
        return status.bucket_complete and status.bucket_keys and status.bucket_height >= height

    height = asyncio.run(world.commit_action())
    wait_until(is_backed_up, "the backup is complete", seconds=900, pause=2)
    assert len(read_status(world).revoked) < 300


def check_restored(world: OldWorld) -> None:
    assert asyncio.run(world.commit_action()) > COUNT
    wait_until(lambda: read_status(world).revoked_count == COUNT, "the node has all revocations", seconds=900, pause=2)
    folder = WorldDir(world.world_dir)
    assert len(folder.ring(VALIDATOR).generations) == KEPT_GENERATIONS + 1
    assert len(folder.signed().revocations) < 300


def test_a_world_with_thousands_of_rotations_and_revocations_runs_and_restores(tmp_path):
    world = OldWorld(tmp_path / "old", COUNT)
    create(world, is_town=False)
    add_history(world)
    with world.serving_bucket():
        with world.running():
            check_backup(world)
        shutil.rmtree(world.world_dir)
        world.run("restore", "--from-snapshot", "-f", "world.yaml", "--identity", "identity.txt")
        with world.running():
            check_restored(world)
