"""Build the response of ``/v1/description``, and cache it for as long as the active modules stay the same."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from typing import Any

from agentworld_client.description import description_of
from agentworld_core.world.modules.module_table import ModuleTable, open_table
from agentworld_core.world.state import read_rules
from agentworld_core.world.tree import Tree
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
        self._cached: tuple[Mapping[str, Any], str] = {}, ""

    async def encoded(self, moment: StateView) -> bytes:
        """Return the description of the world in the given state, encoded as JSON."""
        _, text = await self._build(moment.tree)
        # Merge the two JSON objects into one without parsing them again.
        return f"{json.dumps(moment.identity())[:-1]}, {text[1:]}".encode()

    async def parsed(self, tree: Tree) -> Mapping[str, Any]:
        """Return the description of the world in the given state. It is shared, so the caller must not change it."""
        description, _ = await self._build(tree)
        return description

    async def _build(self, tree: Tree) -> tuple[Mapping[str, Any], str]:
        async with self._building:
            key = await asyncio.to_thread(lambda: (open_table(tree), read_rules(tree)))
            if key == self._key:
                return self._cached
            description = await asyncio.to_thread(description_of, tree)
            text = await asyncio.to_thread(json.dumps, description)
            if len(text) <= MAX_CACHED_BYTES:
                self._key, self._cached = key, (description, text)
            return description, text
