"""Helpers that run complete nodes in one process, connected by an in-memory network."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import aiohttp

from agentworld_client.gateway import GatewayClient
from agentworld_core.messages import ActionEnvelope
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_node.api.server import http_server
from agentworld_node.network.interface import Peer
from agentworld_node.node import Node
from tests.memory_network import MemoryHub, MemoryNetwork
from tests.unit.node.material import Material, peer_id
from tests.waiting import eventually

PATIENCE = 30.0


class RunningNode:
    """A node and the task that runs it."""

    def __init__(self, node: Node, network: MemoryNetwork):
        self.node = node
        self.network = network
        self.server = http_server(node)
        self.task = asyncio.create_task(node.run(self.server))

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.node.http_port}"

    @property
    def height(self) -> int:
        return self.node.ledger.height

    def client(self, **options: Any) -> GatewayClient:
        return GatewayClient(self.url, **options)

    async def listening(self) -> None:
        await eventually(lambda: self.node.http_port or self.task.done(), what="the HTTP server")

    async def stop(self) -> None:
        self.node.stop()
        await self.task

    async def kill(self) -> None:
        """Cancel the node's task without a clean shutdown, which is the closest to a crash within one process."""
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)


class MemoryWorld:
    """The nodes of one world, connected by an in-memory network."""

    def __init__(self, material: Material):
        self.material = material
        self.hub = MemoryHub()
        self.nodes: dict[str, RunningNode] = {}
        self.sandbox_of: Callable[[str], Sandbox | None] = lambda _name: None

    def network(self, name: str) -> MemoryNetwork:
        """Return an in-memory network endpoint for a node, or for a peer that the test controls."""
        network = self.hub.network(peer_id(name))
        network.set_peers(self.peers_of(name))
        return network

    def peers_of(self, name: str) -> list[Peer]:
        """Return all nodes of the world except ``name`` as peers."""
        return [Peer(peer_id(other)) for other in self.material.names if other != name]

    async def start(self, *names: str, **changes: Any) -> list[RunningNode]:
        """Start the named nodes (by default all), and return them once their HTTP servers listen."""
        started = []
        for name in names or self.material.names:
            network = self.network(name)
            config = self.material.config(name, **changes)
            node = Node(config, network=network, sandbox=self.sandbox_of(name))
            node.peer_finder.set_listed_peers(self.peers_of(name))
            self.nodes[name] = running = RunningNode(node, network)
            started.append(running)
        for running in started:
            await running.listening()
        return started

    async def stop(self) -> None:
        running = [node for node in self.nodes.values() if not node.task.done()]
        for node in running:
            node.node.stop()
        await asyncio.gather(*(node.task for node in running), return_exceptions=True)

    def leader(self) -> str | None:
        """Return the name of the node that holds the leader lease, or None if no node does."""
        return next(
            (name for name, running in self.nodes.items() if running.node.lease and running.node.lease.is_held), None
        )

    async def height(self, height: int, *names: str, seconds: float = PATIENCE) -> None:
        """Wait until the named nodes (by default all) have committed ``height``.

        Re-raise the error of a failed node.
        """
        chosen = [self.nodes[name] for name in names] if names else list(self.nodes.values())
        await eventually(
            lambda: all(running.height >= height or running.task.done() for running in chosen),
            seconds=seconds,
            what=f"height {height}",
        )
        for running in chosen:
            if running.task.done():
                running.task.result()

    async def commit(self, name: str, actions: Sequence[ActionEnvelope]) -> list[dict[str, Any]]:
        """Submit actions to a node, wait until they are committed, and return their receipts."""
        async with self.nodes[name].client() as client:
            receipts = await client.submit(actions, wait=True)
        assert [receipt.get("status") for receipt in receipts] == ["committed"] * len(actions), receipts
        return receipts


@asynccontextmanager
async def memory_world(material: Material, *, start: bool = True) -> AsyncIterator[MemoryWorld]:
    """Yield an in-memory world and stop its nodes on exit. With ``start=False``, the test starts the nodes."""
    world = MemoryWorld(material)
    try:
        if start:
            await world.start()
        yield world
    finally:
        await world.stop()


async def get(url: str, path: str) -> tuple[int, str]:
    """Send a GET request and return the status and the response text."""
    async with aiohttp.ClientSession() as session, session.get(url + path) as response:
        return response.status, await response.text()
