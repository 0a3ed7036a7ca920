"""The stop of a restored world that does not own its backup yet, with real processes and the default times."""

import asyncio
import json
import os
import signal
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pyrage
import pytest
import yaml

from agentworld_control.conditions import QUORUM_AVAILABLE, READY
from agentworld_node.backup.ownership import TAKEOVER_SECONDS
from agentworld_supervisor.final_backup import find_takeover_note
from agentworld_supervisor.ports import free_port
from tests import processes
from tests.integration.buckets import SECRET, object_store, serving
from tests.integration.test_restore_drill import register
from tests.integration.worlds import CLI, LocalWorld, run_json, world


class Restored:
    """A stopped original with one block, and the world that was restored from its bucket."""

    def __init__(self, folder: Path, port: int):
        identity = pyrage.x25519.Identity.generate()
        (folder / "key.txt").write_text(f"{identity}\n")
        (folder / "s3.yaml").write_text(yaml.safe_dump(SECRET))
        (folder / "copy").mkdir()
        backup = {"recipients": [str(identity.to_public())]}
        manifest = world(1, gateway={"replicas": 0}, storage={"objectStore": object_store(port)}, backup=backup)
        self.with_gateway = {**manifest, "spec": {**manifest["spec"], "gateway": {"replicas": 1}}}
        self.original, self.copy = LocalWorld(folder, manifest, SECRET), LocalWorld(folder / "copy", manifest, SECRET)
        url = f"http://127.0.0.1:{port}/worlds/games/aurora"
        self.bucket = [url, "-f", str(folder / "s3.yaml"), "--identity", str(folder / "key.txt")]

    async def bucket_height(self) -> int:
        return (await run_json("verify", "--bucket", *self.bucket))["height"]


async def down(local: LocalWorld, *words: str, interrupts: bool = False, exit_code: int = 0) -> tuple[str, str]:
    """Run `agentworld down`, and return its first notice and the problem of the bucket."""
    command = [*CLI, "down", "--data", str(local.data), "-o", "json", *words]
    process = await processes.create_subprocess_exec(*command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    notice = await process.stderr.readline()
    if interrupts:
        process.send_signal(signal.SIGINT)
    output, errors = await process.communicate()
    assert process.returncode == exit_code, errors
    await local.ended()
    assert local.exit_code == exit_code
    return notice.decode(), json.loads(output)["bucket_problem"]


@pytest.fixture
async def worlds(tmp_path: Path) -> AsyncIterator[Restored]:
    port = free_port()
    with serving(tmp_path, port):
        worlds = Restored(tmp_path, port)
        async with worlds.original, worlds.copy:
            await worlds.original.up()
            await register(worlds.original, "first")
            assert await down(worlds.original) == ("", "")
            await run_json("restore", *worlds.bucket, "--data", str(worlds.copy.data))
            await worlds.copy.up()
            yield worlds


async def check_waiting_world_shows_no_node_as_healthy(worlds: Restored, height: int) -> None:
    await worlds.copy.apply(worlds.with_gateway)
    await worlds.copy.control().stop()

    state = await worlds.copy.when(lambda state: bool(find_takeover_note(state)), "the world waits for its takeover")
    assert (state.voting, state.writer, state.progress, state.is_up) == (0, "", "", False)
    assert {row["status"] for row in state.conditions if row["type"] in (READY, QUORUM_AVAILABLE)} == {"Unknown"}

    state = await worlds.copy.when(lambda state: state.nodes[-1].pid is None, "the gateway has exited")
    assert [(node.kind, node.phase) for node in state.nodes] == [("validator", "Stopping"), ("gateway", "Stopped")]
    assert (state.height, state.nodes[0].height) == (height, height)

    command = [*CLI, "status", "--gateway", state.gateway]
    environment = {**os.environ, "AGENTWORLD_DATA": str(worlds.copy.data)}
    shown = await asyncio.to_thread(processes.run, command, env=environment)
    assert (shown.returncode, "the world aurora is stopping" in shown.stderr) == (3, True), shown.stderr
    assert ("Stopped" in shown.stdout, "to observe" in shown.stdout) == (True, False)
    await down(worlds.copy, "--skip-takeover")


async def test_each_way_to_skip_the_takeover_names_the_blocks_without_a_backup(worlds):
    saved, height = await worlds.bucket_height(), await register(worlds.copy, "drill")
    lacks = f"the bucket lacks the blocks after {saved}, up to {height}: "

    notice, problem = await down(worlds.copy, interrupts=True)
    assert "about to take over" in notice
    assert problem.startswith(lacks)

    await worlds.copy.up()
    assert await down(worlds.copy, "--skip-takeover") == ("", problem)

    await worlds.copy.up()
    await worlds.copy.down()  # a second signal
    assert lacks in " ".join((await worlds.copy.ended()).split())
    assert worlds.copy.exit_code == 0

    await worlds.copy.up()
    await check_waiting_world_shows_no_node_as_healthy(worlds, height)
    assert await worlds.bucket_height() == saved


async def test_stop_fails_if_the_bucket_lacks_blocks(tmp_path):
    async with Restored(tmp_path, free_port()).original as local:
        await local.up()
        await register(local, "first")
        _, problem = await down(local, exit_code=1)
    assert "is unreachable" in problem


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_stop_takes_the_backup_back_from_an_idle_copy_and_uploads(worlds):
    await asyncio.sleep(TAKEOVER_SECONDS)
    await worlds.copy.when(lambda state: state.storage.bucket_complete, "the takeover")
    assert await down(worlds.copy) == ("", "")

    await worlds.original.up()
    height = await register(worlds.original, "later")
    notice, problem = await down(worlds.original)
    assert ("about to take over" in notice, problem) == (True, "")
    assert await worlds.bucket_height() == height
