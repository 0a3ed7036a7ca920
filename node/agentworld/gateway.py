"""An in-memory replacement for GatewayClient, so that agent programs run unchanged against an in-process world."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from itertools import islice
from typing import Any

from agentworld.chain import MemoryChain
from agentworld_client.description import description_of
from agentworld_client.events import EVERYTHING, EventFilter
from agentworld_client.gateway import GatewayClient
from agentworld_client.json_format import document, events_document, receipt_document
from agentworld_client.rule_failures import RuleFailed, RuleFailedWarning
from agentworld_client.source import Tip
from agentworld_core.codec import decode_value
from agentworld_core.errors import NotAvailable, NotFound
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.messages import ActionEnvelope, BlockBundle, Genesis
from agentworld_core.world.actions import AGENT_REGISTER

_Outcome = dict[str, Any] | Exception
"""The response to a submitted action, or the error to raise in the task that submitted it."""


class MemoryGateway(GatewayClient):
    """A gateway client that reads and writes a MemoryChain directly.

    Actions that tasks submit in the same round of the event loop are committed together. The batching does not depend
    on timing, so the same programs produce the same blocks.
    """

    def __init__(self, chain: MemoryChain):
        super().__init__("http://localhost")  # this address is never contacted
        self._chain = chain
        self._waiting: list[tuple[ActionEnvelope, asyncio.Future[_Outcome]]] = []

    def __repr__(self) -> str:
        return f"<MemoryGateway of {self._chain.state.world_id!r}>"

    async def genesis(self) -> Genesis:
        return self._chain.genesis

    async def tip(self) -> Tip | None:
        state = self._chain.state
        return Tip(state.height, state.block_hash, state.state_root) if state.height else None

    async def blocks(self, start: int, *, limit: int = 64) -> tuple[BlockBundle, ...]:
        return tuple([bundle for bundle, *_ in self._chain.blocks[start - 1 : start - 1 + limit]])

    async def block(self, block: str | int) -> BlockBundle:
        for bundle, *_ in self._chain.blocks:
            if block in (bundle.block.height, str(bundle.block.height), block_hash_of(bundle.block)):
                return bundle
        raise NotFound("there is no such block", field="block", value=block)

    async def state(self, key: str, *, proof: bool = False) -> dict[str, Any]:
        if proof:
            raise NotAvailable("an in-process world does not provide state proofs")
        data = self._chain.state.tree.get(key.encode())
        if data is None:
            return {"key": key, "found": False}
        return {"key": key, "found": True, "value": document(decode_value(data)), "value_cbor": data.hex()}

    async def state_entries(
        self, prefix: str, *, most: int = 10_000, after: str = "", height: int | None = None
    ) -> list[dict[str, Any]]:
        if height is not None and height > self._chain.state.height:
            raise NotAvailable(f"the newest height is {self._chain.state.height}", field="height", value=height)
        entries = islice(self._chain.state_at(height).items(prefix.encode(), after=after.encode()), most)
        return [
            {"key": key.decode(), "value": document(decode_value(data)), "value_cbor": data.hex()}
            for key, data in entries
        ]

    async def _description(self) -> dict[str, Any]:
        state = self._chain.state
        head = {"height": state.height, "block_hash": state.block_hash, "state_root": state.state_root}
        return {**head, **description_of(state.tree)}

    async def events(
        self,
        start: int | None = None,
        *,
        patience: float | None = None,  # noqa: ARG002 - there is no connection to lose
        to: int | None = None,
        wanted: EventFilter = EVERYTHING,
    ) -> AsyncIterator[dict[str, Any]]:
        height = self._chain.state.height + 1 if start is None else max(start, 1)
        while to is None or height <= to:
            while height > self._chain.state.height:
                await self._chain.grown()
            block = wanted.block(events_document(*self._chain.blocks[height - 1]))
            if block is not None:
                yield block
            height += 1

    async def _blocks_with(self, wanted: EventFilter, start: int, last: int) -> AsyncIterator[dict[str, Any]]:
        async for block in self.events(start, to=last, wanted=wanted):
            yield block

    async def _post(
        self,
        actions: Sequence[ActionEnvelope],
        wait: bool,  # noqa: ARG002 - actions are always committed before this returns
    ) -> list[dict[str, Any]]:
        """Queue actions for the next block, and return a receipt or a rejection for each one after the commit."""
        loop = asyncio.get_running_loop()
        registering = {
            action.actor_id
            for action in (*[action for action, _ in self._waiting], *actions)
            if action.action_kind == AGENT_REGISTER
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
