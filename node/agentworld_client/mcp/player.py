"""Describe a world to one agent's language model, in texts whose size does not grow with the world.

All data comes from the Player API, so ``agentworld_client.visibility`` decides what a model sees, whatever the role of
the server's token. Nothing is left out silently: a text counts what does not fit, and names the call that returns it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from agentworld_client.agent import ConnectedAgent
from agentworld_client.errors import GatewayError, GatewayUnreachable
from agentworld_client.events import Event
from agentworld_client.formats.json_format import document
from agentworld_client.identity.player_requests import WRONG_KEY
from agentworld_client.mcp.in_process import is_in_process
from agentworld_client.mcp.quoting import describe_event, describe_rules, quoted, quoted_in_full
from agentworld_client.mcp.reading import BUILT_IN_TABLES, EVENTS, describe_failed_view, read_page
from agentworld_client.mcp.unread import Backlog, UnreadEvents, position_of
from agentworld_core.errors import AgentWorldError, NotFound
from agentworld_core.messages import Receipt
from agentworld_core.world.events import MAILBOX_CLEARED, MESSAGE_SENT
from agentworld_core.world.modules.apply import ACTION_TAKEN, AGENT_LEFT, MODULE_EMITTED
from agentworld_core.world.state import MAILBOX_LIMIT

log = logging.getLogger(__name__)

READ_ONLY_TOOLS = ("look", "wait", "read")
MAX_NEARBY_AGENTS = 3
STATE_CHARACTERS = 300
"""The approximate length at which ``look`` shortens a module's state or a row. A view is never shortened."""
MAX_UNREAD_MESSAGES = MAILBOX_LIMIT // 2
"""The number of unread messages that stay in a mailbox that would refuse new ones when full.

Older messages are deleted from the mailbox, and are then delivered from the events.
"""
SECONDS_PER_CHECK = 0.005
"""The pause per agent between checks for news, which limits a process with many agents to 200 checks per second."""
_MAX_NOTICES = 16


class SharedWatch(Protocol):
    """The part of ``WorldWatch`` that its players use."""

    height: int
    description: dict[str, Any]
    offered: Collection[str]
    waiting: int

    async def refresh(self) -> bool: ...

    async def wake(self) -> None: ...

    async def until(self, holds: Callable[[], bool], seconds: float) -> None: ...


def is_unregistered(error: AgentWorldError) -> bool:
    """Return whether a player's request failed because its agent has never been registered."""
    return error.code == NotFound.code and error.field == "agent"


class Player:
    """The texts of one agent's tools ``look``, ``wait`` and ``read``, and of the results of its actions."""

    def __init__(self, me: ConnectedAgent, watch: SharedWatch):
        self.me, self._watch = me, watch
        self.is_stirred = False
        """Whether another agent has done something that concerns this one since the last call of the tool ``look``."""
        self.hidden_tools: Collection[str] = ()
        """The tools of the server that this agent's model cannot call, and that no text may advise."""
        self._unread = UnreadEvents(me)
        self._received = self._consumed = self._cleared = 0
        """The sequence numbers up to which messages have arrived, may be deleted, and have been deleted."""
        self.has_heard, self._clear_lock = asyncio.Event(), asyncio.Lock()
        self._notices, self._dropped_notices = deque[str](maxlen=_MAX_NOTICES), 0
        self._shown_rules: list[str] = []
        self._shown_view: dict[str, Any] | None = None
        self._unlisted_height = 0
        """The last block before the server started, until the model has been told that its events are not listed."""

    async def start_after(self, height: int) -> None:
        """Treat the events after a block, and the messages that are in the mailbox, as unread."""
        self._unread.next_height, self._unlisted_height = height + 1, height
        try:
            mailbox = await self.me.player.mailbox()
        except AgentWorldError as error:
            if is_unregistered(error) or error.reason == WRONG_KEY:  # registering explains that better
                return
            raise
        for key, mail in mailbox.items():
            self._received = int(key)
            payload = {**mail, "to": self.me.id, "sequence": self._received}
            self._unread.preload_message(Event(0, mail["tick"], MESSAGE_SENT, payload, ""))

    def take(self, event: Event, actor: str | None) -> None:
        """Queue an event that this agent may see, to be shown by the tool ``look``. ``actor`` has caused it."""
        if event.kind == AGENT_LEFT:  # leaving empties the mailbox
            self._cleared = max(self._cleared, self._received)
        elif event.kind == MAILBOX_CLEARED:
            self._cleared = max(self._cleared, event.payload["last"])
        backlog = self._unread.backlog_of(event)
        if backlog is None:
            return
        backlog.add(event)
        if backlog is self._unread.messages:
            self._received = event.payload["sequence"]
            self._cleared = max(self._cleared, self._received - MAILBOX_LIMIT)  # a full mailbox evicts the oldest
        if actor != self.me.id and backlog is not self._unread.public:
            self.is_stirred = True

    async def notify(self, notice: str) -> None:
        """Add a line to the next answer of the tool ``look``, and end a call of the tool ``wait``."""
        if len(self._notices) == _MAX_NOTICES:
            self._dropped_notices += 1
        self._notices.append(notice)
        self.is_stirred = True
        await self._watch.wake()

    async def _catch_up(self) -> None:
        await self._unread.catch_up(lambda event: self.take(event, self.me.id if event.caused_by else None))

    async def _observe(self, *, only_rows: bool = False) -> dict[str, Any] | None:
        """Read the new events and return the agent's view, or None if the agent has never been registered.

        With ``only_rows``, the other parts of the view may be missing. Their cost grows with the number of agents.
        """
        try:
            if only_rows and is_in_process(self.me.client):
                view = await self.me.client.player_request(self.me.agent, "own-rows")
            else:
                view = await self.me.player.view()
        except AgentWorldError as error:
            if is_unregistered(error):
                return None
            raise
        await self._catch_up()
        return view

    async def look(self, latest: bool = False) -> str:
        """Describe the agent's view, and its unread messages and events. ``latest`` skips the older public events."""
        is_paused, unread = await self._watch.refresh(), self._unread
        async with unread.lock:
            view = await self._observe()
            for backlog in (unread.messages, unread.own, unread.personal, unread.public):
                await unread.refill(backlog)
            # Nothing is awaited from here on, so a call that fails or is canceled leaves everything unread.
            lines = self._describe_world(view, is_paused=is_paused)
            self._shown_rules, self._shown_view, self.is_stirred = describe_rules(self._watch.description), view, False
            return "\n".join([*lines, *self._consume_notices(), *self._consume_news(latest=latest)])

    def find_unread(self) -> tuple[int, list[Event]]:
        """Return the first block that has not been read, and the unread messages from before it."""
        return self._unread.next_height, [*self._unread.messages.buffer]

    async def describe_in_full(self) -> tuple[dict[str, Any], list[str]]:
        """Return the view, and the lines of ``look`` before the news, with nothing shortened or marked as read."""
        async with self._unread.lock:
            view = await self._observe()
        return view or {}, [*self._describe_world(view, in_full=True), *self._list_notices()]

    def mark_described(self, messages: Sequence[Event]) -> None:
        """Note that the model has been shown the lines of ``describe_in_full``, and these messages."""
        self._shown_rules = describe_rules(self._watch.description)
        self._consume_notices()
        for message in messages:
            self._release_messages(message.payload["sequence"])

    def _describe_world(
        self, view: Mapping[str, Any] | None, *, is_paused: bool = False, in_full: bool = False
    ) -> list[str]:
        lines = [self._describe_presence(view)]
        if is_paused:
            lines.append("The world is paused. Actions are queued until it resumes.")
        if self.me.client.is_stalled:
            lines.append("The connection to the world is stalled, so this may be out of date.")
        if view is not None:
            lines += self._describe_others(view["others"])
        if (rules := describe_rules(self._watch.description)) != self._shown_rules:
            lines += rules  # many frameworks do not pass a server's instructions on to the model
        if view is not None:
            lines += self._describe_modules(view, in_full=in_full)
        return lines

    def _describe_presence(self, view: Mapping[str, Any] | None) -> str:
        if view is None:
            return "You are not in the world yet: your registration is pending."
        if not view["active"]:
            return "You are no longer in the world and can only observe."
        return f"You are {quoted(self.me.id)} at {view['position']}, in block {view['height']}."

    def _describe_others(self, others: Mapping[str, Any] | None) -> list[str]:
        if others is None:
            return []
        if not others["count"]:
            return ["You are alone."]
        nearest = [f"{quoted(other['id'])} at {other['position']}" for other in others["nearest"][:MAX_NEARBY_AGENTS]]
        line = f"Nearest other agents ({others['count']} in total): {', '.join(nearest) or 'none nearby'}."
        if others["count"] > len(nearest) and "read" in self._watch.offered:
            line += ' Call read with table="agents" to list them all.'
        return [line]

    def _describe_modules(self, view: Mapping[str, Any], *, in_full: bool) -> list[str]:
        """Describe each module's view or state, and the agent's own rows and resources."""
        lines = [f"{name}: {quoted_in_full(value)}" for name, value in view["views"].items()]
        lines += map(describe_failed_view, view["failed_views"])
        for name, state in view["states"].items():
            is_shadowed = name in view["tables"] and name in BUILT_IN_TABLES  # `read` returns the table instead
            text = quoted_in_full(state) if in_full or is_shadowed else self._shorten(state, f"table={quoted(name)}")
            lines.append(f"{name}: {text}")
        for name, row in view["rows"].items():
            arguments = f"table={quoted_in_full(name)} and begins={quoted(self.me.id)}"
            lines.append(f"Your row in {name}: {quoted_in_full(row) if in_full else self._shorten(row, arguments)}")
        if view["resources"]:
            lines.append(f"Your resources: {quoted_in_full(view['resources'])}")
        return lines

    def _shorten(self, value: Any, arguments: str) -> str:
        """Quote a value. Shorten a long one only if the model can call ``read`` with these arguments for the rest."""
        whole = quoted_in_full(value)
        short = quoted(value, STATE_CHARACTERS, self.me.id)
        note = f" (shortened from {len(whole)} characters; call read with {arguments} for all of it)"
        return short + note if len(short + note) < len(whole) and "read" in self._watch.offered else whole

    def _list_notices(self) -> list[str]:
        """Return the lines that do not come from the world's events."""
        lines = [*self._notices, *self._unread.losses]
        if self._dropped_notices:
            lines.append(f"The results of {self._dropped_notices} earlier queued actions were dropped.")
        if self._unlisted_height:
            lines.append(f"Events up to block {self._unlisted_height} are not listed here.{self._history_hint()}")
        return lines

    def _consume_notices(self) -> list[str]:
        lines = self._list_notices()
        self._notices.clear()
        self._unread.losses.clear()
        self._dropped_notices = self._unlisted_height = 0
        return lines

    def _consume_news(self, *, latest: bool) -> list[str]:
        """Return a page of each backlog, messages first, and mark it as read. The last lines count what remains."""
        unread, lines = self._unread, list[str]()
        for message, line in unread.messages.pop_page():
            lines.append(line)
            self._release_messages(message.payload["sequence"])
        if latest and (skipped := unread.public.skip_to_latest()):
            lines.append(f"{skipped} older public events were skipped.{self._history_hint()}")
        backlogs = (unread.own, unread.personal, unread.public)
        news = [entry for backlog in backlogs for entry in backlog.pop_page()]
        lines += [line for _, line in sorted(news, key=lambda entry: position_of(entry[0]))]
        tool = self._news_tool()
        if unread.messages:
            lines.append(f"{len(unread.messages)} more unread messages. Call {tool} again to read them.")
        if remaining := sum(map(len, backlogs)):
            lines.append(f"{remaining} more unread events. Call {tool} again to read them.")
        if unread.is_behind:
            lines.append(f"The events from block {unread.next_height} on are still unread. Call {tool} again.")
        return lines

    def _news_tool(self) -> str | None:
        """Return the name of an offered tool that shows unread events, or None if there is none."""
        tools = [tool for tool in ("look", "wait") if tool not in self.hidden_tools]
        return next((tool for tool in tools if tool in self._watch.offered), None)

    def _history_hint(self) -> str:
        is_readable = "read" in self._watch.offered and EVENTS not in self._watch.description["modules"]
        return ' Call read with table="events" to read them.' if is_readable else ""

    async def wait(self, seconds: int = 20, involving_me: bool = False) -> str:
        """Wait up to ``seconds`` for news, and then return ``look``. With ``involving_me``, ignore public events."""
        watch, now = self._watch, asyncio.get_running_loop().time
        deadline = now() + seconds
        watch.waiting += 1
        try:
            while now() < deadline:
                height = watch.height
                if await self._has_news(involving_me=involving_me):
                    break
                await asyncio.sleep(min(watch.waiting * SECONDS_PER_CHECK, deadline - now()))
                await watch.until(partial(self._should_check, height), deadline - now())
        finally:
            watch.waiting -= 1
        return await self.look()

    def _should_check(self, checked_height: int) -> bool:
        return self._watch.height > checked_height or self.is_stirred or self._unread.is_behind

    async def _has_news(self, *, involving_me: bool) -> bool:
        """Return whether there is an unread message or event, or the agent's views or rows have changed."""
        unread = self._unread
        async with unread.lock:
            view = await self._observe()
            self._shown_view = shown = self._shown_view or view
            # Dicts that differ only in their order are equal, but a new ranking is news.
            if view and shown and any(repr(view[part]) != repr(shown[part]) for part in ("views", "rows")):
                return True
            if unread.public and not involving_me:
                return True
            if any(event.kind == MODULE_EMITTED for event in unread.own.buffer):  # as when rules greet a new agent
                return True
            return self.is_stirred or bool(unread.messages or unread.personal)

    async def read(self, table: str, begins: str = "", after: str = "") -> str:
        """Return one page of a table as text: the rows whose keys start with ``begins`` and sort after ``after``.

        ``table`` may also be a module id for its view or state, ``rules`` for the docstrings, or ``events``.
        """
        return await read_page(self.me, self._watch.description, table=table, begins=begins, after=after)

    async def outcome(self, receipt: Receipt) -> str:
        """Describe the result of one of this agent's actions: its block, the modules' answers and its events."""
        results = receipt.results if isinstance(receipt.results, dict) else {}
        lines = [f"Committed in block {receipt.height}."]
        lines += [f"{name} returned {quoted_in_full(document(answer))}" for name, answer in results.items()]
        tool = self._news_tool()
        hint = "" if tool is None else f" Call {tool} to read them."
        try:
            events, remaining = await self._consume_effects(receipt, in_full=tool is None)
        except (GatewayError, GatewayUnreachable) as error:  # a model would take an error for a failed action
            log.warning("failed to read the events of an action of %s: %s", self.me.id, error)
            return "\n".join([*lines, f"Its events could not be read yet.{hint}"])
        return "\n".join([*lines, *events, *([f"{remaining} more unread events.{hint}"] if remaining else [])])

    async def _consume_effects(self, receipt: Receipt, *, in_full: bool) -> tuple[list[str], int]:
        """Return the lines for the events that an action has caused, and the number of its events that stay unread."""
        unread = self._unread
        async with unread.lock:
            view = await self._observe(only_rows=True)
            if view is not None and self._shown_view is not None:
                self._shown_view["rows"] = view["rows"]  # the agent's own change of its row must not end a wait
            if unread.own.unbuffered or unread.next_height <= receipt.height:
                # The cursor has not buffered all of the events. They stay unread, so `look` will repeat these lines.
                page = await self.me.player.events(receipt.height, wait_s=5)
                events = [*map(Event.from_json, page["events"])]
            else:
                events = [*unread.own.buffer]
            caused = Backlog()
            caused.buffer += (
                event for event in events if event.caused_by == receipt.action_id and event.kind != ACTION_TAKEN
            )
            lines = [line for _, line in caused.pop_page()]
            if in_full:
                lines += map(describe_event, caused.buffer)
                caused.buffer.clear()
            remaining = {position_of(event) for event in caused.buffer}
            unread.own.buffer = deque(
                event
                for event in unread.own.buffer
                if event.caused_by != receipt.action_id or position_of(event) in remaining
            )
            return lines, len(remaining)

    async def make_room(self) -> None:
        """Schedule the deletion of the oldest messages from the mailbox if it is more than half full."""
        async with self._unread.lock:
            await self._observe()
        self._release_messages(self._received - MAX_UNREAD_MESSAGES)

    def _release_messages(self, sequence: int) -> None:
        """Schedule the deletion of the messages up to a sequence number from the mailbox."""
        if sequence > self._consumed:
            self._consumed = sequence
            self.has_heard.set()

    async def tidy(self) -> None:
        """Delete the messages that the model has already been shown from the agent's mailbox in the world."""
        self.has_heard.clear()
        async with self._clear_lock:  # the world would refuse the second of two concurrent clears
            if (heard := self._consumed) > self._cleared:
                await self.me.clear_mailbox(heard)
                self._cleared = max(self._cleared, heard)
