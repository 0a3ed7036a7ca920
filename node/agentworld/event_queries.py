"""Select and read the past events of an in-process world, for ``World.events`` and ``World.table``."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from typing import Any

from agentworld.chain import Cause, MemoryChain, match_kinds
from agentworld.event_kinds import EventKinds
from agentworld.fast.journal import NO_HASH
from agentworld.gateway import MemoryGateway
from agentworld.views import cached_description
from agentworld_client.events import Event, EventFilter
from agentworld_client.formats.json_format import document, event_document
from agentworld_client.identity.player_requests import MAX_PAGE_BLOCKS
from agentworld_client.query.ranges import RangeFinder
from agentworld_client.query.reader import EventReader, Page
from agentworld_client.query.selection import HeightOrTime, build_filter, parse_bounds
from agentworld_client.source import Tip
from agentworld_client.visibility import visible_events
from agentworld_core.errors import NotFound
from agentworld_core.messages import ActionEnvelope, BlockBundle
from agentworld_util.fetch_ahead import run_synchronously


class _Source(MemoryGateway):
    """Gives the client's readers only the parts of a chain that they use. Headers and hashes would cost the most."""

    async def tip(self) -> Tip | None:
        return Tip(self._chain.state.height, NO_HASH, NO_HASH) if self._chain.state.height else None

    async def _description(self) -> dict[str, Any]:
        return {"height": self._chain.state.height, **cached_description(self._chain.state.tree)}

    async def block(self, block: str | int) -> BlockBundle:
        """Return a block without its actions. The search for a time reads only the header."""
        return self._chain.bundle_at(int(block), ())


class _TableReader(EventReader):
    """Reads the pages of a table from a chain, and keeps their actions so that no block has to be built."""

    def __init__(self, chain: MemoryChain, source: _Source):
        super().__init__(source, tell=lambda _note: None)  # ``select`` has made its checks, as strictly as the world
        self._chain = chain
        self._actions: list[ActionEnvelope] = []

    async def _request_page(self, wanted: EventFilter, start: int, last: int) -> Page:
        last, self._actions = min(last, start + MAX_PAGE_BLOCKS - 1), []
        blocks = _read_documents(self._chain, wanted.kinds, range(start, last + 1), actions=self._actions)
        return blocks if wanted.agent is None else [*filter(None, map(wanted.block, blocks))], last + 1

    async def _read_actions(self, _heights: Collection[int], /) -> AsyncIterator[Sequence[ActionEnvelope]]:
        yield self._actions


def _read_documents(
    chain: MemoryChain, kinds: tuple[str, ...], heights: Iterable[int], *, actions: list[ActionEnvelope]
) -> list[dict[str, Any]]:
    """Return a short document for each block with events of these kinds. Their causes are added to ``actions``."""
    is_wanted, blocks = match_kinds(kinds), []
    for height in heights:
        causes: list[Cause] = []
        if events := [*map(event_document, chain.select(height, is_wanted, causes))]:
            outcomes = []
            for action, receipt in causes:
                outcome = {"id": action.action_id, "actor": action.actor_id}
                if receipt.results is not None:
                    outcome["results"] = document(receipt.results)
                outcomes.append(outcome)
                actions.append(action)
            time_ms = chain.time_at(height)
            blocks.append({"height": height, "timestamp_ms": time_ms, "events": events, "outcomes": outcomes})
    return blocks


class EventQueries:
    """Answers the questions of a program about the events of a chain."""

    def __init__(self, chain: MemoryChain):
        self._chain = chain
        self._source = _Source(chain)
        self._event_kinds = EventKinds(chain)
        self._documents: tuple[object, list[dict[str, Any]]] = None, []

    def select(
        self, kind: str | Collection[str], agent: str | None, *, start: HeightOrTime | None, to: HeightOrTime | None
    ) -> tuple[EventFilter, range]:
        """Return the filter and the heights for the arguments of a reader, and report a mistyped name."""
        wanted = build_filter(kind, agent=agent)
        self._event_kinds.check(wanted.kinds)
        if wanted.agent is not None and not self._has_registered(wanted.agent):
            self._chain.reporter.report_mistake(NotFound(f"there is no agent {wanted.agent}"))
        heights = run_synchronously(RangeFinder(self._source).find_heights(*parse_bounds(start, to)))
        return wanted, range(max(heights.start, 1), heights.stop)

    def read_events(self, wanted: EventFilter, heights: range) -> list[Event]:
        """Return the selected events, including the secret ones."""
        if wanted.agent is not None:
            blocks = filter(None, map(wanted.block, self._documents_of(wanted.kinds, heights)))
            return [
                Event.from_json(document(event), block["timestamp_ms"]) for block in blocks for event in block["events"]
            ]
        chain, is_wanted = self._chain, match_kinds(wanted.kinds)
        return [
            Event(
                event.event_id, event.tick, event.kind, document(event.payload), event.caused_by, chain.time_at(height)
            )
            for height in heights
            for event in chain.select(height, is_wanted)
        ]

    def read_table(self, wanted: EventFilter, heights: range) -> list[dict[str, Any]]:
        """Return a flat row for each selected event."""
        return run_synchronously(_TableReader(self._chain, self._source).read_table(wanted, heights))

    def read_visible_events(self, wanted: EventFilter, heights: range, *, player: str) -> list[Event]:
        """Return the selected events that a player may see."""
        if not self._has_registered(player):
            # With a mistyped id, a test that an agent sees no secret would always pass.
            raise NotFound("is not registered", field="seen_by", value=player, remedy="register the agent first")
        # A player's events are numbered within their block, so a block with one wanted event is needed in full.
        blocks = self._documents_of(wanted.kinds, heights, is_whole=True)
        shown = [event for block in blocks for event in visible_events(block, player)]
        # A player sees only the ids of its own actions.
        selected = [event for event in shown if wanted.takes(event, player if event["caused_by"] else None)]
        return [*map(Event.from_json, document(selected))]

    def _documents_of(self, kinds: tuple[str, ...], heights: range, *, is_whole: bool = False) -> list[dict[str, Any]]:
        """Return the documents of the blocks with some kinds of events. They are cached for the next agent."""
        key = kinds, heights, is_whole
        if self._documents[0] != key:
            selected: Iterable[int] = heights
            if is_whole and "*" not in kinds:
                selected, kinds = [height for height in heights if self._chain.select(height, match_kinds(kinds))], ()
            self._documents = key, _read_documents(self._chain, kinds, selected, actions=[])
        return self._documents[1]

    def _has_registered(self, agent_id: str) -> bool:
        tree = self._chain.state.tree
        return any(tree.get(f"{prefix}/{agent_id}".encode()) is not None for prefix in ("agent", "left"))
