"""Search and summarize the blocks below a node's first height, with the indexes of the peers that store them.

Every block and event that a search returns is verified. However, no proof shows that a peer has omitted no block, or
has counted correctly, so only members and listed storage nodes are asked. If none of them can search a range, because
it is pruned or they do not answer, this node fetches all blocks of the range in batches.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any

from agentworld_client.events import EventFilter
from agentworld_client.query.search_keys import search_keys
from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound, StateMismatch
from agentworld_core.ids import protocol
from agentworld_core.ledger.validate import check_standalone
from agentworld_core.search_protocol import (
    MAX_COUNTED_BLOCKS,
    MAX_FOUND_BLOCKS,
    MAX_REQUEST_BYTES,
    ROW_MARKER,
    Activity,
    ActivitySpan,
    FindBlocks,
    FoundBlocks,
    GetActivity,
)
from agentworld_node.ledger.event_search import find_blocks, journal_bytes
from agentworld_node.network.interface import RequestFailed
from agentworld_node.storage.errors import BucketUnavailable
from agentworld_node.sync.backfill import HistoryFetcher
from agentworld_node.sync.block_sync import BYTES_PER_RESPONSE
from agentworld_node.sync.peer_requests import PeerRequester, ResponseHandler, decode_request

log = logging.getLogger(__name__)


FIND_BLOCKS = protocol("find_blocks")
GET_ACTIVITY = protocol("get_activity")
BATCH_JOURNAL_BYTES = 512 * 1024
"""The limit on the events in one batch of blocks, unless the first block alone has more."""
TIMELINE_ATTEMPTS = 3


class HistorySearch:
    """Answers the queries of clients about old blocks, and the queries of peers about this node's blocks."""

    def __init__(self, history: HistoryFetcher):
        self._history, self._ledger = history, history.ledger
        self._world_id = history.ledger.genesis.world_id
        # Clients decide how long a search takes. With shared scores, a slow one would make block sync avoid the peer.
        self._requester = PeerRequester(history.content.requester.network)
        self._serving = asyncio.Lock()  # the queries of all peers together use one thread
        self._batch_blocks = MAX_FOUND_BLOCKS

    def start(self) -> None:
        """Start answering the queries of peers."""
        self._requester.network.serve(FIND_BLOCKS, self._serve_search)
        self._requester.network.serve(GET_ACTIVITY, self._serve_activity)

    # Events

    async def read(self, start: int, end: int, event_filter: EventFilter) -> tuple[list[dict[str, Any]], int]:
        """Fetch the next old blocks in ``[start, end)`` that may match a filter.

        Returns them in the format of ``Ledger.lazy_block_events``, and the height to resume at.
        """
        end = min(end, self._ledger.first_height)
        try:
            return await self._read_batch(start, end, event_filter)
        except AgentWorldError as error:
            if start >= self._ledger.first_height:
                return [], start  # the backfill has stored the block meanwhile
            if end == start + 1 or not isinstance(error, NotFound | RequestFailed | BucketUnavailable):
                raise
        # One damaged block fails its whole batch. The client gets the blocks before it, and only then the error.
        return await self.read(start, start + 1, event_filter)

    async def _read_batch(self, start: int, end: int, event_filter: EventFilter) -> tuple[list[dict[str, Any]], int]:
        found = await self._search(start, end, event_filter) if any(event_filter.keys) else None
        if found is None:
            bundles = await self._history.blocks(start, limit=min(self._batch_blocks, end - start))
            found = FoundBlocks(start + len(bundles), bundles)
        count = max(1, bisect_right(list(accumulate(map(journal_bytes, found.bundles))), BATCH_JOURNAL_BYTES))
        if count < len(found.bundles):
            next_height, self._batch_blocks = found.bundles[count].block.height, count
        else:
            next_height, self._batch_blocks = found.end, min(MAX_FOUND_BLOCKS, 2 * self._batch_blocks)
        return await self._history.with_events(found.bundles[:count]), next_height

    async def _search(self, start: int, end: int, event_filter: EventFilter) -> FoundBlocks | None:
        """Have a peer search the start of a range. Returns None if no peer can."""

        def verify(response: bytes) -> FoundBlocks:
            found = decode(FoundBlocks, response, limit=2 * BYTES_PER_RESPONSE)
            heights = [bundle.block.height for bundle in found.bundles]
            if not (start < found.end <= end and _is_ascending([start - 1, *heights, found.end])):
                raise StateMismatch("the peer searched different blocks than requested", field="height", value=start)
            for bundle in found.bundles:
                check_standalone(bundle, self._ledger.directory_at(bundle.block.height))
            return found

        keys = search_keys(event_filter)
        names = sorted([*keys.kinds, *(ROW_MARKER + row for row in keys.rows)])
        request = FindBlocks(self._world_id, start, end, tuple(names), event_filter.agent)
        return await self._ask(FIND_BLOCKS, request, lambda _peer_id, response: asyncio.to_thread(verify, response))

    async def _serve_search(self, _peer_id: str, payload: bytes) -> bytes:
        request = decode_request(FindBlocks, payload, world_id=self._world_id, limit=MAX_REQUEST_BYTES)
        async with self._serving:
            return await asyncio.to_thread(lambda: encode(find_blocks(self._ledger, request)))

    # The timeline

    async def timeline(self, first: int, last: int, *, buckets: int) -> tuple[int, list[dict[str, int]]]:
        """Split the heights from ``first`` to ``last`` into up to ``buckets`` equal spans, and summarize each one.

        Returns the first height of the timeline and the summaries. The timeline begins later than requested if no
        peer has the earlier blocks on its disk.
        """
        for _ in range(TIMELINE_ATTEMPTS):
            if (summaries := await self._summarize(first, last, buckets)) is not None:
                return first, summaries
            first = await self.first_indexed(first)
        first = max(first, self._ledger.first_height)
        return first, await self._summarize(first, last, buckets) or []

    async def first_indexed(self, wanted: int = 1) -> int:
        """Return the lowest height, from ``wanted`` on, that this node or a peer is known to have on its disk."""
        heights = [self._ledger.first_height]

        async def note(_peer_id: str, response: bytes) -> None:
            heights.append(decode(Activity, response).first_height)
            if heights[-1] > wanted:
                raise NotFound("block not found on the peer", field="height", value=wanted)

        if heights[0] > wanted:
            await self._ask(GET_ACTIVITY, GetActivity(self._world_id, (heights[0] - 1, heights[0])), note)
        return max(wanted, min(heights))

    async def _summarize(self, first: int, last: int, buckets: int) -> list[dict[str, int]] | None:
        """Return the summaries of a timeline, or None if a part of it is unavailable."""
        starts = range(first, last + 1, max(1, -(-(last - first + 1) // buckets)))
        summaries = list[dict[str, int]]()
        while first <= last:
            is_local = first >= self._ledger.first_height
            end = last + 1 if is_local else min(last + 1, first + MAX_COUNTED_BLOCKS, self._ledger.first_height)
            bounds = (first, *(start for start in starts if first < start < end), end)
            spans = await (asyncio.to_thread(self._ledger.activity, bounds) if is_local else self._count(bounds))
            if not spans:
                return None
            for start, span in zip(bounds, spans, strict=False):
                if start in starts:  # otherwise the span continues the last one of the previous step
                    summaries.append({"height": start, "time_ms": span.time_ms, "actions": 0, "refusals": 0})
                summaries[-1]["actions"] += span.actions
                summaries[-1]["refusals"] += span.refusals
            first = end
        return summaries

    async def _count(self, bounds: tuple[int, ...]) -> tuple[ActivitySpan, ...] | None:
        async def parse(_peer_id: str, response: bytes) -> tuple[ActivitySpan, ...]:
            spans = decode(Activity, response).spans
            if len(spans) != len(bounds) - 1:
                raise NotFound("block not found on the peer", field="height", value=bounds[0])
            return spans

        return await self._ask(GET_ACTIVITY, GetActivity(self._world_id, bounds), parse)

    async def _serve_activity(self, _peer_id: str, payload: bytes) -> bytes:
        bounds = decode_request(GetActivity, payload, world_id=self._world_id, limit=MAX_REQUEST_BYTES).bounds
        if not (bounds and _is_ascending(bounds) and bounds[-1] - bounds[0] <= MAX_COUNTED_BLOCKS):
            raise InvalidField(f"must ascend, and cover at most {MAX_COUNTED_BLOCKS} blocks", field="bounds")
        if bounds[-1] - 1 > self._ledger.height:
            raise NotFound("is not committed on this node", field="height", value=bounds[-1] - 1)
        async with self._serving:
            spans = await asyncio.to_thread(self._ledger.activity, bounds)
        return encode(Activity(self._ledger.first_height, spans))

    async def _ask[T](self, name: str, request: FindBlocks | GetActivity, handle: ResponseHandler[T]) -> T | None:
        """Send a request to the trusted peers, storage nodes first. Returns None if none of them can answer it."""
        members = self._ledger.next_directory().members
        storing = {member.peer_id for member in members if "storage" in member.roles}
        storing |= {peer.peer_id for peer in self._history.listed_peers() if peer.stores}
        trusted = storing | {member.peer_id for member in members}
        peers = [peer_id for peer_id in self._requester.network.connected() if peer_id in trusted]
        try:
            return await self._requester.request(name, encode(request), handle, peers=peers, preferred=storing)
        except AgentWorldError as error:
            log.debug("no peer has served %s: %s", name, error)
            return None


def _is_ascending(heights: Sequence[int]) -> bool:
    return all(lower < higher for lower, higher in pairwise(heights))
