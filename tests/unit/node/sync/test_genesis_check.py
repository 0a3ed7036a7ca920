"""Nodes with different genesis hashes refuse each other, report it, and recover without losing data."""

import asyncio
import dataclasses

import pytest

from agentworld_client.nodes.status import MemberSeen
from agentworld_control.genesis_mismatch import describe_mismatch
from agentworld_core.codec import encode
from agentworld_core.errors import InvalidField
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import key_entry
from agentworld_core.membership.drafts import Draft
from agentworld_core.signing import add_signature, unsigned
from agentworld_node.api.status import StatusReporter
from agentworld_node.ledger.data_dir import VOTES
from agentworld_node.membership.draft_exchange import FOUNDING
from agentworld_node.network.interface import Peer
from agentworld_node.sync import genesis_check, peer_discovery
from agentworld_node.sync.genesis_check import GenesisCheck
from agentworld_supervisor.genesis_replacement import set_aside_genesis_data
from tests.memory_network import MemoryHub
from tests.unit.control.founders import Founders
from tests.unit.control.parties import SharedPoller, SharedWorld
from tests.unit.node.material import PARAMETERS, Material, next_epoch, peer_id, registrations, signer
from tests.unit.node.running import memory_world
from tests.waiting import eventually


async def test_a_genesis_mismatch_is_reported_and_repaired(tmp_path, monkeypatch, text_snapshot):
    monkeypatch.setattr(peer_discovery, "ADMIT_SECONDS", 0.05)
    material = Material(tmp_path, validators=("v0", "v1"), parameters=dataclasses.replace(PARAMETERS, leaseless=True))
    other = add_signature(unsigned(dataclasses.replace(material.genesis, created_at_ms=1)), signer("gov"))
    (tmp_path / "other.cbor").write_bytes(encode(other))
    async with memory_world(material, start=False) as world:
        (first,) = await world.start("v0")
        (second,) = await world.start("v1", genesis_file=str(tmp_path / "other.cbor"))
        await eventually(lambda: first.node.peer_finder.genesis_check.refused() and not first.network.connected())
        statuses = [StatusReporter(running.node).status() for running in (first, second)]
        assert [(item.other_genesis_hash, item.in_step) for status in statuses for item in status.members] == [
            (genesis_hash(other), False),
            (genesis_hash(material.genesis), False),
        ]
        message = describe_mismatch(statuses[:1], is_party=True)
        assert all(part in message for part in ("v1", genesis_hash(other), "--replace-genesis"))

        await second.stop()
        data = material.node_folder("v1") / "data"
        votes = (data / VOTES).read_bytes()
        set_aside_genesis_data([data], tmp_path / "replaced")
        assert (data / VOTES).read_bytes() == votes
        assert (tmp_path / "replaced" / "v1" / "world.sqlite").exists()
        now_ms = genesis_check.monotonic_ms
        monkeypatch.setattr(genesis_check, "monotonic_ms", lambda: now_ms() + genesis_check.REFUSAL_MS)
        await world.start("v1")
        await world.commit("v0", registrations(1)[1])
        await eventually(lambda: not describe_mismatch([StatusReporter(first.node).status()], is_party=True))
        await world.height(1)
    with pytest.raises(InvalidField) as caught:
        set_aside_genesis_data([data], tmp_path / "again")
    assert str(caught.value) == text_snapshot
    assert (data / "world.sqlite").exists()


async def test_a_peer_that_is_still_founding_the_world_is_neither_confirmed_nor_refused(tmp_path):
    founders, hub = Founders(tmp_path), MemoryHub()
    genesis = founders.complete("ada", "bo", "cy").document
    own, founder = hub.network(peer_id("own")), hub.network(genesis.directory.members[1].peer_id)

    async def serve_founding(_peer_id: str, _question: bytes) -> bytes:
        return Draft(document=genesis).encode()

    founder.serve(FOUNDING, serve_founding)
    own.set_peers([Peer(founder.peer_id)])
    for network in (founder, own):
        await network.start()
    results = []
    check = GenesisCheck(genesis, genesis_hash(genesis), own, on_result=lambda *result: results.append(result))
    await check.compare(founder.peer_id, is_known=True)
    assert (results, check.refused()) == ([], [])
    for network in (founder, own):
        await network.stop()


async def test_complete_directories_with_different_signatures_do_not_split_a_world(tmp_path):
    """Unlike a genesis, a membership directory is identified without its signatures, and a block selects one copy."""
    material = Material(tmp_path, validators=("v0", "v1"))
    governance = [key_entry(signer(name).public_key, 1) for name in ("gov", "second")]
    proposed = next_epoch(material.genesis.directory, governance=governance, reason="add a key")
    copies = {"v0": proposed, "v1": add_signature(proposed, signer("second"))}
    async with memory_world(material) as world:
        await world.commit("v0", registrations(1)[1])

        async def publish(name: str) -> None:
            async with world.nodes[name].client() as client:
                await client.publish_directory(copies[name])

        await asyncio.gather(*map(publish, copies))
        ledgers = [running.node.ledger for running in world.nodes.values()]
        await eventually(lambda: all(ledger.directory_at(ledger.height + 1).epoch == 2 for ledger in ledgers))
        await world.commit("v1", registrations(1, prefix="b")[1])
        assert ledgers[0].directory(2) == ledgers[1].directory(2)


async def test_the_status_of_a_party_names_the_mismatch(tmp_path, monkeypatch, text_snapshot):
    report = SharedPoller._report

    def report_with_mismatch(*arguments):
        status = report(*arguments)
        member = MemberSeen(node_id="bo-0", other_genesis_hash="ab" * 32)
        return status and dataclasses.replace(status, members=(member,))

    monkeypatch.setattr(SharedPoller, "_report", report_with_mismatch)
    world = SharedWorld(tmp_path, ("ada", "bo"))
    await world.rounds(2)
    reason, message = world["ada"].condition("Degraded")
    assert reason == "GenesisMismatch"
    assert "ab" * 32 in message
    assert "bo-0" in message
    assert message == text_snapshot
