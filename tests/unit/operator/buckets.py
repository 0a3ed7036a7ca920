"""In-memory buckets that hold a World's blocks and key backups, and helpers to restore a World from them."""

from __future__ import annotations

import base64
import dataclasses
import json
from typing import Any

import pytest
from obstore.store import MemoryStore

from agentworld_control.restore.key_backup import KeyBackup, seal
from agentworld_core.codec import encode
from agentworld_core.consensus.certificates import build_certificate
from agentworld_core.hashing import content_id
from agentworld_core.ledger.block import action_root_of, block_hash_of
from agentworld_core.membership.directory import directory_hash
from agentworld_core.messages import PRECOMMIT, ActionBatch, CommitCertificate, Directory, Genesis, Vote, WorldBlock
from agentworld_core.planning.node_config import SealedKeys
from agentworld_core.signing import Ed25519Signer, sign
from agentworld_operator.plan.files import read_genesis
from tests.unit.core.ledger.every_field import sample
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_key_backup import PERSON, decrypted_backup, sealed

OLD = {"bucket": "worlds", "endpoint": "http://minio:9000", "prefix": "old", "secretRef": {"name": "s3"}}
NEW = {**OLD, "prefix": "new"}
BACKUP = {"recipients": [str(PERSON.to_public())]}
IDENTITY = {"name": "backup-key"}
SECRETS = {
    "s3": {"accessKeyId": "a", "secretAccessKey": "b"},
    "backup-key": {"key.txt": f"\ufeff# mine\r\n{PERSON}\r\n"},
}


class Buckets:
    """Replaces S3 with one in-memory store for each prefix."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch):
        self.stores: dict[str, MemoryStore] = {}
        monkeypatch.setattr("obstore.store.S3Store", lambda *_, prefix, **__: self.at(prefix.partition("/")[0]))

    def at(self, prefix: str) -> MemoryStore:
        return self.stores.setdefault(prefix, MemoryStore())

    def fill(self, prefix: str, before: Harness, *histories: tuple[str, int], epoch: int = 1, others: Any = ()) -> str:
        """Upload the genesis, blocks, membership directories and key backup of ``before``, and return the genesis hash.

        Each of ``histories`` is a label and the height up to which it continues the chain; different labels give
        different blocks. The members of ``epoch`` sign the blocks.
        """
        genesis = encode(read_genesis(before.kube.read("ConfigMap", "aurora-genesis")))
        store, genesis_hash, rows = self.at(prefix), content_id(genesis), []
        store.put(f"{genesis_hash[:2]}/{genesis_hash}", genesis)
        held = {item.key_id: item for key in decrypted_backup(before).keys.values() for item in key.signers.values()}
        held |= {item.key_id: item for item in others}  # The validator keys of other parties.
        for history, last in histories:
            for height in range(len(rows) + 1, last + 1):
                documents = build_block(before.nodes.chain[epoch - 1], held, height=height, history=history)
                ids = [content_id(encode(document)) for document in documents]
                for name, document in zip(ids, documents, strict=True):
                    store.put(f"{name[:2]}/{name}", encode(document))
                rows.append(f"{ids[0]} {ids[1]}\n")
        store.put(f"{genesis_hash}/blocks/000000000001", "".join(rows).encode())
        for number, directory in enumerate(before.nodes.chain[1:], 2):
            store.put(f"{genesis_hash}/directories/{number:06d}", encode(directory))
        keys = sealed(before)
        store.put(f"{genesis_hash}/keys/{keys['name']}.age", base64.b64decode(keys["data"]))
        return genesis_hash

    def add_copy(
        self, genesis_hash: str, kept: KeyBackup, *signers: Ed25519Signer, now_ms: int = 10**14, place: str = "old"
    ) -> str:
        """Upload another key backup, signed by ``signers``, and return its object name.

        Anyone who can write to the bucket and knows a recipient's public key can do this.
        """
        made = seal(
            kept, BACKUP["recipients"], before=SealedKeys(), now_ms=now_ms, genesis_hash=genesis_hash, signers=signers
        )
        name = f"{genesis_hash}/keys/{made.name}.age"
        self.at(place).put(name, base64.b64decode(made.data))
        return name


def build_block(
    directory: Directory, held: dict[str, Ed25519Signer], *, height: int, history: str = ""
) -> tuple[WorldBlock, CommitCertificate, ActionBatch]:
    """Return an empty block, its commit certificate and its batch. All members sign with their keys in ``held``."""
    place = {"world_id": directory.world_id, "height": height, "term": 0, "proposer_id": f"v{history}"}
    batch = dataclasses.replace(sample(ActionBatch), **place, actions=(), directory=None)
    block = dataclasses.replace(
        sample(WorldBlock),
        **place,
        attempt=0,
        directory_epoch=directory.epoch,
        directory_hash=directory_hash(directory),
        action_root=action_root_of(batch),
    )
    votes = [
        Vote(
            world_id=directory.world_id,
            height=height,
            term=0,
            attempt=0,
            phase=PRECOMMIT,
            block_hash=block_hash_of(block),
            directory_epoch=directory.epoch,
            validator_id=member.member_id,
            key_id="",
            signature=b"",
        )
        for member in directory.members
    ]
    keys = {item.member_id: next(key.key_id for key in item.keys if key.key_id in held) for item in directory.members}
    return block, build_certificate(sign(vote, held[keys[vote.validator_id]]) for vote in votes), batch


async def lost_world(replicas: int = 2, /, **spec: Any) -> tuple[Harness, Harness, KeyBackup, Genesis]:
    """Return a running world, an empty cluster to restore it to, its key backup and its genesis."""
    before = await running(replicas, backup=BACKUP, **spec)
    genesis = read_genesis(before.kube.read("ConfigMap", "aurora-genesis"))
    return before, empty_cluster(before), decrypted_backup(before), genesis


def empty_cluster(lost: Harness | None = None) -> Harness:
    """Return a cluster that has only the Secrets with the bucket credentials and the key that decrypts the backup.

    Its nodes will find the membership directories of the world ``lost``, and six blocks.
    """
    harness = Harness()
    if lost is not None:
        harness.nodes.document, harness.nodes.chain, harness.nodes.height = lost.nodes.document, lost.nodes.chain, 6
    for name, entries in SECRETS.items():
        put_secret(harness, name, entries)
    return harness


def put_secret(harness: Harness, name: str, entries: dict[str, str]) -> None:
    harness.put("Secret", name, stringData=entries)


def apply(harness: Harness, store: dict[str, Any] | None = OLD, /, **restore: Any) -> None:
    """Apply a World that has ``store`` as its bucket and the keyword arguments as ``spec.restore``.

    It has as many replicas as the genesis that the nodes of this cluster know.
    """
    storage = {"objectStore": store} if store else {}
    replicas = len(harness.nodes.chain[0].members) if harness.nodes.chain else 1
    harness.apply("World", "aurora", validators={"replicas": replicas}, storage=storage, backup=BACKUP, restore=restore)


def settings(harness: Harness) -> dict[str, Any]:
    """Return the ``settings.json`` that the operator has written for the nodes."""
    found: dict[str, Any] = json.loads(harness.kube.read("ConfigMap", "aurora-config")["data"]["settings.json"])
    return found


async def refusal(harness: Harness) -> str:
    """Reconcile once, assert that the World was not restored, and return the message that explains why."""
    await harness.once()
    assert harness.condition("World", "aurora", "Ready") == ("False", "NotRestored")
    assert "aurora-genesis" not in harness.kube.names("ConfigMap")
    return harness.message("World", "aurora", "Ready")
