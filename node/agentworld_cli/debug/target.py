"""Resolve the argument of ``agentworld debug`` to a height or to the full ID of an action."""

from __future__ import annotations

import re

from agentworld_client.audit.checkpoint import is_missing, page_size
from agentworld_client.source import WorldSource
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound
from agentworld_core.ids import is_hash

FIELD = "ACTION_ID|HEIGHT"
MIN_PREFIX_LENGTH = 8
SEARCHED_BLOCKS = 10_000
"""The number of recent blocks in which a shortened ID is looked up. Sources index only full IDs."""


def parse_target(text: str) -> str:
    """Return the digits of a pasted height or ID. Raises InvalidField if it is neither."""
    digits = text.strip().strip("\"'`#,:.…").lower()
    if re.fullmatch(r"[0-9]{1,3}(,[0-9]{3}){1,5}", digits):
        return digits.replace(",", "")
    if not re.fullmatch(rf"[0-9]{{1,64}}|[0-9a-f]{{{MIN_PREFIX_LENGTH},64}}", digits):
        raise InvalidField(
            f"must be a height, or {MIN_PREFIX_LENGTH} to 64 hex digits of an action's ID",
            field=FIELD,
            value=text,
            remedy="`agentworld events action.rejected` lists IDs. To try a file against all blocks, add --from 1",
        )
    return digits


async def resolve_target(source: WorldSource, digits: str, *, latest: int) -> str | int:
    """Return a height or a full ID. ``latest`` is the height of the source's latest block."""
    if is_hash(digits):
        return digits
    if len(digits) < MIN_PREFIX_LENGTH:
        return int(digits)
    # One shortened ID in 43 has no letters.
    if digits.isdecimal() and not digits.startswith("0") and int(digits) <= latest:
        return int(digits)
    return await _find_action(source, digits, latest)


async def _find_action(source: WorldSource, prefix: str, latest: int) -> str:
    """Search backwards, page by page, and return the ID with this prefix from the first page that has one."""
    oldest, last, size = max(latest - SEARCHED_BLOCKS + 1, 1), latest, page_size(source)
    while last >= oldest and size:
        first = max(last - size + 1, oldest)
        matches = await _search_blocks(source, prefix, first=first, last=last)
        if matches is None:
            size //= 2  # The page starts with pruned blocks, but its end may be stored.
        elif len(matches) > 1:
            remedy = f"give a full ID, such as {' or '.join(sorted(matches)[:2])}"
            raise InvalidField("is the start of several IDs", field=FIELD, value=prefix, remedy=remedy)
        elif matches:
            return matches.pop()
        else:
            last = first - 1
    message = f"no action's ID starts like this in the last {latest - last} blocks, up to height {latest}"
    remedy = "give the full ID, and check that this is the right world"
    raise NotFound(message, field=FIELD, value=prefix, remedy=remedy)


async def _search_blocks(source: WorldSource, prefix: str, *, first: int, last: int) -> set[str] | None:
    """Return the IDs with a prefix in a range of blocks, or None if the source lacks some of the blocks."""
    matches: set[str] = set()
    while first <= last:
        try:
            bundles = await source.blocks(first, limit=last - first + 1)
        except AgentWorldError as error:
            if is_missing(error):
                return None
            raise
        if not bundles:
            return None
        for bundle in bundles:
            matches.update(action.action_id for action in bundle.batch.actions if action.action_id.startswith(prefix))
        first += len(bundles)
    return matches
