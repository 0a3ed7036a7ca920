"""The messages with which a node queries a peer's indexes about blocks that it does not have itself.

Each response states the range of heights that it covers, so that a part of the history cannot pass for the whole.
"""

from __future__ import annotations

from typing import Annotated

from agentworld_core.codec import I64, U64, Id, LongText, items_up_to, message
from agentworld_core.messages import BlockBundle

MAX_SEARCH_KEYS = 512
MAX_FOUND_BLOCKS = 64
MAX_SPANS = 1024
MAX_COUNTED_BLOCKS = 256 * 1024
MAX_REQUEST_BYTES = 16 * 1024
ROW_MARKER = ","
"""Precedes the key of a row among the ``kinds`` of a search. No kind of a filter contains a comma.

A peer without an index of rows takes the key for one more event name, and so returns all blocks that change any row.
"""


@message(95, "find_blocks")
class FindBlocks:
    """A request for the blocks in a range of heights that may have certain events."""

    world_id: Id
    start: U64
    end: U64  #: the height after the range
    #: event names, or prefixes that end with a dot; empty for all events. If entries start with a comma, a block must
    #: also change one of these rows: ``TABLE/KEY``, a prefix that ends with a slash, or ``*`` for a rollback
    kinds: Annotated[tuple[LongText, ...], items_up_to(MAX_SEARCH_KEYS)]
    agent: Id | None  #: an agent that has caused an event or is named in it


@message(96, "found_blocks")
class FoundBlocks:
    """The response to find_blocks. A peer that does not have the first block of the range responds with an error."""

    end: U64  #: the height after the part of the range that was searched
    #: all matching blocks in that part, in ascending order, and possibly others
    bundles: Annotated[tuple[BlockBundle, ...], items_up_to(MAX_FOUND_BLOCKS)]


@message(97, "get_activity")
class GetActivity:
    """A request for the numbers of actions in consecutive spans of at most 262,144 blocks in total."""

    world_id: Id
    #: the first height of each span, in ascending order, and then the height after the last span
    bounds: Annotated[tuple[U64, ...], items_up_to(MAX_SPANS + 1)]


@message(98, "activity_span")
class ActivitySpan:
    """A summary of consecutive blocks."""

    time_ms: I64  #: time of the first block
    actions: U64
    refusals: U64


@message(99, "activity")
class Activity:
    """The response to get_activity."""

    first_height: U64  #: the first block that the peer has
    #: one entry for each requested span; empty if the peer does not have all of their blocks
    spans: Annotated[tuple[ActivitySpan, ...], items_up_to(MAX_SPANS)]
