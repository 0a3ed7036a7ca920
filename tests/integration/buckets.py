"""A local S3-compatible server (rclone or MinIO), and the manifests and settings of a world that uses it."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from agentworld_client.bucket.object_store import open_store
from agentworld_client.bucket.owners import OWNER, Record
from agentworld_core.manifests.fields import read_spec
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_core.planning.node_config import NodeSettings
from agentworld_node.backup.uploader import BucketUploader
from agentworld_node.config_files import SettingsFile, read_settings
from agentworld_node.ledger.ledger import Ledger
from agentworld_supervisor.instance import claim_instance
from tests.waiting import until, wait_until

WORLD_DIR = "buckets/worlds/games/aurora"
"""The place of the world's objects in the server's directory."""
MINIO_DIR = Path(__file__).parents[2] / "build" / "minio"
KEY_ID, KEY = "worlds-key-id", "worlds-secret-key"
RECIPIENT = "age10g6z3qwlzqjxke7fvgycce0jxhsxgecyn98fjdk7yusc7vgm6vasuk822a"
"""An age public key whose private key was discarded."""
SECRET = {
    "apiVersion": "v1",
    "kind": "Secret",
    "metadata": {"name": "s3"},
    "stringData": {"accessKeyId": KEY_ID, "secretAccessKey": KEY},
}


def object_store(port: int) -> dict[str, Any]:
    return {
        "bucket": "worlds",
        "endpoint": f"http://127.0.0.1:{port}",
        "prefix": "games",
        "secretRef": {"name": "s3"},
    }


def write_manifests(folder: Path, port: int) -> Path:
    """Write a file with the World and the Secret that a restore from this server needs."""
    world = {"apiVersion": "agentworld.dev/v1alpha1", "kind": "World", "metadata": {"name": "aurora"}}
    spec = {"validators": {"replicas": 1}, "storage": {"objectStore": object_store(port)}}
    path = folder / "world.yaml"
    path.write_text(yaml.safe_dump_all([{**world, "spec": spec}, SECRET]))
    return path


def build_settings(secrets_dir: Path, port: int) -> NodeSettings:
    """Write the credentials, and return the settings of a node that backs up to this server."""
    for key, value in SECRET["stringData"].items():
        (secrets_dir / f"s3_{key}").write_text(value)
    return NodeSettings.from_dict({"storage": {"objectStore": object_store(port)}, "secretsFolder": str(secrets_dir)})


def create_uploader(ledger: Ledger, secrets_dir: Path, *, port: int) -> BucketUploader:
    settings = SettingsFile("", read_settings, initial=build_settings(secrets_dir, port))
    uploader = BucketUploader(ledger=ledger, settings=settings)
    ledger.on_commit(uploader.committed)
    return uploader


async def skip_takeover_wait(world_dir: Path, genesis_hash: str, *, port: int) -> None:
    """Make a restored world the owner of its backup. test_restore_drill.py waits the three minutes instead."""
    record = Record(kind=OWNER, party="", instance_id=claim_instance(world_dir, "").id, term=100)
    spec = read_spec(ObjectStoreSpec, object_store(port))
    with open_store(spec, lambda entry: SECRET["stringData"][entry.key].encode(), "aurora") as store:
        await store.put(record.path(genesis_hash), b"x")


async def run_until_complete(uploader: BucketUploader) -> None:
    """Run an uploader until it has scanned the bucket, and reports that the bucket has all blocks."""
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(uploader.run())
        await until(
            lambda: uploader.problem or (uploader.is_complete and uploader.height >= uploader.ledger.height),
            "the backup is complete",
        )
        running.cancel()
    assert not uploader.problem, uploader.problem


@contextmanager
def serving(folder: Path, port: int, *, host: str = "127.0.0.1") -> Iterator[None]:
    """Start the server on a local address, and wait for it. Each directory in ``folder``/buckets is a bucket."""
    (folder / "buckets" / "worlds").mkdir(parents=True, exist_ok=True)
    command = [Path(sysconfig.get_path("scripts")) / "rclone", "serve", "s3", "--addr", f"{host}:{port}"]
    environment = {"RCLONE_AUTH_KEY": f'"{KEY_ID},{KEY}"', "RCLONE_CONFIG": ""}
    with _running([*command, folder / "buckets"], environment, folder=folder, host=host, port=port):
        yield


@contextmanager
def serving_minio(folder: Path, port: int) -> Iterator[None]:
    """Start MinIO instead, whose bucket keeps all versions under a compliance lock. Its objects are not plain files."""
    environment = {
        "HOME": str(folder),
        "MINIO_ROOT_USER": KEY_ID,
        "MINIO_ROOT_PASSWORD": KEY,
        "MINIO_UPDATE": "off",
        "MINIO_BROWSER": "off",
        "MC_UPDATE": "off",
        "MC_HOST_test": f"http://{KEY_ID}:{KEY}@127.0.0.1:{port}",
    }

    def succeeds(words: str) -> bool:
        return (
            subprocess.run([MINIO_DIR / "mc", *words.split()], env=environment, timeout=60, check=False).returncode == 0
        )

    command = [MINIO_DIR / "minio", "server", "--address", f"127.0.0.1:{port}", folder / "minio"]
    with _running(command, environment, folder=folder, host="127.0.0.1", port=port):
        wait_until(lambda: succeeds("mb --ignore-existing --with-lock test/worlds"), "MinIO has the bucket")
        assert succeeds("retention set --default compliance 1d test/worlds")
        yield


@contextmanager
def _running(command: list[Any], environment: dict[str, str], *, folder: Path, host: str, port: int) -> Iterator[None]:
    with (folder / "server.log").open("ab") as out:
        server = subprocess.Popen(command, env=environment, stdout=out, stderr=out)

    def is_listening() -> bool:
        assert server.poll() is None, (folder / "server.log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex((host, port)) == 0

    try:
        # A node that shuts down tries its last upload only briefly, and a busy machine starts the server more slowly.
        wait_until(is_listening, "the S3 server listens")
        yield
    finally:
        server.kill()
        server.wait()
