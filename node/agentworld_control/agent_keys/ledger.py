"""Read the parts of a world's state on which an AgentKey depends."""

from __future__ import annotations

from collections.abc import Collection

from agentworld_client.gateway import GatewayClient
from agentworld_control.agent_keys.records import read_records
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


async def read_agents(client: GatewayClient, agent_ids: Collection[str]) -> dict[str, AgentView]:
    """Read the state of each agent ID."""
    left = await read_records(client, LeftRecord, agent_ids)
    present = await read_records(client, AgentRecord, [name for name in agent_ids if name not in left])
    keys = await read_records(client, KeyRecord, agent_ids)
    return {
        name: AgentView(
            key=keys.get(name),
            is_banned=name in left and left[name].is_banned,
            has_registered=left[name].has_registered if name in left else name in present,
        )
        for name in agent_ids
    }
