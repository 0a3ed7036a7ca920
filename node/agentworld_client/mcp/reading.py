"""The tool ``read``: pages of tables, of a module's state and of past events. A page never cuts an entry."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from agentworld_client.agent import ConnectedAgent
from agentworld_client.errors import ActionNotTaken
from agentworld_client.events import Event
from agentworld_client.mcp.quoting import describe_event, describe_rules, quoted_in_full
from agentworld_client.mcp.unread import MAX_REQUESTS, PAGE_CHARACTERS, PAGE_EVENTS, fetch_events, is_news, position_of
from agentworld_client.visibility import table_names

PAGE_ROWS = 8
RULES, EVENTS = "rules", "events"
BUILT_IN_TABLES = ("agents", "objects")


def readable_names(description: Mapping[str, Any]) -> list[str]:
    """Return the values of the argument ``table``. The mailbox is left out, because ``look`` delivers the messages."""
    tables = [name for name in table_names(description) if name != "mail"]
    return [*dict.fromkeys([*tables, *description["modules"], RULES, EVENTS])]


def describe_failed_view(module_id: str) -> str:
    """Return the line that replaces a failed view. The error itself may quote secrets."""
    return f"{module_id}: its view failed. Only the operator of the world can see the error."


async def read_page(me: ConnectedAgent, description: Mapping[str, Any], *, table: str, begins: str, after: str) -> str:
    """Return one page of ``table``, which is one of ``readable_names``.

    A module's id can equal another name. Readable built-in tables then take precedence over the module, and the module
    over ``events``. The first page of a module named ``rules`` starts with the docstrings.
    """
    is_built_in_table = table in BUILT_IN_TABLES and table in table_names(description)
    if table in description["modules"] and not is_built_in_table:
        docstrings = describe_rules(description) if table == RULES and not (begins or after) else []
        return "\n".join([*docstrings, _describe_module(await me.player.view(), table, begins=begins, after=after)])
    if table == RULES:
        return "\n".join(describe_rules(description)) or "The rules have no description."
    if table == EVENTS:
        return await _read_events(me, begins=begins, after=after)
    page = await me.player.rows(table, prefix=begins, after=after, limit=PAGE_ROWS)
    lines = [f"{quoted_in_full(key)}: {quoted_in_full(row)}" for key, row in page["rows"].items()]
    if page["more"]:
        lines.append(_continuation("There are more rows.", page["after"]))
    return "\n".join(lines) or "No matching rows."


def _describe_module(view: Mapping[str, Any], module_id: str, *, begins: str, after: str) -> str:
    """Describe a module's view or, if it has none, its state. A map is split into pages, in its order."""
    if module_id in view["failed_views"]:
        return describe_failed_view(module_id)
    value = (view["states"] | view["views"]).get(module_id)
    if not isinstance(value, dict):
        return f"{module_id}: {quoted_in_full(value)}"
    if after and after not in value:
        raise ActionNotTaken("not_found", f"{module_id} has no such key now; call read again without after")
    start = [*value].index(after) + 1 if after else 0
    keys = [key for key in [*value][start:] if key.startswith(begins)]
    page, length = {}, 0
    for key in keys:
        page[key] = value[key]
        length += len(quoted_in_full({key: value[key]}))
        if length >= PAGE_CHARACTERS and key:  # an empty `after` would start from the beginning again
            break
    lines = [f"{module_id}: {quoted_in_full(page)}"]
    if len(page) < len(keys):
        lines.append(_continuation(f"There are {len(keys) - len(page)} more keys.", [*page][-1]))
    return "\n".join(lines)


async def _read_events(me: ConnectedAgent, *, begins: str, after: str) -> str:
    """List the past events whose names start with ``begins``. Their keys have the form ``BLOCK.NUMBER``."""
    match = re.fullmatch(r"([0-9]{1,15})(?:\.([0-9]{1,15}))?", after or "0")
    if match is None:
        raise ActionNotTaken("invalid_field", "after must be a block number such as 12, or an event's key such as 12.3")
    block = int(match[1])
    last = (block + 1, 0) if match[2] is None else (block, int(match[2]))
    start, lines = max(last[0], 1), list[str]()
    for _ in range(MAX_REQUESTS):
        page = await fetch_events(me, start)
        if "loss" in page:
            lines.append(page["loss"])
            last = (page["next"], 0)
        for event in map(Event.from_json, page["events"]):
            if position_of(event) <= last or not is_news(event) or not event.name.startswith(begins):
                continue
            if len(lines) >= PAGE_EVENTS or sum(map(len, lines)) >= PAGE_CHARACTERS:
                return "\n".join([*lines, _continuation("There are more events.", f"{last[0]}.{last[1]}")])
            last = position_of(event)
            lines.append(f'"{event.height}.{event.event_id}": {describe_event(event)}')
        start = page["next"]
        if start > page["height"]:
            return "\n".join(lines) or "No matching events."
    return "\n".join([*lines, _continuation("There are more blocks to search.", str(start - 1))])


def _continuation(sentence: str, after: str) -> str:
    return f"{sentence} Call read again with after={quoted_in_full(after)}."
