"""The agent as which a command acts or reads."""

from __future__ import annotations

import getpass
from pathlib import Path

from agentworld_client.agent import ConnectedAgent
from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_client.identity.key_rings import open_key_ring
from agentworld_client.player import PlayerWorld, agent_of_token, open_agent, open_agent_of_token
from agentworld_core.errors import InvalidField
from agentworld_core.ids import id_like
from agentworld_core.messages import Genesis


def default_agent_id(world: Genesis | PlayerWorld) -> str:
    """Return the agent of the token, or else the login name, or ``me`` if the user has none, as in some containers."""
    try:
        return agent_of_token(world) or id_like(getpass.getuser()) or "me"
    except KeyError, OSError:
        return "me"


def require_agent_of_token(world: Genesis | PlayerWorld, *, field: str) -> str:
    """Return the agent that the token names. If it names none, raise InvalidField for the omitted argument."""
    if not (agent_id := agent_of_token(world)):
        raise InvalidField("is required, unless a player token names the agent", field=field, remedy="give an agent ID")
    return agent_id


async def connect_agent(
    client: GatewayClient, agent_id: str, *, world: Genesis | PlayerWorld, key: Path | None
) -> ConnectedAgent:
    """Return an agent that signs with a key file, or else with its default key."""
    ring = None if key is None else open_key_ring(key)
    return ConnectedAgent(client, await open_agent(client, agent_id, world=world, ring=ring))


async def connect_as_player(client: GatewayClient, denial: GatewayError, *, key: Path | None) -> ConnectedAgent:
    """Return the token's agent, if a player token was denied a read of the whole world. Otherwise raise ``denial``."""
    return ConnectedAgent(client, await open_agent_of_token(client, denial, key=key))
