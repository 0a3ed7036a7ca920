"""Committed blocks with their events: as server-sent events, which go on with the world, or as one list."""

from __future__ import annotations

import asyncio
import json
import logging
import time
import zlib
from collections.abc import Iterator, Sequence
from typing import Any

from aiohttp import web

from agentworld_client.events import EventFilter, EventKeys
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
from agentworld_node.api.requests import JSON, integer, number, packed, takes_gzip
from agentworld_node.api.subscribers import QUIET_SECONDS, BlockText, Follower, Followers
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.node import Node
from agentworld_node.util.aio import offload

log = logging.getLogger(__name__)

SSE = "text/event-stream"
BLOCKS_TOGETHER = 16
"""Blocks of the past that are read and sent in one step."""
BYTES_TOGETHER = 1024 * 1024
SEARCHED_TOGETHER = 16 * 1024
"""Blocks whose notes are searched in one step, for which others who read have to wait."""
KINDS_PER_STEP = 8
"""A filter with a multiple of this many kinds searches that fraction of the blocks in one step."""
MAX_SEARCHED = 1024 * 1024
"""Blocks that are searched for one answer, which a client does not wait for for ever."""
# Other large responses wait while a list is built. After this time it ends early, and names the height to resume at.
LIST_SECONDS = 3.0
# The memory for one kind in a filter: its name, its search key and its entry in the index of followers.
FILTER_KIND_BYTES = 512
# zlib's defaults take 260 KiB for each stream, and these settings 46 KiB.
GZIP_WINDOW_BITS = 13
GZIP_MEMORY_LEVEL = 4


async def answer_events(
    request: web.Request, node: Node, limits: ApiLimits, followers: Followers
) -> web.StreamResponse:
    """Returns the list that a client asks for, or streams until the last block that it wants, or until it leaves."""
    accepts = request.headers.get("Accept", "")
    as_list = JSON in accepts and SSE not in accepts
    start = integer(request, "from", 1 if as_list or "to" in request.query else node.ledger.height + 1, 1, MAX_HEIGHT)
    to = integer(request, "to", MAX_HEIGHT, 1, MAX_HEIGHT)
    if to < start:
        raise InvalidField(f"is before the first height, {start}", field="to", value=to)
    if len(request.query.get("kind", "")) > MAX_FILTER_CHARACTERS:
        raise InvalidField(f"has more than {MAX_FILTER_CHARACTERS} characters", field="kind")
    wanted = EventFilter.of(request.query.get("kind", ""), request.query.get("agent"))
    last = request.headers.get("Last-Event-ID")
    if last:
        height = number(last)
        if height is None or height >= MAX_HEIGHT:
            raise InvalidField("must be a height", field="Last-Event-ID", value=last, remedy="or use from")
        start = height + 1
        if to < start:
            return web.Response(status=204)  # by which a browser knows that it need not connect again
    connection_of(request).account.charge("handler", FILTER_KIND_BYTES * len(wanted.kinds))
    if as_list:
        with limits.stream(request):
            async with limits.large_response(request, is_slow=start < node.ledger.first_height):
                return await _list(request, node, start, to, wanted)
    # A compressor takes three times the memory of all the rest of a stream, and there may be thousands of these.
    of_agent = wanted.agent is not None
    stream = _Stream(request, limits, packs=not of_agent and takes_gzip(request))
    if request.method == "HEAD":
        return stream.response
    with limits.stream(request, of_agent=of_agent):
        await stream.response.prepare(request)
        try:
            await _stream_blocks(stream, node, followers, start, to, wanted)
        except AgentWorldError as error:
            log.warning("a stream of events ends: %s", error)
            # Without the space, which is optional, clients of the first release take no notice, and connect again.
            text = json.dumps({"error": error.as_dict()}, separators=(",", ":"))
            await stream.write(f"event: problem\ndata:{text}\n\n".encode())
        await stream.end()
        return stream.response


async def _list(request: web.Request, node: Node, start: int, to: int, wanted: EventFilter) -> web.Response:
    """Returns blocks up to the newest one, or as many as an answer holds; ``next`` is the height to go on with."""
    found: list[bytes] = []
    size, read, height, last = 0, 0, start, min(to, node.ledger.height)
    end = min(last + 1, start + MAX_SEARCHED)
    deadline = time.monotonic() + LIST_SECONDS
    while height < end and size < MAX_BLOCKS_BYTES and read < MAX_BLOCKS:
        some, height, count = await _read(node, height, end, wanted, most=MAX_BLOCKS - read)
        found += [text for _, text in some]
        size, read = size + sum(len(text) for _, text in some), read + count
        if time.monotonic() > deadline:
            break
    following = str(height if height <= last else "null").encode()
    return await packed(request, b'{"blocks":[%b],"next":%b}' % (b",".join(found), following))


async def block_events(node: Node, height: int, *, caused_by: str) -> dict[str, Any]:
    """Return a committed block with the events of one action, from a peer if this node no longer has it."""
    if height < node.ledger.first_height:
        block = await node.history.block_events(height)
    else:
        block = await in_decoder_thread(node.ledger.lazy_block_events, height)
    events = await in_decoder_thread(lambda: [event for event in block["events"] if event["caused_by"] == caused_by])
    return block | {"events": events}


async def _read(
    node: Node, start: int, end: int, wanted: EventFilter, *, most: int = BLOCKS_TOGETHER
) -> tuple[list[tuple[int, bytes]], int, int]:
    """Returns the next few wanted blocks before a height as JSON, where to go on, and how many it has read."""
    if start < node.ledger.first_height:
        block = await node.history.block_events(start)
        text = await in_decoder_thread(lambda: BlockText(block).of(wanted))
        return ([] if text is None else [(start, text)]), start + 1, 1
    return await in_decoder_thread(_read_own, node.ledger, start, end, wanted, min(most, BLOCKS_TOGETHER))


def _read_own(
    ledger: Ledger, start: int, end: int, wanted: EventFilter, most: int
) -> tuple[list[tuple[int, bytes]], int, int]:
    found: list[tuple[int, bytes]] = []
    in_vain: list[tuple[int, EventKeys]] = []
    # The index entry of each block is searched once for each kind, and a filter can have hundreds of kinds.
    searches = sum(map(len, wanted.keys))
    end = min(end, start + max(1, SEARCHED_TOGETHER // max(1, searches // KINDS_PER_STEP)))
    heights = ledger.heights_with(wanted.keys, start, end, most=most)
    for count, height in enumerate(heights, 1):
        try:
            block = BlockText(ledger.lazy_block_events(height))
        except AgentWorldError:
            if count == 1:
                raise
            return found, height, count  # those before it are sent first
        text = block.of(wanted)
        if text is None:
            in_vain.append((height, block.keys))
        else:
            found.append((height, text))
            if len(text) > BYTES_TOGETHER / BLOCKS_TOGETHER:
                return found, height + 1, count  # large ones go one by one
    ledger.note_events(in_vain)
    return found, end if len(heights) < most else heights[-1] + 1, len(heights)


class _Stream:
    """Answer to one client, compressed where it ``packs``."""

    def __init__(self, request: web.Request, limits: ApiLimits, *, packs: bool):
        self.request, self.limits = request, limits
        self.account = connection_of(request).account
        # The second is for nginx, which would hold events back until it has a buffer full of them.
        self.response = web.StreamResponse(headers={"Content-Type": SSE, "X-Accel-Buffering": "no"})
        self._packer = None
        if packs:
            # aiohttp would hold events back, too.
            self.response.headers["Content-Encoding"] = "gzip"
            self._packer = zlib.compressobj(wbits=16 + GZIP_WINDOW_BITS, memLevel=GZIP_MEMORY_LEVEL)
        self._written = 0.0
        self._passed = 0

    async def write(self, text: bytes) -> None:
        """Sends something at once. It waits for a slow client, which thereby holds up only itself."""
        if self._packer is not None:
            text = await offload(len(text), _pack, self._packer, text)
        await write_piece(self.request, self.response, text)
        self._written = asyncio.get_running_loop().time()

    async def send(self, blocks: list[tuple[int, bytes]], *, passed: int) -> None:
        """Send blocks, or a keep-alive with the height up to which nothing else is wanted.

        The blocks must be retained in the account. They are released and removed from the list once they are sent.
        """
        self._passed = max(self._passed, passed, *(height for height, _ in blocks))
        if not blocks:
            await self.keep_alive()
            return
        try:
            for piece in pieces(_frames(blocks)):
                await self.write(piece)
        finally:
            self.account.release(len(blocks))
            blocks.clear()

    async def read(self, node: Node, start: int, end: int, wanted: EventFilter) -> tuple[list[tuple[int, bytes]], int]:
        """Read and retain the next few wanted blocks before ``end``. Return them and the height to resume at."""
        try:
            async with self.limits.large_response(self.request, is_slow=start < node.ledger.first_height):
                blocks, next_height, _ = await _read(node, start, end, wanted)
                for _, text in blocks:
                    self.account.retain(text)
                return blocks, next_height
        except NoTurn:
            # The TypeScript client gives up on any error event, so the stream sends a keep-alive and queues again.
            return [], start

    def is_closed(self) -> bool:
        """True once the client has left, which aiohttp does not report."""
        transport = self.request.transport
        return transport is None or transport.is_closing()

    async def keep_alive(self, *, quiet_seconds: float = QUIET_SECONDS) -> None:
        """Sends a comment when there was nothing else for so long."""
        at = b"id: %d\n" % self._passed if self._passed else b""
        if asyncio.get_running_loop().time() - self._written >= quiet_seconds:
            await self.write(b": alive\n%b\n" % at)

    async def end(self) -> None:
        """Sends what shows the client that it has everything, unless it has left."""
        if self._packer is not None and not self.is_closed():
            await self.response.write(self._packer.flush())


def _frames(blocks: Sequence[tuple[int, bytes]]) -> Iterator[bytes]:
    for height, text in blocks:
        yield from (b"id: %d\nevent: block\ndata: " % height, text, b"\n\n")


def _pack(packer: Any, text: bytes) -> bytes:
    return bytes(packer.compress(text) + packer.flush(zlib.Z_SYNC_FLUSH))


async def _stream_blocks(
    stream: _Stream, node: Node, followers: Followers, height: int, to: int, wanted: EventFilter
) -> None:
    if height > node.ledger.height:
        # A client without an answer yet knows by this that it was heard, and waits longer for a restart.
        await stream.keep_alive(quiet_seconds=0)
    while height <= to and not node.stopping.is_set() and not stream.is_closed():
        if height <= followers.height:
            some, height = await stream.read(node, height, min(to, followers.height) + 1, wanted)
            await stream.send(some, passed=height - 1)
            continue
        follower = Follower(wanted, height, to, try_retain=stream.account.try_retain)
        connection_of(stream.request).on_lost = follower.wake
        with followers.wait(follower):
            while follower.next <= to and not follower.is_behind and not node.stopping.is_set():
                await follower.news.wait()
                follower.news.clear()
                if stream.is_closed():
                    return
                some, follower.found = follower.found, []
                follower.is_sending = True
                await stream.send(some, passed=followers.passed(follower))
                follower.is_sending = False
        if follower.found:  # what came while it was being sent something
            await stream.send(follower.found, passed=0)
        height = follower.next
