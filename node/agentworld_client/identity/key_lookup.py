"""Find out which key of an agent's ring the world has, and recognize the refusals of any other key."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from itertools import chain
from typing import Any

from agentworld_client.identity.key_rings import KeyRing, MemoryKeys
from agentworld_client.identity.player_requests import WRONG_KEY, SigningAgent
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, Unauthorized
from agentworld_core.signing import Ed25519Signer

ReadRecord = Callable[[SigningAgent], Awaitable[dict[str, Any]]]
"""A function that requests ``/v1/player/agent`` with exactly the key of its argument."""


@dataclass
class _Candidate:
    world_id: str
    actor_id: str
    signer: Ed25519Signer


def attach_key_ring(agent: SigningAgent, ring: KeyRing) -> KeyRing:
    """Make ``ring`` the place where an agent looks for its key, and return it."""
    vars(agent)["_key_ring"] = ring
    return ring


def key_ring_of(agent: SigningAgent) -> KeyRing:
    """Return an agent's ring. An agent that a program has created from a signer has only that key."""
    return getattr(agent, "_key_ring", None) or attach_key_ring(agent, MemoryKeys(agent.signer))


def has_other_keys(agent: SigningAgent) -> bool:
    """Return whether an agent's ring has a key besides the one with which it signs."""
    ring: KeyRing | None = getattr(agent, "_key_ring", None)
    return ring is not None and any(key.key_id != agent.signer.key_id for key in ring.candidates())


async def adopt_valid_key(agent: SigningAgent, read_record: ReadRecord) -> dict[str, Any] | None:
    """Make an agent sign with the key that the world has, and return its record. Return None if it lacks that key."""
    ring, current, tried = key_ring_of(agent), agent.signer, set[str]()
    for key in chain([current], ring.candidates()):
        if key.key_id in tried:
            continue
        tried.add(key.key_id)
        try:
            record = await read_record(_Candidate(agent.world_id, agent.actor_id, key))
        except AgentWorldError as error:
            if error.reason != WRONG_KEY:
                raise
        else:
            if key is not current:  # otherwise this would undo a change that was committed during the request
                agent.signer = key
            if record["status"] != "unregistered":  # a free id accepts every key
                ring.confirm(key)
            return record
    return None


def is_wrong_key(refusal: Mapping[str, Any]) -> bool:
    """Return whether a gateway's error or a receipt refuses an action because another key owns its agent's id.

    A receipt has no reason, but its text is fixed.
    """
    if refusal.get("reason") == WRONG_KEY:
        return True
    return refusal.get("code") == Unauthorized.code and str(refusal.get("message")).startswith("another key signs for ")


def wrong_key_error(agent_id: str, remedy: str) -> Unauthorized:
    """Build the error for an agent id that belongs to another key."""
    message = "is registered with a different key"
    return Unauthorized(message, field="agent", value=agent_id, remedy=remedy, reason=WRONG_KEY)
