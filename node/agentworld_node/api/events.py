"""Serve ``/v1/events``: committed blocks with their events, as a stream of server-sent events or as a JSON list.

A stream alternates between two modes. While it is behind, it reads blocks from the ledger itself, and uses the event
index to skip the blocks that cannot match its filter. Once it has caught up, it registers as a subscriber and receives
each new block from ``Subscribers``, which reads the block once for all streams. A subscriber that falls behind returns
to the first mode.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
import zlib
from collections.abc import Iterator, Sequence
from typing import Any

from aiohttp import web

from agentworld_client.events import EventFilter
from agentworld_client.query.search_keys import search_keys
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_node.api.connections import NoTurn, connection_of, pieces, write_piece
from agentworld_node.api.limits import (
    MAX_BLOCKS,
    MAX_BLOCKS_BYTES,
    MAX_FILTER_CHARACTERS,
    MAX_HEIGHT,
    ApiLimits,
    in_decoder_thread,
)
from agentworld_node.api.requests import JSON, accepts_gzip, compressed_json_response, parse_number, query_integer
from agentworld_node.api.stalls import STALLS
from agentworld_node.api.subscribers import KEEPALIVE_INTERVAL_SECONDS, BlockRenderer, Subscriber, Subscribers
from agentworld_node.ledger.event_search import find_heights
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.node import Node
from agentworld_node.util.aio import offload

log = logging.getLogger(__name__)

SSE = "text/event-stream"
READ_BATCH_BLOCKS = 16
"""The number of past blocks that are read and sent in one step."""
READ_BATCH_BYTES = 1024 * 1024
MAX_SEARCHED_BLOCKS = 1024 * 1024
"""The number of blocks that are searched for one list, so that the client does not wait indefinitely."""
# Other large responses wait while a list is built. After this time it ends early, and names the height to resume at.
LIST_SECONDS = 3.0
# The memory for one kind in a filter: its name, its search key and its entry in the index of subscribers.
FILTER_KIND_BYTES = 512
# zlib's defaults take 260 KiB for each stream, and these settings 46 KiB.
GZIP_WINDOW_BITS = 13
GZIP_MEMORY_LEVEL = 4


async def serve_events(
    request: web.Request, node: Node, limits: ApiLimits, subscribers: Subscribers
) -> web.StreamResponse:
    """Handle a request for events: return a JSON list, or stream until the last requested block or a disconnect."""
    accepts = request.headers.get("Accept", "")
    as_list = JSON in accepts and SSE not in accepts
    # By default, an endless stream starts with the next block, and a list or a bounded stream with the first one.
    is_bounded = as_list or "to" in request.query
    default_start = 1 if is_bounded else node.ledger.height + 1
    start = query_integer(request, "from", default_start, 1, MAX_HEIGHT)
    to = query_integer(request, "to", MAX_HEIGHT, 1, MAX_HEIGHT)
    if to < start:
        raise InvalidField(f"must not be less than the start height, {start}", field="to", value=to)
    for name in ("kind", "row"):
        if len(request.query.get(name, "")) > MAX_FILTER_CHARACTERS:
            raise InvalidField(f"must be at most {MAX_FILTER_CHARACTERS} characters", field=name)
    event_filter = EventFilter.of(request.query.get("kind", ""), request.query.get("agent"), request.query.get("row"))
    last_event_id = request.headers.get("Last-Event-ID")
    if last_event_id:
        height = parse_number(last_event_id)
        if height is None or height >= MAX_HEIGHT:
            raise InvalidField(
                "must be a block height",
                field="Last-Event-ID",
                value=last_event_id,
                remedy="send a height, or use the query parameter `from` instead",
            )
        start = height + 1
        if to < start:
            return web.Response(status=204)  # 204 tells a browser's EventSource not to reconnect
    connection_of(request).account.charge("handler", FILTER_KIND_BYTES * len(event_filter.kinds))
    if as_list:
        with limits.stream(request):
            async with limits.large_response(request, is_slow=start < node.ledger.first_height):
                return await _list_blocks(request, node, start, to, event_filter)
    # Streams for a single agent are not compressed. There may be thousands of them, and a compressor needs three times
    # as much memory as the rest of a stream.
    of_agent = event_filter.agent is not None
    stream = _Stream(request, limits, compress=not of_agent and accepts_gzip(request))
    if request.method == "HEAD":
        return stream.response
    with limits.stream(request, of_agent=of_agent):
        await stream.response.prepare(request)
        try:
            await _stream_blocks(stream, node, subscribers, start, to, event_filter)
        except AgentWorldError as error:
            log.warning("closing an event stream: %s", error)
            # Clients tell a problem from a block by the missing space after "data:".
            text = json.dumps({"error": error.as_dict()}, separators=(",", ":"))
            await stream.write(f"event: problem\ndata:{text}\n\n".encode())
        await stream.end()
        return stream.response


async def _list_blocks(
    request: web.Request, node: Node, start: int, to: int, event_filter: EventFilter
) -> web.Response:
    """Return a JSON response with the matching blocks from ``start`` to ``to`` or the head, whichever is lower.

    If a size or time limit ends the list early, its field ``next`` is the height to resume at. ``height`` is the
    node's latest height, which shows the client whether this node has reached ``to``.
    """
    block_texts: list[bytes] = []
    size = read_count = 0
    height = start
    latest = node.ledger.height
    last = min(to, latest)
    end = min(last + 1, start + MAX_SEARCHED_BLOCKS)
    deadline = time.monotonic() + LIST_SECONDS
    while height < end and size < MAX_BLOCKS_BYTES and read_count < MAX_BLOCKS:
        blocks, height, count = await _read_blocks(node, height, end, event_filter, max_blocks=MAX_BLOCKS - read_count)
        block_texts += [text for _, text in blocks]
        size += sum(len(text) for _, text in blocks)
        read_count += count
        if time.monotonic() > deadline:
            break
    next_height = str(height if height <= last else "null").encode()
    body = b'{"blocks":[%b],"next":%b,"height":%d}' % (b",".join(block_texts), next_height, latest)
    return await compressed_json_response(request, body)


async def block_events(node: Node, height: int, *, caused_by: str) -> dict[str, Any]:
    """Return a committed block with only the events that one action caused. A pruned block is fetched from a peer."""
    if height < node.ledger.first_height:
        block = await node.history.block_events(height)
    else:
        block = await in_decoder_thread(node.ledger.lazy_block_events, height)
    events = await in_decoder_thread(lambda: [event for event in block["events"] if event["caused_by"] == caused_by])
    return block | {"events": events}


async def _read_blocks(
    node: Node, start: int, end: int, event_filter: EventFilter, *, max_blocks: int = MAX_BLOCKS
) -> tuple[list[tuple[int, bytes]], int, int]:
    """Read the next few blocks in ``[start, end)`` that match a filter, from a peer if this node does not have them.

    Returns the matches as ``(height, JSON)`` pairs, the height to resume at, and the number of blocks that were read.
    """
    if start < node.ledger.first_height:
        blocks, next_height = await node.search.read(start, end, event_filter)
        return await in_decoder_thread(_render_fetched_blocks, blocks, next_height, event_filter, max_blocks)
    return await in_decoder_thread(
        _read_local_blocks, node.ledger, start, end, event_filter, min(max_blocks, READ_BATCH_BLOCKS)
    )


def _render_fetched_blocks(
    blocks: Sequence[dict[str, Any]], next_height: int, event_filter: EventFilter, max_blocks: int
) -> tuple[list[tuple[int, bytes]], int, int]:
    """Filter the blocks from a peer, as far as they fit in a batch. The result is as in ``_read_blocks``."""
    matches: list[tuple[int, bytes]] = []
    size = 0
    for count, block in enumerate(blocks):
        if count == max_blocks or size > READ_BATCH_BYTES:
            return matches, block["height"], count
        if (text := BlockRenderer(block).render(event_filter)) is not None:
            matches.append((block["height"], text))
            size += len(text)
    return matches, next_height, len(blocks)


def _read_local_blocks(
    ledger: Ledger, start: int, end: int, event_filter: EventFilter, max_blocks: int
) -> tuple[list[tuple[int, bytes]], int, int]:
    """Search the local ledger for blocks that match a filter. The result has the same form as in ``_read_blocks``."""
    matches: list[tuple[int, bytes]] = []
    heights, next_height = find_heights(ledger, search_keys(event_filter), heights=range(start, end), limit=max_blocks)
    for count, height in enumerate(heights, 1):
        try:
            block = BlockRenderer(ledger.lazy_block_events(height))
        except AgentWorldError:
            if count == 1:
                raise
            return matches, height, count  # send the earlier blocks first; the next call raises the error
        if (text := block.render(event_filter)) is not None:
            matches.append((height, text))
            if len(text) > READ_BATCH_BYTES / READ_BATCH_BLOCKS:
                return matches, height + 1, count  # a large block ends the batch
    return matches, next_height, len(heights)


class _Stream:
    """The server-sent event stream to one client, compressed with gzip if ``compress`` is set."""

    def __init__(self, request: web.Request, limits: ApiLimits, *, compress: bool):
        self.request, self.limits = request, limits
        self._connection = connection_of(request)
        self.account = self._connection.account
        # X-Accel-Buffering stops nginx from delaying events until its buffer is full.
        self.response = web.StreamResponse(headers={"Content-Type": SSE, "X-Accel-Buffering": "no"})
        self._compressor = None
        if compress:
            # We compress the stream ourselves, because aiohttp's compressor would also delay events.
            self.response.headers["Content-Encoding"] = "gzip"
            self._compressor = zlib.compressobj(wbits=16 + GZIP_WINDOW_BITS, memLevel=GZIP_MEMORY_LEVEL)
        self._last_write_at = 0.0
        self._scanned_height = 0
        self.stalls = request.app[STALLS]
        self._has_reported_stall = self.stalls.is_stalled()  # in the response's header

    async def write(self, text: bytes) -> None:
        """Send data immediately, and wait until the kernel accepts it. A slow client delays only its own stream."""
        if self._compressor is not None:
            text = await offload(len(text), _compress, self._compressor, text)
        self._connection.confirm_write()
        await write_piece(self.request, self.response, text)
        self._last_write_at = asyncio.get_running_loop().time()

    async def send(self, blocks: list[tuple[int, bytes]], *, scanned_height: int) -> None:
        """Send ``(height, JSON)`` blocks to the client, or a keep-alive if there are none and one is due.

        ``scanned_height`` is the height up to which the caller has searched for blocks that match the client's filter.

        The caller must have charged the blocks to the connection's memory account. This method releases that charge and
        empties the list.
        """
        self._scanned_height = max(self._scanned_height, scanned_height, *(height for height, _ in blocks))
        if not blocks:
            await self.keep_alive()
            return
        try:
            for piece in pieces(_frames(blocks)):
                await self.write(piece)
        finally:
            self.account.release(len(blocks))
            blocks.clear()
        if self._has_reported_stall:
            await self.keep_alive()  # a busy stream would otherwise never report the end of the stall

    async def read(
        self, node: Node, start: int, end: int, event_filter: EventFilter
    ) -> tuple[list[tuple[int, bytes]], int]:
        """Read the next few matching blocks before ``end``, and charge them to the connection's memory account.

        Returns the blocks and the height to resume at.
        """
        try:
            async with self.limits.large_response(self.request, is_slow=start < node.ledger.first_height):
                blocks, next_height, _ = await _read_blocks(node, start, end, event_filter)
                for _, text in blocks:
                    self.account.retain(text)
                return blocks, next_height
        except NoTurn:
            # The TypeScript client gives up on any error event, so the stream sends a keep-alive and queues again.
            return [], start

    def is_closed(self) -> bool:
        """Return whether the client has disconnected. aiohttp does not notify the handler of that."""
        transport = self.request.transport
        return transport is None or transport.is_closing()

    async def keep_alive(self, *, quiet_seconds: float = KEEPALIVE_INTERVAL_SECONDS) -> None:
        """Send a keep-alive comment if nothing was sent for ``quiet_seconds``, or to report a stall or its end.

        Its event id is the height up to which blocks have been searched for this client. A client that reconnects
        resumes after that height, so the blocks that did not match its filter are not searched again.
        """
        id_line = b"id: %d\n" % self._scanned_height if self._scanned_height else b""
        is_stalled = self.stalls.is_stalled()
        is_due = asyncio.get_running_loop().time() - self._last_write_at >= quiet_seconds
        if is_due or is_stalled or self._has_reported_stall:
            self._has_reported_stall = is_stalled
            await self.write(b": %b\n%b\n" % (b"stalled" if is_stalled else b"alive", id_line))

    async def end(self) -> None:
        """Write the gzip trailer of a compressed stream, which shows the client that the stream is complete."""
        if self._compressor is not None and not self.is_closed():
            await self.response.write(self._compressor.flush())


def _frames(blocks: Sequence[tuple[int, bytes]]) -> Iterator[bytes]:
    for height, text in blocks:
        yield from (b"id: %d\nevent: block\ndata: " % height, text, b"\n\n")


def _compress(compressor: Any, text: bytes) -> bytes:
    return bytes(compressor.compress(text) + compressor.flush(zlib.Z_SYNC_FLUSH))


async def _stream_blocks(
    stream: _Stream, node: Node, subscribers: Subscribers, height: int, to: int, event_filter: EventFilter
) -> None:
    """Send the matching blocks from ``height`` to ``to``, until the client disconnects or the node stops."""
    if height > node.ledger.height:
        # There is no block to send yet. A keep-alive confirms the connection to the client, which then retries for
        # longer if the node restarts.
        await stream.keep_alive(quiet_seconds=0)
    while height <= to and not node.stopping.is_set() and not stream.is_closed():
        if height <= subscribers.height:
            blocks, height = await stream.read(node, height, min(to, subscribers.height) + 1, event_filter)
            await stream.send(blocks, scanned_height=height - 1)
            continue
        subscriber = Subscriber(event_filter, height, to, try_retain=stream.account.try_retain)
        connection_of(stream.request).on_lost = subscriber.wake
        with subscribers.subscribe(subscriber), stream.stalls.interrupting(subscriber.wake):
            while subscriber.next_height <= to and not subscriber.is_behind and not node.stopping.is_set():
                await subscriber.wakeup.wait()
                subscriber.wakeup.clear()
                if stream.is_closed():
                    return
                blocks, subscriber.queue = subscriber.queue, []
                subscriber.is_sending = True
                await stream.send(blocks, scanned_height=subscribers.scanned_height(subscriber))
                subscriber.is_sending = False
        if subscriber.queue:  # blocks that arrived during the last send
            await stream.send(subscriber.queue, scanned_height=0)
        height = subscriber.next_height
