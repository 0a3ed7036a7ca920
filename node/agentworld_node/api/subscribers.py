"""Those who wait for new blocks: each block is read once for all, and wakes only who gets something of it."""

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
"""After which a follower is woken for a sign of life."""
MAX_WAITING_BYTES = 1024 * 1024
"""Of blocks for one follower; who is further behind reads them anew."""
# The texts of a block are cached up to this size, so that followers with the same events share one.
MAX_CACHED_BYTES = 8 * 1024 * 1024
TOGETHER = 256
"""Followers who are told of a block in one step, for which all else has to wait."""

_encoded = json.JSONEncoder(separators=(",", ":")).encode


class BlockText:
    """A block with its events as JSON, made of parts that are encoded once for all who want them.

    The events may be an iterator. Only their JSON is kept, because a decoded payload can be twenty times as large.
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
        """Returns it with the wanted events and the actions that caused them, None when it has no such events."""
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
            # Those that are found by an agent concern it.
            events = sorted(place for place in events if wanted.takes(self._events[place], wanted.agent))
            if not events:
                return None
            causes = {self._events[place]["caused_by"] for place in events}
            outcomes = sorted(place for cause in causes for place in self._outcomes_of.get(cause, ()))
        shown = (",".join(map(self._part, some)) for some in ((~place for place in outcomes), events))
        return '{}[{}],"events":[{}]}}'.format(self._head, *shown).encode()

    def _part(self, place: int) -> str:
        """Returns an event by its place, or the outcome of an action, whose places count from -1 down."""
        if place not in self._parts:
            self._parts[place] = _encoded(self._outcomes[~place])
        return self._parts[place]


class Follower:
    """One who waits, with what there is to send: ``news`` is set when there is some, and now and then without."""

    def __init__(self, wanted: EventFilter, start: int, to: int, *, try_retain: Callable[[bytes], bool]):
        self.wanted, self.next, self.to = wanted, start, to
        self._try_retain = try_retain
        self.found: list[tuple[int, bytes]] = []
        self.is_sending = self.is_behind = False
        """True while it waits for its client, and when it has to read for itself from ``next`` on."""
        self.news = asyncio.Event()
        self.woken = time.monotonic()

    def take(self, height: int, block: BlockText | None) -> None:
        """Takes in a new block, None when that cannot be read."""
        if self.is_behind or not self.next <= height <= self.to:
            return
        is_stalled = self.is_sending and self.wanted.agent is not None  # nothing is kept for thousands of these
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
        """Lets it look whether it should go on."""
        self.woken = time.monotonic()
        self.news.set()


class Followers:
    """All who wait for new blocks of a node."""

    def __init__(self, node: Node):
        self._ledger = node.ledger
        self.height = node.ledger.height
        """The newest block that they have been told of."""
        self._by_key = defaultdict[str, set[Follower]](set)

    @contextmanager
    def wait(self, follower: Follower) -> Iterator[None]:
        """Has somebody who has all blocks up to ``height`` told of those behind it."""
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
        """Returns the height up to which somebody who waits has been told of all; of the newest he may not be yet."""
        return (follower.next if follower.is_behind else max(follower.next, self.height)) - 1

    def wake(self) -> None:
        """Lets all see that the node stops."""
        for follower in self._all():
            follower.wake()

    def _all(self) -> set[Follower]:
        return set[Follower]().union(*self._by_key.values())

    async def tell(self) -> None:
        """Tells them of each new block until it is cancelled."""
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
                told = self._all()  # each finds out for itself why, or gets it from a peer
            else:
                names, agents = block.keys
                keys = ["", *names, *(f"@{agent}" for agent in agents)]
                told = set[Follower]().union(*(self._by_key[key] for key in keys if key in self._by_key))
            self.height = height
            for number, follower in enumerate(told, 1):
                follower.take(height, block)
                if number % TOGETHER == 0:
                    await asyncio.sleep(0)
            del block, told  # or they would stay in memory until the next block

    def _read(self, height: int) -> BlockText:
        block = BlockText(self._ledger.lazy_block_events(height))
        if "" in self._by_key:
            block.of(EVERYTHING)  # in this thread, since it takes longest
        return block

    async def watch(self) -> None:
        """Wake the followers that are due for a keep-alive, until cancelled."""
        while True:
            await sleep_aligned(LOOK_SECONDS)
            # Some time after it was woken it was sent something.
            quiet = time.monotonic() - QUIET_SECONDS - LOOK_SECONDS
            for follower in self._all():
                if follower.woken < quiet:
                    follower.wake()
