"""A World of the operator of 0.6.0 keeps its keys, manifests and patches, in its cluster and through its key backup.

Its generated Validator and MembershipKey ``harbor-0`` are patched. The key ``harbor-1-signing`` has a manifest, and has
revoked its first generation. The Worlds from 0.7.0 on also keep their generated credentials and their pods.
"""

from __future__ import annotations

import base64
import copy
import json
import logging
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyrage
import pytest

from agentworld_core.codec import decode
from agentworld_core.manifests.resources import parse_manifest
from agentworld_core.messages import Directory
from agentworld_operator.plan.files import read_genesis
from agentworld_supervisor.ports import free_port
from agentworld_supervisor.world_dir import WorldDir
from tests.archives import extract
from tests.compat.conftest import RELEASE_7, RELEASE_8, since, started
from tests.compat.test_api_server import contains
from tests.compat.test_buckets import head_of
from tests.integration.buckets import SECRET, serving
from tests.integration.worlds import run_cli, verify
from tests.unit.operator.buckets import put_secret
from tests.unit.operator.harness import Harness
from tests.unit.operator.test_access import accepting, entry

Object = dict[str, Any]
PATCHES = {
    "Validator": {"weight": 2, "roles": ["validator", "storage", "sequencer", "observer"]},
    "MembershipKey": {"rotation": {"interval": "87600h", "overlap": "2h"}},
}
KEYS = {"harbor-0": 1, "harbor-1-signing": 2, "harbor-governance": 1}
"""The generation of each MembershipKey that has a private key."""
NODES = ("harbor-0", "harbor-1")
PRIVATE_ENTRIES = {
    **{f"{name}-g{generation}": "private.pem" for name, generation in KEYS.items()},
    **{f"{name}-identity": "identity.pem" for name in NODES},
    "harbor-crew": "seed",
}


@dataclass(frozen=True)
class Recording:
    """The unpacked recording, with its Kubernetes objects by kind and name."""

    folder: Path
    objects: dict[tuple[str, str], Object]
    last: Object

    def secret(self, name: str) -> bytes:
        return base64.b64decode(self.objects["Secret", name]["data"][PRIVATE_ENTRIES[name]])

    def key_backup(self) -> Object:
        """Decrypt the newest key backup without any of our code."""
        identity = pyrage.x25519.Identity.from_str((self.folder / "identity.txt").read_text().strip())
        return json.loads(pyrage.decrypt(max(self.folder.glob("buckets/**/keys/*.age")).read_bytes(), [identity]))

    def empty_cluster(self) -> Harness:
        """Return a cluster without objects, whose nodes will have the recorded history."""
        harness, genesis = Harness("harbor"), read_genesis(self.objects["ConfigMap", "harbor-genesis"])
        later = [decode(Directory, path.read_bytes()) for path in sorted(self.folder.glob("buckets/**/directories/*"))]
        harness.nodes.document, harness.nodes.chain = genesis, [genesis.directory, *later]
        harness.nodes.height, harness.now_ms = self.last["height"], self.key_backup()["madeMs"] + 60_000
        return harness


@pytest.fixture
def recording(tmp_path: Path) -> Recording:
    extract(RELEASE_7 / "kubernetes.tar.xz", tmp_path)
    items, last = (json.loads((tmp_path / name).read_text()) for name in ("objects.json", "last.json"))
    return Recording(tmp_path, {(item["kind"], item["metadata"]["name"]): item for item in items["items"]}, last)


@pytest.fixture
def endpoint(recording: Recording) -> Iterator[str]:
    """Serve the recorded bucket on a free port."""
    with serving(recording.folder, port := free_port()):
        yield f"http://127.0.0.1:{port}"


def test_the_recordings_hold_the_retired_fields(recording):
    """Otherwise, the tests that open them would show nothing about these fields."""
    extract(RELEASE_7 / "world.tar.xz", recording.folder)
    local = json.loads((recording.folder / "world/world.json").read_text())
    for manifests in (recording.objects.values(), recording.key_backup()["manifests"], local):
        (world,) = [item["spec"] for item in manifests if item["kind"] == "World"]
        assert world["genesis"]["parameters"]
        assert "snapshotChunkBytes" in world["storage"]
        assert "autoRevokeMissingKeys" in world["revocation"]
        assert any("algorithm" in item["spec"] for item in manifests if item["kind"] == "MembershipKey")


def check_cluster(harness: Harness, recording: Recording) -> None:
    """Check that a cluster runs the recorded World with all its keys, manifests and patches."""
    kube = harness.kube
    assert harness.condition("World", "harbor", "Ready") == ("True", "AsExpected"), harness.world["conditions"]
    assert (harness.world["genesisHash"], harness.world["revokedKeys"]) == (recording.last["genesis_hash"], 1)
    assert harness.nodes.submitted == [], "the membership must not change"
    for name, key in PRIVATE_ENTRIES.items():
        assert base64.b64decode(kube.read("Secret", name)["data"][key]) == recording.secret(name), name
    for kind, patch in PATCHES.items():
        assert contains(kube.read(kind, "harbor-0")["spec"], patch)
    declared = ("MembershipKey", "harbor-1-signing")
    assert parse_manifest(kube.read(*declared)).spec == parse_manifest(recording.objects[declared]).spec


@pytest.mark.parametrize("deleted", [(), ("Validator", "MembershipKey")], ids=["as-stored", "generated-again"])
async def test_the_operator_continues_with_the_stored_objects(recording, deleted, caplog):
    """Once the patched resources are deleted, only their Secrets have the patches."""
    harness = recording.empty_cluster()
    for (kind, name), obj in recording.objects.items():
        if not (kind in deleted and name == "harbor-0"):
            harness.kube.objects[kind, "default", name] = json.loads(json.dumps(obj))
    # The recorded address of the bucket may belong to something else on this machine.
    harness.kube.read("World", "harbor")["spec"]["storage"]["objectStore"]["endpoint"] = "http://127.0.0.1:1"
    harness.kube.version = max(int(obj["metadata"]["resourceVersion"]) for obj in recording.objects.values())
    await harness.settle()
    check_cluster(harness, recording)
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.parametrize(("world", "token"), [("default", "default"), ("exposed", "team")])
@pytest.mark.parametrize("release", since(RELEASE_8))
async def test_the_operator_keeps_the_generated_credentials_and_the_pods(release, world, token, tmp_path):
    extract(release / "objects.tar.xz", tmp_path)
    stored, harness = json.loads((tmp_path / "objects.json").read_text())[world], Harness()
    objects = {(obj["kind"], "default", obj["metadata"]["name"]): obj for obj in stored["items"]}
    # The fake API server numbers its objects, and a new one must not get the uid of a stored one.
    harness.kube.version = harness.kube._uid = max(int(obj["metadata"]["resourceVersion"]) for obj in objects.values())
    harness.kube.objects.update(copy.deepcopy(objects))
    harness.now_ms = stored["now_ms"]
    for kind, _, name in objects:
        if kind == "Deployment":  # the fake controller replaces a pod whose template it does not know
            harness.nodes.templates[f"{name}-0"] = objects[kind, "default", name]["spec"]["template"]
    await harness.settle()

    assert harness.world["phase"] == "Ready", harness.world["conditions"]
    assert harness.condition("World", "aurora", "AccessApplied") == ("True", "AsExpected")
    assert accepting(harness, entry(harness, f"aurora-token-{token}")) == sorted(harness.nodes.nodes)
    for (kind, _, name), before in objects.items():
        if kind == "Secret" or name == "aurora-gateway-ca":
            assert harness.kube.read(kind, name).get("data") == before.get("data"), name
        elif kind in ("Pod", "PersistentVolumeClaim"):
            assert harness.kube.read(kind, name)["metadata"]["uid"] == before["metadata"]["uid"], name


async def test_the_operator_restores_the_key_backup(recording, endpoint):
    harness = recording.empty_cluster()
    put_secret(harness, "s3", SECRET["stringData"])
    put_secret(harness, "backup-key", {"key.txt": (recording.folder / "identity.txt").read_text()})
    harness.apply(
        "World",
        "harbor",
        validators={"replicas": 2},
        storage={"objectStore": {"bucket": "worlds", "endpoint": endpoint, "secretRef": {"name": "s3"}}},
        agentKeySecrets=["harbor-crew"],
        restore={"identityRef": {"name": "backup-key"}, "genesisHash": recording.last["genesis_hash"]},
    )
    await harness.settle()
    check_cluster(harness, recording)
    assert harness.events("RestoreWarning") == []


async def test_a_local_world_is_restored_from_the_key_backup_alone(recording, endpoint):
    folder, world = recording.folder, WorldDir(recording.folder / "restored")
    (folder / "s3.json").write_text(json.dumps(SECRET))
    words = ("-f", folder / "s3.json", "--identity", folder / "identity.txt", "--data", world.folder, "-o", "json")
    result = await run_cli("restore", f"{endpoint}/worlds/harbor", *map(str, words))
    assert result.returncode == 0, result.stderr
    report = json.loads(result.stdout)
    assert (head_of(report), report["replayed"]) == (head_of(recording.last), True)

    for name, generation in KEYS.items():
        assert world.signers(name)[generation].pem() == recording.secret(f"{name}-g{generation}")
    for name in NODES:
        assert world.identity(name).pem() == recording.secret(f"{name}-identity")
    restored = {(item["kind"], item["metadata"]["name"]): item for item in world.manifests()}
    for saved in recording.key_backup()["manifests"]:
        assert parse_manifest(restored[saved["kind"], saved["metadata"]["name"]]).spec == parse_manifest(saved).spec
    for kind, patch in PATCHES.items():
        assert contains(restored[kind, "harbor-0"]["spec"], patch)

    # The saved World names the address that the bucket had in the recorded cluster.
    restored["World", "harbor"]["spec"]["storage"]["objectStore"]["endpoint"] = endpoint
    world.save_manifests(restored.values())
    with started(world.folder) as gateway:
        assert (await verify(gateway))["height"] >= recording.last["height"]
