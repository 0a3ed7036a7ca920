"""Resolve the argument of ``agentworld debug`` to a height or to the full ID of an action."""

from __future__ import annotations

from agentworld_cli.history_options import find_height, is_time, is_unix_time, parse_moment
from agentworld_cli.progress import progress_bar
from agentworld_client.audit.id_search import ACTION, BLOCK, find_id, parse_height_or_id
from agentworld_client.query.bounds import Moment
from agentworld_client.query.short_ids import MIN_DIGITS, clean_id, is_id_prefix, parse_height
from agentworld_client.source import WorldSource, is_missing
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable

FIELD = "ACTION_ID|HEIGHT"


def check_target(text: str) -> str:
    """Return a pasted text if it is a height, a time or an ID. Otherwise raise InvalidField."""
    if parse_height(text) is None and not is_id_prefix(clean_id(text)) and not is_time(text):
        raise InvalidField(
            f"must be a height, a time, or {MIN_DIGITS} to 64 hex digits of an action's ID",
            field=FIELD,
            value=text,
            remedy="`agentworld events action.rejected` lists IDs. To try a file against all blocks, add --from 1",
        )
    return text


async def replace_time(source: WorldSource, text: str, *, field: str = FIELD, is_start: bool = False) -> str:
    """Return the height at a time as text, and any other text unchanged."""
    means_time = is_time(text) or (is_unix_time(text) and not await _starts_an_id(source, text))
    if means_time and isinstance(moment := parse_moment(text, field, is_end=not is_start), Moment):
        return str(await find_height(source, moment, field, is_start=is_start))
    return text


async def _starts_an_id(source: WorldSource, digits: str) -> bool:
    try:
        await resolve_target(source, digits)
    except AgentWorldError as error:
        if not is_missing(error):
            raise
        return False
    return True


async def resolve_target(source: WorldSource, text: str) -> tuple[str | int, int]:
    """Return the full ID of an action or the height of a beat, and its height. A block's hash stands for its height."""
    name = await parse_height_or_id(source, text, field=FIELD)
    if isinstance(name, int):
        return name, name
    with progress_bar("searching") as advance:
        try:
            kind, found = ACTION, await find_id(source, ACTION, name, progress=advance)
        except AgentWorldError as no_action:
            if not is_missing(no_action):
                raise
            try:
                kind, found = BLOCK, await find_id(source, BLOCK, name, progress=advance)
            except AgentWorldError as error:
                raise (no_action if is_missing(error) else error) from None
    if found.height is None:
        raise NotAvailable("is not in a block yet", field="action_id", value=found.id, remedy="try again later")
    return found.id if kind is ACTION else found.height, found.height
