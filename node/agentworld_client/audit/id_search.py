"""Find an action, a block or a blob of a block by its ID or by the first digits of it, in any source.

A source's index is asked first. If it has no match, the blocks that it does not cover are read: all blocks of a bucket
or of a gateway that knows only full IDs, and the old blocks of a node that has pruned them. Nothing is verified here,
so the caller must verify the block that is found.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Iterable
from typing import NamedTuple

from agentworld_client.audit.checkpoint import page_size
from agentworld_client.errors import VerificationFailed
from agentworld_client.gateway import GatewayClient
from agentworld_client.query.extent import Progress, find_end, ignore_progress
from agentworld_client.query.short_ids import ELLIPSIS, MIN_DIGITS, clean_id, is_id_prefix, only_match, parse_height
from agentworld_client.source import NOT_INDEXED, WorldSource, is_missing, read_latest_height
from agentworld_core.errors import AgentWorldError, HashMismatch, InvalidField, NotFound
from agentworld_core.ids import is_hash
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.messages import BlockBundle

_log = logging.getLogger(__name__)

_LONG_SEARCH_BLOCKS = 10_000


class IdKind(NamedTuple):
    """A kind of ID: its name in messages, its field in errors, and a function that lists those of a block."""

    noun: str
    field: str
    ids_in: Callable[[BlockBundle], Iterable[str]]


ACTION = IdKind("action", "action_id", lambda bundle: (action.action_id for action in bundle.batch.actions))
BLOCK = IdKind("block", "block", lambda bundle: [block_hash_of(bundle.block)])
SNAPSHOT = IdKind("snapshot", "snapshot", lambda bundle: filter(None, [bundle.block.snapshot_ref]))
SEGMENT = IdKind("journal segment", "segment", lambda bundle: (item.content_hash for item in bundle.block.segments))


class Found(NamedTuple):
    """A full ID and the height of its block, which is None while an action is in the mempool."""

    id: str
    height: int | None


async def parse_height_or_id(source: WorldSource, text: str, *, field: str) -> int | str:
    """Return a pasted height as a number, or else the digits of a pasted ID. Raises InvalidField if it is neither.

    Digits without a letter can be both. They are a height if the source has reached it.
    """
    height, digits = parse_height(text), clean_id(text)
    if height is not None and (not is_id_prefix(digits) or height <= await read_latest_height(source)):
        return height
    if not is_id_prefix(digits):
        raise InvalidField(f"must be a height, or {MIN_DIGITS} to 64 hex digits of an ID", field=field, value=text)
    return digits


async def find_id(source: WorldSource, kind: IdKind, digits: str, *, progress: Progress = ignore_progress) -> Found:
    """Return the one ID of a kind that starts with ``digits``, which may be all of its digits.

    Raises AmbiguousId if several match, and NotFound if none does. The reason of a NotFound is ``not_indexed`` if a
    part of the history could not be searched, and its message names that part.
    """
    searched = await read_latest_height(source)
    try:
        return await _search(source, kind, digits, first=1, progress=progress)
    except AgentWorldError as error:
        if not is_missing(error):
            raise
        absence = error
    end = await find_end(source, progress=progress)  # A gateway may still be replaying or catching up.
    if end.height > searched:
        try:
            return await _search(source, kind, digits, first=searched + 1, progress=progress)
        except AgentWorldError as error:
            if not is_missing(error):
                raise
    if not end.doubt:
        raise absence
    message = f"{absence.message}; blocks after height {end.height} could not be searched, because {end.doubt}"
    raise NotFound(message, field=kind.field, value=digits, remedy="try another node", reason=NOT_INDEXED)


async def _search(source: WorldSource, kind: IdKind, digits: str, *, first: int, progress: Progress) -> Found:
    """Ask the index, and then read the blocks from height ``first`` on that it does not cover."""
    try:
        found = await _ask_index(source, kind, digits)
    except AgentWorldError as error:
        if error.reason != NOT_INDEXED:
            raise
        first_indexed = getattr(error, "first_height", None)
        return await _scan(source, kind, digits, first=first, end=first_indexed, progress=progress)
    if not found.id.startswith(digits):
        message = f"the source returned a different {kind.noun} than requested"
        raise VerificationFailed(message, height=found.height or 0, cause_code=HashMismatch.code, place=kind.field)
    return found


async def _ask_index(source: WorldSource, kind: IdKind, digits: str) -> Found:
    """Look an ID up without a scan. Raises an error with the reason ``not_indexed`` if the source cannot do that."""
    if kind in (ACTION, BLOCK):
        full_id = digits if is_hash(digits) else await _complete_id(source, kind, digits)
        if full_id and kind is ACTION:
            return Found(full_id, await source.height_of_action(full_id))
        if full_id:
            block = (await source.block(full_id)).block
            return Found(block_hash_of(block), block.height)
    raise NotFound("is not in an index", field=kind.field, value=digits, reason=NOT_INDEXED)


async def _complete_id(source: WorldSource, kind: IdKind, digits: str) -> str | None:
    """Return the full ID from the source's index, or None if the source cannot complete IDs."""
    complete = getattr(source, "complete_action_id" if kind is ACTION else "complete_block_hash", None)
    if complete is not None:
        return str(await complete(digits))
    if not isinstance(source, GatewayClient):
        return None
    try:
        if kind is ACTION:
            return str((await source.receipt(digits)).get("action_id"))
        return block_hash_of((await source.block(digits + ELLIPSIS if digits.isdecimal() else digits)).block)
    except NotFound:  # the gateway of an in-process world knows only full IDs
        return None


async def _scan(
    source: WorldSource, kind: IdKind, digits: str, *, first: int, end: int | None, progress: Progress
) -> Found:
    """Search the heights from ``first`` up to ``end``, exclusive. A shortened ID must match only one ID in them."""
    latest = await read_latest_height(source)
    last = latest if end is None else min(latest, end - 1)
    if (count := last - first + 1) > _LONG_SEARCH_BLOCKS:
        _log.warning("searching %d blocks for the %s, because they have no index", count, kind.noun)
    heights, gaps = dict[str, int](), list[range]()
    async for bundle in _read_available(source, first, last, gaps=gaps):
        for full_id in kind.ids_in(bundle):
            if full_id.startswith(digits):
                heights.setdefault(full_id, bundle.block.height)
        if only_match(digits, heights, field=kind.field) == digits:
            return Found(digits, heights[digits])
        progress(bundle.block.height, last)
    missing = ", ".join(f"{gap.start} to {gap.stop - 1}" for gap in gaps)
    if match := only_match(digits, heights, field=kind.field):
        if gaps:
            _log.warning("the source lacks the blocks %s, which may have another ID that starts like this", missing)
        return Found(match, heights[match])
    if gaps:
        message = f"no such {kind.noun} was found, but the source lacks the blocks {missing}, which were not searched"
        remedy = "use a source that has the whole history, such as an archive or the world's bucket"
        raise NotFound(message, field=kind.field, value=digits, remedy=remedy, reason=NOT_INDEXED)
    remedy = "check the ID, and that this is the right world"
    message = f"there is no such {kind.noun} in the blocks up to height {latest}"
    raise NotFound(message, field=kind.field, value=digits, remedy=remedy)


async def _read_available(
    source: WorldSource, first: int, last: int, *, gaps: list[range]
) -> AsyncIterator[BlockBundle]:
    """Yield the blocks from ``first`` to ``last`` that the source has, and add the skipped heights to ``gaps``."""
    height = first
    while height <= last:
        if bundles := await _read_page(source, height, limit=min(page_size(source), last - height + 1)):
            for bundle in bundles:
                yield bundle
            height += len(bundles)
            continue
        missing, present = height, last + 1  # A source lacks its oldest blocks, so bisect for the first one it has.
        while present - missing > 1:
            middle = (missing + present) // 2
            if await _read_page(source, middle, limit=1):
                present = middle
            else:
                missing = middle
        gaps.append(range(height, present))
        height = present


async def _read_page(source: WorldSource, start: int, *, limit: int) -> tuple[BlockBundle, ...]:
    try:
        return await source.blocks(start, limit=limit)
    except AgentWorldError as error:
        if is_missing(error):
            return ()
        raise
