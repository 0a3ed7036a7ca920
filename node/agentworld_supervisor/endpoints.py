"""The address and credentials with which the owner of a local world reaches each of its nodes.

The owner is the supervisor, and any command that can read the world directory. It reaches a node at its internal port,
which the supervisor records when it starts that node.
"""

from __future__ import annotations

import json
from pathlib import Path

from agentworld_client.access.credentials import Endpoint, internal_credentials
from agentworld_client.access.own_worlds import DEFAULT_TOKEN_FILE
from agentworld_core.access import ACCESS_FILE, AccessPolicy, InternalKey
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.manifests.access_spec import is_default_grant
from agentworld_supervisor.ports import LOOPBACK
from agentworld_util.clock import unix_ms

ACCESS_DIR = "access"
INTERNAL_KEY_FILE = f"{ACCESS_DIR}/internal-key"
INTERNAL_PORT_FILE = "internal.json"
"""The file in a node's directory that holds its ``InternalPort``."""


@dataclass(frozen=True, kw_only=True)
class InternalPort:
    """The number of a node's internal port, and the identity that the node proves there."""

    port: int
    peer_id: str


def find_endpoint(folder: Path, node_id: str, *, client_port: int) -> Endpoint:
    """Return the endpoint at which the owner of the world directory ``folder`` may use every route of a node.

    Before the node's first start, and while a lost record is being recreated, this is the client port.
    """
    internal = read_internal_port(folder, node_id)
    key = None if internal is None else read_internal_key(folder)
    if internal is None or key is None:
        return Endpoint(f"http://{LOOPBACK}:{client_port}")
    return Endpoint(f"https://{LOOPBACK}:{internal.port}", internal_credentials(key, frozenset([internal.peer_id])))


def read_internal_port(folder: Path, node_id: str) -> InternalPort | None:
    """Return the internal port that a node was last started with, or None if it has none or the record is damaged."""
    try:
        stored = json.loads((folder / "nodes" / node_id / INTERNAL_PORT_FILE).read_bytes())
        return InternalPort(port=int(stored["port"]), peer_id=str(stored["peer_id"]))
    except OSError, ValueError, LookupError, TypeError:
        return None


def read_internal_key(folder: Path) -> InternalKey | None:
    """Return the internal key in a world directory, or None if it is missing, unreadable or damaged."""
    try:
        return InternalKey.parse((folder / INTERNAL_KEY_FILE).read_bytes())
    except OSError:
        return None


def read_policy(folder: Path) -> AccessPolicy | None:
    """Return the access policy in a world directory, or None if it is missing, unreadable or damaged."""
    try:
        return AccessPolicy.from_dict(json.loads((folder / ACCESS_DIR / ACCESS_FILE).read_bytes()))
    except OSError, ValueError, AgentWorldError:
        return None


def is_default_token(folder: Path, token: str) -> bool:
    """Return whether a world accepts ``token`` with the name and the role of the default token."""
    policy = read_policy(folder)
    grant = policy.clients.find_grant(token, now_ms=unix_ms()) if policy and policy.clients else None
    return grant is not None and is_default_grant(grant.name, grant.role)


def read_default_token(folder: Path) -> str:
    """Return the default token of a world, or an empty string if it has none."""
    try:
        token = (folder / DEFAULT_TOKEN_FILE).read_text().strip()
    except OSError, ValueError:
        return ""
    return token if is_default_token(folder, token) else ""
