"""Disaster recovery: a World is restored on a new cluster from its bucket alone, at a chosen height."""

import asyncio
from collections.abc import Iterator
from functools import partial
from operator import attrgetter
from typing import Any

import pyrage
import pytest

from tests.e2e.kube import Body, Cluster, Namespace, RunningWorld, world
from tests.e2e.test_world import act, verify, verify_status
from tests.integration.buckets import SECRET, serving

pytestmark = pytest.mark.long

PORT = 9000  # one of the ports that the operator's NetworkPolicy allows


@pytest.fixture
def doomed() -> Iterator[Cluster]:
    """A separate cluster that the test may destroy."""
    cluster = Cluster("aw-doomed")
    cluster.tool("down", "--purge")
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.tool("down", "--purge")


def bucket_spec(host: str, **more: str) -> Body:
    """Return the spec of the test's S3 bucket, served at ``host``."""
    return {"bucket": "worlds", "endpoint": f"http://{host}:{PORT}", "secretRef": {"name": "s3"}, **more}


def manifest(bucket: Body, recipient: str, **spec: Any) -> Body:
    """Return the manifest of a World that backs up its blocks and keys to ``bucket``."""
    storage = {"objectStore": bucket, "snapshotInterval": 4}
    backup = {"recipients": [recipient], "recoveryPoint": "2s"}
    return world("harbor", validators={"replicas": 4}, storage=storage, backup=backup, **spec)


def test_world_is_restored_from_its_bucket_after_the_cluster_is_lost(doomed, tmp_path):
    identity, harbor = pyrage.x25519.Identity.generate(), Namespace(doomed, "harbor")
    recipient, running = str(identity.to_public()), RunningWorld(harbor, "harbor")

    host = doomed.host_address()
    with serving(tmp_path, PORT, host=host):
        harbor.create()
        harbor.apply(SECRET, manifest(bucket_spec(host), recipient))
        running.wait_ready()
        for _ in range(10):
            asyncio.run(act(running.gateway_url(), 2))
        head = verify_status(running, running.gateway_url())
        running.wait(
            "the newest block is in the bucket, with the keys",
            lambda: (
                running.status["storage"].get("bucketHeight", 0) >= head.height
                and running.status["storage"]["holders"] == 5
            ),
        )
        height = head.height - 2
        before = asyncio.run(verify(running.gateway_url(), up_to=height))
        doomed.tool("down", "--purge")

    doomed.start()
    host = doomed.host_address()
    with serving(tmp_path, PORT, host=host):
        restore = {"from": bucket_spec(host), "height": height, "identityRef": {"name": "key"}}
        harbor.create()
        harbor.apply(SECRET, manifest(bucket_spec(host, prefix="second"), recipient, restore=restore))
        running.wait(
            "it says what is missing",
            lambda: "Secret key does not exist" in harbor.condition("aw", "harbor", "Ready").get("message", ""),
        )
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key"}}
        harbor.apply({**secret, "stringData": {"key.txt": str(identity)}})
        is_ready = partial(harbor.is_true, "aw", "harbor", "Ready")
        assert running.wait_killing_operator("World is Ready", is_ready, kinds="secrets,configmaps,pods") > 0
        running.wait_ready()
        # Validators vote once they have the latest snapshot and the blocks after it. Older blocks are backfilled later.
        running.wait("everybody has all blocks again", lambda: running.status["storage"]["holders"] >= 4)
        again = asyncio.run(verify(running.gateway_url(), up_to=height))
        same = attrgetter("genesis_hash", "height", "block_hash", "state_root")
        assert same(again) == same(before)
        for _ in range(2):
            asyncio.run(act(running.gateway_url()))
        newer = asyncio.run(verify(running.gateway_url(), up_to=head.height))
        assert newer.block_hash != head.block_hash, "it has gone another way"
