"""An in-memory replacement for GatewayClient, so that agent programs run unchanged against an in-process world."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any

from agentworld.chain import Cause, MemoryChain, match_kinds
from agentworld.event_index import EventIndex
from agentworld.timing.busy_loops import BusyLoops
from agentworld.timing.timekeeper import Timekeeper
from agentworld.views import cached_description
from agentworld_client.deadlines import is_reached
from agentworld_client.events import EVERYTHING, EventFilter
from agentworld_client.formats.json_format import document, events_document, receipt_document
from agentworld_client.gateway import GatewayClient
from agentworld_client.identity.player_requests import (
    MAX_PAGE_BLOCKS,
    MAX_POLL_SECONDS,
    MAX_ROWS,
    Requester,
    SigningAgent,
    check_key,
    record_document,
    unknown_action_error,
    world_document,
)
from agentworld_client.query.extent import Gateway
from agentworld_client.rule_failures import RuleFailed, RuleFailedWarning
from agentworld_client.source import Tip
from agentworld_client.visibility import PlayerState, read_own_rows, visible_receipt
from agentworld_core.codec import decode_value
from agentworld_core.errors import InvalidField, NotAvailable, NotFound
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.messages import ActionEnvelope, BlockBundle, Genesis, split_modules
from agentworld_core.world.actions import AGENT_REGISTER
from agentworld_core.world.modules.module_table import last_beat
from agentworld_core.world.state import read_clock
from agentworld_util.clock import unix_ms

log = logging.getLogger(__name__)

_Outcome = dict[str, Any] | Exception
"""The response to a submitted action, or the error to raise in the task that submitted it."""


class MemoryGateway(GatewayClient):
    """A gateway client that reads and writes a MemoryChain directly.

    Actions that tasks submit in the same round of the event loop are committed together. The batching does not depend
    on timing, so the same programs produce the same blocks.
    """

    is_in_process = True
    """Tells the MCP server not to write to this world at times that depend on the real clock.

    The server then also uses ``watching_rules``, the route ``own-rows``, and ``first`` and ``last`` for events.
    """

    def __init__(self, chain: MemoryChain):
        super().__init__("http://localhost")  # this address is never contacted
        self._chain = chain
        self._waiting: list[tuple[ActionEnvelope, asyncio.Future[_Outcome]]] = []
        self._registering = set[str]()  # the agents whose registration is waiting
        self._events = EventIndex(chain)
        self._latest_height = 0
        self._latest_documents: dict[tuple[str, ...], dict[str, Any] | None] = {}  # by the wanted kinds
        self.timekeeper = Timekeeper(chain)
        self._busy_loops = BusyLoops(chain, self.timekeeper)

    def __repr__(self) -> str:
        return f"<MemoryGateway of {self._chain.state.world_id!r}>"

    async def genesis(self) -> Genesis:
        return self._chain.genesis

    async def tip(self) -> Tip | None:
        state = self._chain.state
        return Tip(state.height, state.block_hash, state.state_root) if state.height else None

    async def blocks(self, start: int, *, limit: int | None = None) -> tuple[BlockBundle, ...]:
        stop = None if limit is None else start - 1 + limit
        return tuple([bundle for bundle, *_ in self._chain.blocks[start - 1 : stop]])

    async def block(self, block: str | int) -> BlockBundle:
        if isinstance(block, int) and 1 <= block <= self._chain.state.height:
            return self._chain.bundle_at(block, self._chain.actions_at(block))
        for bundle, *_ in self._chain.blocks:
            if block in (bundle.block.height, str(bundle.block.height), block_hash_of(bundle.block)):
                return bundle
        raise NotFound("there is no such block", field="block", value=block)

    async def state(self, key: str, *, proof: bool = False) -> dict[str, Any]:
        if proof:
            raise NotAvailable("an in-process world does not provide state proofs")
        self._busy_loops.check_read(key)
        data = self._chain.state.tree.get(key.encode())
        if data is None:
            return {"key": key, "found": False}
        return {"key": key, "found": True, "value": document(decode_value(data)), "value_cbor": data.hex()}

    async def state_entries(
        self, prefix: str, *, most: int | None = None, after: str = "", height: int | None = None
    ) -> list[dict[str, Any]]:
        if height is not None and height > self._chain.state.height:
            raise NotAvailable(f"the newest height is {self._chain.state.height}", field="height", value=height)
        self._busy_loops.check_read(prefix + after)
        entries = islice(self._chain.state_at(height).items(prefix.encode(), after=after.encode()), most)
        return [
            {"key": key.decode(), "value": document(decode_value(data)), "value_cbor": data.hex()}
            for key, data in entries
        ]

    async def _description(self) -> dict[str, Any]:
        state = self._chain.state
        head = {"height": state.height, "block_hash": state.block_hash, "state_root": state.state_root}
        return {**head, **document(cached_description(state.tree))}  # a copy, which the caller may change

    async def events(
        self,
        start: int | None = None,
        *,
        patience: float | None = None,  # noqa: ARG002 - there is no connection to lose
        to: int | None = None,
        wanted: EventFilter = EVERYTHING,
    ) -> AsyncIterator[dict[str, Any]]:
        height = self._chain.state.height + 1 if start is None else max(start, 1)
        cursor, subject = object(), _describe_events(wanted)
        self._busy_loops.check_read(f"for {subject} from height {height}")
        try:
            while to is None or height <= to:
                self._chain.cursors[cursor] = height
                while height > self._chain.state.height:
                    await self.timekeeper.wait_for_block(subject)
                block = self._select_events(height, wanted, is_shared=to is None)
                height += 1
                if block is not None:
                    self._chain.cursors[cursor] = height
                    self.timekeeper.note_progress()
                    yield block
        finally:
            self._chain.cursors.pop(cursor, None)

    def _select_events(self, height: int, wanted: EventFilter, *, is_shared: bool) -> dict[str, Any] | None:
        """Return the matching part of a block's document. ``is_shared`` means that all agents may be reading it."""
        if not is_shared:
            block = self._build_document(height, wanted.kinds)
            return block and wanted.block(block)
        if self._latest_height != height:
            self._latest_height, self._latest_documents = height, {}
        if wanted.kinds not in self._latest_documents:
            self._latest_documents[wanted.kinds] = self._build_document(height, wanted.kinds)
        block = self._latest_documents[wanted.kinds]
        return block and document(wanted.block(block))  # the caller may change this copy

    def _build_document(self, height: int, kinds: tuple[str, ...]) -> dict[str, Any] | None:
        """Return the document of a block with only the events of some kinds, or None if it has none."""
        chain = self._chain
        if not kinds:
            return events_document(*chain.blocks[height - 1])
        causes: list[Cause] = []
        if not (events := chain.select(height, match_kinds(kinds), causes)):
            return None
        bundle = chain.bundle_at(height, [action for action, _ in causes])
        block = events_document(bundle, events, [receipt for _, receipt in causes])
        return block | {"actions": len(chain.actions_at(height))}

    async def _list_events(self, wanted: EventFilter, start: int, last: int) -> tuple[list[dict[str, Any]], int]:
        last = min(last, start + MAX_PAGE_BLOCKS - 1)
        return [block async for block in self.events(start, to=last, wanted=wanted)], last + 1

    async def player_world(self, after: int | None = None, wait_s: float = 0) -> dict[str, Any]:
        if after is None or wait_s <= 0:
            self._busy_loops.check_read("the world")
        else:
            await self._poll(lambda: self._chain.state.height > after, wait_s, subject=f"a block after {after}")
        state = self._chain.state
        return world_document(
            state.tree,
            state.world_id,
            genesis_hash=state.genesis_hash,
            is_fork=bool(split_modules(self._chain.genesis.modules)[1]),
            height=state.height,
            time_ms=state.time_ms,
            now_ms=unix_ms(),
            paused=False,
            description=await self._description(),
        )

    async def _wait_for_clock(self, clock_ms: int) -> None:
        while True:
            tree = self._chain.state.tree
            if is_reached(clock_ms, now_ms=read_clock(tree), has_beats=last_beat(tree) is not None):
                break
            self.timekeeper.note_progress()  # each beat brings the end closer
            await self.timekeeper.wait_for_block(f"clock_ms {clock_ms}")
        self._busy_loops.check_read(f"clock_ms {clock_ms}, which has passed,")

    @contextmanager
    def watching_rules(self, listener: Callable[[], None]) -> Iterator[None]:
        """Call ``listener`` after each block that may have changed the description of the world.

        The MCP server does this while it runs. It cannot tell when a model is thinking, so time is held meanwhile.
        """
        self._chain.rule_listeners.append(listener)
        try:
            with self.timekeeper.holding():
                yield
        finally:
            self._chain.rule_listeners.remove(listener)

    async def _signed_request(
        self, agent: SigningAgent, route: str, query: Mapping[str, str] | None = None, *, wait_s: float = 0
    ) -> dict[str, Any]:
        requester, state, query = Requester(agent.actor_id, agent.signer.public_key), self._chain.state, query or {}
        self.timekeeper.join()
        if wait_s <= 0:
            self._busy_loops.check_read(f"the {route} of {agent.actor_id}" + (f" with {query}" if query else ""))
        if route.startswith("actions/"):
            return self._own_receipt(requester, route.removeprefix("actions/"))
        if route == "agent":
            return record_document(
                state.tree, requester, height=state.height, description=cached_description(state.tree)
            )
        check_key(state.tree, requester)
        if route == "events":
            ends = (int(query["first"]), int(query["last"])) if "first" in query else None
            return await self._visible_events(requester.agent_id, int(query["from"]), wait_s, ends)
        if route == "own-rows":
            return {"rows": read_own_rows(state.tree, cached_description(state.tree)["modules"], requester.agent_id)}
        players = PlayerState.of(state.tree, state.sandbox, cached_description(state.tree))
        if route == "rows":
            if not 1 <= (limit := int(query["limit"])) <= MAX_ROWS:
                raise InvalidField(f"must be an integer from 1 to {MAX_ROWS}", field="limit", value=limit)
            prefix, after = query["prefix"], query["after"]
            return players.rows(requester.agent_id, query["table"], prefix=prefix, after=after, limit=limit)
        view = players.view(requester.agent_id)
        for module_id, failure in players.failures.items():
            log.warning("the view of module %s failed for agent %s: %s", module_id, requester.agent_id, failure)
        return view

    def _own_receipt(self, requester: Requester, action_id: str) -> dict[str, Any]:
        for bundle, _, receipts in reversed(self._chain.blocks):
            for action, receipt in zip(bundle.batch.actions, receipts, strict=True):
                if action.action_id == action_id and Requester(action.actor_id, action.public_key) == requester:
                    return visible_receipt(receipt_document(receipt))
        raise unknown_action_error(action_id)

    async def _visible_events(
        self, agent_id: str, start: int, wait_s: float, ends: tuple[int, int] | None
    ) -> dict[str, Any]:
        """Return a page of an agent's events, after waiting up to ``wait_s`` seconds for the first one."""
        page = self._read_page(agent_id, start, ends)

        def has_news() -> bool:
            nonlocal page
            if page["height"] < page["next"] <= self._chain.state.height:
                page = self._read_page(agent_id, page["next"], ends)
            return bool(page["events"] or page["next"] <= page["height"])

        if wait_s > 0:
            await self._poll(has_news, wait_s, subject=f"an event that {agent_id} may see")
        return page | {"height": self._chain.state.height}

    def _read_page(self, agent_id: str, start: int, ends: tuple[int, int] | None) -> dict[str, Any]:
        height = self._chain.state.height
        wants_latest = ends is not None and ends[1] > 0
        stop = max(start, height + 1 if wants_latest else min(height + 1, start + MAX_PAGE_BLOCKS))
        events, omitted = self._events.read(agent_id, range(max(start, 1), stop), ends=ends)
        return {"events": events, "next": stop, "height": height} | ({"omitted": omitted} if omitted else {})

    async def _poll(self, has_news: Callable[[], bool], wait_s: float, *, subject: str) -> None:
        """Wait for news, for at most ``wait_s`` seconds of the world's time or of real time."""
        seconds = min(wait_s, MAX_POLL_SECONDS)
        end_ms = self._chain.state.time_ms + seconds * 1000
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not has_news():
                    # A program that calls ``World.step`` may still cause an event before the real timeout.
                    if self._chain.state.time_ms >= end_ms and self.timekeeper.has_beaten:
                        return
                    await self.timekeeper.wait_for_block(subject, is_poll=True)
                self.timekeeper.note_progress()

    async def _post(
        self,
        actions: Sequence[ActionEnvelope],
        wait: bool,  # noqa: ARG002 - actions are always committed before this returns
    ) -> list[dict[str, Any]]:
        """Queue actions for the next block, and return a receipt or a rejection for each one after the commit."""
        loop = asyncio.get_running_loop()
        self._busy_loops.check_actions([action.actor_id for action in actions])
        self.timekeeper.join()
        self.timekeeper.note_progress()
        registering = {
            action.actor_id
            for action in actions
            if action.action_kind == AGENT_REGISTER or action.actor_id in self._registering
        }
        results: list[asyncio.Future[_Outcome]] = []
        for action in actions:
            result = loop.create_future()
            results.append(result)
            refusal = self._chain.refusal(action, registering)
            if refusal is not None:
                result.set_result({"error": refusal.as_dict()})
                continue
            if not self._waiting:
                loop.call_soon(loop.call_soon, self._commit)  # deferred twice, so that all ready tasks can submit first
            self._waiting.append((action, result))
            if action.action_kind == AGENT_REGISTER:
                self._registering.add(action.actor_id)
        responses = []
        for result in results:
            outcome = await result
            if isinstance(outcome, Exception):
                raise outcome
            responses.append(outcome)
        return responses

    def _commit(self) -> None:
        """Commit the queued actions, and pass each outcome to the task that waits for it."""
        waiting, self._waiting = self._waiting, []
        self._registering.clear()
        outcomes: list[_Outcome]
        try:
            receipts = self._chain.commit([action for action, _ in waiting], time_ms=self._chain.state.time_ms)
            outcomes = [receipt_document(receipt) for receipt in receipts]
        except (RuleFailed, RuleFailedWarning) as report:
            outcomes = _assign_report(report)
        except Exception as error:  # noqa: BLE001 - the event loop would only log it, and the agents would wait forever
            outcomes = [error] * len(waiting)
        for (_, result), outcome in zip(waiting, outcomes, strict=True):
            if not result.done():
                result.set_result(outcome)

    async def _request(self, method: str, path: str, **_: object) -> bytes:
        raise NotAvailable(f"an in-process world does not support {method} {path}")


Gateway.register(MemoryGateway)  # otherwise, each isinstance() of a reader inspects all members of the protocol


def _describe_events(wanted: EventFilter) -> str:
    kinds = f"the event {' or '.join(wanted.kinds)}" if wanted.kinds else "an event"
    return kinds if wanted.agent is None else f"{kinds} about {wanted.agent}"


def _assign_report(report: RuleFailed | RuleFailedWarning) -> list[_Outcome]:
    """Return what the submitter of each action gets after a rule has failed in their block.

    That is the exception ``report`` if the action caused the failure, and otherwise the action's receipt. A failure
    that no action caused, as in a timer rule, goes to all submitters.
    """
    causes = {failure.action_id for failure in report.failures}
    outcomes: list[_Outcome] = []
    for receipt in report.receipts:
        # A failure without an action, such as that of a beat, affects the whole block.
        is_affected = receipt.action_id in causes or "" in causes
        # If warnings are treated as errors, a refused action must still raise ActionNotTaken, as in WorldAgent.act.
        is_refusal = isinstance(report, RuleFailedWarning) and not receipt.ok
        outcomes.append(report if is_affected and not is_refusal else receipt_document(receipt))
    return outcomes
