"""Search the event index of the local ledger in short steps, because other readers wait during each one."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agentworld_client.query.search_keys import SearchKeys
from agentworld_core.codec import encode
from agentworld_core.errors import NotFound
from agentworld_core.messages import BlockBundle
from agentworld_core.search_protocol import MAX_FOUND_BLOCKS, ROW_MARKER, FindBlocks, FoundBlocks

if TYPE_CHECKING:  # a command that reads a data directory does not have to import the ledger
    from agentworld_node.ledger.ledger import Ledger
    from agentworld_node.storage.world_file import WorldFile

SEARCH_BATCH_BLOCKS = 16 * 1024
"""The number of index entries that are searched in one step."""
KINDS_PER_STEP = 8
"""Scales down the search steps of a filter with many event kinds, because each kind needs its own lookup.

A filter with N times this many kinds searches only 1/N of SEARCH_BATCH_BLOCKS in one step.
"""
STEPS_PER_REQUEST = 8
BYTES_PER_REQUEST = 512 * 1024
"""A search for a peer ends with the block that brings the blocks and their events to this size."""


def find_heights(
    index: Ledger | WorldFile, keys: SearchKeys, *, heights: range, limit: int, steps: int = 1
) -> tuple[list[int], int]:
    """Return the first heights whose blocks may have events with these keys, and the height to resume at."""
    step_blocks = max(1, SEARCH_BATCH_BLOCKS // max(1, sum(map(len, keys)) // KINDS_PER_STEP))
    end = min(heights.stop, heights.start + steps * step_blocks)
    found = list[int]()
    for start in range(heights.start, end, step_blocks):
        found += index.heights_with(keys, start, min(end, start + step_blocks), limit=limit - len(found))
        if len(found) == limit:
            return found, found[-1] + 1
    return found, end


def find_blocks(ledger: Ledger, request: FindBlocks) -> FoundBlocks:
    """Search for a peer. Raises NotFound without the range's first block."""
    wanted = range(request.start, min(request.end, ledger.height + 1))
    if not ledger.first_height <= wanted.start < wanted.stop:
        raise NotFound("block not found on this node", field="start", value=request.start)
    rows = {name.removeprefix(ROW_MARKER) for name in request.kinds if name.startswith(ROW_MARKER)}
    kinds = {name for name in request.kinds if not name.startswith(ROW_MARKER)}
    keys = SearchKeys(kinds, set(filter(None, [request.agent])), rows)
    heights, end = find_heights(ledger, keys, heights=wanted, limit=MAX_FOUND_BLOCKS, steps=STEPS_PER_REQUEST)
    bundles, size = list[BlockBundle](), 0
    for height in heights:
        if size >= BYTES_PER_REQUEST:
            end = height
            break
        bundle = ledger.bundle(height)
        if bundle is None:
            raise NotFound("block not found on this node", field="height", value=height)
        size += len(encode(bundle)) + journal_bytes(bundle)
        bundles.append(bundle)
    return FoundBlocks(end, tuple(bundles))


def journal_bytes(bundle: BlockBundle) -> int:
    """Return the size of a block's encoded events."""
    return sum(segment.size_bytes for segment in bundle.block.segments)
