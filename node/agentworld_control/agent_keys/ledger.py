"""Read the parts of a world's state on which an AgentKey depends."""

from __future__ import annotations

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import read_record
from agentworld_control.agent_keys.requests import Request
from agentworld_core.dataclass import dataclass
from agentworld_core.world.agent_keys import KeyRecord
from agentworld_core.world.state import AgentRecord, LeftRecord


@dataclass(frozen=True, kw_only=True)
class AgentView:
    """The state of one agent ID in the ledger."""

    key: KeyRecord | None  #: None if the key has never changed
    is_banned: bool
    has_registered: bool

    def fulfills(self, request: Request) -> bool:
        """Return whether the request is the latest decision of governance. The agent may have changed its key since."""
        if request.public_key is None:
            return self.is_banned
        return self.key is not None and self.key.assigned == request.public_key


async def read_agent(client: GatewayClient, agent_id: str) -> AgentView:
    """Read the state of an agent ID."""
    left = await read_record(client, LeftRecord, agent_id)
    if left is None:
        has_registered = await read_record(client, AgentRecord, agent_id) is not None
    else:
        has_registered = left.has_registered
    key = await read_record(client, KeyRecord, agent_id)
    return AgentView(key=key, is_banned=left is not None and left.is_banned, has_registered=has_registered)
