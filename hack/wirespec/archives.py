"""Build wire-archive.tar, the test vector for `agentworld export`: an archive of the sample world with two blocks."""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

from agentworld_client.audit.export import export
from agentworld_client.source import Tip
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.validate import replay_bundle
from agentworld_core.messages import BlockBundle, Genesis
from wirespec.block_vectors import make_bundle
from wirespec.samples import SmallWorld, make_signed_action


def two_blocks(world: SmallWorld) -> tuple[BlockBundle, BlockBundle]:
    """Return the sample world's first block, and a second block in which the agent ada moves."""
    chain = replay_bundle(world.chain, world.bundle).chain_after(world.bundle.block)
    return world.bundle, make_bundle(chain, [make_signed_action("ada", "agent.move", {"to": [4, 4]}, 3)])


class _SampleSource:
    """An in-memory block source for the sample world, with only the methods that ``export`` calls."""

    def __init__(self, world: SmallWorld):
        self._genesis = world.genesis
        self._blocks = two_blocks(world)

    async def genesis(self) -> Genesis:
        return self._genesis

    async def tip(self) -> Tip:
        block = self._blocks[-1].block
        return Tip(block.height, block_hash_of(block), block.state_root)

    async def blocks(self, start: int, *, limit: int = 64) -> tuple[BlockBundle, ...]:
        return self._blocks[start - 1 : start - 1 + limit]


def build_archive(world: SmallWorld) -> bytes:
    """Export the two blocks of the sample world and return the bytes of the archive."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "world.tar"
        asyncio.run(export(_SampleSource(world), path))  # type: ignore[arg-type]
        return path.read_bytes()
