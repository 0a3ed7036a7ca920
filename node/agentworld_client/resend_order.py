"""Keep an agent's later actions from overtaking an earlier one that has to be sent again.

Each submission retries on its own schedule. If a later nonce were committed first, the earlier action would be refused
permanently. An action is therefore *held* from its failure until it is sent again or given up, and the later actions of
the same agent and key wait for it.

A batch of one agent and key is represented by its lowest nonce. Other batches are not ordered, because two of them
could each wait for an action of the other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from agentworld_client.errors import retry_after_ms
from agentworld_core.messages import ActionEnvelope

Lane = tuple[str, bytes]
"""An agent's id and a public key. The actions of one lane are ordered by their nonces."""


def lane_of(action: ActionEnvelope) -> Lane:
    """Return the agent and the key whose nonce an action uses."""
    return action.actor_id, action.public_key


def _first_of_lane(actions: Sequence[ActionEnvelope]) -> ActionEnvelope | None:
    """Return the action with the lowest nonce, or None unless the actions belong to exactly one lane."""
    if len(set(map(lane_of, actions))) != 1:
        return None
    return min(actions, key=lambda action: action.nonce)


class ResendOrder:
    """The held actions of one client. Each belongs to a running submission, which must release it when it ends."""

    def __init__(self) -> None:
        self._lanes: dict[Lane, dict[int, asyncio.Event]] = {}

    def hold(self, action: ActionEnvelope) -> None:
        """Record that an action is going to be sent. This is idempotent."""
        self._lanes.setdefault(lane_of(action), {}).setdefault(action.nonce, asyncio.Event())

    def release(self, action: ActionEnvelope) -> None:
        """Let the next action of the lane go, because this one is being sent or was given up. This is idempotent."""
        held = self._lanes.get(lane_of(action))
        if held is None or action.nonce not in held:
            return
        held.pop(action.nonce).set()  # another submission of the same action may be waiting
        if held:
            held[min(held)].set()
        else:
            del self._lanes[lane_of(action)]

    def is_behind(self, action: ActionEnvelope) -> bool:
        """Return whether an earlier action of the same lane is held."""
        held = self._lanes.get(lane_of(action))
        return held is not None and min(held) < action.nonce

    async def wait(self, action: ActionEnvelope) -> None:
        """Hold an action, and wait until it may be the first of its lane. The caller must check that again."""
        self.hold(action)
        changed = self._lanes[lane_of(action)][action.nonce]
        changed.clear()
        await changed.wait()

    async def wait_to_send_batch(self, actions: Sequence[ActionEnvelope], *, seconds: float) -> None:
        """Wait at most ``seconds`` until no earlier action is held, and release the batch."""
        first = _first_of_lane(actions)
        if first is not None and self.is_behind(first):
            with suppress(TimeoutError):  # the earlier actions take longer than their retries can
                async with asyncio.timeout(seconds):
                    while self.is_behind(first):
                        await self.wait(first)
        for action in actions:
            self.release(action)

    def hold_refused_batch(self, actions: Sequence[ActionEnvelope], results: Sequence[Mapping[str, Any]]) -> None:
        """Hold the refused actions of a batch, if all of them are going to be sent again after a delay."""
        refused = []
        for action, result in zip(actions, results, strict=True):
            if not isinstance(error := result.get("error"), dict):
                continue
            if not retry_after_ms(error):
                return  # this action may be signed again and sent first, and would then wait for its own batch
            refused.append(action)
        if (first := _first_of_lane(refused)) is not None:
            self.hold(first)

    def wake_all(self) -> None:
        """End all calls of ``wait``."""
        for held in self._lanes.values():
            for changed in held.values():
                changed.set()
