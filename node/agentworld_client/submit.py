"""Signing and submission of an agent's actions, with nonces that make retries safe."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from agentworld_client.errors import GatewayError, GatewayUnreachable
from agentworld_client.exactly_once import Turns, remember, unanswered
from agentworld_client.gateway import GatewayClient
from agentworld_core.codec import Value, encode
from agentworld_core.messages import ActionEnvelope
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.actions import make_action, sign_action
from agentworld_core.world.state import NONCE_WINDOW, NonceWindow

__all__ = ["SUBMIT_BYTES", "SUBMIT_CHUNK", "Agent", "submit_all"]

SUBMIT_CHUNK = 256
SUBMIT_BYTES = 1_000_000
"""Of the actions in a request. Proxies such as nginx take 1 MiB with all that is around them, unless told otherwise."""


_FAR = 2 * NONCE_WINDOW
_SPREAD = 2**24


class Agent:
    """One agent of one world: an id, a key, and nonces that only grow.

    Nonces start at the current time in microseconds, so that an agent that is started again never uses one twice, and
    needs no file for it. Where that is not enough, because other programs act as the same agent or a clock was wrong,
    the world refuses the nonce, and the submitter has the action signed again. Who knows the nonces that the key has
    ``used`` says so.
    """

    def __init__(
        self,
        signer: Ed25519Signer,
        *,
        world_id: str,
        actor_id: str,
        clock: Callable[[], int] = time.time_ns,
        used: NonceWindow | None = None,
    ):
        self.signer = signer
        self.world_id = world_id
        self.actor_id = actor_id
        self._clock = clock
        self._nonce = max(clock() // 1000, 0 if used is None else used.next_free - 1)
        self._turns = Turns(self._nonce + 1)

    def __repr__(self) -> str:
        return f"<Agent {self.actor_id!r} in {self.world_id!r}>"

    def act(self, kind: str, payload: Mapping[str, Value]) -> ActionEnvelope:
        """Returns the next signed action of this agent."""
        action = make_action(
            world_id=self.world_id,
            actor_id=self.actor_id,
            kind=kind,
            payload=payload,
            nonce=0,
            timestamp_ms=self._clock() // 1_000_000,
        )
        return remember(self._sign(action), self.sign_again)

    def _sign(self, action: ActionEnvelope) -> ActionEnvelope:
        """Returns the action with the next nonce."""
        self._nonce = self._turns.last = self._nonce + 1
        signed = sign_action(dataclasses.replace(action, nonce=self._nonce), self.signer)
        object.__setattr__(signed, "_turns", self._turns)
        return signed

    def sign_again(self, action: ActionEnvelope, used: NonceWindow) -> ActionEnvelope:
        """Returns the action with the next nonce, where ``used`` are those that the key has used by now."""
        if used.next_free > self._nonce + 1:
            # Another program is ahead. This one goes so far beyond it that what the other has signed already is refused
            # as a whole, and signed again as a whole: next to each other, they would take single nonces out of the
            # middle of what belongs together. The time is in it because who comes later should be further up.
            now, beyond = self._clock() // 1000, used.next_free + _FAR
            self._nonce = now if now > beyond else beyond + now % _SPREAD
            self._turns.first = self._nonce + 1
        return self._sign(action)


async def submit_all(
    client: GatewayClient, actions: Sequence[ActionEnvelope], *, wait: bool = False
) -> list[dict[str, Any]]:
    """Submits any number of actions in requests that a gateway takes and returns their receipts in order.

    When a request fails as a whole no more is sent, and the error stands in the place of all further receipts; it is
    raised when there are none before.
    """
    receipts: list[dict[str, Any]] = []
    for chunk in _chunks(actions):
        try:
            receipts += await client.submit(chunk, wait=wait)
        except (GatewayError, GatewayUnreachable) as error:
            if not receipts:
                raise
            return receipts + unanswered(actions[len(receipts) :], error)
    return receipts


def _chunks(actions: Sequence[ActionEnvelope]) -> Iterator[list[ActionEnvelope]]:
    chunk: list[ActionEnvelope] = []
    size = 0
    for action in actions:
        length = len(encode(action))
        if chunk and (len(chunk) >= SUBMIT_CHUNK or size + length > SUBMIT_BYTES):
            yield chunk
            chunk, size = [], 0
        chunk.append(action)
        size += length
    if chunk:
        yield chunk
