"""Audit log entries of running nodes: membership directories, revocations, refusals and revocation comparisons."""

import dataclasses
from pathlib import Path
from typing import Any

import pytest

from agentworld_client.errors import GatewayError
from agentworld_core.codec import encode
from agentworld_core.ids import topic
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.audit import AuditChain, to_line
from agentworld_core.membership.directory import directory_hash
from agentworld_node.storage.audit_log import AUDIT
from tests.unit.node.material import Material, next_epoch, registrations, revocation, signer
from tests.unit.node.running import MemoryWorld, memory_world
from tests.waiting import eventually

LEAKED = signer("leaked").key_id
GOV = signer("gov").key_id


async def audit_entries(world: MemoryWorld, name: str, kind: str) -> list[dict[str, Any]]:
    """Verify the hash chain of a node's audit log from the genesis, and return its entries of one kind."""
    await eventually(lambda: not world.nodes[name].node.audit._waiting)
    async with world.nodes[name].client() as client:
        entries, last = await client.audit(limit=256)
    chain = AuditChain(genesis_hash(world.material.genesis))
    for entry in entries:
        chain.verify_next(to_line(entry))
    assert (chain.sequence, {entry["node_id"] for entry in entries}) == (last, {name})
    return [entry for entry in entries if entry["kind"] == kind]


async def test_every_node_logs_directories_and_revocations_with_their_signer(tmp_path):
    async with memory_world(Material(tmp_path)) as world:
        genesis = world.material.genesis
        following = next_epoch(genesis.directory)
        async with world.nodes["v0"].client() as client:
            await client.publish_revocation(revocation(LEAKED))
            await client.publish_directory(following)
        for one in world.nodes.values():
            await eventually(lambda node=one.node: node.ledger.directory(2) and LEAKED in node.keyring.revocations)
        for name in world.nodes:
            found = [(entry["about"], entry["outcome"]) for entry in await audit_entries(world, name, "directory")]
            assert found == [
                ({"epoch": item.epoch, "hash": directory_hash(item)}, "applied")
                for item in (genesis.directory, following)
            ]
            (entry,) = await audit_entries(world, name, "revocation")
            assert (entry["about"]["key_id"], entry["asked_by"], entry["reason"]) == (LEAKED, GOV, "leaked")


async def test_refused_document_is_logged_once_with_reason_and_sender(tmp_path, text_snapshot):
    async with memory_world(Material(tmp_path, validators=("v0",))) as world:
        forged = revocation(LEAKED, by="v0")
        async with world.nodes["v0"].client() as client:
            for _ in range(3):
                with pytest.raises(GatewayError) as caught:
                    await client.publish_revocation(forged)
                assert caught.value.message == text_snapshot
                message = caught.value.message
            skipping = dataclasses.replace(next_epoch(world.material.genesis.directory), epoch=7)
            with pytest.raises(GatewayError) as caught:
                await client.publish_directory(skipping)
            assert str(caught.value) == text_snapshot
        (entry,) = await audit_entries(world, "v0", "revocation")
        assert (entry["outcome"], entry["asked_by"]) == ("refused", "control")
        assert message in entry["reason"]
        assert [entry["outcome"] for entry in await audit_entries(world, "v0", "directory")] == ["applied", "refused"]

        liar = world.network("v1")
        await liar.start()
        await eventually(liar.connected)
        await liar.publish(topic("aurora", "membership.revoke"), encode(revocation("b" * 32, by="v0")))
        await eventually(lambda: world.nodes["v0"].node.audit.last_sequence == 4)
        assert (await audit_entries(world, "v0", "revocation"))[-1]["asked_by"] == liar.peer_id
        await liar.stop()


async def test_entries_missing_from_the_log_are_restored_from_the_ledger_at_startup(tmp_path):
    async with memory_world(Material(tmp_path, validators=("v0",))) as world:
        async with world.nodes["v0"].client() as client:
            await client.publish_revocation(revocation(LEAKED))
        before = await audit_entries(world, "v0", "revocation")
        await world.nodes["v0"].stop()
        await world.start("v0")
        assert await audit_entries(world, "v0", "revocation") == before, "a restart says nothing again"
        await world.nodes["v0"].stop()
        (Path(world.nodes["v0"].node.config.data_folder) / AUDIT).unlink()
        await world.start("v0")
        assert [entry["about"] for entry in await audit_entries(world, "v0", "revocation")] == [before[0]["about"]]


async def test_revocation_comparison_is_logged_only_when_its_outcome_changes(tmp_path):
    every_second = {"checkpointInterval": "1s", "reconcileInterval": "1s"}
    async with memory_world(Material(tmp_path, validators=("v0", "v1")), start=False) as world:
        world.material.write_settings({"revocation": every_second})
        await world.start("v0", "v1")
        await world.commit("v0", registrations(1)[1])
        report = world.nodes["v0"].node.revocation_comparer
        await eventually(lambda: report.report.named("in_sync") == ("v1",))
        world.nodes["v1"].node.keyring.revocations.add(revocation("a" * 32, by="nobody"))
        await eventually(lambda: report.report.named("diverged") == ("v1",))
        since = report.report.compared_ms
        await eventually(lambda: report.report.compared_ms > since)
        found = [(entry["about"], entry["outcome"]) for entry in await audit_entries(world, "v0", "comparison")]
        assert found == [({"member": "v1"}, "in_sync"), ({"member": "v1"}, "diverged")]
