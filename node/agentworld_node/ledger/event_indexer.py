"""Add the blocks that lack an entry to the event index, in the background.

A node indexes each block as it stores it. Entries are missing only after an earlier release, a migration or a repair
has written the data directory, so one pass after each start is enough. Until then, a search reads those blocks.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from agentworld_client.query.search_keys import SearchKeys
from agentworld_core.errors import AgentWorldError
from agentworld_node.ledger.blocks import event_keys
from agentworld_node.ledger.event_search import SEARCH_BATCH_BLOCKS, journal_bytes
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.util.aio import paced

log = logging.getLogger(__name__)

PAUSE_SECONDS = 5.0
"""The wait after a start, in which the node catches up, and between two checks of a full disk."""
STEP_BLOCKS = 256
STEP_BYTES = 1024 * 1024


async def index_old_blocks(ledger: Ledger) -> None:
    """Index all blocks that have no entry, and return."""
    height, end = ledger.first_height, ledger.height + 1
    await asyncio.sleep(PAUSE_SECONDS)
    while (height := max(height, ledger.first_height)) < end:
        if ledger.write_problem:
            await asyncio.sleep(PAUSE_SECONDS)
            continue
        try:
            async with paced():
                entries, height = await asyncio.to_thread(_read_step, ledger, height, end)
                if entries:
                    await ledger.persistence.write(partial(ledger.index_events, entries))
        except AgentWorldError as error:
            if ledger.failure is not None:
                raise
            log.warning("failed to index old blocks, so searches in them stay slow until the next start: %s", error)
            return


def _read_step(ledger: Ledger, start: int, end: int) -> tuple[list[tuple[int, SearchKeys]], int]:
    """Return the entries of the next blocks that have none, and the height to resume at."""
    end = min(end, start + SEARCH_BATCH_BLOCKS)
    heights = ledger.unindexed_heights(start, end, limit=STEP_BLOCKS)
    entries, size = list[tuple[int, SearchKeys]](), 0
    for height in heights:
        if size >= STEP_BYTES:
            return entries, height
        try:
            if (bundle := ledger.bundle(height)) is not None:
                size += journal_bytes(bundle)
                entries.append((height, event_keys(bundle, ledger.lazy_journal(height)[1])))
        except AgentWorldError as error:  # without an entry, a search still reads the block and reports the damage
            log.debug("block %d is pruned or damaged, and is not indexed: %s", height, error)
    return entries, heights[-1] + 1 if len(heights) == STEP_BLOCKS else end
