"""Find the default token and the CA of the user's own local world at an address.

Only the token named ``default`` is found. A World that lists other tokens has decided who gets which role, and an agent
that is meant to be a player must not get a stronger one because its user owns the world.

Every command imports this module, so it must stay cheap to import.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from agentworld_client.access.projects import read_index, read_json_object

DEFAULT_TOKEN_FILE = "tokens/default"  # noqa: S105 - a path in the directory of a world
CA_FILE = "access/ca.crt"


class OwnFiles(NamedTuple):
    """The files with the default token and the generated CA of a world. Each is None if the world has no such file."""

    token: Path | None = None
    ca: Path | None = None


def find_own_files(url: str) -> OwnFiles:
    """Return the files of the running world of this user that has a node at ``url``."""
    with contextlib.suppress(ValueError):  # a client reports a malformed address when it connects
        parts = urlsplit(url)
        # Nodes listen only on 127.0.0.1. Another user can listen on the same port of any other loopback address.
        if parts.hostname in ("127.0.0.1", "localhost") and parts.port and not parts.path.strip("/"):
            for world in read_index():
                if world.gateway and node_dir_for_port(parts.port, world.folder):
                    files = (world.folder / name for name in (DEFAULT_TOKEN_FILE, CA_FILE))
                    return OwnFiles(*(file if os.access(file, os.R_OK) else None for file in files))
    return OwnFiles()


def node_dir_for_port(port: int, world_dir: Path) -> Path | None:
    """Return the directory of the world's node whose client port is ``port``, or None."""
    configs = (world_dir / "nodes").glob("*/config.json")
    return next((file.parent for file in configs if str(read_json_object(file).get("http_port")) == str(port)), None)
