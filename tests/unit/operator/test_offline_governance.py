"""Tests of governance with offline keys: drafts wait in a ConfigMap for two of three signatures."""

from __future__ import annotations

import base64
import dataclasses
import functools
import json
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.membership.drafts import Draft
from agentworld_core.messages import Revocation
from agentworld_core.signing import Ed25519Signer
from tests.effort import few_of
from tests.unit.core.membership.test_drafts import genesis as genesis_of_another_world
from tests.unit.operator.harness import Harness, built_once, mentioning
from tests.unit.operator.parties import waiting
from tests.unit.operator.test_membership import revoke, rotate, states

ADA, BOB, EVE, ZOE = (Ed25519Signer(bytes([number]) * 32) for number in (201, 202, 203, 204))
PEOPLE = {"ada": ADA, "bob": BOB, "eve": EVE}
UNSIGNED_CONFIG_MAP = "aurora-unsigned"


def declared() -> Harness:
    harness = Harness()
    for name, signer in PEOPLE.items():
        spec = {"world": "aurora", "purpose": "Governance", "publicKey": signer.public_key.hex()}
        harness.apply("MembershipKey", name, **spec)
    harness.apply("World", "aurora", validators={"replicas": 1}, governance={"keys": [*PEOPLE], "threshold": 2})
    return harness


def patched_by(command: str, folder: Path) -> dict[str, Any]:
    """Run a shell command from a condition message with a fake kubectl, and return the patch that it receives."""
    (folder / "kubectl").write_text("#!/bin/sh\nfor last; do :; done\ncat $last > patch.json\n")
    (folder / "kubectl").chmod(0o755)
    environment = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}"}
    subprocess.run(["bash", "-euo", "pipefail", "-c", command], cwd=folder, env=environment, check=True)
    patch: dict[str, Any] = json.loads((folder / "patch.json").read_text())
    return patch


def put(harness: Harness, name: str, draft: Draft) -> None:
    data = base64.b64encode(draft.encode()).decode()
    harness.kube.merge("ConfigMap", UNSIGNED_CONFIG_MAP, {"binaryData": {name: data}})


def sign(harness: Harness, *signers: Ed25519Signer) -> None:
    """Sign every pending draft with each of the signers, and write it back to the ConfigMap."""
    for name, draft in waiting(harness).items():
        put(harness, name, functools.reduce(Draft.signed, signers, draft))


@built_once
async def running() -> Harness:
    """Return a running world whose genesis two of three keys have signed."""
    harness = declared()
    await harness.settle()
    sign(harness, ADA, BOB, ADA)
    await harness.settle()
    return harness


async def test_world_starts_once_two_of_three_keys_have_signed_its_genesis(text_snapshot):
    harness = declared()
    await harness.settle()
    assert harness.kube.names("Pod") == []
    for kind in ("Ready", "Initialized", "Degraded"):
        assert harness.condition("World", "aurora", kind)[1] == "SignaturesMissing", kind
    says = harness.message("World", "aurora", "Degraded")
    assert says == text_snapshot
    assert f"ada ({ADA.key_id})" in says
    assert "agentworld governance sign genesis.cbor" in says
    assert "patch configmap aurora-unsigned" in says
    # The first round signs the membership directory, and the second the genesis that contains it.
    sign(harness, ADA)
    await harness.settle()
    assert mentioning(harness.message("World", "aurora", "Degraded"), "bob") == text_snapshot
    assert "ada (" not in harness.message("World", "aurora", "Degraded").partition("Next")[0]
    sign(harness, BOB)
    await harness.settle()
    assert mentioning(harness.message("World", "aurora", "Degraded"), "ada") == text_snapshot
    sign(harness, EVE)
    await harness.settle()
    assert harness.world["phase"] == "Ready"
    assert waiting(harness) == {}
    assert not any("private.pem" in harness.kube.read("Secret", f"{name}-g1")["data"] for name in PEOPLE)


async def test_suggested_patch_command_works_for_a_large_document(tmp_path):
    harness = declared()
    await harness.settle()
    text = harness.message("World", "aurora", "Degraded")
    command = text[text.index("printf ") :]
    (tmp_path / "genesis.cbor").write_bytes(document := bytes(300_000))
    patch = patched_by(command, tmp_path)
    assert base64.b64decode(patch["binaryData"]["genesis.cbor"]) == document


@built_once
async def with_pending_scale_up() -> Harness:
    harness = await running()
    await harness.edit(validators={"replicas": 2})
    return harness


async def test_signatures_on_separate_copies_of_a_directory_are_merged():
    harness = await with_pending_scale_up()
    assert len(harness.members) == 1
    assert harness.nodes.submitted == []
    assert harness.condition("World", "aurora", "DirectoryConverged") == ("False", "SignaturesMissing")
    assert harness.condition("World", "aurora", "Ready")[0] == "True"
    ((name, draft),) = waiting(harness).items()
    assert name == "directory-2.cbor"
    # Uploading a copy that lacks the other signature must not discard that signature.
    put(harness, name, draft.signed(ADA))
    await harness.once()
    put(harness, name, draft.signed(EVE))
    await harness.settle()
    assert len(harness.members) == 2
    assert waiting(harness) == {}
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")


async def test_revocation_waits_for_two_signatures(text_snapshot):
    harness = await running()
    revoked = [{"keyId": EVE.key_id, "reason": "stolen"}]
    harness.kube.merge("MembershipKey", "eve", {"spec": {"revoked": revoked}})
    await harness.settle()
    assert harness.condition("World", "aurora", "RevocationsConverged") == ("False", "SignaturesMissing")
    assert not any(node.revoked for node in harness.nodes.nodes.values())
    assert [*waiting(harness)] == [f"revocation-{EVE.key_id}.cbor"]
    sign(harness, ADA)
    await harness.settle()
    sign(harness, BOB)
    await harness.settle()
    assert all(EVE.key_id in node.revoked for node in harness.nodes.nodes.values())
    assert mentioning(harness.message("MembershipKey", "eve", "Ready"), "publicKey", "generation 2") == text_snapshot
    # The membership directory that lists the revocation is a separate draft, which the revoked key may not sign.
    (draft,) = waiting(harness).values()
    assert [key.key_id for key in draft.lacks()[0].keys] == sorted([ADA.key_id, BOB.key_id])


async def test_the_record_of_an_old_key_is_kept_until_its_revocation_is_signed(monkeypatch):
    async def sign_drafts() -> None:
        await harness.settle()
        while waiting(harness):
            sign(harness, ADA, BOB)
            await harness.settle()

    harness = await running()
    harness.kube.merge("MembershipKey", "aurora-0", {"spec": {"rotation": {"overlap": "1s"}}})
    key_ids = {}
    for generation in (2, 3):
        rotate(harness, "aurora-0", generation)
        await sign_drafts()
        harness.now_ms += 2000
        await sign_drafts()
        key_ids[generation] = harness.status("MembershipKey", "aurora-0")["activeKeyId"]
    assert states(harness, "aurora-0") == {1: "Retired", 2: "Retired", 3: "Active"}

    monkeypatch.setattr("agentworld_core.membership.rotation.KEPT_GENERATIONS", 1)
    revoke(harness, "aurora-0", key_ids[2])
    await harness.settle()
    assert [*waiting(harness)] == [f"revocation-{key_ids[2]}.cbor"]
    assert "aurora-0-g2" in harness.kube.names("Secret")
    await sign_drafts()
    assert all(key_ids[2] in node.revoked for node in harness.nodes.nodes.values())
    assert "aurora-0-g2" not in harness.kube.names("Secret")


async def test_user_prepared_draft_is_kept_only_once_it_has_a_governance_signature():
    harness = await with_pending_scale_up()
    current = harness.nodes.chain[-1]
    statement = Revocation(
        world_id="aurora", key_id=EVE.key_id, reason="lost", revoked_at_ms=1, requester_id="ada", signatures=()
    )
    draft = Draft(document=statement, current=current)
    put(harness, "unsigned.cbor", draft)
    put(harness, "forged.cbor", dataclasses.replace(draft, document=dataclasses.replace(statement, world_id="other")))
    await harness.settle()
    assert [*waiting(harness)] == ["directory-2.cbor"]
    put(harness, "mine.cbor", draft.signed(ADA))
    await harness.settle()
    assert [*waiting(harness)] == ["directory-2.cbor", f"revocation-{EVE.key_id}.cbor"]
    put(harness, "mine.cbor", draft.signed(BOB))
    await harness.settle()
    assert all(EVE.key_id in node.revoked for node in harness.nodes.nodes.values())


async def test_one_stolen_key_and_signatures_of_other_documents_do_not_complete_a_draft():
    harness = await with_pending_scale_up()
    ((name, draft),) = waiting(harness).items()
    other = Draft(document=genesis_of_another_world())
    tampered: Sequence[tuple[str, Draft]] = [
        (name, draft.signed(ADA)),
        ("genesis.cbor", other.signed(BOB)),
        ("copy.cbor", draft.signed(ADA)),
    ]
    for entry, copy in tampered:
        put(harness, entry, copy)
        await harness.settle()
    harness.kube.merge("ConfigMap", UNSIGNED_CONFIG_MAP, {"binaryData": {name: "bm90aGluZw=="}})
    await harness.settle()
    assert len(harness.members) == 1
    assert harness.nodes.submitted == []
    # The operator repairs the damaged draft and keeps its one valid signature.
    assert [*waiting(harness)] == [name]
    assert [lack.count for lack in waiting(harness)[name].lacks()] == [1]


async def test_deleted_draft_is_rebuilt_from_the_current_spec():
    harness = await with_pending_scale_up()
    await harness.edit(validators={"replicas": 1})
    assert [*waiting(harness)] == ["directory-2.cbor"]
    harness.kube.remove("ConfigMap", UNSIGNED_CONFIG_MAP)
    await harness.settle()
    assert waiting(harness) == {}
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")


async def test_offline_key_is_rotated_with_a_new_public_key_and_two_signatures():
    harness = await running()
    harness.apply("MembershipKey", "eve", generation=2, publicKey=ZOE.public_key.hex())
    await harness.settle()
    sign(harness, ADA, BOB)
    await harness.settle()
    assert ZOE.key_id in [key.key_id for key in harness.nodes.chain[-1].governance]
    harness.now_ms += 24 * 3_600_000
    await harness.settle()
    sign(harness, BOB, ZOE)
    await harness.settle()
    assert {key.key_id for key in harness.nodes.chain[-1].governance} == {ADA.key_id, BOB.key_id, ZOE.key_id}


@pytest.mark.parametrize("before", few_of([True, False]), ids=["before", "after"])
@pytest.mark.parametrize("first", few_of(range(1, 10), 0, 1))
async def test_no_signature_is_lost_after_a_crash_at_any_write(before, first):
    world = await with_pending_scale_up()
    sign(world, ADA)

    async def finished(kill_at: int | None) -> tuple[Harness, int]:
        harness = world.copy()
        begun = len(harness.kube.writes)
        harness.kube.kill_before = before
        harness.kube.kill_at = None if kill_at is None else begun + kill_at
        await harness.settle()
        sign(harness, EVE)
        await harness.settle()
        return harness, len(harness.kube.writes) - begun

    _, writes = await finished(None)
    for number in range(first, writes + 1, 9):
        harness, _ = await finished(number)
        assert len(harness.members) == 2, f"killed at write {number}"
        assert len(harness.nodes.chain) == 2, f"killed at write {number}"
        assert waiting(harness) == {}, f"killed at write {number}"
