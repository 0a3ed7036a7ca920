"""A corrupt snapshot fails the verification of a running node, through its API and in its data directory."""

from pathlib import Path

import pytest

from agentworld_client.audit.verifier import VerificationReport, Verifier
from agentworld_client.errors import VerificationFailed
from agentworld_client.gateway import GatewayClient
from agentworld_client.source import WorldSource
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_node.ledger.offline import DataDirSource
from tests.unit.node.material import registrations
from tests.unit.node.running import MemoryWorld, RunningNode
from tests.unit.node.storage.damage import flip_blob

SNAPSHOT = 3


@pytest.fixture
async def world(alone: MemoryWorld) -> MemoryWorld:
    """Start a validator and a gateway, and commit a registration and three moves. The head is above a snapshot."""
    await alone.start("v0", "g0")
    agents, actions = registrations(1)
    await alone.commit("g0", actions)
    for number in range(SNAPSHOT):
        await alone.commit("g0", [agents[0].act("agent.move", {"to": [number, 0]})])
    await alone.height(SNAPSHOT + 1)
    return alone


async def audit(source: WorldSource, world: MemoryWorld, *, start: int = 1) -> VerificationReport:
    verifier = Verifier(await source.genesis(), replay=True, trusted_genesis=genesis_hash(world.material.genesis))
    return await verifier.verify(source, start=start)


def data_folder(node: RunningNode) -> Path:
    return Path(node.node.config.data_folder)


def corrupt_snapshot_chunk(node: RunningNode) -> None:
    """Corrupt the first chunk of the node's snapshot."""
    ledger = node.node.ledger
    bundle = ledger.bundle(SNAPSHOT)
    manifest = load_manifest(bundle.block.snapshot_ref or "", ledger.blob)
    flip_blob(data_folder(node), manifest.chunks[0].content_hash)


async def test_corrupt_snapshot_chunk_fails_verification_but_blocks_still_replay(world, text_snapshot):
    node = world.nodes["g0"]
    await node.node.ledger.wait_until_idle()
    head = node.node.ledger.chain.block_hash
    corrupt_snapshot_chunk(node)
    folder = DataDirSource(data_folder(node))
    verifier = Verifier(await folder.genesis(), replay=True)
    with pytest.raises(VerificationFailed) as caught:
        await verifier.verify(folder, start=SNAPSHOT + 1)
    assert caught.value.message.partition(":")[0] == text_snapshot
    folder.close()
    assert (caught.value.height, verifier.chain.height) == (SNAPSHOT, 0)
    async with GatewayClient(node.url, patience=0) as client:
        with pytest.raises(VerificationFailed) as caught:
            await audit(client, world, start=SNAPSHOT + 1)
        assert caught.value.message.partition(":")[0] == text_snapshot
        # The blocks are intact, so a verification that starts at the genesis does not need the snapshot.
        assert (await audit(client, world)).block_hash == head

    await node.stop()
    (again,) = await world.start("g0")
    assert again.node.ledger.chain.block_hash == head, "the node itself executes what the snapshot no longer gives"
