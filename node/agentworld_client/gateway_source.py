"""A gateway as the counterpart of a long command, such as a verification or an export."""

from __future__ import annotations

from agentworld_client.gateway import GatewayClient


class GatewaySource(GatewayClient):
    """A client that waits for the restart of a gateway, once a gateway has answered. A wrong address fails quickly."""

    async def __aenter__(self) -> GatewayClient:
        self._transport.outlasts_restarts = True
        return await super().__aenter__()

    def trust_address(self) -> None:
        """Wait for a restart from the first request on, because the gateway has answered another process."""
        self._transport.note_success()
