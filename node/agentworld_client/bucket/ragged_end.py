"""Find the last complete block in a copy that was made while the world wrote to its bucket.

A tool lists one folder after another. Its copy can therefore have a large block without its actions under ``blobs/``,
or a page without the end of the page before it. A loss of the same objects looks alike, so the caller must show the
warning, and must not write new blocks beside the abandoned ones. A confirmed segment that is missing is always a loss.
"""

from __future__ import annotations

import logging

from agentworld_client.bucket import layout
from agentworld_client.bucket.layout import SegmentName, first_on_page, last_on_page
from agentworld_client.bucket.segment_reader import UNREADABLE
from agentworld_client.bucket.source import BucketSource
from agentworld_core.codec import decode
from agentworld_core.messages import WorldBlock

log = logging.getLogger(__name__)

MAX_CHECKED_PAGES = 8
MAX_CHECKED_BLOCKS = 64


async def find_ragged_end(source: BucketSource) -> tuple[int | None, tuple[str, ...]]:
    """Return the height to restore and a warning if the newest blocks are incomplete, and otherwise neither."""
    newest = await source.segments.last_height()
    incomplete, singles = list[int](), list[SegmentName]()
    for page in range(first_on_page(newest), 0, -layout.PAGE_ROWS)[:MAX_CHECKED_PAGES]:
        names = await source.segments.names(page)
        singles += [name for name in names if name.first == name.last]  # a large block is alone in its segment
        end = names[0].last if names else page - 1
        if end < min(newest, last_on_page(page)):
            head = await source.segments.head_on_page(page)
            if head is not None and head.height <= end and await source.block_id(end + 1) is None:
                incomplete.append(end + 1)
    incomplete += [name.first for name in singles[:MAX_CHECKED_BLOCKS] if await _lacks_actions(source, name.first)]
    first = min(incomplete, default=0)
    if first <= 1:
        return None, ()
    warning = (
        f"the blocks {first} to {newest} cannot be restored, because block {first} is missing or incomplete. If this"
        " bucket was copied while the world ran, copy it again to get them. Otherwise it has lost objects"
    )
    return first - 1, (warning,)


async def _lacks_actions(source: BucketSource, height: int) -> bool:
    try:
        packed = await source.segments.block(height)
    except UNREADABLE as error:
        log.debug("a restore reports this damage if it needs the block: %s", error)
        return False
    if packed is None:
        return False
    action_root = decode(WorldBlock, packed.blobs[packed.block_id]).action_root
    return action_root not in packed.blobs and not await source.has_separate_blob(action_root)
