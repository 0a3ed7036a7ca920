"""A world that has lost a validator with its keys, and thereby its quorum, is restored with new keys."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pyrage
import pytest

from tests.e2e.kube import Cluster, RunningWorld, world
from tests.e2e.test_restore import PORT, bucket_spec
from tests.e2e.test_world import act, verify
from tests.e2e.traffic import assert_each_once
from tests.integration.buckets import SECRET, serving

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

SELECTOR = "agentworld.dev/world=aurora"


@pytest.fixture
def bucket_host(cluster: Cluster, tmp_path: Path) -> Iterator[str]:
    """The address of an S3 server with an empty bucket."""
    host = cluster.host_address()
    with serving(tmp_path, PORT, host=host):
        yield host


def lose_second_validator(aurora: RunningWorld) -> None:
    """Add a second validator, and delete it with its keys. The World is paused, so that the operator cannot object."""
    namespace = aurora.namespace
    namespace.patch("aw", "aurora", {"validators": {"replicas": 2}})
    aurora.wait("both vote", lambda: aurora.status["validators"].get("summary") == "2/2")
    namespace.patch("aw", "aurora", {"paused": True})
    aurora.wait("it is paused", lambda: namespace.is_true("aw", "aurora", "Paused"))
    namespace.patch("aw", "aurora", {"validators": {"replicas": 1}})
    namespace.kubectl("delete", "awv/aurora-1", "awk/aurora-1", "pod/aurora-1")
    names = [secret["metadata"]["name"] for secret in namespace.find("secrets")]
    namespace.kubectl("delete", "secret", *(name for name in names if name.startswith("aurora-1")))
    aurora.wait("the directory is active", lambda: aurora.node("aurora-0").get("directory", {}).get("epoch") == 2)
    namespace.patch("aw", "aurora", {"paused": None})


def test_halted_world_without_its_keys_is_restored_with_new_ones(namespace, bucket_host):
    aurora, validators = RunningWorld(namespace, "aurora"), {"replicas": 1}
    namespace.apply(world("aurora", validators=validators))
    aurora.wait_ready()
    acknowledged, genesis_hash = asyncio.run(act(aurora.gateway_url(), 20)), aurora.status["genesisHash"]

    def ready_message() -> str:
        return str(namespace.condition("aw", "aurora", "Ready").get("message", ""))

    lose_second_validator(aurora)
    aurora.wait("it names the lost keys", lambda: "aurora-1 were removed with their keys" in ready_message())
    assert "restore with new keys" in ready_message()
    assert "No data is lost" not in ready_message()

    # The nodes upload their blocks although the world is halted.
    identity = pyrage.x25519.Identity.generate()
    spec = {
        "validators": validators,
        "storage": {"objectStore": bucket_spec(bucket_host, prefix=namespace.name)},
        "backup": {"recipients": [str(identity.to_public())]},
    }
    namespace.apply(SECRET, world("aurora", **spec))
    height = aurora.node("aurora-0")["head"]["height"]

    def is_backed_up() -> bool:
        storage = aurora.status["storage"]
        return storage.get("bucketHeight", 0) >= height and "bucketTime" in storage

    aurora.wait("the bucket has the newest block and the keys", is_backed_up)
    namespace.kubectl("delete", "world", "aurora", "--cascade=foreground")
    namespace.kubectl("delete", "secret,configmap,pvc", "-l", SELECTOR)

    namespace.write_secret("backup-key", {"key.txt": str(identity)})
    restore = {"genesisHash": genesis_hash, "identityRef": {"name": "backup-key"}, "newKeys": True}
    namespace.apply(world("aurora", restore=restore, **spec))
    aurora.wait_ready()
    namespace.kubectl("delete", "secret", "backup-key")
    aurora.wait("one member is left", lambda: aurora.status["validators"].get("quorum") == 1)
    aurora.wait("it has all blocks", lambda: aurora.status["storage"].get("missing", 0) == 0)
    url = aurora.gateway_url()
    assert_each_once(url, acknowledged + asyncio.run(act(url, 5)))
    asyncio.run(verify(url))
    assert aurora.status["genesisHash"] == genesis_hash
    aurora.wait("its backup has resumed", lambda: not namespace.is_true("aw", "aurora", "Degraded"), pause=1)
