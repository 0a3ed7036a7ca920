"""The buckets that releases wrote are verified and restored, also after the current code has added segments.

The first release had no backup.
"""

import json
from operator import itemgetter
from typing import Any

import pytest

from agentworld_supervisor.ports import free_port
from tests.archives import extract
from tests.compat.conftest import RELEASE_2, RELEASE_3, RELEASE_4, RELEASE_5, RELEASE_6, RELEASE_7, RELEASE_8, since
from tests.integration.buckets import SECRET, object_store, serving, skip_takeover_wait, write_manifests
from tests.integration.worlds import LocalWorld, agents, moves, registrations, resource, run_cli, verify

SEGMENTS = "**/segments/**/*.gz"
head_of = itemgetter("genesis_hash", "height", "block_hash", "state_root")


@pytest.mark.parametrize("recording", [RELEASE_2, RELEASE_3], ids=lambda directory: directory.name)
async def test_bucket_of_an_older_release_is_restored(recording, tmp_path):
    extract(recording / "bucket.tar.xz", tmp_path)
    port = free_port()
    words = ("-f", write_manifests(tmp_path, port), "--identity", tmp_path / "identity.txt", "--data", tmp_path / "new")
    with serving(tmp_path, port):
        result = await run_cli("restore", *map(str, words), "-o", "json")
    assert result.returncode == 0, result.stderr
    assert head_of(json.loads(result.stdout)) == head_of(json.loads((tmp_path / "last.json").read_text()))


@pytest.mark.long
@pytest.mark.parametrize("recording", [RELEASE_4, RELEASE_5], ids=lambda directory: directory.name)
async def test_world_starts_from_the_last_snapshot_of_an_older_release(recording, tmp_path):
    extract(recording / "bucket.tar.xz", tmp_path)
    last, port = json.loads((tmp_path / "last.json").read_text()), free_port()
    storage = {"snapshotInterval": 4, "objectStore": object_store(port)}
    manifest = resource("World", "aurora", validators={"replicas": 1}, gateway={"replicas": 0}, storage=storage)
    with serving(tmp_path, port):
        async with LocalWorld(tmp_path, manifest, SECRET) as local:
            words = ("-f", tmp_path / "manifests", "--identity", tmp_path / "identity.txt", "--data", local.data)
            result = await run_cli("restore", "--from-snapshot", *map(str, words), "-o", "json")
            assert result.returncode == 0, result.stderr
            report = json.loads(result.stdout)
            assert (head_of(report), report["from_height"]) == (head_of(last), last["height"] // 4 * 4)
            await local.up()
            await local.when(lambda state: not state.storage.bucket_needed_blocks, "the node has the history")
            async with local.client() as client:
                await client.submit(registrations(agents(1)), wait=True)
                assert (await verify(client.url))["height"] > last["height"]


@pytest.mark.parametrize(
    "recording",
    [
        *(pytest.param(older, id=older.name, marks=pytest.mark.long) for older in (RELEASE_2, RELEASE_3)),
        *since(RELEASE_4),
    ],
)
async def test_bucket_is_restored_and_continued_with_segments(recording, tmp_path):
    extract(recording / "bucket.tar.xz", tmp_path)
    earlier, last = (json.loads((tmp_path / name).read_text()) for name in ("earlier.json", "last.json"))
    released_segments = set((tmp_path / "buckets").glob(SEGMENTS))
    port = free_port()
    storage = {"snapshotInterval": 4, "objectStore": object_store(port)}
    spec = {"validators": {"replicas": 1}, "gateway": {"replicas": 0}, "storage": storage}

    async def run(*words: object) -> Any:
        result = await run_cli(*map(str, words), "-f", str(tmp_path / "manifests"), "-o", "json")
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    async def restore(name: str, *words: object) -> Any:
        return await run("restore", "--identity", tmp_path / "identity.txt", "--data", tmp_path / name, *words)

    with serving(tmp_path, port):
        async with LocalWorld(tmp_path, resource("World", "aurora", **spec), SECRET) as local:
            assert head_of(await restore("world")) == head_of(last)
            version = {RELEASE_6: 7, RELEASE_7: 7, RELEASE_8: 8}.get(recording, 6)
            local.write(resource("World", "aurora", **spec, governance={"rules": version}), SECRET)
            await skip_takeover_wait(local.data, last["genesis_hash"], port=port)
            await local.up()
            actors = agents(1)
            async with local.client() as client:
                for action in (*registrations(actors), *moves(actors, 4)):
                    await client.submit([action], wait=True)
                newest = await verify(client.url)
                inner = (await client.block(newest["height"] - 1)).block
                assert (await client.status())["storage"]["recovery_point_ms"] == 30_000
            await local.down()

        url = f"http://127.0.0.1:{port}/worlds/games/aurora"
        assert head_of(await run("verify", "--replay", "--bucket", url)) == head_of(newest)
        assert (await restore("inner", "--height", inner.height))["state_root"] == inner.state_root

    # The release's own objects still restore its blocks if every new segment is damaged.
    segments = set((tmp_path / "buckets").glob(SEGMENTS)) - released_segments
    assert segments
    for segment in segments:
        segment.write_bytes(segment.read_bytes()[:-40])
    with serving(tmp_path, port):
        assert head_of(await run("verify", "--to", last["height"], "-i", tmp_path / "identity.txt")) == head_of(last)
        assert head_of(await restore("earlier", "--height", earlier["height"])) == head_of(earlier)
