"""Fetch the data of players from the ledger, within limits on time and memory.

A view runs the world's rules. All views share one thread, so they use at most one of the sandbox's slots, and they wait
while the execution of a block is short of CPU. Events and rows are decoded on the API's decoder thread.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any

from aiohttp import web

from agentworld_client.events import EVERYTHING
from agentworld_client.identity.player_requests import MAX_PAGE_BLOCKS, Requester, unknown_action_error
from agentworld_client.visibility import PlayerState, visible_events
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.errors import AgentWorldError, NotAvailable, NotFound, RateLimited
from agentworld_core.ledger.chain import ChainState
from agentworld_core.messages import ActionEnvelope, Receipt, split_modules
from agentworld_core.ordering.mempool import PendingAction
from agentworld_core.ordering.rate import RateLimit, RateLimiter
from agentworld_core.ordering.work_shares import MAX_AGENTS
from agentworld_node.api.connections import Turns, connection_of
from agentworld_node.api.descriptions import Descriptions
from agentworld_node.api.limits import ApiLimits, ConcurrencyLimit, in_decoder_thread
from agentworld_node.api.read_shares import ReadShares
from agentworld_node.api.requests import compressed_json_response
from agentworld_node.ledger.failing_rules import parse_view_failure
from agentworld_node.node import Node
from agentworld_util.clock import monotonic_ms

log = logging.getLogger(__name__)

VIEW_RATE = RateLimit(per_second=100, burst=100)
"""The rate at which one agent may ask for its view."""
MAX_WAITING_VIEWS = 2048
MAX_PAGE_BYTES = 1024 * 1024
"""A page ends with the block or the group of rows that exceeds this size."""
PAGE_SECONDS = 0.25
"""A page of events ends after this time, because other large responses wait while it is built."""
ROWS_PER_STEP = 16
# Every waiting player reads each new block, so the latest small blocks stay decoded.
CACHED_BLOCKS = 4
MAX_CACHED_BLOCK_BYTES = 128 * 1024
LOG_RATE = RateLimit(per_second=1, burst=10)
"""Ten warnings at once, and then one per minute. Its limiter gets a clock that runs sixty times slower."""

_view_thread = ThreadPoolExecutor(1, thread_name_prefix="api-views")
_encode_json = json.JSONEncoder(separators=(",", ":")).encode


class HistoryPruned(NotFound):
    """Neither this node nor its peers have the requested block. The node has the blocks from ``first_height`` on."""

    def __init__(self, height: int, *, first_height: int):
        super().__init__(
            f"the events before height {first_height} are no longer available",
            field="from",
            value=height,
            remedy=f"start at height {first_height}",
            reason="history_pruned",
        )
        self.first_height = first_height

    def as_dict(self) -> dict[str, object]:
        """Return the error as a JSON object, with the first available height under ``first_height``."""
        return {**super().as_dict(), "first_height": self.first_height}


class PlayerReads:
    """Reads the views, rows, events and receipts of the agents whose requests the caller has authenticated."""

    def __init__(self, node: Node, limits: ApiLimits, descriptions: Descriptions):
        self.node, self.limits = node, limits
        self.is_fork = bool(split_modules(node.ledger.genesis.modules)[1])
        self.shares = ReadShares(node.mempool.shares)
        self._next_heights: BoundedDict[str, int] = BoundedDict(max_size=MAX_AGENTS)
        self._descriptions = descriptions
        self._view_rates, self._log_rates = RateLimiter(VIEW_RATE), RateLimiter(LOG_RATE)
        self._waiting_views, self._view_turns = ConcurrencyLimit("waiting requests for views"), Turns(1)
        self._blocks: BoundedDict[int, dict[str, Any]] = BoundedDict(max_size=CACHED_BLOCKS)  # decoder thread only

    async def description(self, chain: ChainState) -> Mapping[str, Any]:
        """Return the full description of a state, which includes fields that players must not see."""
        with self._hiding_errors():
            return await self._descriptions.parsed(chain.tree)

    async def view(self, request: web.Request, agent_id: str) -> web.Response:
        """Return a response with an agent's view of the latest state. Raises RateLimited or Busy at a limit."""
        now_ms = monotonic_ms()
        if not self._view_rates.take(agent_id, now_ms=now_ms):
            wait_ms = max(1, self._view_rates.wait_ms(agent_id, now_ms=now_ms))
            message = f"rate limit exceeded: {agent_id} may read {VIEW_RATE.per_second} views per second"
            raise RateLimited(message, remedy=f"retry after {wait_ms} ms", retry_after_ms=wait_ms)
        with self._waiting_views.take(connection_of(request).share, max_count=MAX_WAITING_VIEWS):
            async with self.shares.turn(request, agent_id), self._view_turns.take(request):
                await self.node.executor.priority.wait_for_starved_executions()
                players = await self._latest_state()
                with self._hiding_errors():
                    body = await self.shares.run(
                        agent_id,
                        lambda: _encode_json(players.view(agent_id)).encode(),
                        in_thread=partial(asyncio.get_running_loop().run_in_executor, _view_thread),
                    )
                self.node.ledger.failing_rules.record_view(self.node.ledger.chain.tree, agent_id, players.failures)
                for module_id, failure in players.failures.items():
                    self._log_view_failure(module_id, agent_id, failure)
                return await compressed_json_response(request, body)

    async def rows(self, agent_id: str, table: str, *, prefix: str, after: str, limit: int) -> bytes:
        """Return a page of up to ``limit`` rows as JSON."""
        players = await self._latest_state()

        def encode_page() -> bytes:
            # Decoded values can be sixty times as large as their JSON, so only a few rows are decoded at a time.
            texts: list[str] = []
            position = after
            while True:
                count = min(ROWS_PER_STEP, limit - len(texts))
                step = players.rows(agent_id, table, prefix=prefix, after=position, limit=count)
                found = step.pop("rows")
                texts += [f"{_encode_json(key)}:{_encode_json(row)}" for key, row in found.items()]
                is_full = len(texts) >= limit or sum(map(len, texts)) > MAX_PAGE_BYTES
                if is_full or not step["more"] or len(found) < count:
                    return f'{{"rows":{{{",".join(texts)}}},{_encode_json(step)[1:]}'.encode()
                position = step["after"]

        with self._hiding_errors():
            return await self.shares.run(agent_id, encode_page, in_thread=in_decoder_thread)

    async def events(self, agent_id: str, start: int, *, last: int) -> tuple[list[str], int]:
        """Return the JSON of an agent's events in some blocks from ``start`` to ``last``, and the next height to read.

        Raises HistoryPruned if the block at ``start`` is no longer available.
        """
        first_height = self.node.ledger.first_height
        with self._hiding_errors():
            if start >= first_height:
                heights = range(start, min(last + 1, start + MAX_PAGE_BLOCKS))
                return await self._read_page(agent_id, map(self._read_block, heights), start=start, last=last)
            try:
                blocks, _ = await self.node.search.read(start, start + MAX_PAGE_BLOCKS, EVERYTHING)
            except NotFound:
                raise HistoryPruned(start, first_height=first_height) from None
            return await self._read_page(agent_id, blocks, start=start, last=last)

    async def _read_page(
        self, agent_id: str, blocks: Iterable[Mapping[str, Any]], *, start: int, last: int
    ) -> tuple[list[str], int]:
        """Read events from the blocks that begin at ``start``, and charge the agent if it has gone back to them.

        The first reading is free. Other agents decide its cost, and a throttled reader could fall ever further behind.
        """
        read, next_height = partial(_encode_page, agent_id, blocks, start), self._next_heights.get(agent_id, 0)
        if start < min(next_height, last - CACHED_BLOCKS):
            texts, end = await self.shares.run(agent_id, read, in_thread=in_decoder_thread)
        else:
            texts, end = await in_decoder_thread(read)
        self._next_heights[agent_id] = max(next_height, min(end, last + 1))
        return texts, end

    async def receipt(self, requester: Requester, action_id: str) -> Receipt | PendingAction:
        """Return the status of an action of the requester. Raises the same error for all other actions."""
        with self._hiding_errors():
            action, status = await self._find_action(action_id) or (None, None)
        if action is None or status is None or Requester(action.actor_id, action.public_key) != requester:
            raise unknown_action_error(action_id)
        return status

    async def _find_action(self, action_id: str) -> tuple[ActionEnvelope, Receipt | PendingAction] | None:
        """Return a pending or committed action with its status, or None if this node does not have it."""
        ledger = self.node.ledger
        if (receipt := ledger.receipt(action_id)) is None:
            pending = self.node.gateway.mempool.get(action_id)
            return None if pending is None else (pending.action, pending)
        bundle = await in_decoder_thread(ledger.bundle, receipt.height)
        return None if bundle is None else (bundle.batch.actions[receipt.position], receipt)

    async def _latest_state(self) -> PlayerState:
        chain = self.node.ledger.chain
        return PlayerState.of(chain.tree, chain.sandbox, await self.description(chain))

    def _read_block(self, height: int) -> dict[str, Any]:
        ledger = self.node.ledger
        if height in self._blocks:
            return self._blocks[height]
        document = ledger.lazy_block_events(height)
        block = ledger.block(height) if height > ledger.height - CACHED_BLOCKS else None
        if block is not None and sum(segment.size_bytes for segment in block.segments) <= MAX_CACHED_BLOCK_BYTES:
            document = self._blocks[height] = document | {"events": [*document["events"]]}
        return document

    @contextmanager
    def _hiding_errors(self) -> Iterator[None]:
        """Log an error of the storage, a peer or the sandbox, and raise one without details, which can be hashes."""
        try:
            yield
        except AgentWorldError as error:
            if isinstance(error, HistoryPruned) or (isinstance(error, NotFound) and error.field == "table"):
                raise
            self._warn(f"failed to answer the request of a player: {error}")
            raise NotAvailable(
                "the node failed to read the data; its log has the cause", remedy="try again, or use another node"
            ) from None

    def _log_view_failure(self, module_id: str, agent_id: str, failure: str) -> None:
        """Log the failure of a view. Its text can quote private state, so it appears only in the debug log."""
        if not log.isEnabledFor(logging.DEBUG):
            failure = f"{parse_view_failure(failure).describe()}; the log level debug shows the full error"
        self._warn(f"the view of module {module_id} failed for agent {agent_id}: {failure}")

    def _warn(self, message: str) -> None:
        """Log a warning, unless there were many in the last minute. Players can cause them at will."""
        if self._log_rates.take("", now_ms=monotonic_ms() // 60):
            log.warning("%s", message)


def _encode_page(agent_id: str, blocks: Iterable[Mapping[str, Any]], height: int) -> tuple[list[str], int]:
    """Return the JSON of an agent's events in the blocks from ``height`` on, up to a page, and the next height."""
    texts: list[str] = []
    size, deadline = 0, time.monotonic() + PAGE_SECONDS
    for block in blocks:
        found = [*map(_encode_json, visible_events(block, agent_id))]
        texts += found
        size += sum(map(len, found))
        height += 1
        if size > MAX_PAGE_BYTES or time.monotonic() > deadline:
            break
    return texts, height
