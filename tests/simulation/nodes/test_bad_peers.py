"""How much stalling, slow and lying peers delay a node that has lost its disk, measured in virtual time."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable
from typing import ClassVar

import pytest

from agentworld_core.blob_protocol import Contents
from agentworld_core.codec import decode, encode
from agentworld_core.messages import Blocks
from agentworld_node.network.interface import RequestHandler
from agentworld_node.node import Node
from agentworld_node.sync import block_sync
from agentworld_node.sync.blobs import GET_CONTENT
from agentworld_node.sync.block_sync import GET_BLOCKS
from tests.simulation.nodes import runner
from tests.simulation.nodes.clients import Client
from tests.simulation.nodes.oracles import wait_for_backfill
from tests.simulation.nodes.scenario import Scenario
from tests.simulation.nodes.world import World

HEIGHT = 16
BLOCKS_PER_REQUEST = 2
NEVER, JUST_IN_TIME = 1000.0, 9.0
"""Response delays in virtual seconds. A request times out after ten."""
Behaviour = Callable[[RequestHandler], RequestHandler]


def stalls(_honest: RequestHandler) -> RequestHandler:
    async def serve(_peer_id: str, _question: bytes) -> bytes:
        await asyncio.sleep(NEVER)
        return b""

    return serve


def responds_slowly(honest: RequestHandler) -> RequestHandler:
    async def serve(peer_id: str, question: bytes) -> bytes:
        await asyncio.sleep(JUST_IN_TIME)
        return await honest(peer_id, question)

    return serve


def lies(honest: RequestHandler) -> RequestHandler:
    async def serve(peer_id: str, question: bytes) -> bytes:
        answer = await honest(peer_id, question)
        if answer[1:3] == encode(Contents((), ()))[1:3]:
            contents = decode(Contents, answer)
            return encode(dataclasses.replace(contents, data=tuple(data + b"!" for data in contents.data)))
        bundles = decode(Blocks, answer).bundles
        return encode(Blocks(tuple(dataclasses.replace(one, batch=bundles[0].batch) for one in reversed(bundles))))

    return serve


class DiskLossWorld(World):
    """A world in which the gateway loses its disk, and fetches all blocks and their blobs again."""

    behaviours: ClassVar[dict[str, Behaviour]]
    took: ClassVar[dict[str, float]]

    async def _run(self) -> None:
        for machine in self.machines.values():
            machine.start()
        client = Client(self, "a0")
        await client.act("agent.register", {"position": [0, 0]})
        while max(self.blocks) < HEIGHT:
            await client.act("agent.move", {"to": [0, max(self.blocks)]})
        for name, behave in self.behaviours.items():
            node = self.machines[name].node
            assert node is not None
            for protocol in (GET_BLOCKS, GET_CONTENT):
                node.network.serve(protocol, behave(node.network._server._handlers[protocol]))  # type: ignore[attr-defined]
        machine, began = self.machines["g0"], self.loop.now
        machine.wipe()
        assert await machine.ask(lambda node: node.ledger.wait_height(HEIGHT, seconds=300), seconds=300)
        await wait_for_backfill(self)
        self.took["blocks"] = self.loop.now - began
        began = self.loop.now
        for height in range(1, HEIGHT + 1):
            await machine.ask(lambda node, height=height: fetch_blobs(node, height), seconds=60)  # type: ignore[misc]
        self.took["blobs"] = self.loop.now - began


async def fetch_blobs(node: Node, height: int) -> None:
    block = node.ledger.block(height)
    assert block is not None
    wanted = {block.action_root, block.journal_ref, block.receipts_root}
    assert (await node.content.fetch(wanted)).keys() == wanted


def measure_resync(monkeypatch: pytest.MonkeyPatch, **behaviours: Behaviour) -> dict[str, float]:
    """Return the seconds needed to fetch all blocks and all blobs while the named peers misbehave."""
    monkeypatch.setattr(runner, "World", DiskLossWorld)
    monkeypatch.setattr(block_sync, "BLOCKS_PER_REQUEST", BLOCKS_PER_REQUEST)
    monkeypatch.setattr(DiskLossWorld, "behaviours", behaviours, raising=False)
    monkeypatch.setattr(DiskLossWorld, "took", {}, raising=False)
    outcome = runner.run_seed(0, lambda _drawn: Scenario(clients=0))
    assert outcome.violation is None, outcome.violation
    return DiskLossWorld.took


def test_stalling_slow_and_lying_peers_delay_a_resync_by_less_than_a_request_timeout(monkeypatch):
    clean = measure_resync(monkeypatch)
    among_bad_ones = measure_resync(monkeypatch, v0=stalls, v1=responds_slowly, v2=lies)
    assert clean.keys() == among_bad_ones.keys() == {"blocks", "blobs"}
    for what in clean:
        # Waiting for even one slow request to finish would take at least nine seconds.
        assert among_bad_ones[what] < clean[what] + 4, (what, clean, among_bad_ones)
