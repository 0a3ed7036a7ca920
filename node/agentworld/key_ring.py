"""The keys of an agent in an in-process world. Each follows from the one before, so that runs stay reproducible."""

from __future__ import annotations

import functools
from collections.abc import Callable

from agentworld_client.identity.key_rings import MemoryKeys
from agentworld_core.errors import Unsupported
from agentworld_core.hashing import digest
from agentworld_core.ledger.fork_state import agent_keys_of
from agentworld_core.ledger.genesis import inherited_state
from agentworld_core.messages import Genesis
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.agent_keys import KeyRecord, read_registration
from agentworld_core.world.tree import Tree

NextKey = Callable[[bytes], Ed25519Signer]
"""A function that derives the successor of a public key."""


@functools.lru_cache(maxsize=16_384)
def derive_signer(seed: str, purpose: str) -> Ed25519Signer:
    """Derive a key, which costs as much as several fast actions. Programs ask for the same agents at every step."""
    return Ed25519Signer(digest(f"agentworld/{seed}/{purpose}".encode()))


def derive_next_key(seed: str, public_key: bytes) -> Ed25519Signer:
    """Derive the successor of a public key."""
    return derive_signer(seed, f"next-key/{public_key.hex()}")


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


def agents_with_guessable_keys(genesis: Genesis, tree: Tree) -> set[str]:
    """Return the agents of an in-process world, except those whose current key certainly does not follow from a seed.

    That is certain only if the genesis shows the seed of the keys, and inherits no agents. An inherited key may follow
    from the seed of any earlier world, or from the key that ``from_source`` has replaced. A key from ``rekey`` may
    follow from the seed and the previous key, which the state no longer has.
    """
    keys = agent_keys_of(tree)
    validator_keys = {key.public_key for member in genesis.directory.members for key in member.keys}
    seeds = (genesis.parameters.random_seed, "")
    seed = next((seed for seed in seeds if derive_signer(seed, "validator").public_key in validator_keys), None)
    if seed is None or agent_keys_of(inherited_state(genesis)):
        return set(keys)
    return {
        agent_id
        for agent_id, public_key in keys.items()
        if public_key == derive_signer(seed, f"agent/{agent_id}").public_key
        or ((record := KeyRecord.read(tree, agent_id)) and record.changes)
    }
