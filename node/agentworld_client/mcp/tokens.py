"""Bearer tokens with which MCP clients act as agents over HTTP.

A token is a hash of the agent's key, the world's genesis and a secret in the user's data directory. The secret is empty
until the token is first renewed. Replacing the secret or the key revokes the token.

The secret belongs to the agent's key and not to one world. A fork keeps the keys of its agents, and one renewal must
revoke the agent's tokens in all forks.
"""

from __future__ import annotations

import secrets
from pathlib import Path

from agentworld_client.agent import ConnectedAgent
from agentworld_core.hashing import content_id
from agentworld_core.ids import check_id
from agentworld_util.files import user_data_dir, write_atomically
from agentworld_util.os_errors import system_refused


def current_token(agent: ConnectedAgent, key_scope: str) -> str:
    """Return the agent's token. The secret is read each time, so that a renewal also reaches running servers."""
    path = _secret_path(agent)
    try:
        secret = path.read_bytes()
    except FileNotFoundError, NotADirectoryError:  # the token was never renewed
        secret = b""
    except OSError as error:
        raise system_refused(error, f"cannot read the token secret of {agent.id}", path=path) from error
    material = f"mcp/{agent.id}/".encode() + agent.agent.signer.pem() + key_scope.encode() + secret
    return f"{agent.id}.{content_id(material)[:40]}"


def renew_token(agent: ConnectedAgent) -> None:
    """Store a new secret, which revokes the agent's earlier tokens in every world."""
    path = _secret_path(agent)
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(path, secrets.token_hex(32).encode(), mode=0o600)
    except OSError as error:
        raise system_refused(error, f"cannot store the token secret of {agent.id}", path=path) from error


def _secret_path(agent: ConnectedAgent) -> Path:
    # World names have no dots, so this directory cannot collide with the data directory of a world.
    return user_data_dir() / ".mcp-secrets" / f"{check_id(agent.id, field='agent')}-{agent.agent.signer.key_id}"
