"""Assign a key to an agent, or ban it, in a world that ``Material`` has created."""

from __future__ import annotations

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import Governor
from agentworld_client.submit import Agent
from tests.unit.node.material import WORLD, signer


async def assign_key(client: GatewayClient, agent_id: str, public_key: bytes | None) -> None:
    author, approver = (
        Governor(client, Agent(signer("gov"), world_id=WORLD, actor_id=name)) for name in ("author", "approver")
    )
    await author.register()
    await approver.register()
    number = await author.propose({"agent_keys": {agent_id: public_key}})
    await author.shadow(number)
    await approver.approve(number)
    await author.apply(number)
