"""Explain the parts of a filter that have selected nothing, by comparing them with the latest state of the source."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection

from agentworld_client.events import EventFilter
from agentworld_client.query.extent import Gateway
from agentworld_client.query.names import (
    Modules,
    declared_tables,
    is_built_in,
    judge_kind,
    judge_table,
    suggest,
)

_MAX_CANDIDATES = 1000
"""The number of agents or rows among which the nearest name is sought."""


class LatestState(ABC):
    """The names in the latest state of a source."""

    @abstractmethod
    async def read_modules(self) -> Modules:
        """Return the description of each active module."""

    @abstractmethod
    async def _read_keys(self, prefix: str, most: int) -> list[str]: ...

    async def list_keys(self, prefix: str, *, most: int = _MAX_CANDIDATES) -> list[str]:
        """Return the first state keys that have a prefix, without it."""
        return [key.removeprefix(prefix) for key in await self._read_keys(prefix, most)]

    async def has(self, key: str) -> bool:
        """Return whether a state key exists."""
        return await self.list_keys(key, most=1) == [""]


class GatewayState(LatestState):
    """Asks a gateway."""

    def __init__(self, gateway: Gateway):
        self._gateway = gateway

    async def read_modules(self) -> Modules:
        modules: Modules = (await self._gateway.description())["modules"]
        return modules

    async def _read_keys(self, prefix: str, most: int) -> list[str]:
        return [entry["key"] for entry in await self._gateway.state_entries(prefix, most=most)]


async def explain_kinds(state: LatestState, kinds: Collection[str], *, is_player: bool) -> list[str]:
    """Return a message for each of these kinds that the world does not have."""
    custom_kinds = [kind for kind in kinds if kind and not is_built_in(kind)]
    modules = await state.read_modules() if custom_kinds else {}
    misnomers = [judge_kind(kind, modules, is_player=is_player) for kind in custom_kinds]
    return [misnomer.message for misnomer in misnomers if misnomer]


async def explain_agent_and_row(state: LatestState, wanted: EventFilter) -> list[str]:
    """Return a message for the agent and for the row of a filter, if the world does not have them."""
    messages = [] if wanted.row is None else [await _explain_row(state, wanted.row)]
    agent = wanted.agent
    if agent is not None and not await state.has(f"agent/{agent}") and not await state.has(f"left/{agent}"):
        messages.append(_join(f"there is no agent {agent}", suggest(agent, await state.list_keys("agent/"))))
    return [message for message in messages if message]


async def explain_table(state: LatestState, module_id: str, table: str) -> str:
    """Return why a module cannot have a table, or an empty text. Without a table, check only the module."""
    modules = await state.read_modules()
    misnomer = judge_table(table, modules, module_id) if table or module_id not in modules else None
    return misnomer.message if misnomer else ""


async def _explain_row(state: LatestState, row: str) -> str:
    """Return why ``row`` of an EventFilter selects no row of the world, or an empty text."""
    modules = await state.read_modules()
    tables = {(module_id, table) for module_id, module in modules.items() for table in declared_tables(module)}
    tables.update((key.partition("/")[0], key.partition("/")[2]) for key in await state.list_keys("rows/"))
    selected = [
        (f"row/{module_id}/{table}/", row.removeprefix(name))
        for module_id, table in sorted(tables)
        for name in (f"{table}/", f"{module_id}.{table}/", f"{module_id}/{table}/", f"row/{module_id}/{table}/")
        if row.startswith(name)
    ]
    if not selected:
        owner, name = _table_of(row, modules)
        misnomer = judge_table(name, modules, owner)
        return misnomer.message if misnomer else ""
    candidates = []
    for prefix, key in selected:
        is_prefix = row.endswith("/")
        if not key or (await state.list_keys(prefix + key, most=1) if is_prefix else await state.has(prefix + key)):
            return ""
        candidates += await state.list_keys(prefix)
    return _join(f"the latest state has no row {row}", suggest(selected[0][1], candidates))


def _table_of(row: str, modules: Modules) -> tuple[str | None, str]:
    """Return the module, if it is named, and the table in one of the forms of a row."""
    first, *rest = (row.removeprefix("row/") if row.count("/") > 2 else row).split("/")
    if first in modules and len(rest) > 1:
        return first, rest[0]
    module_id, dot, table = first.partition(".")
    return (module_id, table) if dot else (None, first)


def _join(message: str, hint: str) -> str:
    return f"{message}; {hint}" if hint else message
