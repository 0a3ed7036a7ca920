"""Wait for the blocks that a reader needs, and warn if the latest block of a source may not be that of the world.

A doubt is not an error here, because an owner must be able to export, verify and fork a world that has lost its quorum.
"""

from __future__ import annotations

import logging

from agentworld_client.query.extent import Progress, find_end, ignore_progress
from agentworld_client.source import WorldSource

_log = logging.getLogger(__name__)


async def wait_for_blocks(source: WorldSource, height: int | None, *, progress: Progress = ignore_progress) -> str:
    """Wait while a gateway replays or catches up to ``height``, by default to the latest block.

    If the latest block is wanted and newer ones may be missing, log a warning and return it. Otherwise return "".
    """
    if height == 0:
        return ""
    end = await find_end(source, enough=height, progress=progress)
    if height is not None or not end.doubt:
        return ""
    _log.warning("%s; compare it with another node of the world", end.warning)
    return end.warning
