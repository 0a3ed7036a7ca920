"""Read a node's genesis, peers and settings files, and reload the peers and settings while the node runs."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from agentworld_core.codec import decode
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound
from agentworld_core.messages import GENESIS_LIMIT, Genesis
from agentworld_core.planning.node_config import SETTINGS_FILE, NodeConfig, NodeSettings
from agentworld_node.network.interface import Peer
from agentworld_util.os_errors import reason_of, remedy_of

log = logging.getLogger(__name__)


# A modification time is trusted to reveal later writes only once it is this old.
MIN_MTIME_AGE_NS = 1_000_000_000


def read_genesis(path: Path) -> Genesis:
    """Read and decode a genesis file.

    Raises NotFound if the file is missing, InvalidField if it is unreadable, and a decoding error if it is malformed.
    """
    try:
        return decode(Genesis, path.read_bytes(), limit=GENESIS_LIMIT)
    except FileNotFoundError as error:
        raise NotFound(
            "file not found", field="genesis_file", value=path, remedy="specify the path of the genesis file"
        ) from error
    except OSError as error:
        raise InvalidField(f"cannot be read: {error.strerror}", field="genesis_file", value=path) from error


def read_peers(path: Path, *, own: str) -> tuple[Peer, ...]:
    """Read a peers file, and return the peers sorted by peer id, without the peer id ``own``.

    The format is ``[{"node_id", "peer_id", "addresses", "roles"}]``. Raises InvalidField if the file is unreadable or
    malformed.
    """

    def parse(rows: Any) -> list[Peer]:
        if not isinstance(rows, list):
            raise TypeError("must be a list")
        return [
            Peer(
                str(row["peer_id"]),
                tuple(str(item) for item in row["addresses"]),
                str(row.get("node_id", "")),
                stores="storage" in row.get("roles", ()),
            )
            for row in rows
        ]

    peers = read_json(path, "peers_file", parse)
    return tuple(peer for peer in sorted(peers, key=lambda peer: peer.peer_id) if peer.peer_id != own)


def read_settings(path: Path) -> NodeSettings:
    """Read a node's settings file. Raises InvalidField if it is unreadable or malformed."""
    return read_json(path, "settings_file", NodeSettings.from_dict)


def read_json[T](path: Path, field: str, parse: Callable[[Any], T]) -> T:
    """Read a JSON file and convert it with ``parse``. Raises InvalidField, naming ``field``, if either step fails."""
    try:
        return parse(json.loads(path.read_bytes()))
    except OSError as error:
        message = f"cannot be read: {reason_of(error)}"
        raise InvalidField(message, field=field, value=path, remedy=remedy_of(error)) from error
    except (ValueError, KeyError, TypeError) as error:
        raise InvalidField(f"cannot be read: {error}", field=field, value=path) from error


class WatchedFile[T]:
    """The last valid content of a file that is polled with ``reload``.

    If the file is missing or invalid, the previous content stays in effect and the error is logged once. An empty
    ``path`` disables reloading.
    """

    def __init__(
        self, path: str, read: Callable[[Path], T], *, initial: T, on_change: Callable[[T], None] | None = None
    ):
        self._path = Path(path) if path else None
        self._read = read
        self._on_change = on_change
        self._problem = ""
        self._version: tuple[int, ...] = ()
        self.content = initial

    def reload(self) -> None:
        """Read the file if it was modified, and call ``on_change`` with the new content if that differs.

        The callback runs before ``content`` is updated. It can reject the new content by raising an AgentWorldError.
        """
        if self._path is None:
            return
        version = _file_version(self._path)
        if version and version == self._version:
            return
        problem = ""
        try:
            content = self._read(self._path)
            if content != self.content:
                if self._on_change is not None:
                    self._on_change(content)
                self.content = content
        except AgentWorldError as error:
            problem = str(error)
        if problem and problem != self._problem:
            log.warning("ignoring the change to %s: %s", self._path.name, problem)
        self._problem = problem
        self._version = () if problem else version  # after an error, read the file again even if it is unchanged


SettingsFile = WatchedFile[NodeSettings]
"""The settings that come from the World manifest, which a node applies without a restart."""


def watch_settings(config: NodeConfig, on_change: Callable[[NodeSettings], None] | None = None) -> SettingsFile:
    """Return a watcher for the settings file next to the node's peers file. Call ``reload`` to read it.

    A node that was started manually has no such file, and keeps the default settings.
    """
    path = Path(config.peers_file).with_name(SETTINGS_FILE) if config.peers_file else None
    watched_path = str(path) if path is not None and path.exists() else ""
    return SettingsFile(watched_path, read_settings, initial=NodeSettings(), on_change=on_change)


def _file_version(path: Path) -> tuple[int, ...]:
    """Return the inode, modification time and size of a file, which together reveal a later write.

    Returns an empty tuple if the file is missing, or was modified so recently that another write could go unnoticed.
    """
    try:
        stat = path.stat()
    except OSError:
        return ()
    # Two writes within one tick of the system clock get the same modification time.
    is_old_enough = abs(time.time_ns() - stat.st_mtime_ns) > MIN_MTIME_AGE_NS
    return (stat.st_ino, stat.st_mtime_ns, stat.st_size) if is_old_enough else ()
