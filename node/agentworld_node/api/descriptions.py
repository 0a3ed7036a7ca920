"""Describe the active modules for ``/v1/description`` and ``/v1/status``, and cache that while they stay the same."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from typing import Any

from agentworld_client.description import described_by, description_of
from agentworld_client.visibility import hidden_parts
from agentworld_core.world.modules.apply import read_artifact
from agentworld_core.world.modules.manifest import ModuleManifest
from agentworld_core.world.modules.module_table import ModuleTable, open_table
from agentworld_core.world.state import StateDraft, read_rules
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


class HiddenParts:
    """Finds the data that the active modules hide from players. The code of each module is read only once."""

    def __init__(self) -> None:
        self._by_hash: dict[str, tuple[str, ...]] = {}

    def exist(self, tree: Tree) -> bool:
        """Return whether any active module of a state hides data from players."""
        return any(self.read(tree).values())

    def read(self, tree: Tree) -> dict[str, tuple[str, ...]]:
        """Return the result of ``hidden_parts`` for each active module of a state, by module id."""
        table, previous = open_table(tree), self._by_hash
        modules = table.modules if table else ()
        self._by_hash = {
            module.wasm_hash: previous[module.wasm_hash] if module.wasm_hash in previous else _read_parts(tree, module)
            for module in modules
        }
        return {module.module_id: self._by_hash[module.wasm_hash] for module in modules}


def _read_parts(tree: Tree, module: ModuleManifest) -> tuple[str, ...]:
    code = read_artifact(StateDraft(tree), module.wasm_hash) or b""
    return hidden_parts(described_by([(module, code)])["modules"][module.module_id])
