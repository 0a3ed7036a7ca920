"""Build the response of ``/v1/description``, and cache it for as long as the active modules stay the same."""

from __future__ import annotations

import asyncio
import json

from agentworld_client.description import description_of
from agentworld_core.world.modules.module_table import ModuleTable, open_table
from agentworld_core.world.state import read_rules
from agentworld_node.ledger.state_view import StateView

MAX_CACHED_BYTES = 4 * 1024 * 1024


class Descriptions:
    """Builds the description of a world's actions, events and tables, and caches the latest one.

    Only one is built at a time, because the node must read and parse the code of all active modules, which can be 64
    MiB.
    """

    def __init__(self) -> None:
        self._building = asyncio.Lock()
        self._key: tuple[ModuleTable | None, int] | None = None
        self._text = ""

    async def encoded(self, moment: StateView) -> bytes:
        """Return the description of the world in the given state, encoded as JSON."""
        async with self._building:
            key = await asyncio.to_thread(lambda: (open_table(moment.tree), read_rules(moment.tree)))
            text = self._text
            if key != self._key:
                text = await asyncio.to_thread(lambda: json.dumps(description_of(moment.tree)))
                if len(text) <= MAX_CACHED_BYTES:
                    self._key, self._text = key, text
        # Merge the two JSON objects into one without parsing them again.
        return f"{json.dumps(moment.identity())[:-1]}, {text[1:]}".encode()
