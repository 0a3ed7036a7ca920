"""A world on one machine prunes to a bucket of an S3-compatible server, and all commands still read its history."""

import asyncio
import json
import shutil
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import pyrage
import pytest
import yaml

from agentworld.history import read_history
from agentworld_cli.sources import open_source
from agentworld_client.bucket.layout import PAGE_ROWS
from agentworld_supervisor.ports import free_port
from tests.history_questions import ask_random_questions, read_everything
from tests.integration.buckets import SECRET, object_store, serving
from tests.integration.worlds import LocalWorld, agents, moves, registrations, run_cli, run_json, verify, world
from tests.waiting import until

GATEWAY = "aurora-gateway-0"
SNAPSHOT_INTERVAL = 16


async def get(local: LocalWorld, path: str) -> tuple[int, str]:
    async with aiohttp.ClientSession(local.url(GATEWAY), headers=local.headers) as http, http.get(path) as response:
        return response.status, await response.text()


async def wait_until_pruned(local: LocalWorld, *node_ids: str) -> None:
    async def is_pruned() -> bool:
        for node_id in node_ids:
            async with local.client(node_id) as client:
                status = await client.status()
            if status["first_height"] != PAGE_ROWS + 1 or status["storage"]["missing"]:
                return False
        return True

    await until(is_pruned, f"{', '.join(node_ids)} keep the blocks after the first page and no others")


async def test_history_of_a_pruned_world_stays_readable_from_the_bucket(tmp_path, monkeypatch):
    port, identity, actors = free_port(), pyrage.x25519.Identity.generate(), agents(3)
    (tmp_path / "key.txt").write_text(f"{identity}\n")
    (tmp_path / "s3.yaml").write_text(yaml.safe_dump(SECRET))
    storage = {"objectStore": object_store(port), "snapshotInterval": SNAPSHOT_INTERVAL, "retainSnapshots": 1}
    spec = {
        "consensus": {"blockInterval": "10ms"},
        "gateway": {"replicas": 1},
        "storage": {**storage, "pruneToBucket": True},
        "backup": {"recipients": [str(identity.to_public())], "recoveryPoint": "1s"},
    }
    async with LocalWorld(tmp_path, world(1, **spec), SECRET) as local:
        with serving(tmp_path, port):
            await local.up()
            async with local.client() as client, local.client(GATEWAY) as gateway:
                receipt, *_ = await client.submit(registrations(actors), wait=True)
                # A gateway deletes blocks only after a snapshot, so it must have done that before it is killed.
                while (
                    receipt["height"] <= PAGE_ROWS + SNAPSHOT_INTERVAL
                    or (await gateway.status())["first_height"] <= PAGE_ROWS
                ):
                    (receipt,) = await client.submit(moves(actors, 1), wait=True)
            await wait_until_pruned(local, "aurora-0")
            await local.kill()

            await local.up()
            await local.apply(world(2, **spec), SECRET)
            await wait_until_pruned(local, "aurora-0", "aurora-1")
            await check_commands(local, tmp_path, receipt["height"])
            await check_events(local, tmp_path, port, monkeypatch)

        async with local.client(GATEWAY) as client:
            status, text = await get(local, f"/v1/blobs/{'ab' * 32}")  # the blocks may still be cached
            assert (status, json.loads(text)["error"]["code"]) == (503, "bucket_unavailable")
            (receipt,) = await client.submit(moves(actors, 1), wait=True)
        await local.when(lambda state: "unreachable" in state.storage.bucket_problem, "the outage is reported")

        with serving(tmp_path, port):
            await local.down()
            shutil.rmtree(local.data)
            place = f"http://127.0.0.1:{port}/worlds/games/aurora"
            keys = ["-f", str(tmp_path / "s3.yaml"), "--identity", str(tmp_path / "key.txt")]
            assert (await run_json("restore", place, *keys, "--data", str(local.data)))["height"] >= receipt["height"]


async def check_commands(local: LocalWorld, folder: Path, height: int) -> None:
    """Read the whole history through the gateway, which has neither the old blocks nor access to the bucket."""
    async with local.client(GATEWAY) as client:
        assert (await client.status())["first_height"] > PAGE_ROWS
        url, (action,) = client.url, (await client.block(21)).batch.actions
    assert (await run_json("debug", action.action_id, "--gateway", url))["height"] == 21
    assert (await run_json("inspect", "receipt", action.action_id, "--gateway", url))["height"] == 21
    status, text = await get(local, f"/v1/events?from=1&to={height}")
    assert (status, text.count("event: block")) == (200, height)
    assert (await get(local, "/v1/state?height=21"))[0] == 200
    assert (await verify(url))["height"] >= height
    assert (await run_json("export", str(folder / "world.tar"), "--gateway", url))["height"] >= height
    fork = ["fork", "--as", "future", "--height", "21", "--gateway", url, "--data", str(folder / "future")]
    assert (await run_json(*fork))["origin"]["height"] == 21


async def check_events(local: LocalWorld, folder: Path, port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ask every source the same question. Only the pruned data directory cannot answer it."""
    url = local.url(GATEWAY)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{port}")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", SECRET["stringData"]["accessKeyId"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET["stringData"]["secretAccessKey"])
    bucket, data_dir = "s3://worlds/games/aurora", local.data / "nodes/aurora-0/data"

    async def read(source: object, **question: Any) -> list[dict[str, Any]]:
        return await asyncio.to_thread(lambda: [*read_history(source, "agent.moved", **question)])

    moved = await read(url, to=PAGE_ROWS)
    assert [row["height"] for row in moved] == [*range(moved[0]["height"], PAGE_ROWS + 1)]
    assert await read(folder / "world.tar", to=PAGE_ROWS) == await read(bucket, to=PAGE_ROWS) == moved
    assert (await run_json("debug", moved[20]["action_id"], "--source", bucket))["height"] == moved[20]["height"]
    for bound in ([], ["--from", moved[20]["time_utc"]]):
        pruned = await run_cli("events", "--source", str(data_dir), *bound)
        assert (pruned.returncode, pruned.stdout) == (1, "")
        assert f"only has the blocks from height {PAGE_ROWS + 1}" in pruned.stderr
    recent = await read(url, start=PAGE_ROWS + 3, to=PAGE_ROWS + 8)
    assert (await read(data_dir, start=recent[0]["time_utc"], to=PAGE_ROWS + 8))[-len(recent) :] == recent

    places = {url: 0, bucket: 0, str(data_dir): PAGE_ROWS + 1}
    async with AsyncExitStack() as stack:
        sources = {await stack.enter_async_context(open_source(place)): first for place, first in places.items()}
        history = await read_everything(next(iter(sources)))
        present = {source: range(first, (await source.tip()).height + 1) for source, first in sources.items()}
        names = {"kinds": ["agent.moved", "agent.*"], "agent": [actor.actor_id for actor in agents(3)], "row": []}
        outcomes = await ask_random_questions(0, history, present, names, count=12)
    assert outcomes.keys() >= {"complete", "misnamed", "refused"}
