"""The names that version 0.1.0 offered in ``agentworld_client.living``, and that the MCP server no longer uses."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from agentworld_client.agent import ConnectedAgent
from agentworld_client.events import Event
from agentworld_client.json_format import document
from agentworld_client.mcp.watch import WorldWatch
from agentworld_core.world.events import AGENT_MOVED, AGENT_REGISTERED
from agentworld_core.world.modules.apply import AGENT_LEFT, MODULE_EMITTED, MODULE_STATE_UPDATED

MAX_AGENTS, MAX_MODULES, MESSAGE_CHARACTERS = 1_000_000, 4, 1100


class Watch(WorldWatch):
    """A ``WorldWatch`` that also keeps the positions, the modules' states and the latest module events.

    It needs the role Read. These attributes are for the program, and never reach the players' texts.
    """

    def __init__(self, agents: Sequence[ConnectedAgent]):
        super().__init__(agents)
        self.places: dict[str, list[int]] = {}
        self.helpers: set[str] = set()
        self.states: dict[str, Any] = {}
        self.emitted = deque[Event](maxlen=3)
        self._copied_height = 0

    async def start(self) -> None:
        """Register the new agents, and then copy the state."""
        await super().start()
        await self.refresh()
        self._copied_height = self.height
        for entry in await self.client.state_entries("agent/", most=MAX_AGENTS):
            self._record_position(entry["key"].removeprefix("agent/"), entry["value"])
        await self._copy_states()

    async def follow(self, changed: Callable[[], Awaitable[None]]) -> None:
        """Keep the copy current indefinitely, and await ``changed`` whenever the active modules change."""
        following = asyncio.create_task(super().follow(changed))
        copying = asyncio.create_task(self._copy_blocks())
        try:
            await asyncio.gather(following, copying)
        finally:
            following.cancel()
            copying.cancel()

    def tables(self) -> dict[str, str]:
        """Return the state key prefix of each table, by table name."""
        prefixes = {"agents": "agent/", "objects": "object/"}
        for name, module in self.description["modules"].items():
            tables = module["rows"] if isinstance(module.get("rows"), list) else ()
            prefixes |= {f"{name}.{table}": f"row/{name}/{table}/" for table in tables}
        return prefixes

    async def _copy_states(self) -> None:
        states = {}
        for name, module in (await self.client.description())["modules"].items():
            state = await self.client.module_state(name)
            states[name] = module["start"] if state is None else document(state)
        self.states = states

    async def _copy_blocks(self) -> None:
        async for block in self.client.events(self._copied_height + 1, patience=math.inf):
            for event in map(Event.from_json, block["events"]):
                if event.kind in (AGENT_REGISTERED, AGENT_MOVED):
                    self._record_position(event.payload["agent_id"], event.payload)
                elif event.kind == AGENT_LEFT:
                    self.places.pop(event.payload["agent_id"], None)
                    self.helpers.discard(event.payload["agent_id"])
                elif event.kind == MODULE_STATE_UPDATED:
                    self.states[event.payload["module_id"]] = document(event.data["state"])
                elif event.kind == MODULE_EMITTED:
                    self.emitted.append(event)
                elif event.kind in ("module.activated", "module.deactivated", "module.rolled_back"):
                    await self._copy_states()
            await self.wake()

    def _record_position(self, name: str, fields: dict[str, Any]) -> None:
        if "helper" in fields and name not in self.players:
            self.helpers.add(name)
        if name not in self.helpers:
            self.places[name] = fields.get("to") or fields["position"]
