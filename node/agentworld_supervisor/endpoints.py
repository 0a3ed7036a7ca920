"""The address and credentials with which the owner of a local world reaches each of its nodes.

The owner is the supervisor, and any command that can read the world directory. A node of an open world is reached at
its client port, and a node of a protected world at its internal port. While protection is turned on or off, the world
has nodes of both kinds. The supervisor therefore records the internal port of each node when it starts that node.
"""

from __future__ import annotations

import json
from pathlib import Path

from agentworld_client.access.credentials import Endpoint, internal_credentials
from agentworld_core.access import InternalKey
from agentworld_core.dataclass import dataclass
from agentworld_supervisor.ports import LOOPBACK

ACCESS_DIR = "access"
INTERNAL_KEY_FILE = f"{ACCESS_DIR}/internal-key"
INTERNAL_PORT_FILE = "internal.json"
"""The file in a node's directory that holds its ``InternalPort``. It exists only if the node is protected."""


@dataclass(frozen=True, kw_only=True)
class InternalPort:
    """The number of a node's internal port, and the identity that the node proves there."""

    port: int
    peer_id: str


def find_endpoint(folder: Path, node_id: str, *, client_port: int) -> Endpoint:
    """Return the endpoint at which the owner of the world directory ``folder`` may use every route of a node."""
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
    except (OSError, ValueError, LookupError, TypeError):
        return None


def read_internal_key(folder: Path) -> InternalKey | None:
    """Return the internal key in a world directory, or None if it is missing, unreadable or damaged."""
    try:
        return InternalKey.parse((folder / INTERNAL_KEY_FILE).read_bytes())
    except OSError:
        return None
