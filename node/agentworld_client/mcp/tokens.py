"""Bearer tokens with which MCP clients act as agents over HTTP.

A token is a hash of the agent's key, the world's genesis and a random secret in the user's data directory. Replacing
the secret or the key revokes the token. An agent without a secret has the token that version 0.1.0 derived from the key
alone.

The secret belongs to the agent's key and not to one world. A fork keeps the keys of its agents, so a secret per world
would let a revoked token from 0.1.0 work again in every new fork.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path

from agentworld_client.agent import ConnectedAgent
from agentworld_client.player_requests import WRONG_KEY
from agentworld_client.util.files import user_data_dir, write_atomically
from agentworld_client.util.os_errors import system_refused
from agentworld_core.errors import AgentWorldError, NotFound
from agentworld_core.hashing import content_id
from agentworld_core.ids import check_id


def current_token(agent: ConnectedAgent, key_scope: str) -> str:
    """Return the agent's token. The secret is read each time, so that a renewal also reaches running servers."""
    path = _secret_path(agent)
    material = f"mcp/{agent.id}/".encode() + agent.agent.signer.pem()
    try:
        with suppress(FileNotFoundError, NotADirectoryError):  # the token was never renewed
            material += key_scope.encode() + path.read_bytes()
    except OSError as error:
        raise system_refused(error, f"cannot read the token secret of {agent.id}", path=path) from error
    return f"{agent.id}.{content_id(material)[:40]}"


def renew_token(agent: ConnectedAgent) -> None:
    """Store a new secret, which revokes the agent's earlier tokens in every world."""
    path = _secret_path(agent)
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(path, secrets.token_hex(32).encode(), mode=0o600)
    except OSError as error:
        raise system_refused(error, f"cannot store the token secret of {agent.id}", path=path) from error


async def create_secret_if_new(agent: ConnectedAgent) -> None:
    """Create the random secret from which an agent's bearer token is derived, if the agent is new to the world.

    The agent's key must have been created for this world. An agent that is or was registered gets no secret here,
    because that would revoke a token that version 0.1.0 may have issued. That version always registered an agent before
    it printed a token.
    """
    if _secret_path(agent).exists():
        return
    try:
        is_new = (await agent.player.record())["status"] == "unregistered"
    except AgentWorldError as error:
        # The server explains a wrong key and a gateway of an older release when it starts.
        if error.reason != WRONG_KEY and error.code != NotFound.code:
            raise
        is_new = False
    if is_new:
        renew_token(agent)


def _secret_path(agent: ConnectedAgent) -> Path:
    # World names have no dots, so this directory cannot collide with the data directory of a world.
    return user_data_dir() / ".mcp-secrets" / f"{check_id(agent.id, field='agent')}-{agent.agent.signer.key_id}"
