"""Find the block of an action, also in the parts of a history that have no index."""

from __future__ import annotations

import logging
from collections.abc import Callable

from agentworld_client.audit.checkpoint import page_size
from agentworld_client.source import NOT_INDEXED, WorldSource
from agentworld_core.errors import AgentWorldError, NotFound

_log = logging.getLogger(__name__)


async def find_action_height(
    source: WorldSource, action_id: str, *, progress: Callable[[int, int], None] = lambda _done, _goal: None
) -> int | None:
    """Return the height of an action's block, or None while it is in the mempool. The caller verifies that block."""
    try:
        return await source.height_of_action(action_id)
    except AgentWorldError as error:
        if error.reason != NOT_INDEXED:
            raise
    searched, latest = 0, 0 if (tip := await source.tip()) is None else tip.height
    _log.warning("searching up to %d blocks for the action, because blocks in a bucket have no index", latest)
    while searched < latest and (bundles := await source.blocks(searched + 1, limit=page_size(source))):
        for bundle in bundles:
            if any(action.action_id == action_id for action in bundle.batch.actions):
                return bundle.block.height
        searched += len(bundles)
        progress(min(searched, latest), latest)
    raise NotFound(f"is not in the blocks up to height {searched}", field="action_id", value=action_id)
