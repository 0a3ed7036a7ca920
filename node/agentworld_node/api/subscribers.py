"""Fan out new blocks to the event streams that have caught up with the head.

Each new block is read and encoded once for all streams. Subscribers are indexed by the event kinds or the agent in
their filter, so a block wakes only the streams that it may match. A subscriber that cannot keep up is marked as behind,
and its stream then reads from the ledger itself.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from agentworld_client.events import EVERYTHING, EventFilter, actors_of, index_of
from agentworld_core.errors import AgentWorldError
from agentworld_core.world.modules.apply import MODULE_EMITTED
from agentworld_node.api.limits import MAX_HEIGHT, in_decoder_thread
from agentworld_node.node import Node
from agentworld_node.util.aio import sleep_aligned

LOOK_SECONDS = 1.0
QUIET_SECONDS = 15
"""An idle subscriber is woken after this long, so that its stream can send a keep-alive."""
MAX_WAITING_BYTES = 1024 * 1024
"""The limit on the blocks queued for one subscriber. Beyond it, the stream must read them from the ledger."""
# The filtered encodings of a block are cached up to this size, so that subscribers with the same filter share one.
MAX_CACHED_BYTES = 8 * 1024 * 1024
TOGETHER = 256
"""The number of subscribers that receive a block before we yield to the event loop."""

_encoded = json.JSONEncoder(separators=(",", ":")).encode


class BlockText:
    """Renders a block as JSON for different event filters, and encodes each event and outcome only once.

    The block's events may be an iterator. Only their JSON is kept, because a decoded payload can be twenty times as
    large.
    """

    def __init__(self, block: dict[str, Any]):
        self.height = int(block["height"])
        self._events: list[dict[str, Any]] = []  # only the fields that a filter by kind needs, and the cause
        self._parts: dict[int, str] = {}
        self.keys = index_of(self._encode_events(block))
        self._outcomes: list[dict[str, Any]] = block["outcomes"]
        self._head = _encoded({**block, "outcomes": [], "events": []}).removesuffix('[],"events":[]}')
        self._outcomes_of = defaultdict[str, list[int]](list)
        for place, outcome in enumerate(self._outcomes):
            self._outcomes_of[outcome["id"]].append(place)
        self._whole: dict[EventFilter, bytes | None] = {}
        self._cached_bytes = 0

    def _encode_events(self, block: dict[str, Any]) -> Iterator[tuple[str, Any, str | None]]:
        """Encode each event, and yield its kind, payload and actor for the index."""
        actors = actors_of(block)
        for place, event in enumerate(block["events"]):
            kind, payload, cause = event["kind"], event["payload"], event["caused_by"]
            self._parts[place] = _encoded(event)
            name = {"kind": payload["kind"]} if kind == MODULE_EMITTED else None
            self._events.append({"kind": kind, "payload": name, "caused_by": cause})
            yield kind, payload, actors.get(cause)

    def of(self, wanted: EventFilter) -> bytes | None:
        """Return the block as JSON with only the matching events and the outcomes of the actions that caused them.

        Returns None if the filter is not empty and no event matches it.
        """
        if wanted in self._whole:
            return self._whole[wanted]
        text = self._of(wanted)
        if self._cached_bytes < MAX_CACHED_BYTES or wanted == EVERYTHING:
            self._whole[wanted] = text
            self._cached_bytes += len(text or b"")
        return text

    def _of(self, wanted: EventFilter) -> bytes | None:
        events: Iterable[int] = range(len(self._events))
        outcomes: Iterable[int] = range(len(self._outcomes))
        if wanted.kinds or wanted.agent is not None:
            for index, keys in zip(self.keys, wanted.keys, strict=True):
                if keys:
                    events = {place for key in keys for place in index.get(key, ())}
            # The index has already matched the agent. We pass it as the actor, so that only the kind is checked.
            events = sorted(place for place in events if wanted.takes(self._events[place], wanted.agent))
            if not events:
                return None
            causes = {self._events[place]["caused_by"] for place in events}
            outcomes = sorted(place for cause in causes for place in self._outcomes_of.get(cause, ()))
        shown = (",".join(map(self._part, some)) for some in ((~place for place in outcomes), events))
        return '{}[{}],"events":[{}]}}'.format(self._head, *shown).encode()

    def _part(self, place: int) -> str:
        """Return the JSON of the event at ``index``. A negative index, ``~i``, means the outcome of action ``i``."""
        if place not in self._parts:
            self._parts[place] = _encoded(self._outcomes[~place])
        return self._parts[place]


class Follower:
    """The queue of new blocks for one event stream.

    ``wakeup`` is set when blocks are queued, and also when the stream should send a keep-alive or check whether to
    stop.
    """

    def __init__(self, wanted: EventFilter, start: int, to: int, *, try_retain: Callable[[bytes], bool]):
        self.wanted, self.next, self.to = wanted, start, to
        self._try_retain = try_retain
        self.found: list[tuple[int, bytes]] = []
        self.is_sending = self.is_behind = False
        """``is_sending``: the stream waits for its client.

        ``is_behind``: it must read the ledger from ``next_height``.
        """
        self.news = asyncio.Event()
        self.woken = time.monotonic()

    def take(self, height: int, block: BlockText | None) -> None:
        """Queue a new block if it matches the filter, and wake the stream if it has work to do.

        ``block`` is None if it could not be read. In that case, or if the queue is full, the subscriber is marked as
        behind.
        """
        if self.is_behind or not self.next <= height <= self.to:
            return
        # There may be thousands of agent streams, so we queue nothing for one that is still waiting for its client.
        is_stalled = self.is_sending and self.wanted.agent is not None
        if block is None or is_stalled or sum(len(text) for _, text in self.found) > MAX_WAITING_BYTES:
            self.is_behind = True
        elif (text := block.of(self.wanted)) is None:
            self.next = height + 1
        elif self._try_retain(text):
            self.next = height + 1
            self.found.append((height, text))
        else:
            self.is_behind = True  # the memory budget is full, so the stream reads the block when there is room
        if self.is_behind or self.found or height >= self.to:
            self.wake()

    def wake(self) -> None:
        """Wake the stream, so that it sends its queued blocks or a keep-alive, or notices that it should stop."""
        self.woken = time.monotonic()
        self.news.set()


class Followers:
    """Delivers each newly committed block to the subscribed event streams of a node."""

    def __init__(self, node: Node):
        self._ledger = node.ledger
        self.height = node.ledger.height
        """The latest block that has been delivered, or is being delivered, to the subscribers."""
        # The keys are event names and prefixes, "@" plus an agent id, and "" for subscribers that see every block.
        self._by_key = defaultdict[str, set[Follower]](set)

    @contextmanager
    def wait(self, follower: Follower) -> Iterator[None]:
        """Deliver the blocks after ``height`` to a subscriber for the duration of the context.

        Its stream must already have handled all blocks up to ``height``.
        """
        names, agents = follower.wanted.keys
        keys = [""] if follower.to < MAX_HEIGHT else [f"@{agent}" for agent in agents] or names or [""]
        for key in keys:
            self._by_key[key].add(follower)
        try:
            yield
        finally:
            for key in keys:
                self._by_key[key].discard(follower)
                if not self._by_key[key]:
                    del self._by_key[key]

    def passed(self, follower: Follower) -> int:
        """Return the height up to which all matching blocks have been queued for a subscriber.

        The latest block counts only once the subscriber has received it, because its delivery may still be in progress.
        """
        return (follower.next if follower.is_behind else max(follower.next, self.height)) - 1

    def wake(self) -> None:
        """Wake all subscribers, so that they notice that the node is stopping."""
        for follower in self._all():
            follower.wake()

    def _all(self) -> set[Follower]:
        return set[Follower]().union(*self._by_key.values())

    async def tell(self) -> None:
        """Read each new block and deliver it to the subscribers that it may match, until canceled."""
        while True:
            if not await self._ledger.wait_height(self.height + 1, seconds=3600):
                continue
            if not self._by_key:
                self.height = self._ledger.height
                continue
            height, block = self.height + 1, None
            try:
                block = await in_decoder_thread(self._read, height)
            except AgentWorldError:
                told = self._all()  # each stream then retries the read itself, or fetches the block from a peer
            else:
                names, agents = block.keys
                keys = ["", *names, *(f"@{agent}" for agent in agents)]
                told = set[Follower]().union(*(self._by_key[key] for key in keys if key in self._by_key))
            self.height = height
            for number, follower in enumerate(told, 1):
                follower.take(height, block)
                if number % TOGETHER == 0:
                    await asyncio.sleep(0)
            del block, told  # otherwise they would stay in memory until the next block

    def _read(self, height: int) -> BlockText:
        block = BlockText(self._ledger.lazy_block_events(height))
        if "" in self._by_key:
            block.of(EVERYTHING)  # the slowest rendering, so do it here instead of on the event loop
        return block

    async def watch(self) -> None:
        """Wake the subscribers that are due for a keep-alive, until canceled."""
        while True:
            await sleep_aligned(LOOK_SECONDS)
            # A stream writes shortly after it is woken. The extra interval ensures that it has been idle for long
            # enough.
            quiet = time.monotonic() - QUIET_SECONDS - LOOK_SECONDS
            for follower in self._all():
                if follower.woken < quiet:
                    follower.wake()
