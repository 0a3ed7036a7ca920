"""Select the events of a gateway by kind, agent, height and time. ``HistoryReader`` adds the other sources.

A question has two steps. ``find_heights`` turns its bounds into heights, and makes sure that the source is not missing
later blocks. ``read_records`` then reads those heights, and raises an error at the first block that the source lacks.
An answer that ends without an error therefore has everything that the source knows. Both steps tell the caller if the
answer is shorter than the question suggests, because of its range or because the world lacks one of its names.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from typing import Any, cast

from agentworld_client.events import EventFilter, records_of
from agentworld_client.formats.event_records import Record, build_table
from agentworld_client.formats.event_text import HIDDEN_KINDS
from agentworld_client.formats.json_format import payload_document
from agentworld_client.query.extent import SILENCE_SECONDS, Gateway
from agentworld_client.query.ranges import Note, RangeFinder
from agentworld_client.query.unmatched import (
    GatewayState,
    LatestState,
    explain_agent_and_row,
    explain_kinds,
    explain_table,
)
from agentworld_client.source import is_missing
from agentworld_core.errors import AgentWorldError, NotFound
from agentworld_core.messages import ActionEnvelope
from agentworld_core.world.events import ACTION_REJECTED
from agentworld_core.world.modules.parsing import kind_matches
from agentworld_util.fetch_ahead import fetch_ahead

_ASSUMED_BLOCK_BYTES = 1024 * 1024
"""This limits the number of blocks that are fetched at once."""
_RETRY_SECONDS = 0.25

Page = tuple[list[dict[str, Any]], int]
"""The documents of the matching blocks, and the height at which the next page starts."""


class EventReader(RangeFinder):
    """Reads the events of a gateway."""

    async def read_table(self, wanted: EventFilter, heights: range) -> list[dict[str, Any]]:
        """Implement ``GatewayClient.table`` and ``World.table``."""
        is_raw = wanted.kinds == ("*",)
        batches = self.read_records(EventFilter(agent=wanted.agent) if is_raw else wanted, heights, is_raw=is_raw)
        return build_table([record async for batch in batches for record in batch])

    async def read_records(
        self, wanted: EventFilter, heights: range, *, is_raw: bool = False
    ) -> AsyncIterator[list[Record]]:
        """Yield the records of the matching events at these heights, in batches. Then explain what has matched nothing.

        If the filter has no kinds, bookkeeping events are left out. If it has kinds, each rejection gets the action's
        kind and payload. ``is_raw`` turns off both.
        """
        names = set[str]()
        async for records in self._select_records(wanted, heights, is_raw=is_raw):
            names.update(record.columns["event"] for record in records)
            yield records
        await self.explain_unmatched(wanted, names)
        if not names:
            self._tell_no_match(heights)

    def _tell_no_match(self, heights: range) -> None:
        if not self._has_explained_range:
            is_to_latest = heights.stop > self.latest_height and not self._is_copy
            end = f"; the latest height is {self.latest_height}" if is_to_latest else ""
            self._tell(Note(f"no matching events in these blocks{end}", is_warning=False))

    async def _select_records(
        self, wanted: EventFilter, heights: range, *, is_raw: bool
    ) -> AsyncIterator[list[Record]]:
        hidden_kinds = () if wanted.kinds or is_raw else HIDDEN_KINDS
        async for blocks in self._read_range(wanted, heights, hidden_kinds):
            records = [record for block in blocks for record in records_of(block, hidden_kinds=hidden_kinds)]
            # This fetches blocks, which would slow down the export of all events.
            yield await self._add_rejected_actions(records) if wanted.kinds and not is_raw else records

    async def explain_unmatched(self, wanted: EventFilter, names: Collection[str]) -> None:
        """Warn about each name in a filter that the world lacks. ``names`` are those of the selected events."""
        state = self._open_latest_state()
        kinds = [kind for kind in wanted.kinds if not any(kind_matches(kind, name) for name in names)]
        is_player = isinstance(self._source, Gateway) and self._source.is_player
        try:
            messages = await explain_kinds(state, kinds, is_player=is_player)
            if not names and not is_player:
                messages += await explain_agent_and_row(state, wanted)
        except AgentWorldError as error:
            messages = [_describe_unchecked(error)]
        for message in messages:
            self._tell(Note(message))

    async def explain_empty_table(self, module_id: str, table: str) -> None:
        """Warn if a table has no rows because the world does not have it, or its module."""
        try:
            message = await explain_table(self._open_latest_state(), module_id, table)
        except AgentWorldError as error:
            message = _describe_unchecked(error)
        if message:
            self._tell(Note(message))

    def _open_latest_state(self) -> LatestState:
        return GatewayState(cast("Gateway", self._source))

    async def _read_range(
        self, wanted: EventFilter, heights: range, unused_kinds: Collection[str] | None
    ) -> AsyncIterator[list[dict[str, Any]]]:
        """Yield the matching blocks page by page, report the progress, and name the unread heights in an error."""
        height = max(heights.start, 1)
        try:
            async for blocks, next_height in self._read_pages(wanted, range(height, heights.stop), unused_kinds):
                height = next_height
                self._progress(height - 1, heights.stop - 1)
                yield blocks
        except AgentWorldError as error:
            if is_missing(error):
                error.message += f", so the events of heights {height} to {heights.stop - 1} were not read"
            raise

    async def _read_pages(
        self, wanted: EventFilter, heights: range, _unused_kinds: Collection[str] | None, /
    ) -> AsyncIterator[Page]:
        """Request the pages of a range. Wait if a request reaches a gateway that does not have its block yet."""
        start, waited_seconds = heights.start, 0.0
        while start < heights.stop:
            blocks, next_height = await self._request_page(wanted, start, heights[-1])
            if next_height > start:
                start, waited_seconds = min(next_height, heights.stop), 0
                yield blocks, start
            elif waited_seconds < SILENCE_SECONDS:
                await asyncio.sleep(_RETRY_SECONDS)
                waited_seconds += _RETRY_SECONDS
            else:
                raise NotFound("the gateway is behind", field="height", value=start, remedy="try another gateway")

    async def _request_page(self, wanted: EventFilter, start: int, last: int) -> Page:
        return await cast("Gateway", self._source)._list_events(wanted, start, last)  # noqa: SLF001

    async def _add_rejected_actions(self, records: list[Record]) -> list[Record]:
        """Add the action to each record of a rejection. The event has only the actor and the reason."""
        rejections = {record.origin[0]: record.columns["height"] for record in records if _is_rejection(record)}
        details: dict[str | None, Mapping[str, Any]] = {}
        async for actions in self._read_actions(dict.fromkeys(rejections.values())):
            for action in actions:
                if (action_id := action.action_id) in rejections:
                    payload = payload_document(action)
                    details[action_id] = {"action_id": action_id, "action_kind": action.action_kind, "payload": payload}
        return [
            Record(record.columns, {**record.fields, **details.get(record.origin[0], {})}, record.origin)
            if _is_rejection(record)
            else record
            for record in records
        ]

    async def _read_actions(self, heights: Collection[int], /) -> AsyncIterator[Sequence[ActionEnvelope]]:
        """Yield at least the refused actions of these blocks, which are in the page that was read last."""
        async for bundle in fetch_ahead(self._source.block, heights, size_of=lambda _height: _ASSUMED_BLOCK_BYTES):
            yield bundle.batch.actions


def _describe_unchecked(error: AgentWorldError) -> str:
    """Word an error as a warning. The answer itself is complete, even if a later block of a copy is damaged."""
    return f"a name in the question has matched nothing, and could not be checked: {error}"


def _is_rejection(record: Record) -> bool:
    return bool(record.columns["event"] == ACTION_REJECTED)
