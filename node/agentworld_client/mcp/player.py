"""The player view: describe a world to a language model in short texts whose size does not grow with the world.

To limit prompt injection, every value from the state or from an event passes through ``quoted``. Text that agents have
written therefore always appears in quotes on a single line, and all text outside of quotes comes from the world itself.
"""

from __future__ import annotations

import asyncio
import heapq
import json
import math
import unicodedata
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

from agentworld_client.agent import ConnectedAgent
from agentworld_client.errors import GatewayError
from agentworld_client.event_text import HIDDEN_KINDS, format_event
from agentworld_client.events import Event, actors_of, concerned
from agentworld_client.json_format import document
from agentworld_client.mcp.transcript import is_seal_id
from agentworld_core.errors import NotAvailable
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.messages import Receipt
from agentworld_core.world.events import ACTION_REJECTED, AGENT_MOVED, AGENT_REGISTERED, MAILBOX_CLEARED, MESSAGE_SENT
from agentworld_core.world.modules.apply import (
    ACTION_TAKEN,
    AGENT_LEFT,
    MODULE_EMITTED,
    MODULE_STATE_UPDATED,
    RULE_DECIDED,
)
from agentworld_core.world.state import MAILBOX_EVICTION, AgentCount, RulesRecord, start_positions

MAX_NEARBY_AGENTS, MAX_NEWS, MAX_MODULES, PAGE_ROWS = 3, 3, 4, 8
"""The numbers of nearby agents, events and modules that ``look`` shows, and of rows that ``read`` shows per page."""
VALUE_CHARACTERS = 120
"""The approximate number of characters that are shown of one value."""
MESSAGE_CHARACTERS = 1100
"""The number of characters that are shown of a message. A whole message fits, unless it needs many escapes."""
MAX_UNREAD_MESSAGES = 128
"""The maximum number of unread messages that are buffered per agent. Beyond it, the oldest is dropped.

This is half the capacity of the agent's mailbox in the world. The other half leaves room for messages that the model
has read and that have not been deleted yet.
"""
MAX_AGENTS = 1_000_000

_MODULE_CHANGE_KINDS = ("module.activated", "module.deactivated", "module.rolled_back")
_HIDDEN_KINDS = (*HIDDEN_KINDS, RULE_DECIDED)
_QUOTE_LIKE = ("QUOTATION", "DOUBLE PRIME", "DOUBLE APOSTROPHE", "DITTO", "GERSHAYIM")
_INVISIBLE = ("VARIATION SELECTOR", "FILLER", "GRAPHEME JOINER", "VOWEL INHERENT", "PATTERN BLANK")
"""Words in the Unicode names of characters that Python considers printable, although they are invisible."""


def quoted(value: Any, room: int = VALUE_CHARACTERS, first: str = "") -> str:
    """Format a value as JSON-like text on one line, truncated to about ``room`` characters.

    Strings are quoted and escaped. In a map, the entry with the key ``first`` is listed first, so that truncation does
    not drop it.
    """
    if isinstance(value, str):
        text = ""
        for character in value:
            if len(text) >= max(room, 64):  # never truncate an id
                return f'"{text}"…'
            text += _escaped(character)
        return f'"{text}"'
    if not isinstance(value, dict | list):
        return json.dumps(value)
    is_map, parts = isinstance(value, dict), list[str]()
    for item in sorted(value, key=lambda name: name != first) if is_map else value:
        if room <= 0:
            parts.append(f"{len(value) - len(parts)} more")
            break
        name = f"{quoted(item, 0)}: " if is_map else ""
        parts.append(name + quoted(value[item] if is_map else item, room - len(name) - 2, first))
        room -= len(parts[-1]) + 2
    return ("{%s}" if is_map else "[%s]") % ", ".join(parts)


def _escaped(character: str) -> str:
    """Escape a character if it is invisible, could end a line or a quote or appear to, or could start a chat tag."""
    if character == "<":
        return r"\u003c"
    if character == "\x7f":
        return r"\u007f"
    if character.isascii():
        return json.dumps(character)[1:-1]
    name = unicodedata.name(character, "")
    is_deceptive = any(word in name for word in (*_QUOTE_LIKE, *_INVISIBLE))
    return character if character.isprintable() and not is_deceptive else json.dumps(character)[1:-1]


def describe_event(event: Event) -> str:
    """Format an event as one line for a model, with all of its values quoted."""
    return format_event(
        event.kind,
        event.payload,
        lambda name, value: quoted(value, MESSAGE_CHARACTERS if name == "body" else VALUE_CHARACTERS),
    )


class WorldView:
    """A local view of a world's latest state, shared by the players of one process.

    It loads the state once, and then keeps it current from a single event stream. All agents must use the same client.
    """

    def __init__(self, agents: Sequence[ConnectedAgent]):
        self.client = agents[0].client
        self.players = {agent.id: Player(agent, self) for agent in agents}
        self.height = self.rules = 0
        self.genesis_hash = ""
        self.is_registering = False
        self.places: dict[str, list[int]] = {}
        self.helpers: set[str] = set()
        self.description: dict[str, Any] = {}
        self.states: dict[str, Any] = {}
        self.emitted = deque[Event](maxlen=MAX_NEWS)
        self._updated = asyncio.Condition()

    async def start(self) -> None:
        """Register the new agents, and then load the state."""
        await self.register()
        await self.load()

    async def register(self) -> None:
        """Register the agents that are not in the world. In a paused world, this waits until it resumes."""
        self.is_registering = True
        count = await self.client.value(AgentCount.key().decode())
        spots = start_positions(None if count is None else AgentCount.from_value(count), 0, 0)
        await asyncio.gather(*(player.me.register(*next(spots)) for player in self.players.values()))
        self.is_registering = False

    async def is_paused(self) -> bool:
        """Return whether the world is paused. Older nodes and in-process worlds have no time controls."""
        try:
            return (await self.client.time()).get("paused") is True
        except (GatewayError, NotAvailable):
            # If the gateway is down instead, the request that the caller is waiting for reports that.
            return False

    async def load(self) -> None:
        """Load the agents, their mailboxes and the modules from the gateway.

        Blocks may be committed while this runs, so ``follow`` may later apply events that the loaded state already
        includes.
        """
        self.genesis_hash = genesis_hash(await self.client.genesis())
        self.rules = RulesRecord.from_value(await self.client.value(RulesRecord.KEY) or {"number": 0}).number
        tip = await self.client.tip()
        self.height = 0 if tip is None else tip.height
        for entry in await self.client.state_entries("agent/", most=MAX_AGENTS):
            name, agent = entry["key"].removeprefix("agent/"), entry["value"]
            self._record_position(name, agent)
            if name in self.players and agent["mail_first"] < agent["mail_next"]:
                for mail in await self.client.state_entries(f"mail/{name}/"):
                    number = int(mail["key"].rpartition("/")[2])
                    payload = {**mail["value"], "to": name, "sequence": number}
                    self.players[name].take(Event(0, payload["tick"], MESSAGE_SENT, payload, ""), payload["from"])
        await self._read_rules()

    async def _read_rules(self) -> None:
        """Fetch the world's description and the state of each module."""
        description, states = await self.client.description(), {}
        for name, module in description["modules"].items():
            state = await self.client.module_state(name)
            states[name] = module["start"] if state is None else document(state)
        self.description, self.states = description, states

    async def follow(self, changed: Callable[[], Awaitable[None]]) -> None:
        """Apply new blocks to the view indefinitely, and await ``changed`` whenever the active modules change.

        Raises WrongWorld if the gateway starts to serve a different world.
        """
        async for block in self.client.events(self.height + 1, patience=math.inf):
            actors, events = actors_of(block), [*map(Event.from_json, block["events"])]
            for event in events:
                self._apply_event(event, actors.get(event.caused_by))
            if any(event.kind in _MODULE_CHANGE_KINDS for event in events):
                await self._read_rules()
                await changed()
            self.height = block["height"]
            await self.wake()

    async def wake(self) -> None:
        """Make the callers of ``until`` check their conditions again."""
        async with self._updated:
            self._updated.notify_all()

    def _apply_event(self, event: Event, actor: str | None) -> None:
        """Update the view for one event, and pass the event to the players that it concerns."""
        payload = event.payload
        if event.kind in (AGENT_REGISTERED, AGENT_MOVED):
            self._record_position(payload["agent_id"], payload)
        elif event.kind == AGENT_LEFT:
            self.places.pop(payload["agent_id"], None)
            self.helpers.discard(payload["agent_id"])
        elif event.kind == MODULE_STATE_UPDATED:
            self.states[payload["module_id"]] = document(event.data["state"])
        elif event.kind == "module.rows_changed":
            for name in self.players.keys() & {key.partition("/")[2] for key in payload["rows"]} - {actor}:
                self.players[name].is_stirred = True
        elif event.kind == MODULE_EMITTED:
            self.emitted.append(event)
        if event.kind not in _HIDDEN_KINDS and not is_seal_id(payload.get("object_id")):
            for name in self.players.keys() & concerned(event.kind, payload, actor):
                self.players[name].take(event, actor)

    def _record_position(self, name: str, fields: dict[str, Any]) -> None:
        """Store an agent's position, taken from its state record or from an event.

        An agent that a tool has registered with a governance key (a helper) is hidden from models, unless a model of
        this process acts as it.
        """
        if "helper" in fields and name not in self.players:
            self.helpers.add(name)
        if name not in self.helpers:
            self.places[name] = fields.get("to") or fields["position"]

    async def until(self, holds: Callable[[], bool], seconds: float = 5) -> None:
        """Wait until the condition ``holds`` is true, or for at most ``seconds``. It is checked after each block."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds), self._updated:
                await self._updated.wait_for(holds)

    def tables(self) -> dict[str, str]:
        """Return the state key prefix of each table that a model can read, by table name."""
        prefixes = {"agents": "agent/", "objects": "object/"}
        for name, module in self.description["modules"].items():
            tables = module["rows"] if isinstance(module.get("rows"), list) else ()
            prefixes |= {f"{name}.{table}": f"row/{name}/{table}/" for table in tables}
        return prefixes


class Player:
    """One agent's unread messages and events, and the texts of its tools ``look``, ``wait`` and ``read``."""

    def __init__(self, me: ConnectedAgent, watch: WorldView):
        self.me, self._watch = me, watch
        self.is_stirred = False
        """Whether another agent has done something that concerns this one since the last call of the tool ``look``."""
        self._mail: dict[int, Event] = {}
        self._consumed = self._cleared = 0
        """The sequence numbers up to which messages have been consumed, and have been deleted from the mailbox."""
        self.has_heard, self._clear_lock = asyncio.Event(), asyncio.Lock()
        self._dropped_messages = self._seen_height = 0
        self._notices = deque[str](maxlen=MAX_NEWS)
        self._news, self._caused = deque[Event](maxlen=256), deque[Event](maxlen=256)

    def take(self, event: Event, actor: str | None) -> None:
        """Queue an event that concerns this agent, to be shown by its next call of the tool ``look``.

        ``actor`` is the agent that caused the event.
        """
        payload = event.payload
        if event.kind == AGENT_LEFT and payload["agent_id"] == self.me.id:  # leaving empties the mailbox
            self._cleared = max(self._cleared, self._consumed, *self._mail)
        if event.kind == MAILBOX_CLEARED:
            self._cleared = max(self._cleared, payload["last"])
            self._mail = {number: mail for number, mail in self._mail.items() if number > self._cleared}
        elif event.kind == ACTION_REJECTED:
            return  # the model has already seen the refusal in the tool result
        elif event.kind != MESSAGE_SENT or payload["to"] != self.me.id:
            self._news.append(event)
            if actor == self.me.id:
                self._caused.append(event)
            else:
                self.is_stirred = True
        elif payload["sequence"] > self._consumed:
            self._mail[payload["sequence"]] = event
            if len(self._mail) > MAX_UNREAD_MESSAGES:
                self._dropped_messages += 1
                # In older protocol versions, a full mailbox refuses new messages, so the dropped one must be deleted.
                self._pop_message(clear=self._watch.rules < MAILBOX_EVICTION)

    async def notify(self, notice: str) -> None:
        """Add a line to the next answer of the tool ``look``, and end a call of the tool ``wait`` that is in
        progress.
        """
        self._notices.append(notice)
        self.is_stirred = True
        await self._watch.wake()

    def _pop_message(self, *, clear: bool = True) -> Event:
        """Remove and return the oldest unread message. With ``clear``, also schedule its deletion from the mailbox."""
        self._consumed = min(self._mail)
        if clear:
            self.has_heard.set()
        return self._mail.pop(self._consumed)

    async def look(self) -> str:
        """Describe the agent's position, its nearest neighbors, the modules' states, and new messages and events."""
        watch, me = self._watch, self.me.id
        is_registering = watch.is_registering  # read first: a registration may be committed during the requests below
        if tip := await watch.client.tip():  # catch up first, or the text would depend on timing
            await watch.until(lambda: watch.height >= tip.height)
        pause = ["The world is paused. Actions are queued until it resumes."] if await watch.is_paused() else []
        tables = [(name, key) for name, key in watch.tables().items() if "." in name][:PAGE_ROWS]
        rows = {name: await watch.client.value(key + me) for name, key in tables}
        if me not in watch.places:
            absence = "You are no longer in the world and can only observe."
            if is_registering:
                absence = "You are not in the world yet: your registration is pending."
            return "\n".join([absence, *pause, *self._consume_news()])
        x, y = watch.places[me]
        nearest = heapq.nsmallest(MAX_NEARBY_AGENTS + 1, watch.places.items(), lambda item: math.dist(item[1], (x, y)))
        others = [f"{quoted(name)} at {place}" for name, place in nearest if name != me][:MAX_NEARBY_AGENTS]
        lines = [f"You are {quoted(me)} at {[x, y]}, in block {watch.height}.", *pause]
        lines += [
            f"Nearest other agents ({len(watch.places) - 1} in total): {', '.join(others)}."
            if others
            else "You are alone."
        ]
        states = [
            f"{name}: {quoted(state, VALUE_CHARACTERS, me)}"
            for name, state in watch.states.items()
            if state is not None
        ]
        lines += states[:MAX_MODULES]
        own_rows = [f"Your row in {name}: {quoted(document(row))}" for name, row in rows.items() if row is not None]
        lines += own_rows[:MAX_MODULES]
        return "\n".join(lines + self._consume_news())

    def _consume_news(self) -> list[str]:
        """Return the lines that tell the model what has happened since its last ``look``, and mark them as read.

        Notices from ``notify`` come first, and then unread messages, oldest first. The last lines are the latest events
        that concern this agent or that modules have emitted.
        """
        lines = [*self._notices]
        self._notices.clear()
        if self._dropped_messages:
            lines.append(f"{self._dropped_messages} old messages were dropped before you read them.")
        mail = list[str]()
        while self._mail and len(mail) < MAX_NEWS and sum(map(len, mail)) < VALUE_CHARACTERS:
            mail.append(describe_event(self._pop_message()))
        lines += mail
        if self._mail:
            lines.append(f"{len(self._mail)} more unread messages. Call look again to read them.")
        known = {event.event_id for event in (*self._news, *self._caused)}
        others = [
            event for event in self._watch.emitted if event.height > self._seen_height and event.event_id not in known
        ]
        news = sorted([*others, *self._news][-max(MAX_NEWS - len(mail), 1) :], key=lambda event: event.event_id)
        lines += map(describe_event, news)
        if len(self._news) > len(news):
            lines.append("Earlier events that involve you were omitted.")
        self._news.clear()
        self._dropped_messages = 0
        self._seen_height = self._watch.height
        self.is_stirred = False
        return lines

    async def wait(self, seconds: int = 20) -> str:
        """Wait up to ``seconds`` for a message or an event that concerns this agent, and then return ``look``."""
        await self._watch.until(lambda: self.is_stirred or bool(self._mail), seconds)
        return await self.look()

    async def read(self, table: str, begins: str = "", after: str = "") -> str:
        """Return one page of a table as text: the rows whose keys start with ``begins`` and sort after ``after``.

        If ``table`` is a module id, return that module's state in more detail than ``look`` does.
        """
        prefix = self._watch.tables().get(table)
        if prefix is None:
            state = self._watch.states.get(table)
            if isinstance(state, dict):
                state = {name: state[name] for name in sorted(state) if name.startswith(begins) and name > after}
            return f"{table}: {quoted(state, PAGE_ROWS * VALUE_CHARACTERS, self.me.id)}"
        entries = await self._visible_entries(prefix + begins, after=after and prefix + after)
        rows = {
            row["key"][len(prefix) :]: row["value"]["position"] if table == "agents" else row["value"]
            for row in entries
        }
        room = VALUE_CHARACTERS * PAGE_ROWS // max(len(rows), 1)
        lines = [f"{quoted(key, MESSAGE_CHARACTERS)}: {quoted(value, room)}" for key, value in rows.items()][:PAGE_ROWS]
        if len(rows) > PAGE_ROWS:
            lines.append("There are more rows. Call read again with `after` set to the last key.")
        return "\n".join(lines) or "No matching rows."

    async def _visible_entries(self, prefix: str, *, after: str) -> list[dict[str, Any]]:
        """Return one page of state entries, and one more entry if there is a next page."""
        visible: list[dict[str, Any]] = []
        batch_size = PAGE_ROWS + 1
        while True:
            entries = await self._watch.client.state_entries(prefix, most=batch_size, after=after)
            visible += [entry for entry in entries if not self._is_hidden(entry)]
            if len(visible) > PAGE_ROWS or len(entries) < batch_size:
                return visible[: PAGE_ROWS + 1]
            after, batch_size = entries[-1]["key"], 256  # a study may have thousands of consecutive seals

    def _is_hidden(self, entry: dict[str, Any]) -> bool:
        """Return whether a state entry is tooling that models should not see.

        This applies to agents that tools have registered with a governance key, and to the objects that store the
        hashes of transcripts.
        """
        table, _, name = entry["key"].partition("/")
        if table == "agent":
            return "helper" in entry["value"] and name not in self._watch.players
        return table == "object" and is_seal_id(name)

    async def outcome(self, receipt: Receipt) -> str:
        """Describe the result of one of this agent's actions: its block, the modules' answers and its events."""
        await self._watch.until(lambda: self._watch.height >= receipt.height)
        caused = [event for event in self._caused if event.caused_by == receipt.action_id]
        self._news = deque((event for event in self._news if event.caused_by != receipt.action_id), self._news.maxlen)
        results = receipt.results if isinstance(receipt.results, dict) else {}
        answers = [f"{name} returned {quoted(answer, MESSAGE_CHARACTERS)}" for name, answer in results.items()]
        events = [describe_event(event) for event in caused if event.kind != ACTION_TAKEN]
        lines = [f"Committed in block {receipt.height}.", *answers[:MAX_MODULES], *events[:MAX_NEWS]]
        if len(events) > MAX_NEWS:
            lines.append(f"And {len(events) - MAX_NEWS} more events.")
        return "\n".join(lines)

    async def tidy(self) -> None:
        """Delete the messages that the model has already been shown from the agent's mailbox in the world."""
        self.has_heard.clear()
        async with self._clear_lock:  # the world would refuse the second of two concurrent clears
            if (heard := self._consumed) > self._cleared:
                await self.me.clear_mailbox(heard)
                self._cleared = max(self._cleared, heard)
