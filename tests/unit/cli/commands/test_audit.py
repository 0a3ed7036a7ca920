"""``agentworld audit`` and ``agentworld directory``: exporting and verifying the audit log and membership history."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from agentworld_cli.app import FAILED, NO_ANSWER, NOT_VERIFIED, USAGE, app
from agentworld_cli.commands import audit
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import directory_hash
from agentworld_node.storage.audit_log import AUDIT
from tests.unit.node.material import Material, next_epoch, registrations, revocation, signer
from tests.unit.node.running import MemoryWorld, memory_world
from tests.waiting import eventually

pytestmark = pytest.mark.quick


LEAKED = signer("leaked").key_id


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[MemoryWorld]:
    """Run a validator that has one revocation, and whose second epoch is active from height 4."""
    async with memory_world(Material(tmp_path, validators=("v0",))) as made:
        await made.commit("v0", registrations(1)[1])
        async with made.nodes["v0"].client() as client:
            await client.publish_revocation(revocation(LEAKED))
            await client.publish_directory(next_epoch(made.material.genesis.directory, reason="spring"))
        await made.height(3)
        await eventually(lambda: made.nodes["v0"].node.audit.last_sequence == 3)
        yield made


async def run(world: MemoryWorld, *words: object) -> Result:
    gateway = ("--gateway", world.nodes["v0"].url)
    return await asyncio.to_thread(CliRunner().invoke, app, [*map(str, words), *gateway])


async def answer(world: MemoryWorld, *words: object) -> Any:
    result = await run(world, *words, "-o", "json")
    assert result.exit_code == 0, result.output
    return json.loads(result.output)


@pytest.mark.slow
async def test_exported_log_verifies_and_tampering_is_detected(world, tmp_path, text_snapshot):
    file = tmp_path / "audit-of-v0.jsonl"
    exported = await answer(world, "audit", "export", file)
    assert exported["entries"] == exported["last_sequence"] == 3
    folder = Path(world.nodes["v0"].node.config.data_folder)
    from_powershell = tmp_path / "redirected.jsonl"
    from_powershell.write_text(file.read_text(), encoding="utf-16", newline="\r\n")
    for place in ([], [file], [from_powershell], [folder / AUDIT]):
        found = await answer(world, "audit", "verify", *place, "--known", exported["hash"])
        assert found == {"entries": 3, "last_sequence": 3, "hash": exported["hash"]}
    assert (await run(world, "audit", "export", file)).exit_code == FAILED, "nothing is overwritten"

    wrong = await run(world, "audit", "verify", file, "--genesis-hash", "b" * 64)
    assert (wrong.exit_code, "first entry" in wrong.output) == (NOT_VERIFIED, True)
    unknown = await run(world, "audit", "verify", file, "--known", "b" * 64)
    assert (unknown.exit_code, "--known" in unknown.output) == (NOT_VERIFIED, True)
    file.write_bytes(file.read_bytes().replace(LEAKED.encode(), b"0" * 32))
    changed = await run(world, "audit", "verify", file)
    assert changed.exit_code == NOT_VERIFIED
    assert "entry 2: hash:" in changed.output
    assert changed.output == text_snapshot
    file.write_bytes(b"")
    empty = await run(world, "audit", "verify", file)
    assert (empty.exit_code, empty.output) == (NOT_VERIFIED, text_snapshot)


async def test_tail_prints_the_last_entries_as_text(world):
    result = await run(world, "audit", "tail", "-n", 2, "--no-follow")
    first, second = result.output.splitlines()
    assert f"revocation key_id {LEAKED}" in first
    assert "directory epoch 2" in second
    assert re.search(r"applied \(spring\) \w+ by \S", second)


async def test_tail_follows_new_entries(world, monkeypatch):
    monkeypatch.setattr(audit, "POLL_SECONDS", 0.01)
    said: list[dict[str, Any]] = []
    monkeypatch.setattr(audit, "print_json", said.append)
    following = asyncio.create_task(
        audit.tail(count=1, follow=True, gateway=world.nodes["v0"].url, output=audit.Output.json)
    )
    await eventually(lambda: said)
    async with world.nodes["v0"].client() as client:
        await client.publish_revocation(revocation("a" * 32))
    await eventually(lambda: len(said) == 2)
    following.cancel()
    await asyncio.gather(following, return_exceptions=True)
    assert said[-1]["about"]["key_id"] == "a" * 32


async def test_directory_verify_proves_the_signers_of_a_height_from_the_genesis(world, text_snapshot):
    genesis = world.material.genesis
    before = await answer(world, "directory", "verify", "--height", 2, "--genesis-hash", genesis_hash(genesis))
    assert (before["epoch"], before["signers"]) == (1, ["v0"])
    assert [key["key_id"] for key in before["members"][0]["keys"]] == [signer("v0").key_id]
    assert before["directory_hash"] == directory_hash(genesis.directory)
    folder = world.nodes["v0"].node.config.data_folder
    unpinned = await answer(world, "directory", "verify", "--height", 2, "--source", folder)
    assert unpinned == {**before, "proof": [unpinned["proof"][0], *before["proof"][1:]]}
    assert "--genesis-hash" in unpinned["proof"][0]
    assert [before["proof"][0], *unpinned["proof"]] == text_snapshot
    told = (await run(world, "directory", "verify")).output
    assert "1 to 3" in told

    assert (await run(world, "directory", "verify", "--height", 99)).exit_code == NO_ANSWER
    assert (await run(world, "directory", "verify", "--height", 0)).exit_code == USAGE
    assert (await run(world, "directory", "verify", "--genesis-hash", "b" * 64)).exit_code == NOT_VERIFIED


@pytest.mark.slow
async def test_epochs_are_listed_shown_and_compared(world):
    assert [item["epoch"] for item in await answer(world, "directory", "history")] == [1, 2]
    assert (await answer(world, "directory", "show"))["reason"] == "spring"
    assert (await answer(world, "directory", "show", 1))["epoch"] == 1
    assert (await run(world, "directory", "show", 3)).exit_code == FAILED
    assert await answer(world, "directory", "diff", 1, 2) == []
    for words in (("history",), ("show", 2)):
        assert "spring" in (await run(world, "directory", *words)).output
