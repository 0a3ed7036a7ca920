"""Tests of the key backup: encryption for its recipients, its format, and merging with older backups."""

import base64
import dataclasses
import sys
from types import SimpleNamespace
from typing import Any

import pyrage
import pytest

from agentworld_control.restore.key_backup import BackedUpKey, KeyBackup, seal, strip_to_manifest, unseal
from agentworld_core.errors import InvalidField, NewerFormat, NotAvailable
from agentworld_core.ids import peer_id_of
from agentworld_core.membership.directory import key_entry
from agentworld_core.membership.rotation import KeyRing
from agentworld_core.messages import Member
from agentworld_core.planning.node_config import SealedKeys
from agentworld_core.signing import Ed25519Signer

OLD, NEW, IDENTITY = (Ed25519Signer(bytes([number]) * 32) for number in (1, 2, 3))
PERSON, OTHER = pyrage.x25519.Identity.generate(), pyrage.x25519.Identity.generate()
RECIPIENTS = (str(PERSON.to_public()),)


@pytest.fixture
def kept() -> KeyBackup:
    """Return a backup of one key in its second generation. The private key of the first generation is gone."""
    ring = KeyRing(
        generations=(key_entry(OLD.public_key, 1), key_entry(NEW.public_key, 2)),
        asked={1: 1, 2: 1},
        active_key_id=NEW.key_id,
    )
    world = {"apiVersion": "agentworld.dev/v1alpha1", "kind": "World", "metadata": {"name": "aurora"}, "spec": {}}
    return KeyBackup(
        manifests=(world,),
        keys={"aurora-0": BackedUpKey(ring, {2: NEW})},
        identities={"aurora-0": IDENTITY},
    )


def test_only_a_recipient_can_decrypt_the_backup(kept, text_snapshot):
    sealed = seal(kept, RECIPIENTS, before=SealedKeys(), now_ms=5)
    assert sealed.name.startswith("000000000000005-")
    found = unseal(base64.b64decode(sealed.data), f"# created: 2026\n{PERSON}\n")
    assert found.keys["aurora-0"].ring == kept.keys["aurora-0"].ring
    assert found.keys["aurora-0"].signers[2].seed == NEW.seed
    assert found.identities["aurora-0"].seed == IDENTITY.seed
    assert found.manifests == kept.manifests
    with pytest.raises(InvalidField) as caught:
        unseal(base64.b64decode(sealed.data), str(OTHER))
    assert "--identity" in str(caught.value)
    assert "age-keygen" in str(caught.value)
    assert str(caught.value) == text_snapshot
    with pytest.raises(InvalidField) as caught:
        unseal(base64.b64decode(sealed.data), "age1nothing")
    assert "--identity" in str(caught.value)
    assert str(caught.value) == text_snapshot


def test_backup_is_encrypted_again_only_if_its_content_or_recipients_change(kept):
    sealed = seal(kept, RECIPIENTS, before=SealedKeys(), now_ms=5)
    assert seal(kept, RECIPIENTS, before=sealed, now_ms=9) is sealed
    rotated = dataclasses.replace(kept, identities={})
    assert seal(rotated, RECIPIENTS, before=sealed, now_ms=9).name.startswith("000000000000009-")
    assert seal(kept, (*RECIPIENTS, str(OTHER.to_public())), before=sealed, now_ms=9).name != sealed.name
    assert seal(kept, (), before=sealed, now_ms=9) == SealedKeys()


def test_backup_in_a_newer_format_is_rejected(kept):
    with pytest.raises(NewerFormat):
        KeyBackup.decode(kept.encode().replace(b'"format": 1', b'"format": 2'))


def test_missing_pyrage_is_reported_with_the_install_command(kept, monkeypatch):
    monkeypatch.setitem(sys.modules, "pyrage", None)
    with pytest.raises(NotAvailable, match=r'pip install "\.\[node\]"'):
        seal(kept, RECIPIENTS, before=SealedKeys(), now_ms=5)


def test_strip_to_manifest_removes_the_status_and_cluster_metadata():
    stored = {
        "apiVersion": "agentworld.dev/v1alpha1",
        "kind": "World",
        "metadata": {"name": "aurora", "namespace": "games", "uid": "1", "annotations": {"a": "b"}},
        "spec": {"paused": False},
        "status": {"phase": "Running"},
    }
    assert strip_to_manifest(stored) == {
        "apiVersion": "agentworld.dev/v1alpha1",
        "kind": "World",
        "metadata": {"name": "aurora"},
        "spec": {"paused": False},
    }


def test_missing_keys_are_taken_from_an_older_backup(kept):
    member = Member(
        member_id="aurora-0",
        peer_id=peer_id_of(IDENTITY.public_key),
        keys=(key_entry(OLD.public_key, 1),),
        weight=1,
        roles=(),
    )
    directory: Any = SimpleNamespace(governance=(), members=(member,))
    older = dataclasses.replace(kept, keys={"aurora-0": BackedUpKey(kept.keys["aurora-0"].ring, {1: OLD})})
    found = dataclasses.replace(kept, identities={"aurora-0": NEW}).completed([older], directory)
    assert found.keys["aurora-0"].signers == {1: OLD, 2: NEW}
    assert found.keys["aurora-0"].ring.active_key_id == OLD.key_id, "the directory does not trust the other one"
    assert found.identities == {"aurora-0": IDENTITY}
