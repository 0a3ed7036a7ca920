"""Observe and act for one agent of a study.

An interactive model reads its news in pages, and calls ``look`` again for more. A study asks a model once in a turn, so
the study does not offer that tool, and the model gets everything since its last turn. The transcript still shows the
observation as a call of ``look``.

Observing changes nothing until the turn is taken, so an agent whose turn is skipped misses nothing.
"""

from __future__ import annotations

import re
from typing import Any, NamedTuple

from agentworld.studies.repeats import CHANGED
from agentworld_client.events import Event
from agentworld_client.formats.json_format import document
from agentworld_client.mcp.notes import build_note, ignoring_environment
from agentworld_client.mcp.player import READ_ONLY_TOOLS
from agentworld_client.mcp.quoting import describe_event
from agentworld_client.mcp.server import WorldServer, classify_failure
from agentworld_client.mcp.unread import fetch_events, is_news
from agentworld_core.world.events import MESSAGE_SENT
from agentworld_core.world.modules.apply import ACTION_TAKEN

# ruff: noqa: SLF001 - the members of WorldServer without an underscore are public API

# If each agent of a crowd heard all others, the cost of a round would grow with the square of their number. The agents
# therefore share a number of public events. Messages, private events and events that name the agent have no limit.
_SHARED_PUBLIC_EVENTS = 100_000
_MIN_PUBLIC_EVENTS = 100
_END_OF_PAGE = re.compile(r"\n\d+ more unread events\. Call look to read them\.$")


def limit_public_events(agents: int) -> int:
    """Return the most public events about others that an agent gets in one turn."""
    return max(_MIN_PUBLIC_EVENTS, _SHARED_PUBLIC_EVENTS // agents)


class Observation(NamedTuple):
    """An agent's last results, view and news, as a text and as data. ``omitted`` counts the events left out."""

    text: str
    look: str  # the part of the text that the transcript does not have yet
    view: dict[str, Any]
    events: list[Event]
    omitted: int
    is_page: bool = False


class Seat:
    """The place of one agent in a study.

    ``results`` has the answers to the calls of its last turn, and ``complaint`` the reason why that turn was lost.
    """

    def __init__(self, server: WorldServer, agent: str, *, limit: int):
        self._server, self._agent, self._limit = server, agent, limit
        self._player = server._watch.players[agent]
        self._next_height, self._messages = self._player.find_unread()
        self.results: list[str] = []
        self.complaint = ""
        self.reads_pages = True
        """Whether all turns so far were recorded by release 0.4.0, which showed one page of the news."""

    async def observe(self) -> Observation:
        """Return the view and the events since the last turn, without marking anything as read."""
        view, lines = await self._player.describe_in_full()
        page = await fetch_events(self._player.me, self._next_height, public=(0, self._limit))
        # The payloads are shared with the other agents, and a prompt may change them.
        found = [Event.from_json(event | {"payload": document(event["payload"])}) for event in page["events"]]
        events = [*self._messages, *(event for event in found if is_news(event) and event.kind != ACTION_TAKEN)]
        lines += [describe_event(event) for event in events if self._is_message(event)]
        if omitted := page.get("omitted", 0):
            lines.append(f"{omitted} older public events were skipped.")
        results = [_END_OF_PAGE.sub("", result) for result in self.results]  # of a turn that 0.4.0 has recorded
        reported = {line for result in results for line in result.split("\n")}
        for event in events:
            if not self._is_message(event):
                line = describe_event(event)
                if not (event.caused_by and line in reported):
                    lines.append(line)
        look = "\n".join(lines)
        return Observation("\n".join(filter(None, [self.complaint, *results, look])), look, view, events, omitted)

    async def observe_page(self, whole: Observation) -> Observation:
        """Return the observation that release 0.4.0 made. This marks the page as read."""
        look = await self._player.look(latest=True)
        text = "\n".join([*self.results, look])
        shown = set(text.split("\n"))
        omitted = whole.omitted + sum(describe_event(event) not in shown for event in whole.events)
        return whole._replace(text=text, look=look, omitted=omitted, is_page=True)

    async def take_turn(self, observation: Observation) -> None:
        """Mark an observation as read, and add it to the transcript."""
        messages = [event for event in observation.events if self._is_message(event)]
        self._next_height, self.reads_pages = self._server._watch.height + 1, observation.is_page
        if observation.is_page:
            self._messages = [event for event in messages if describe_event(event) not in observation.text]
        else:
            self._messages, self._player.hidden_tools = [], ("look",)
            self._player.mark_described(messages)
        await self._server._settle(self._agent)
        self._server._record(self._agent, tool="look", arguments={"latest": True}, answer=observation.look, error=False)

    async def call(self, tool: str, arguments: dict[str, Any]) -> tuple[str, str | None]:
        """Call a tool. Return its answer, and ``acted``, the kind of its failure, or None if it has only read."""
        answer, error = await self._server._call_as(self._agent, tool, arguments)
        if error is not None:
            return answer, classify_failure(error)
        return answer, None if tool in READ_ONLY_TOOLS else "acted"

    def note(self, fields: dict[str, Any]) -> None:
        """End the turn with a note of recorded values, whose keys are removed already."""
        with ignoring_environment():
            if CHANGED in fields:  # a text that was cut within a word could look like a key
                note = build_note(fields | {CHANGED: None}) | {CHANGED: fields[CHANGED]}
                self._server._records[self._agent].write(note=note)
            else:
                self._server.note(self._agent, **fields)

    def _is_message(self, event: Event) -> bool:
        return event.kind == MESSAGE_SENT and event.payload["to"] == self._agent
