"""A local world backs up its data to a bucket on an S3-compatible server (rclone)."""

import asyncio
import dataclasses
import re
import shutil
from pathlib import Path

import pytest

from agentworld_client.bucket import object_store as store_requests
from agentworld_client.bucket.object_store import open_store, secrets_from_directory
from agentworld_client.bucket.source import BucketSource, find_genesis
from agentworld_core.errors import NotAvailable
from agentworld_core.manifests.delivery_spec import SecretName
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_core.messages import BlockBundle
from agentworld_node.backup import reader
from agentworld_supervisor.ports import free_port
from tests.integration.buckets import KEY, KEY_ID, RECIPIENT, SECRET, object_store, serving
from tests.integration.delays import build_environment
from tests.integration.worlds import LocalWorld, agents, moves, registrations, world


@pytest.fixture
def port() -> int:
    return free_port()  # outgoing connections cannot take this port while the server is down


async def test_blocks_are_uploaded_to_the_bucket_and_an_outage_is_tolerated(tmp_path, port, shorten):
    storage = {"objectStore": object_store(port), "snapshotInterval": 4}
    backup = {"recipients": [RECIPIENT], "recoveryPoint": "1h"}
    manifest = world(1, gateway={"replicas": 0}, storage=storage, backup=backup)
    retries = {reader: {"RETRY_SECONDS": 2.0}, store_requests: {"RETRY_SECONDS": 2.0}}
    environment = build_environment(retries, shorten)
    async with LocalWorld(tmp_path, manifest, SECRET, environment=environment) as local:
        with serving(tmp_path, port):
            await local.up()
            actors = agents(3)
            async with local.client() as client:
                await client.submit(registrations(actors), wait=True)
                for _ in range(6):
                    (receipt,) = await client.submit(moves(actors, 1), wait=True)
            state = await local.when(lambda state: state.storage.holders == 2, "the bucket is complete")
            assert (state.storage.bucket_problem, state.storage.recovery_point_ms) == ("", 3_600_000)
            async with local.client() as client:
                (receipt,) = await client.submit(moves(actors, 1), wait=True)
                block = await client.block(receipt["height"])
                assert (await client.status())["storage"]["bucket_height"] < receipt["height"]

            # A shorter recovery point applies to the block that already waits, without a restart.
            processes = local.note_processes()
            backup["recoveryPoint"] = "1s"
            await local.apply(manifest, SECRET)
            await local.when(lambda state: state.storage.bucket_height >= receipt["height"], "the block is uploaded")
            assert local.note_processes() == processes
            await check_keys(port, tmp_path, block)

        async with local.client() as client:
            (receipt,) = await client.submit(moves(actors, 1), wait=True)
        state = await local.when(lambda state: bool(state.storage.bucket_problem), "the missing server is noticed")
        assert re.search("unreachable.*endpoint", state.storage.bucket_problem)
        assert state.storage.holders == 1
        with serving(tmp_path, port):
            await local.when(lambda state: state.storage.holders == 2, "the bucket is complete again")
        assert KEY_ID not in local.logs()
        assert KEY not in local.logs()


async def test_server_accepts_the_signature_of_a_lenient_listing(tmp_path, port):
    endpoint, secret = f"http://127.0.0.1:{port}", SecretName(name="s3")
    spec = ObjectStoreSpec(bucket="worlds", endpoint=endpoint, prefix="a b+ü", secret_ref=secret)
    with (
        serving(tmp_path, port),
        open_store(spec, lambda entry: SECRET["stringData"][entry.key].encode(), "aurora") as bucket,
    ):
        await bucket.put("x/1", b"data")
        await bucket.put("x/2", b"data")
        bucket._store = bucket._lenient_listing  # these servers cannot store a name that would select it
        assert await bucket.sizes_after("x", "x/1") == {"x/2": 4}
        assert await bucket.folders() == ["x"]


async def check_keys(port: int, folder: Path, bundle: BlockBundle) -> None:
    """Check that the correct credentials can read the bucket, and that wrong ones or a missing bucket are explained."""
    spec = ObjectStoreSpec(
        bucket="worlds", endpoint=f"http://127.0.0.1:{port}", prefix="games", secret_ref=SecretName(name="s3")
    )
    secrets = folder / "world" / "secrets"
    with open_store(spec, secrets_from_directory(secrets), "aurora") as bucket:
        assert await BucketSource(bucket, await find_genesis(bucket)).block(bundle.block.height) == bundle
    wrong = folder / "wrong"
    await asyncio.to_thread(shutil.copytree, secrets, wrong)
    (wrong / "s3_secretAccessKey").write_text("another")
    with (
        pytest.raises(NotAvailable, match=r"denied.*\(403 SignatureDoesNotMatch\)"),
        open_store(spec, secrets_from_directory(wrong), "aurora") as bucket,
    ):
        await bucket.sizes("ab")
    missing = dataclasses.replace(spec, bucket="nowhere")
    with (
        pytest.raises(NotAvailable, match=r"does not exist \(404 NoSuchBucket\)"),
        open_store(missing, secrets_from_directory(secrets), "aurora") as bucket,
    ):
        await bucket.sizes("ab")
