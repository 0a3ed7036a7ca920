"""Let the user's clients find the token of a local world, for as long as one of its nodes listens."""

from __future__ import annotations

import contextlib
import logging
from pathlib import Path

from aiohttp import web

from agentworld_client.access.own_worlds import record_port
from agentworld_node.node import Node

log = logging.getLogger(__name__)


class PortRecord:
    """The record of a node's client port. Create it before the server starts, and call ``write`` once it listens."""

    def __init__(self, node: Node, server: web.AppRunner):
        self._node = node
        self._record = contextlib.ExitStack()
        # By then, the server reads no further requests. Any earlier, one could arrive without a token and be refused.
        server.app.on_shutdown.insert(0, self._delete)

    def write(self) -> None:
        """Record the port, unless the node is not part of a local world."""
        world_folder = self._node.settings_file.content.world_folder
        if not world_folder or self._node.config.http_host != "127.0.0.1":
            return
        try:
            self._record.enter_context(record_port(self._node.http_port, Path(world_folder)))
        except OSError as error:
            log.warning("clients will not find the token by themselves; give them AGENTWORLD_TOKEN_FILE: %s", error)

    async def _delete(self, _app: web.Application) -> None:
        with contextlib.suppress(OSError):  # files that cannot be deleted have no effect once the pipe is closed
            self._record.close()
