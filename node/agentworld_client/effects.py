"""Client for programs that carry out effects: list pending ones, read requests, submit receipts.

A worker holds a key that the capability of the effect names. It reads what a module asked for from the journal of the
block that queued it, which must have the hash that the state names, does it, signs a receipt, and brings it.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from agentworld_client.agent import ConnectedAgent, commit
from agentworld_client.audit.history import fetch_events
from agentworld_client.gateway import GatewayClient
from agentworld_client.governance import read_record
from agentworld_client.submit import Agent
from agentworld_core.codec import Value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import HashMismatch, NotFound
from agentworld_core.world.modules.apply import EFFECT_QUEUED
from agentworld_core.world.modules.governance import EFFECT_SETTLE
from agentworld_core.world.modules.state_records import EffectRecord, make_receipt, params_hash_of, sign_receipt

_PREFIX = "effect/"


@dataclass(frozen=True, kw_only=True)
class WaitingEffect:
    """An effect that waits for its receipt, and under which number."""

    intent: int
    record: EffectRecord

    def as_dict(self) -> dict[str, Any]:
        """The JSON form."""
        return {"intent": self.intent, **dataclasses.asdict(self.record)}


async def waiting_effects(client: GatewayClient) -> list[WaitingEffect]:
    """Returns the effects that wait, oldest first, as the node says."""
    return [
        WaitingEffect(intent=int(entry["key"].removeprefix(_PREFIX)), record=EffectRecord.from_value(entry["value"]))
        for entry in await client.state_entries(_PREFIX)
    ]


async def read_effect(client: GatewayClient, intent: int) -> EffectRecord:
    """Returns an effect that waits; raises NotFound for one that does not."""
    effect = await read_record(client, EffectRecord, intent)
    if effect is None:
        raise NotFound("no such effect waits for a receipt", field="effect", value=intent)
    return effect


async def read_params(client: GatewayClient, intent: int, effect: EffectRecord) -> Value:
    """Returns what an effect asks for; raises HashMismatch unless it has the hash that the state names."""
    # A block is one tick, so the tick is the height.
    bundle = await client.block(effect.tick)
    for event in await fetch_events(client, bundle):
        payload = event.payload
        if event.kind == EFFECT_QUEUED and isinstance(payload, dict) and payload.get("intent") == intent:
            params: Value = payload["params"]
            if params_hash_of(params) != effect.params_hash:
                raise HashMismatch("are not those of the effect", field="params", value=effect.params_hash)
            return params
    raise NotFound(f"block {effect.tick} queues no such effect", field="effect", value=intent)


class EffectWorker:
    """One agent that brings receipts which its own key signs."""

    def __init__(self, client: GatewayClient, agent: Agent):
        self._client = client
        self._agent = agent

    async def register(self) -> None:
        """Makes the agent known to the world, unless it is."""
        await ConnectedAgent(self._client, self._agent).register()

    async def settle(self, intent: int, *, status: str, result: Value, cost_cents: int | None = None) -> dict[str, Any]:
        """Signs what became of an effect and returns the receipt of the action that settled it.

        Raises NotFound when no such effect waits, ActionNotTaken with the code of the refusal when the world does not
        take it: ``unauthorized`` unless governance or the capability names the key.
        """
        effect = await read_effect(self._client, intent)
        receipt = make_receipt(
            effect,
            world_id=self._agent.world_id,
            intent=intent,
            status=status,
            result=result,
            cost_cents=cost_cents,
        )
        return await self.bring(sign_receipt(receipt, self._agent.signer))

    async def bring(self, receipt: bytes) -> dict[str, Any]:
        """Submits a receipt that is signed already; the same errors as ``settle``."""
        return await commit(self._client, self._agent.act(EFFECT_SETTLE, {"receipt": receipt}))
