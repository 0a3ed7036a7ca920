"""Speedups for the simulators: memoized pure functions, and keyed hashes in place of signatures.

Memoization pays off because all nodes run in one process and handle the same messages. Keyed hashes change no decision:
whether a signature verifies still depends on the key and on every signed byte.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

from agentworld_core import codec, signing
from agentworld_core.consensus import certificates
from agentworld_core.hashing import digest
from agentworld_core.ledger import validate
from agentworld_core.membership import directory
from agentworld_core.ordering import mempool
from agentworld_core.world import actions
from tests.simulation import adversary, chain, node, oracles

CACHE_SIZE = 20_000


def keyed_hash(public_key: bytes, data: bytes) -> bytes:
    """Return a stand-in for an Ed25519 signature: 64 bytes that depend on the key and on all of the data."""
    half = digest(public_key + data)
    return half + digest(half)


def sign_quickly(self: signing.Ed25519Signer, data: bytes) -> bytes:
    """Sign with a keyed hash, in place of ``Ed25519Signer.sign``."""
    return keyed_hash(self.public_key, data)


def verify_quickly(public_key: bytes, signature: bytes, data: bytes) -> bool:
    """Verify a keyed hash, in place of ``verify_bytes``."""
    return len(public_key) == 32 and signature == keyed_hash(public_key, data)


def install(replace: Callable[[Any, str, Any], None]) -> None:
    """Replace the most expensive functions with fast or memoized versions. ``replace`` acts like ``setattr``."""
    replace(signing.Ed25519Signer, "sign", sign_quickly)
    # A module that kept the real verifier would refuse every signature.
    for name, module in list(sys.modules.items()):
        if name.startswith("agentworld") and "verify_bytes" in vars(module):
            replace(module, "verify_bytes", verify_quickly)
    replace(certificates, "verify", functools.lru_cache(CACHE_SIZE)(signing.verify))
    encode = functools.lru_cache(CACHE_SIZE)(codec.encode)
    for module in (certificates, mempool, node, chain, oracles, adversary):
        replace(module, "encode", encode)
    check_envelope = functools.lru_cache(CACHE_SIZE)(actions.check_envelope)
    for module in (actions, validate):
        replace(module, "check_envelope", check_envelope)
    replace(node, "decode_value", functools.lru_cache(CACHE_SIZE)(codec.decode_value))
    replace(directory, "directory_hash", functools.lru_cache(CACHE_SIZE)(directory.directory_hash))
