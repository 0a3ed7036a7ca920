"""Signed actions for tests of the mempool and of batches."""

from __future__ import annotations

from agentworld_core.messages import ActionEnvelope
from agentworld_core.ordering.mempool import Mempool
from agentworld_core.world.actions import make_action, sign_action
from tests.unit.core.membership.worlds import WORLD, signer


def action(actor: str, nonce: int, *, padding: int = 0) -> ActionEnvelope:
    """Return an action signed with the actor's test key, with ``padding`` extra bytes in its payload."""
    payload = {"to": "b", "text": "x" * padding}
    envelope = make_action(
        world_id=WORLD, actor_id=actor, kind="message.send", payload=payload, nonce=nonce, timestamp_ms=5
    )
    return sign_action(envelope, signer(actor))


def from_source(mempool: Mempool, source: str) -> int:
    """Return the number of actions in the mempool that came from ``source``."""
    return sum(entry.source == source for entry in mempool)
