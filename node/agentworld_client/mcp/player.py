"""A world as a language model lives in it: what its agent sees, in short texts that do not grow with the world.

Whatever comes from the state or from an event goes through ``quoted``. So what agents write stands in quotes on one
line, and all that stands outside of quotes is said by the world.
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
from agentworld_client.mcp.transcript import is_record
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

NEAR, NEWS, MODULES, ROWS = 3, 3, 4, 8
"""How many agents, events and modules a look shows, and how many rows a page of a table."""
LINE = 120
"""Characters for a value, about."""
MAIL = 1100
"""Characters for a message, which is so shown whole unless it is full of escapes."""
KEPT = 128
"""Messages that wait for a model. Half of a mailbox, so that those it has read are still there to be cleared."""
EVERYBODY = 1_000_000

_SWITCHED = ("module.activated", "module.deactivated", "module.rolled_back")
_UNTOLD = (*HIDDEN_KINDS, RULE_DECIDED)
_LIKE_QUOTES = ("QUOTATION", "DOUBLE PRIME", "DOUBLE APOSTROPHE", "DITTO", "GERSHAYIM")
_UNSEEN = ("VARIATION SELECTOR", "FILLER", "GRAPHEME JOINER", "VOWEL INHERENT", "PATTERN BLANK")
"""Words in the names of characters that are printable for Python, and show nothing."""


def quoted(value: Any, room: int = LINE, first: str = "") -> str:
    """Returns a value like JSON on one line, in about so many characters; of a map the entry ``first`` comes first."""
    if isinstance(value, str):
        text = ""
        for letter in value:
            if len(text) >= max(room, 64):  # so that ids are whole
                return f'"{text}"…'
            text += _escaped(letter)
        return f'"{text}"'
    if not isinstance(value, dict | list):
        return json.dumps(value)
    is_map, parts = isinstance(value, dict), list[str]()
    for one in sorted(value, key=lambda name: name != first) if is_map else value:
        if room <= 0:
            parts.append(f"{len(value) - len(parts)} more")
            break
        name = f"{quoted(one, 0)}: " if is_map else ""
        parts.append(name + quoted(value[one] if is_map else one, room - len(name) - 2, first))
        room -= len(parts[-1]) + 2
    return ("{%s}" if is_map else "[%s]") % ", ".join(parts)


def _escaped(letter: str) -> str:
    """Returns a character so that it cannot end a line or a quote, look as if it did, or begin a tag of a chat."""
    if letter.isascii():
        return r"\u003c" if letter == "<" else r"\u007f" if letter == "\x7f" else json.dumps(letter)[1:-1]
    name = unicodedata.name(letter, "")
    deceives = any(word in name for word in (*_LIKE_QUOTES, *_UNSEEN))
    return letter if letter.isprintable() and not deceives else json.dumps(letter)[1:-1]


def told(event: Event) -> str:
    """Returns an event in one line."""
    return format_event(event.kind, event.payload, lambda name, value: quoted(value, MAIL if name == "body" else LINE))


class Watch:
    """The newest of a world, kept by one stream of events for all agents of a program, who have one client."""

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
        self.emitted = deque[Event](maxlen=NEWS)
        self._grown = asyncio.Condition()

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
        """Read the state. ``follow`` may then see events that the state already includes."""
        self.genesis_hash = genesis_hash(await self.client.genesis())
        self.rules = RulesRecord.from_value(await self.client.value(RulesRecord.KEY) or {"number": 0}).number
        tip = await self.client.tip()
        self.height = 0 if tip is None else tip.height
        for entry in await self.client.state_entries("agent/", most=EVERYBODY):
            name, agent = entry["key"].removeprefix("agent/"), entry["value"]
            self._place(name, agent)
            if name in self.players and agent["mail_first"] < agent["mail_next"]:
                for mail in await self.client.state_entries(f"mail/{name}/"):
                    number = int(mail["key"].rpartition("/")[2])
                    said = {**mail["value"], "to": name, "sequence": number}
                    self.players[name].take(Event(0, said["tick"], MESSAGE_SENT, said, ""), said["from"])
        await self._read_rules()

    async def _read_rules(self) -> None:
        description, states = await self.client.description(), {}
        for name, module in description["modules"].items():
            state = await self.client.module_state(name)
            states[name] = module["start"] if state is None else document(state)
        self.description, self.states = description, states

    async def follow(self, changed: Callable[[], Awaitable[None]]) -> None:
        """Goes on for as long as it is the same world, and says when its rules have ``changed``."""
        async for block in self.client.events(self.height + 1, patience=math.inf):
            actors, events = actors_of(block), [*map(Event.from_json, block["events"])]
            for event in events:
                self._take(event, actors.get(event.caused_by))
            if any(event.kind in _SWITCHED for event in events):
                await self._read_rules()
                await changed()
            self.height = block["height"]
            await self.wake()

    async def wake(self) -> None:
        """Make the callers of ``until`` check their conditions again."""
        async with self._grown:
            self._grown.notify_all()

    def _take(self, event: Event, actor: str | None) -> None:
        said = event.payload
        if event.kind in (AGENT_REGISTERED, AGENT_MOVED):
            self._place(said["agent_id"], said)
        elif event.kind == AGENT_LEFT:
            self.places.pop(said["agent_id"], None)
            self.helpers.discard(said["agent_id"])
        elif event.kind == MODULE_STATE_UPDATED:
            self.states[said["module_id"]] = document(event.data["state"])
        elif event.kind == "module.rows_changed":
            for name in self.players.keys() & {key.partition("/")[2] for key in said["rows"]} - {actor}:
                self.players[name].is_stirred = True
        elif event.kind == MODULE_EMITTED:
            self.emitted.append(event)
        if event.kind not in _UNTOLD and not is_record(said.get("object_id")):
            for name in self.players.keys() & concerned(event.kind, said, actor):
                self.players[name].take(event, actor)

    def _place(self, name: str, said: dict[str, Any]) -> None:
        if "helper" in said and name not in self.players:
            self.helpers.add(name)
        if name not in self.helpers:
            self.places[name] = said.get("to") or said["position"]

    async def until(self, holds: Callable[[], bool], seconds: float = 5) -> None:
        """Returns when something holds after a block, or after some seconds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds), self._grown:
                await self._grown.wait_for(holds)

    def tables(self) -> dict[str, str]:
        """Returns by their names what can be read, with what the keys of the state begin with."""
        found = {"agents": "agent/", "objects": "object/"}
        for name, module in self.description["modules"].items():
            tables = module["rows"] if isinstance(module.get("rows"), list) else ()
            found |= {f"{name}.{table}": f"row/{name}/{table}/" for table in tables}
        return found


class Player:
    """What one agent sees and does."""

    def __init__(self, me: ConnectedAgent, watch: Watch):
        self.me, self._watch = me, watch
        self.is_stirred = False
        """True when somebody else has done something to it since it looked."""
        self._mail: dict[int, Event] = {}
        self._heard = self._cleared = 0
        """Up to which number messages are done with, and up to which they have left the mailbox."""
        self.has_heard, self._tidying = asyncio.Event(), asyncio.Lock()
        self._lost = self._seen = 0
        self._notices = deque[str](maxlen=NEWS)
        self._news, self._caused = deque[Event](maxlen=256), deque[Event](maxlen=256)

    def take(self, event: Event, actor: str | None) -> None:
        """Takes note of an event that concerns it."""
        said = event.payload
        if event.kind == AGENT_LEFT and said["agent_id"] == self.me.id:  # with its mailbox
            self._cleared = max(self._cleared, self._heard, *self._mail)
        if event.kind == MAILBOX_CLEARED:
            self._cleared = max(self._cleared, said["last"])
            self._mail = {number: mail for number, mail in self._mail.items() if number > self._cleared}
        elif event.kind == ACTION_REJECTED:
            return  # which it has read in the answer
        elif event.kind != MESSAGE_SENT or said["to"] != self.me.id:
            self._news.append(event)
            self.is_stirred |= actor != self.me.id
            self._caused += [event] * (actor == self.me.id)
        elif said["sequence"] > self._heard:
            self._mail[said["sequence"]] = event
            if len(self._mail) > KEPT:
                self._lost += 1
                self._next_mail(clear=self._watch.rules < MAILBOX_EVICTION)  # or its mailbox would take no more

    async def notify(self, notice: str) -> None:
        """Add a line to the next look, and end a ``wait`` that is in progress."""
        self._notices.append(notice)
        self.is_stirred = True
        await self._watch.wake()

    def _next_mail(self, *, clear: bool = True) -> Event:
        self._heard = min(self._mail)
        if clear:
            self.has_heard.set()
        return self._mail.pop(self._heard)

    async def look(self) -> str:
        """Says how things stand, and what is new."""
        watch, me = self._watch, self.me.id
        is_registering = watch.is_registering  # read first: a registration may be committed during the requests below
        if newest := await watch.client.tip():  # else what a model sees would depend on the machine
            await watch.until(lambda: watch.height >= newest.height)
        pause = ["The world is paused. Actions wait until it resumes."] if await watch.is_paused() else []
        tables = [(name, key) for name, key in watch.tables().items() if "." in name][:ROWS]
        rows = {name: await watch.client.value(key + me) for name, key in tables}
        if me not in watch.places:
            absence = "You are no longer in the world, and can only watch."
            if is_registering:
                absence = "You are not in the world yet: your registration is waiting."
            return "\n".join([absence, *pause, *self._what_is_new()])
        x, y = watch.places[me]
        near = heapq.nsmallest(NEAR + 1, watch.places.items(), lambda one: math.dist(one[1], (x, y)))
        others = [f"{quoted(name)} at {place}" for name, place in near if name != me][:NEAR]
        lines = [f"You are {quoted(me)} at {[x, y]}, in block {watch.height}.", *pause]
        lines += [f"Nearest of {len(watch.places) - 1} others: {', '.join(others)}." if others else "You are alone."]
        states = [f"{name}: {quoted(state, LINE, me)}" for name, state in watch.states.items() if state is not None]
        lines += states[:MODULES]
        lines += [f"You in {name}: {quoted(document(row))}" for name, row in rows.items() if row is not None][:MODULES]
        return "\n".join(lines + self._what_is_new())

    def _what_is_new(self) -> list[str]:
        """Returns messages, the oldest first; then the newest of what concerns it, and of what else modules say."""
        lines = [*self._notices]
        self._notices.clear()
        if self._lost:
            lines.append(f"{self._lost} old messages are gone unread.")
        mail = list[str]()
        while self._mail and len(mail) < NEWS and sum(map(len, mail)) < LINE:
            mail.append(told(self._next_mail()))
        lines += mail + [f"{len(self._mail)} more messages wait: look again."] * bool(self._mail)
        known = {event.event_id for event in (*self._news, *self._caused)}
        others = [event for event in self._watch.emitted if event.height > self._seen and event.event_id not in known]
        news = sorted([*others, *self._news][-max(NEWS - len(mail), 1) :], key=lambda event: event.event_id)
        lines += map(told, news)
        if len(self._news) > len(news):
            lines.append("More has happened to you before that.")
        self._news.clear()
        self._lost, self._seen, self.is_stirred = 0, self._watch.height, False
        return lines

    async def wait(self, seconds: int = 20) -> str:
        """Looks when somebody else has done something to it, or after so many seconds."""
        await self._watch.until(lambda: self.is_stirred or bool(self._mail), seconds)
        return await self.look()

    async def read(self, table: str, begins: str = "", after: str = "") -> str:
        """Says what some rows of a table are, or more of what a module keeps than a look does."""
        prefix = self._watch.tables().get(table)
        if prefix is None:
            state = self._watch.states.get(table)
            if isinstance(state, dict):
                state = {name: state[name] for name in sorted(state) if name.startswith(begins) and name > after}
            return f"{table}: {quoted(state, ROWS * LINE, self.me.id)}"
        found = await self._visible_entries(prefix + begins, after=after and prefix + after)
        rows = {
            row["key"][len(prefix) :]: row["value"]["position"] if table == "agents" else row["value"] for row in found
        }
        room = LINE * ROWS // max(len(rows), 1)
        lines = [f"{quoted(key, MAIL)}: {quoted(value, room)}" for key, value in rows.items()][:ROWS]
        return "\n".join(lines + ["There are more: read on after the last."] * (len(rows) > ROWS)) or "There is none."

    async def _visible_entries(self, prefix: str, *, after: str) -> list[dict[str, Any]]:
        """Return one page of state entries, and one more entry if there is a next page."""
        visible: list[dict[str, Any]] = []
        batch_size = ROWS + 1
        while True:
            entries = await self._watch.client.state_entries(prefix, most=batch_size, after=after)
            visible += [entry for entry in entries if not self._is_hidden(entry)]
            if len(visible) > ROWS or len(entries) < batch_size:
                return visible[: ROWS + 1]
            after, batch_size = entries[-1]["key"], 256  # a study may have thousands of seals in a row

    def _is_hidden(self, entry: dict[str, Any]) -> bool:
        """Return whether an entry is one that a look hides too: a helper agent, or the seal of a record."""
        table, _, name = entry["key"].partition("/")
        if table == "agent":
            return "helper" in entry["value"] and name not in self._watch.players
        return table == "object" and is_record(name)

    async def outcome(self, receipt: Receipt) -> str:
        """Says what has come of an action of its own."""
        await self._watch.until(lambda: self._watch.height >= receipt.height)
        caused = [event for event in self._caused if event.caused_by == receipt.action_id]
        self._news = deque((event for event in self._news if event.caused_by != receipt.action_id), self._news.maxlen)
        results = receipt.results if isinstance(receipt.results, dict) else {}
        answers = [f"{name} answers {quoted(answer, MAIL)}" for name, answer in results.items()]
        events = [told(event) for event in caused if event.kind != ACTION_TAKEN]
        more = [f"And {len(events) - NEWS} more events."] * (len(events) > NEWS)
        return "\n".join([f"Done, in block {receipt.height}.", *answers[:MODULES], *events[:NEWS], *more])

    async def tidy(self) -> None:
        """Takes the messages that it is done with out of its mailbox."""
        self.has_heard.clear()
        async with self._tidying:  # the second of two actions would be refused
            if (heard := self._heard) > self._cleared:
                await self.me.clear_mailbox(heard)
                self._cleared = max(self._cleared, heard)
