"""Poll the status of a world's local nodes over HTTP."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from pathlib import Path

import aiohttp

from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes.startup import Startup
from agentworld_client.nodes.status import NodeStatus
from agentworld_core.errors import AgentWorldError
from agentworld_core.planning.node_config import NodeConfig
from agentworld_supervisor.endpoints import find_endpoint

REQUEST_SECONDS = 3.0


class StatusPoller:
    """Polls all nodes of the world directory ``folder`` concurrently, and keeps their latest statuses.

    ``reports`` has the last known status of every node, even of one that no longer responds. ``answered`` holds the IDs
    of the nodes that responded to the latest poll.
    """

    def __init__(self, folder: Path):
        self._folder = folder
        self.reports: dict[str, NodeStatus] = {}
        self.answered: frozenset[str] = frozenset()
        self.startups: dict[str, Startup] = {}
        """The progress of the nodes that are still loading their data directories, and so have no status."""
        self._ports: dict[str, int] = {}
        self._session: aiohttp.ClientSession | None = None

    async def poll(self, configs: Iterable[NodeConfig]) -> None:
        """Request the status of each configured node, and forget the nodes that are not in ``configs``."""
        self._ports = {config.node_id: config.http_port for config in configs}
        responses = await asyncio.gather(*map(self._fetch_status, self._ports))
        by_node = dict(zip(self._ports, responses, strict=True))
        self.startups = {node_id: response for node_id, response in by_node.items() if isinstance(response, Startup)}
        self.record(
            {node_id: None if isinstance(response, Startup) else response for node_id, response in by_node.items()}
        )

    async def fetch_latest(self) -> list[NodeStatus]:
        """Return the current statuses of the polled nodes that respond, without recording them."""
        responses = await asyncio.gather(*map(self._fetch_status, self._ports))
        return [response for response in responses if isinstance(response, NodeStatus)]

    def record(self, responses: Mapping[str, NodeStatus | None]) -> None:
        """Record the results of a poll by node ID. A node with None did not respond, and keeps its last status."""
        self.answered = frozenset(node_id for node_id, response in responses.items() if response is not None)
        self.reports = {
            node_id: response or self.reports.get(node_id) or NodeStatus(node_id=node_id)
            for node_id, response in responses.items()
        }

    def reachable(self) -> list[NodeStatus]:
        """Return the statuses of the nodes that responded to the latest poll, highest block height first."""
        statuses = [self.reports[node_id] for node_id in self.answered]
        return sorted(statuses, key=lambda status: (-status.head.height, status.node_id))

    def client(self, node_id: str) -> GatewayClient:
        """Return an API client, without retries, for a node that was included in the latest poll."""
        if self._session is None:
            self._session = aiohttp.ClientSession()  # created lazily, because it needs a running event loop
        endpoint = find_endpoint(self._folder, node_id, client_port=self._ports[node_id])
        return GatewayClient(
            endpoint.url,
            patience=0.0,
            request_timeout=REQUEST_SECONDS,
            session=self._session,
            credentials=endpoint.credentials,
        )

    async def close(self) -> None:
        """Close the connections to all nodes."""
        if self._session is not None:
            await self._session.close()

    async def _fetch_status(self, node_id: str) -> NodeStatus | Startup | None:
        """Return a node's status, its progress if it is still loading its data, or None if it is unreachable."""
        try:
            status = NodeStatus.from_json(await self.client(node_id).status())
        except AgentWorldError as error:
            return Startup.from_error(error)
        return status if status.node_id == node_id else None  # another node may have taken over the port
