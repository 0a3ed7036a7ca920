"""The manual's rehearsal and its repair, with real processes, a pruned world and the default times."""

import asyncio
import re
import shlex
import shutil
import subprocess
import sysconfig
from pathlib import Path

import pyrage
import pytest
import yaml

from agentworld_client.bucket.layout import PAGE_ROWS
from agentworld_node.backup.ownership import POLL_SECONDS, TAKEOVER_SECONDS
from agentworld_supervisor.ports import free_port
from tests.integration.buckets import KEY, KEY_ID, SECRET, object_store, serving
from tests.integration.test_pruning import SNAPSHOT_INTERVAL, wait_until_pruned
from tests.integration.worlds import LocalWorld, agents, moves, registrations, run_json, verify, world

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

MANUAL = Path(__file__).parents[2] / "docs/operations/backup-and-restore.md"


async def register(local: LocalWorld, name: str) -> int:
    async with local.client() as client:
        (receipt,) = await client.submit(registrations(agents(1, prefix=name)), wait=True)
    return receipt["height"]


async def wait_until_backed_up(local: LocalWorld, height: int) -> None:
    await local.when(lambda state: state.storage.bucket_complete and state.storage.bucket_height >= height, "backup")


def copy_own_objects(port: int, problem: str) -> None:
    """Run the manual's command with the time that the status names."""
    (command,), (time,) = re.findall(r"rclone (copy .*)", MANUAL.read_text()), re.findall(r"before (\S+Z)", problem)
    words = shlex.split(command.replace("TIME", time).replace("worlds/aurora", "worlds/games/aurora"))
    remote = {"TYPE": "s3", "ENDPOINT": f"http://127.0.0.1:{port}", "ACCESS_KEY_ID": KEY_ID, "SECRET_ACCESS_KEY": KEY}
    environment = {f"RCLONE_CONFIG_S3_{name}": value for name, value in remote.items()} | {"RCLONE_CONFIG": ""}
    subprocess.run([Path(sysconfig.get_path("scripts")) / "rclone", *words], env=environment, check=True, timeout=300)


async def test_original_refuses_a_drill_and_is_repaired_after_one_that_it_missed(tmp_path):
    port, identity, actors = free_port(), pyrage.x25519.Identity.generate(), agents(1)
    (tmp_path / "key.txt").write_text(f"{identity}\n")
    (tmp_path / "s3.yaml").write_text(yaml.safe_dump(SECRET))
    (tmp_path / "drill").mkdir()
    keys = ["-f", str(tmp_path / "s3.yaml"), "--identity", str(tmp_path / "key.txt")]

    def manifest(prefix: str) -> dict:
        storage = {"snapshotInterval": SNAPSHOT_INTERVAL, "retainSnapshots": 1, "pruneToBucket": True}
        return world(
            1,
            consensus={"blockInterval": "10ms"},
            gateway={"replicas": 0},
            storage={**storage, "objectStore": {**object_store(port), "prefix": prefix}},
            backup={"recipients": [str(identity.to_public())]},
        )

    async def restore(prefix: str) -> dict:
        shutil.rmtree(copy.data, ignore_errors=True)
        url = f"http://127.0.0.1:{port}/worlds/{prefix}/aurora"
        return await run_json("restore", url, *keys, "--data", str(copy.data))

    with serving(tmp_path, port):
        async with (
            LocalWorld(tmp_path, manifest("games"), SECRET) as original,
            LocalWorld(tmp_path / "drill", manifest("games"), SECRET) as copy,
        ):
            await original.up()
            async with original.client() as client:
                (receipt,) = await client.submit(registrations(actors), wait=True)
                while receipt["height"] <= PAGE_ROWS + SNAPSHOT_INTERVAL:
                    (receipt,) = await client.submit(moves(actors, 1), wait=True)
            await wait_until_pruned(original, "aurora-0")

            await restore("games")
            await copy.up()
            await register(copy, "drill")
            await asyncio.sleep(POLL_SECONDS)
            await copy.when(lambda state: "original world is alive" in state.storage.bucket_problem, "the objection")
            await copy.down()
            await wait_until_backed_up(original, await register(original, "real"))

            await original.down()
            await restore("games")
            await copy.up()
            await copy.kill()
            await copy.up()
            height = await register(copy, "drill")
            await asyncio.sleep(TAKEOVER_SECONDS)
            await wait_until_backed_up(copy, height)
            await copy.down()

            await original.up()
            state = await original.when(lambda state: "taken over" in state.storage.bucket_problem, "the takeover")
            assert await register(original, "later") == height
            await asyncio.to_thread(copy_own_objects, port, state.storage.bucket_problem)
            await original.apply(manifest("second"), SECRET)
            await wait_until_backed_up(original, height)
            async with original.client() as client:
                assert (await restore("second"))["block_hash"] == (await verify(client.url))["block_hash"]
