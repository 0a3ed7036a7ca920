"""The keys of an agent in an in-process world. Each follows from the one before, so that runs stay reproducible."""

from __future__ import annotations

from collections.abc import Callable

from agentworld_client.identity.key_rings import MemoryKeys
from agentworld_core.errors import Unsupported
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.agent_keys import KeyRecord, read_registration
from agentworld_core.world.tree import Tree

NextKey = Callable[[bytes], Ed25519Signer]
"""A function that derives the successor of a public key."""


class DerivedKeys(MemoryKeys):
    """A key ring that derives new keys, so that ``rekey`` needs no argument, as with a real world."""

    def __init__(self, first: Ed25519Signer, next_key: NextKey, *, is_fast: bool):
        super().__init__(first)
        self._next_key, self._is_fast = next_key, is_fast

    def prepare(self, key: Ed25519Signer | None) -> Ed25519Signer:
        """Return ``key``, or else the successor of the latest key."""
        if self._is_fast:  # its actions are signed when the run is verified, with the key that the agent has then
            raise Unsupported("a fast world cannot replace an agent's key", remedy="create the world with fast=False")
        return super().prepare(key or self._next_key(next(self.candidates()).public_key))


def find_derived_key(tree: Tree, agent_id: str, *, first: Ed25519Signer, next_key: NextKey) -> Ed25519Signer:
    """Return the successor of ``first`` that an agent has in this state, or ``first`` if it has none of them."""
    record = KeyRecord.read(tree, agent_id)
    registration = record and read_registration(tree, agent_id)
    key = first
    for _ in range(record.changes if record else 0):
        key = next_key(key.public_key)
        if registration and key.public_key == registration.public_key:
            return key
    return first
