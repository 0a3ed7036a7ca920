"""Track the events that one agent's model has not been shown yet.

A cursor walks through the events that the agent may see, and sorts them into backlogs, so that a flood of public events
cannot bury a message. A backlog buffers only its oldest events and counts the rest. When the buffer runs low, it reads
those from the gateway again. Memory is therefore bounded, although no event is dropped.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

from agentworld_client.agent import ConnectedAgent
from agentworld_client.errors import GatewayError
from agentworld_client.events import Event, concerned
from agentworld_client.mcp.in_process import is_in_process
from agentworld_client.mcp.quoting import describe_event
from agentworld_core.world.events import ACTION_REJECTED, AGENT_REGISTERED, MAILBOX_CLEARED, MESSAGE_SENT

PAGE_EVENTS, PAGE_CHARACTERS = 10, 4000
"""A page ends after this many events, or with the event that reaches this length. An event is never cut."""
BUFFERED_EVENTS = 64
MAX_REQUESTS = 64
"""The number of pages that one tool call fetches from the gateway to find events."""

# The server registers the agent and clears its mailbox, and a refusal is already in the result of the tool call.
_ROUTINE_KINDS = (AGENT_REGISTERED, MAILBOX_CLEARED, ACTION_REJECTED)

Position = tuple[int, int]
"""The height of an event, and its number among the events of that block that the agent may see."""


def position_of(event: Event) -> Position:
    """Return the position by which an agent's events are ordered."""
    return event.height, event.event_id


def is_news(event: Event) -> bool:
    """Return whether a model is told about an event that its agent may see."""
    return event.kind not in _ROUTINE_KINDS


async def fetch_events(me: ConnectedAgent, start: int, *, public: tuple[int, int] | None = None) -> dict[str, Any]:
    """Return a page of an agent's events. If the gateway has pruned the blocks, the page is empty and has ``loss``.

    With ``public``, the caller needs only that many of the first and of the latest public events. An in-process
    world counts the others in ``omitted``. Otherwise each agent of a study would read the events of all agents.
    """
    try:
        if public is not None and is_in_process(me.client):
            query = {"from": str(start), "first": str(public[0]), "last": str(public[1])}
            return await me.client.player_request(me.agent, "events", query)
        return await me.player.events(start)
    except GatewayError as error:
        if error.first_height is None or error.first_height <= start:
            raise
        loss = f"The events of blocks {start} to {error.first_height - 1} are no longer available."
        return {"events": [], "next": error.first_height, "height": error.first_height, "loss": loss}


class Backlog:
    """The unread events of one category, oldest first. Its length includes the events that are not buffered."""

    def __init__(self, capacity: int = BUFFERED_EVENTS) -> None:
        self.capacity = capacity
        self.buffer = deque[Event]()
        self.unbuffered = 0
        self.resume_at: Position = (0, 0)
        """The position of the first event that is not buffered."""
        self._latest = deque[Event](maxlen=PAGE_EVENTS)

    def __len__(self) -> int:
        return len(self.buffer) + self.unbuffered

    def add(self, event: Event) -> None:
        """Append an event, or only count it if the buffer is full."""
        self._latest.append(event)
        if not self.unbuffered and len(self.buffer) < self.capacity:
            self.buffer.append(event)
            return
        if not self.unbuffered:
            self.resume_at = position_of(event)
        self.unbuffered += 1

    def pop_page(self) -> list[tuple[Event, str]]:
        """Remove the oldest events that fit on a page, and return each with its line of text."""
        page: list[tuple[Event, str]] = []
        while self.buffer and len(page) < PAGE_EVENTS and sum(len(line) for _, line in page) < PAGE_CHARACTERS:
            event = self.buffer.popleft()
            page.append((event, describe_event(event)))
        return page

    def skip_to_latest(self) -> int:
        """Discard all events except the last page, and return how many were discarded."""
        skipped = max(len(self) - len(self._latest), 0)
        if skipped:
            self.buffer, self.unbuffered = deque(self._latest), 0
        return skipped


class UnreadEvents:
    """The backlogs of one agent, and the cursor that fills them. Hold ``lock`` while calling the async methods."""

    def __init__(self, me: ConnectedAgent):
        self._me = me
        self.messages, self.own, self.personal = Backlog(), Backlog(), Backlog()
        # Reading ahead saves requests. In an in-process world, it would only cost memory for each agent.
        self.public = Backlog(PAGE_EVENTS if is_in_process(me.client) else BUFFERED_EVENTS)
        self.lock = asyncio.Lock()
        self.next_height = 1
        """The first block that the cursor has not read."""
        self.is_behind = False
        """Whether the last call of ``catch_up`` stopped before the latest block."""
        self.losses: list[str] = []
        """Sentences about events that the gateway had pruned before they were shown."""
        self._last_preloaded = 0

    def preload_message(self, event: Event) -> None:
        """Add a message from the mailbox, which may be older than the cursor and so cannot be read again."""
        self.messages.buffer.append(event)
        self._last_preloaded = event.payload["sequence"]

    def backlog_of(self, event: Event) -> Backlog | None:
        """Return the backlog that an event belongs to, or None if it is not shown."""
        if not is_news(event):
            return None
        if event.kind == MESSAGE_SENT and event.payload["to"] == self._me.id:
            return self.messages if event.payload["sequence"] > self._last_preloaded else None
        if event.caused_by:  # a player sees only the ids of its own actions
            return self.own
        return self.personal if self._me.id in concerned(event.kind, event.payload) else self.public

    async def catch_up(self, take: Callable[[Event], None]) -> None:
        """Move the cursor to the latest block, and pass each event on the way to ``take``."""
        for _ in range(MAX_REQUESTS):
            # The first event that does not fit in the buffer is needed too, because reading resumes there.
            needed = 0 if self.public.unbuffered else self.public.capacity - len(self.public.buffer) + 1
            page = await fetch_events(self._me, self.next_height, public=(needed, PAGE_EVENTS))
            if "loss" in page:
                self.losses.append(page["loss"])
            for event in page["events"]:
                take(Event.from_json(event))
            self.public.unbuffered += page.get("omitted", 0)
            self.next_height = max(self.next_height, page["next"])  # another gateway may lag behind the last one
            self.is_behind = page["next"] <= page["height"]
            if not self.is_behind:
                return

    async def refill(self, backlog: Backlog) -> None:
        """Read the next events of a backlog from the gateway, if its buffer has less than a page."""
        for _ in range(MAX_REQUESTS):
            if not backlog.unbuffered or len(backlog.buffer) >= PAGE_EVENTS:
                return
            height, number = backlog.resume_at
            needed = number + backlog.capacity + 1 if backlog is self.public else 0
            page = await fetch_events(self._me, height, public=(needed, 0))
            if "loss" in page:  # it is unknown how many of the counted events are left
                self.losses.append(f"{page['loss']} {backlog.unbuffered} unread events or messages were skipped.")
                backlog.unbuffered = 0
                return
            resume_at = (page["next"], 0)
            for event in map(Event.from_json, page["events"]):
                if position_of(event) < backlog.resume_at or self.backlog_of(event) is not backlog:
                    continue
                if not backlog.unbuffered or len(backlog.buffer) >= backlog.capacity:
                    resume_at = position_of(event)
                    break
                backlog.buffer.append(event)
                backlog.unbuffered -= 1
            backlog.resume_at = max(backlog.resume_at, resume_at)
