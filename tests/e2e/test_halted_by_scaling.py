"""The ways out for a world that release 0.5.0 has halted by deleting a validator that a pending directory listed.

The current operator does not do that, so the tests pause the World and delete the validator's objects themselves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pyrage
import pytest
import yaml

from tests import readme
from tests.e2e.kube import Body, Cluster, Namespace, RunningWorld, world
from tests.e2e.test_members import KeyHolders, governance_key, missing_signatures
from tests.e2e.test_restore import PORT, bucket_spec
from tests.e2e.test_world import act, verify
from tests.e2e.traffic import assert_each_once
from tests.integration.buckets import SECRET, serving

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

PAGE, HEADING = "docs/operations/older-releases.md", "Resume a world that halted after scaling"


class HaltedWorld(RunningWorld):
    """A World of one validator, whose membership directory comes to list a second one that no longer exists."""

    def __init__(self, namespace: Namespace, folder: Path, *, is_offline: bool):
        super().__init__(namespace, "aurora")
        self.folder, self.is_offline = folder, is_offline
        self.holders = KeyHolders(namespace, folder)
        self.spec: Body = {"validators": {"replicas": 1}}
        self.acknowledged: list[str] = []

    def start(self) -> None:
        if self.is_offline:
            self.namespace.apply(governance_key("ada", self.holders.key("ada").public_key))
            self.spec["governance"] = {"keys": ["ada"], "threshold": 1}
        self.namespace.apply(world("aurora", **self.spec))
        if self.is_offline:
            self.sign("genesis")
        self.wait_ready()
        self.acknowledged += asyncio.run(act(self.gateway_url(), 20))

    def sign(self, document: str) -> None:
        self.wait(f"{document} waits for its signature", lambda: bool(missing_signatures(self)))
        self.holders.run_script(self._signing_commands().replace("directory-2", document))

    def _signing_commands(self) -> str:
        return self.holders.documented("kubectl patch configmap aurora-unsigned")

    def halt(self, *, keeps_keys: bool) -> None:
        """Scale to two validators and back. An offline key signs only after the second one has been deleted."""
        namespace = self.namespace
        namespace.patch("aw", "aurora", {"validators": {"replicas": 2}})
        if self.is_offline:
            self.wait("the directory waits", lambda: "directory epoch 2" in missing_signatures(self))
        else:
            self.wait("both vote", lambda: self.status["validators"].get("summary") == "2/2")
        namespace.patch("aw", "aurora", {"paused": True})
        self.wait("it is paused", lambda: namespace.is_true("aw", "aurora", "Paused"))
        namespace.patch("aw", "aurora", {"validators": {"replicas": 1}})
        namespace.kubectl("delete", "awv/aurora-1", "awk/aurora-1", "pod/aurora-1")
        if not keeps_keys:
            names = [secret["metadata"]["name"] for secret in namespace.find("secrets")]
            namespace.kubectl("delete", "secret", *(name for name in names if name.startswith("aurora-1")))
        if self.is_offline:
            commands = f"{self._signing_commands()}\nagentworld governance submit directory-2.cbor"
            self.holders.run_script(commands, gateway=self.urls()["aurora-0"])
        self.wait("the directory is active", lambda: self.node("aurora-0").get("directory", {}).get("epoch") == 2)
        namespace.patch("aw", "aurora", {"paused": None})

    def wait_for_message(self, phrase: str) -> str:
        command = readme.code_blocks(HEADING, "sh", page=PAGE)[0]
        self.wait(phrase, lambda: phrase in self.namespace.condition("aw", "aurora", "Ready").get("message", ""))
        message = self.namespace.cluster.shell(command, namespace=self.namespace.name)
        print(message)
        return message

    def write_manifest(self, **sections: Body) -> None:
        self.spec |= sections
        (self.folder / "world.yaml").write_text(yaml.safe_dump(world("aurora", **self.spec)))

    def assert_resumed(self) -> None:
        """Assert that the world commits actions with one validator, and has kept its history."""
        self.wait_ready()
        self.wait("one member is left", lambda: self.status["validators"].get("quorum") == 1)
        self.wait("it has all blocks", lambda: self.status["storage"].get("missing", 0) == 0)
        url = self.gateway_url()
        assert_each_once(url, self.acknowledged + asyncio.run(act(url, 5)))
        asyncio.run(verify(url))


@pytest.fixture
def bucket_host(cluster: Cluster, tmp_path: Path) -> Iterator[str]:
    """The address of an S3 server with an empty bucket."""
    host = cluster.host_address()
    with serving(tmp_path, PORT, host=host):
        yield host


def test_halted_world_with_its_keys_resumes_when_it_is_scaled_up_again(namespace: Namespace, tmp_path: Path) -> None:
    aurora = HaltedWorld(namespace, tmp_path, is_offline=True)
    aurora.start()
    aurora.halt(keeps_keys=True)
    assert "No data is lost" in aurora.wait_for_message("Add aurora-1 to the manifests again")

    namespace.kubectl("scale", "aw/aurora", "--replicas=2")
    aurora.wait_ready()
    aurora.acknowledged += asyncio.run(act(aurora.gateway_url()))
    # The operator refuses to remove one of two validators unless it is forced to.
    namespace.kubectl("annotate", "aw/aurora", "agentworld.dev/force-remove=true")
    namespace.kubectl("scale", "aw/aurora", "--replicas=1")
    aurora.sign("directory-3")
    aurora.assert_resumed()


def restore_with_new_keys(aurora: HaltedWorld, host: str) -> None:
    """Halt a world without a backup, and follow the steps of the manual."""
    aurora.start()
    aurora.halt(keeps_keys=False)
    message = aurora.wait_for_message("aurora-1 were removed with their keys")
    assert "restore with new keys" in message
    assert "No data is lost" not in message

    _, wait_for_backup, delete, apply, finish = readme.code_blocks(HEADING, "sh", page=PAGE)
    identity, genesis_hash = pyrage.x25519.Identity.generate(), aurora.status["genesisHash"]
    (aurora.folder / "key.txt").write_text(str(identity))
    (aurora.folder / "s3.yaml").write_text(yaml.safe_dump(SECRET))
    backup = {"recipients": [str(identity.to_public())]}
    prefix = aurora.namespace.name  # the nodes of the previous test may still upload to this address
    aurora.write_manifest(storage={"objectStore": bucket_spec(host, prefix=prefix)}, backup=backup)
    aurora.holders.run_script("kubectl apply -f s3.yaml -f world.yaml")
    aurora.holders.run_script(wait_for_backup.replace("URL", f"http://{host}:{PORT}/worlds/{prefix}/aurora"))
    aurora.holders.run_script(delete)

    declaration = readme.code_block(HEADING, "yaml", page=PAGE).replace("HASH", f'"{genesis_hash}"')
    aurora.write_manifest(**yaml.safe_load(declaration)["spec"])
    aurora.holders.run_script(apply)
    if aurora.is_offline:
        aurora.sign("directory-3")
    aurora.holders.run_script(finish)
    aurora.assert_resumed()
    assert aurora.status["genesisHash"] == genesis_hash


def test_halted_world_without_its_keys_is_restored_with_new_ones(
    namespace: Namespace, tmp_path: Path, bucket_host: str
) -> None:
    aurora = HaltedWorld(namespace, tmp_path, is_offline=False)
    restore_with_new_keys(aurora, bucket_host)
    aurora.wait("its backup has resumed", lambda: not namespace.is_true("aw", "aurora", "Degraded"), pause=1)


def test_offline_governance_signs_the_new_keys_of_a_halted_world(
    namespace: Namespace, tmp_path: Path, bucket_host: str
) -> None:
    restore_with_new_keys(HaltedWorld(namespace, tmp_path, is_offline=True), bucket_host)
