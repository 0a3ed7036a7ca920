"""A world from 0.5.0 on keeps its raised fuel limit, its dead letters, and the backup that it has taken over.

Its bucket has two owners, a refused drill, and only some of the snapshots.
"""

import json
import re
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from agentworld_client import keys
from agentworld_client.agent import connect
from agentworld_client.gateway import GatewayClient
from agentworld_core.planning.node_config import Instance
from agentworld_supervisor.instance import renew_record
from agentworld_supervisor.ports import free_port
from tests.archives import extract
from tests.compat.conftest import RELEASE_6, RELEASE_7, started
from tests.compat.test_buckets import head_of
from tests.integration.buckets import serving
from tests.integration.worlds import run_cli
from tests.waiting import until


@pytest.fixture(params=[RELEASE_6, RELEASE_7], ids=lambda directory: directory.name)
def manifest(request, tmp_path):
    """Unpack the recording, serve its bucket on a free port, and yield the manifest that names that port."""
    extract(request.param / "recovered.tar.xz", tmp_path)
    port, path = free_port(), tmp_path / "manifests/world.yaml"
    path.write_text(re.sub(r'(endpoint: "http://127\.0\.0\.1):\d+', rf"\1:{port}", path.read_text()))
    with serving(tmp_path, port):
        yield path


async def run(*words):
    result = await run_cli(*map(str, words), "-o", "json")
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def list_objects(directory: Path, folder: str) -> list[str]:
    return sorted(path.name for path in directory.glob(f"buckets/worlds/mill/*/{folder}/*"))


async def test_bucket_replays_and_is_restored_from_its_last_snapshot(manifest, tmp_path):
    last = json.loads((tmp_path / "last.json").read_text())
    heights = sorted(999_999_999_999 - int(name) for name in list_objects(tmp_path, "snapshots"))
    assert 1 < len(heights) < heights[-1] // 4 < last["height"] // 4, "the recording must lack old and new snapshots"

    words = ("-f", manifest, "--identity", tmp_path / "identity.txt")
    assert head_of(await run("verify", "--replay", *words)) == head_of(last)
    report = await run("restore", "--from-snapshot", *words, "--data", tmp_path / "restored")
    assert (head_of(report), report["from_height"]) == (head_of(last), heights[-1])


async def test_world_keeps_its_fuel_limit_its_backup_and_its_dead_letters(manifest, tmp_path):
    (letter,) = json.loads((tmp_path / "dead-letters.json").read_text())
    # An unpacked directory is a copy, unless its record describes the new place.
    instance_id = json.loads((tmp_path / "world/instance.json").read_text())["id"]
    renew_record(tmp_path / "world", Instance(id=instance_id, is_restored=True))
    owners, received = list_objects(tmp_path, "owners"), []

    async def receive(request):
        received.append(await request.text())
        return web.Response(status=204)

    webhook = web.Application()
    webhook.router.add_post("/hook", receive)
    with started(tmp_path / "world", "-f", manifest) as gateway:
        async with TestServer(webhook) as server, GatewayClient(gateway) as client:
            (kept,) = await run("dead-letters", "list", "--gateway", gateway)
            assert (kept["number"], kept["alert"]["alert_id"]) == (letter["number"], letter["alert"]["alert_id"])
            manifest.write_text(manifest.read_text().replace("127.0.0.1:1/", f"127.0.0.1:{server.port}/"))
            assert (await run_cli("apply", "-f", str(manifest), "--data", str(tmp_path / "world"))).returncode == 0

            async def is_delivered():
                await run_cli("dead-letters", "replay", "--gateway", gateway)
                return any(letter["alert"]["alert_id"] in body for body in received)

            await until(is_delivered, "the repaired webhook has the dead letter")

            async with connect(gateway, agent="ada", key=keys.load(tmp_path / "ada.pem")) as ada:
                height = (await ada.act("mill.grind", turns=17_000)).height  # beyond the default fuel limit

            async def is_backed_up():
                return (await client.status())["storage"]["bucket_height"] >= height

            await until(is_backed_up, "the bucket has the new block")
    assert list_objects(tmp_path, "owners") == owners, "the owner must not claim its own backup"
