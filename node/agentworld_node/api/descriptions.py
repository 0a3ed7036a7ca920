"""The answer of ``/v1/description``, cached for as long as the active modules stay the same."""

from __future__ import annotations

import asyncio
import json

from agentworld_client.description import description_of
from agentworld_core.world.modules.module_table import ModuleTable, open_table
from agentworld_core.world.state import read_rules
from agentworld_node.ledger.state_view import Moment

MAX_CACHED_BYTES = 4 * 1024 * 1024


class Descriptions:
    """Builds one description at a time and keeps the last one.

    To build one, the node reads and parses the code of all active modules, which can be 64 MiB.
    """

    def __init__(self) -> None:
        self._building = asyncio.Lock()
        self._key: tuple[ModuleTable | None, int] | None = None
        self._text = ""

    async def encoded(self, moment: Moment) -> bytes:
        """Return the description of the world at a height as JSON."""
        async with self._building:
            key = await asyncio.to_thread(lambda: (open_table(moment.tree), read_rules(moment.tree)))
            text = self._text
            if key != self._key:
                text = await asyncio.to_thread(lambda: json.dumps(description_of(moment.tree)))
                if len(text) <= MAX_CACHED_BYTES:
                    self._key, self._text = key, text
        # Both are JSON objects; the answer is one object with the fields of both.
        return f"{json.dumps(moment.identity())[:-1]}, {text[1:]}".encode()
