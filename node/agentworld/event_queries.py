"""Select and read the past events of an in-process world, for ``World.events`` and ``World.table``."""

from __future__ import annotations

from collections.abc import Collection, Iterable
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
from agentworld_client.query.reader import read_table
from agentworld_client.query.selection import HeightOrTime, build_filter, parse_bounds
from agentworld_client.source import Tip
from agentworld_client.visibility import visible_events
from agentworld_core.errors import NotFound
from agentworld_core.messages import BlockBundle
from agentworld_core.world.events import ACTION_REJECTED
from agentworld_util.fetch_ahead import run_synchronously


class _Source(MemoryGateway):
    """Gives the client's readers only the parts of a chain that they use. Headers and hashes would cost the most."""

    async def tip(self) -> Tip | None:
        return Tip(self._chain.state.height, NO_HASH, NO_HASH) if self._chain.state.height else None

    async def _description(self) -> dict[str, Any]:
        return {"height": self._chain.state.height, **cached_description(self._chain.state.tree)}

    async def block(self, block: str | int) -> BlockBundle:
        """Return a block with only its refused actions, which a table describes."""
        causes: list[Cause] = []
        self._chain.select(int(block), ACTION_REJECTED.__eq__, causes)
        return self._chain.bundle_at(int(block), [action for action, _ in causes])

    async def _list_events(self, wanted: EventFilter, start: int, last: int) -> tuple[list[dict[str, Any]], int]:
        last = min(last, start + MAX_PAGE_BLOCKS - 1)
        blocks = self.read_documents(wanted.kinds, range(start, last + 1))
        return blocks if wanted.agent is None else [*filter(None, map(wanted.block, blocks))], last + 1

    def read_documents(self, kinds: tuple[str, ...], heights: Iterable[int]) -> list[dict[str, Any]]:
        """Return a short document for each block that has events of these kinds, with only those."""
        chain, is_wanted, blocks = self._chain, match_kinds(kinds), []
        for height in heights:
            causes: list[Cause] = []
            if events := [*map(event_document, chain.select(height, is_wanted, causes))]:
                outcomes = [
                    {"id": action.action_id, "actor": action.actor_id}
                    | ({} if receipt.results is None else {"results": document(receipt.results)})
                    for action, receipt in causes
                ]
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
        # The reader would only repeat the checks, without the strictness of this world.
        rows = read_table(self._source, wanted, (heights.start, heights.stop - 1), tell=lambda _note: None)
        return run_synchronously(rows)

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
            self._documents = key, self._source.read_documents(kinds, selected)
        return self._documents[1]

    def _has_registered(self, agent_id: str) -> bool:
        tree = self._chain.state.tree
        return any(tree.get(f"{prefix}/{agent_id}".encode()) is not None for prefix in ("agent", "left"))
