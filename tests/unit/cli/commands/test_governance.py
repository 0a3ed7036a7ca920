"""``agentworld governance``: preparing a document, signing it offline, and submitting it."""

import asyncio
import errno
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from agentworld_cli.app import FAILED, app
from agentworld_cli.commands import proposal as governance
from agentworld_client.agent import connect
from agentworld_client.keys import save
from tests.unit.node.material import Material, signer
from tests.unit.node.running import MemoryWorld, memory_world
from tests.waiting import eventually

pytestmark = pytest.mark.quick


LEAKED = signer("leaked").key_id


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[MemoryWorld]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    for name in ("gov", "new"):
        save(signer(name), tmp_path / f"{name}.pem")
    async with memory_world(Material(tmp_path, validators=("v0",))) as made:
        monkeypatch.setenv("AGENTWORLD_GATEWAY", made.nodes["v0"].url)
        yield made


async def run(*words: object) -> Result:
    return await asyncio.to_thread(CliRunner().invoke, app, ["governance", *map(str, words)])


async def answer(*words: object, exit_code: int = 0) -> Any:
    result = await run(*words, "-o", "json")
    assert result.exit_code == exit_code, result.output
    return json.loads(result.output)


async def test_separately_signed_copies_are_merged_to_change_governance(world, tmp_path, text_snapshot):
    new = signer("new").public_key.hex()
    prepared = await answer("prepare", "directory", "--add-key", new, "--threshold", 2, "--reason", "two of us")
    file, copy = tmp_path / "directory-2.cbor", tmp_path / "copy.cbor"
    assert prepared["file"] == file.name
    copy.write_bytes(file.read_bytes())
    shown = await run("sign", file, "--key", "gov.pem")
    assert "epoch 2" in shown.output
    assert shown.output.splitlines()[0] == text_snapshot
    assert f"governance key {signer('new').key_id}" in shown.output
    assert "governance threshold" in shown.output
    # No local world could collect the signatures, so they exist only in the file.
    waits = await answer("submit", file, exit_code=FAILED)
    assert waits["missing"] == f"1 more of {signer('new').key_id}"
    await answer("sign", copy, "--key", "new.pem")
    assert (await answer("submit", file, copy))["state"] == "submitted"
    await eventually(lambda: world.nodes["v0"].node.ledger.chain.directories[-1].directory.epoch == 2)


@pytest.mark.slow
async def test_revocation_is_submitted_and_a_non_governance_key_may_not_sign(world, tmp_path, text_snapshot):
    await answer("prepare", "revoke", LEAKED, "--reason", "stolen", "--out", "leaked.cbor")
    refused = await run("sign", "leaked.cbor", "--key", "new.pem")
    assert refused.exit_code == FAILED
    assert f"{LEAKED} (stolen)" in refused.output
    assert refused.output.splitlines()[-1] == text_snapshot
    other = tmp_path / "other.cbor"
    await answer("prepare", "revoke", signer("new").key_id, "--out", other)
    mixed = await run("sign", "leaked.cbor", other, "--key", "gov.pem")
    assert "leaked.cbor" in mixed.output
    assert mixed.output == text_snapshot
    await answer("sign", "leaked.cbor", "--key", "gov.pem")
    assert (await answer("submit", "leaked.cbor"))["state"] == "submitted"
    async with world.nodes["v0"].client() as client:
        assert [item.key_id for item in (await client.revocations()).statements] == [LEAKED]


@pytest.mark.slow
async def test_no_command_revokes_the_key_of_an_agent_without_naming_the_right_way(world):
    key = signer("ada")
    await answer("prepare", "revoke", key.key_id, "--out", "ada.cbor")
    async with connect(world.nodes["v0"].url, key=key, agent="ada") as ada:
        await ada.register()
    assert "AgentKey" in (await answer("sign", "ada.cbor", "--key", "gov.pem"))["warning"]
    for words in (
        ("prepare", "revoke", key.key_id),
        ("prepare", "revoke", key.public_key.hex()),
        ("submit", "ada.cbor"),
    ):
        refused = await run(*words)
        text = " ".join(refused.output.split())
        assert (refused.exit_code, "of the agent ada" in text, "AgentKey" in text) == (FAILED, True, True), text
    assert not world.nodes["v0"].node.ledger.revocations.key_ids


async def test_file_signed_inside_a_world_directory_needs_no_submit(world, tmp_path, text_snapshot):
    folder = tmp_path / "agentworld" / "aurora"
    (folder / "keys").mkdir(parents=True)
    (folder / "genesis.cbor").write_bytes(b"")
    (folder / "unsigned").mkdir()
    await answer("prepare", "revoke", LEAKED, "--out", "own.cbor")
    (folder / "unsigned" / "leaked.cbor").write_bytes((tmp_path / "own.cbor").read_bytes())
    there = await run("sign", folder / "unsigned" / "leaked.cbor", "--key", "gov.pem")
    assert "governance submit" not in there.output
    assert there.output.splitlines()[-1] == text_snapshot
    assert "agentworld governance submit own.cbor" in (await run("sign", "own.cbor", "--key", "gov.pem")).output


async def test_revoking_an_untrusted_key_prints_a_warning(world, text_snapshot):
    lines = []
    for key_id in (signer("v0").key_id, "ab" * 16):
        prepared = await run("prepare", "revoke", key_id, "--out", "lost.cbor")
        asked = await run("sign", "lost.cbor", "--key", "gov.pem")
        lines.append([item.output.replace(key_id, "KEY_ID").splitlines() for item in (prepared, asked)])
    for trusted, untrusted in zip(*lines, strict=True):
        warning = [line for line in untrusted if line not in trusted]
        assert warning
        assert warning == text_snapshot


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "field"),
    [
        (("prepare", "revoke", "ab"), "KEY_ID"),
        (("prepare", "directory", "--remove-key", LEAKED), "--remove-key"),
        (("prepare", "directory", "--add-key", "ab"), "--add-key"),
        (("prepare", "directory", "--threshold", 9), "governance_threshold"),
        (("sign", "gov.pem", "--key", "gov.pem"), "gov.pem"),
        (("submit", "nothing.cbor"), "nothing.cbor"),
    ],
    ids=["key-id", "remove-key", "add-key", "threshold", "not-a-document", "missing-file"],
)
async def test_invalid_arguments_are_refused(world, words, field, text_snapshot):
    result = await run(*words)
    assert (result.exit_code, field in result.output) == (FAILED, True), result.output
    assert result.output.replace(os.strerror(errno.ENOENT), "<ENOENT>") == text_snapshot
    assert world.nodes["v0"].node.ledger.chain.directories[-1].directory.epoch == 1


@pytest.mark.slow
async def test_a_proposal_shows_the_party_behind_a_self_chosen_agent_name(world, monkeypatch):
    monkeypatch.setattr(governance, "key_names", lambda _directory: {signer("gov").key_id: "cy"})

    async def proposal(*words: str) -> str:
        result = await asyncio.to_thread(CliRunner().invoke, app, ["proposal", *words])
        assert result.exit_code == 0, result.output
        return result.output

    await proposal("state-limit", "256Mi", "--key", "gov.pem", "--agent", "ada")
    for words in (("show", "1"), ("list",)):
        assert "party cy, as agent ada" in await proposal(*words)


async def test_preparing_a_document_again_keeps_the_file_with_the_signatures(world, tmp_path, text_snapshot):
    words, file = ("prepare", "directory", "--add-key", signer("new").public_key.hex()), tmp_path / "directory-2.cbor"
    kept = tmp_path / "directory-2.cbor.former-1"
    for _ in range(2):
        await answer(*words)
    assert not kept.exists()
    await answer("sign", file, "--key", "gov.pem")
    signed = file.read_bytes()
    assert (await run(*words, "--threshold", 2)).stderr == text_snapshot
    assert kept.read_bytes() == signed != file.read_bytes()
