"""Client for effect workers: list pending effects, read their parameters, and submit receipts.

An effect is an operation outside the world that a module requests, such as sending an email. A worker holds a key that
the effect's capability names. It reads the parameters from the journal of the block that queued the effect, and checks
them against the hash in the state. It then performs the operation and submits a signed receipt.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from agentworld_client.agent import ConnectedAgent, commit
from agentworld_client.audit.history import fetch_events
from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import read_record
from agentworld_client.submit import Agent
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import HashMismatch, NotFound
from agentworld_core.world.modules.apply import EFFECT_QUEUED
from agentworld_core.world.modules.governance import EFFECT_SETTLE
from agentworld_core.world.modules.state_records import EffectRecord, make_receipt, params_hash_of, sign_receipt

_PREFIX = "effect/"


@dataclass(frozen=True, kw_only=True)
class WaitingEffect:
    """An effect that has no receipt yet. ``intent`` is the number that identifies it."""

    intent: int
    record: EffectRecord

    def as_dict(self) -> dict[str, Any]:
        """Return the effect as a flat JSON object."""
        return {"intent": self.intent, **dataclasses.asdict(self.record)}


async def waiting_effects(client: GatewayClient) -> list[WaitingEffect]:
    """Return the effects that have no receipt yet, oldest first."""
    return [
        WaitingEffect(intent=int(entry["key"].removeprefix(_PREFIX)), record=EffectRecord.from_value(entry["value"]))
        for entry in await client.state_entries(_PREFIX, most=None)
    ]


async def read_effect(client: GatewayClient, intent: int) -> EffectRecord:
    """Return the record of the pending effect with number ``intent``. Raise NotFound if it is not pending."""
    effect = await read_record(client, EffectRecord, intent)
    if effect is None:
        raise NotFound("does not exist or is no longer pending", field="effect", value=intent)
    return effect


async def read_params(client: GatewayClient, intent: int, effect: EffectRecord) -> Any:
    """Read the parameters of an effect from the journal of the block that queued it.

    Raises HashMismatch if they do not match the hash in ``effect``, and NotFound if the block did not queue it.
    """
    # Each block is one tick, so the tick is the block's height.
    bundle = await client.block(effect.tick)
    for event in await fetch_events(client, bundle):
        payload = event.payload
        if event.kind == EFFECT_QUEUED and isinstance(payload, dict) and payload.get("intent") == intent:
            params: Any = payload["params"]
            if params_hash_of(params) != effect.params_hash:
                raise HashMismatch("do not match the effect's parameter hash", field="params", value=effect.params_hash)
            return params
    raise NotFound(f"was not queued in block {effect.tick}", field="effect", value=intent)


class EffectWorker:
    """Signs and submits the receipts of effects as one agent."""

    def __init__(self, client: GatewayClient, agent: Agent):
        self._client = client
        self._agent = agent

    async def register(self) -> None:
        """Register the agent in the world. Do nothing if it is already registered."""
        await ConnectedAgent(self._client, self._agent).register()

    async def settle(self, intent: int, *, status: str, result: Any, cost_cents: int | None = None) -> dict[str, Any]:
        """Sign and submit the outcome of the effect ``intent``, and return the receipt of the settling action.

        Raises NotFound if the effect is not pending, and ActionNotTaken if the world refuses the outcome. The code is
        ``unauthorized`` if neither governance nor the effect's capability names this key.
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
        """Submit an effect receipt that is already signed, and return the receipt of the settling action.

        Raises ActionNotTaken if the world refuses it.
        """
        return await commit(self._client, self._agent.act(EFFECT_SETTLE, {"receipt": receipt}))
