"""Files of a node besides its configuration: the genesis, and what it reads again while it runs."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Generic, TypeVar

from agentworld_client.util.os_errors import reason_of, remedy_of
from agentworld_core.codec import decode
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound
from agentworld_core.messages import GENESIS_LIMIT, Genesis
from agentworld_core.planning.node_config import SETTINGS_FILE, NodeConfig, NodeSettings
from agentworld_node.network.interface import Peer

log = logging.getLogger(__name__)

T = TypeVar("T")

SETTLED_NS = 1_000_000_000


def read_genesis(path: Path) -> Genesis:
    """Returns the genesis document of a file; a typed error says what is wrong with it."""
    try:
        return decode(Genesis, path.read_bytes(), limit=GENESIS_LIMIT)
    except FileNotFoundError as error:
        raise NotFound(
            "there is no such file", field="genesis_file", value=path, remedy="name the file that holds the genesis"
        ) from error
    except OSError as error:
        raise InvalidField(f"cannot be read: {error.strerror}", field="genesis_file", value=path) from error


def read_peers(path: Path, *, own: str) -> tuple[Peer, ...]:
    """Returns the peers of a file, ``[{"node_id", "peer_id", "addresses", "roles"}]``, without the node itself."""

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
    """Returns the settings of a file; a typed error says what is wrong with it."""
    return read_json(path, "settings_file", NodeSettings.from_dict)


def read_json(path: Path, field: str, parse: Callable[[Any], T]) -> T:
    """Returns what ``parse`` makes of a JSON file; InvalidField says what is wrong with it."""
    try:
        return parse(json.loads(path.read_text()))
    except OSError as error:
        says = f"cannot be read: {reason_of(error)}"
        raise InvalidField(says, field=field, value=path, remedy=remedy_of(error)) from error
    except (ValueError, KeyError, TypeError) as error:
        raise InvalidField(f"cannot be read: {error}", field=field, value=path) from error


class WatchedFile(Generic[T]):
    """What a file said last; a file that is missing or wrong changes nothing and is reported once."""

    def __init__(self, path: str, read: Callable[[Path], T], *, initial: T, take: Callable[[T], None] | None = None):
        self._path = Path(path) if path else None
        self._read = read
        self._take = take
        self._problem = ""
        self._version: tuple[int, ...] = ()
        self.content = initial

    def reload(self) -> None:
        """Reads the file again if it has been written, and hands its content on when it has changed."""
        if self._path is None:
            return
        version = _version_of(self._path)
        if version and version == self._version:
            return
        problem = ""
        try:
            content = self._read(self._path)
            if content != self.content:
                if self._take is not None:
                    self._take(content)
                self.content = content
        except AgentWorldError as error:
            problem = str(error)
        if problem and problem != self._problem:
            log.warning("%s changes nothing: %s", self._path.name, problem)
        self._problem, self._version = problem, () if problem else version


SettingsFile = WatchedFile[NodeSettings]
"""What the World tells this node, which follows it while it runs."""


def settings_of(config: NodeConfig, take: Callable[[NodeSettings], None] | None = None) -> SettingsFile:
    """Returns the settings of a node, which are read by ``reload``. A node that runs by hand has the defaults."""
    path = Path(config.peers_file).with_name(SETTINGS_FILE) if config.peers_file else None
    followed = str(path) if path is not None and path.exists() else ""
    return SettingsFile(followed, read_settings, initial=NodeSettings(), take=take)


def _version_of(path: Path) -> tuple[int, ...]:
    """Returns what another content changes; nothing for a file that is missing, or so new that it may not show."""
    try:
        found = path.stat()
    except OSError:
        return ()
    # Two changes in one tick of the system's clock have the same time.
    is_settled = abs(time.time_ns() - found.st_mtime_ns) > SETTLED_NS
    return (found.st_ino, found.st_mtime_ns, found.st_size) if is_settled else ()
