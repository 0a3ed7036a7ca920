"""What is the same for everybody is computed once, and signatures are keyed hashes: the same answers, faster.

Only a run of all nodes in one process profits from the first. The second leaves out nothing that is decided: whether a
signature verifies still depends on its key and on every byte that is signed.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from agentworld_core import codec, native, signing
from agentworld_core.consensus import certificates
from agentworld_core.hashing import digest
from agentworld_core.ledger import validate
from agentworld_core.membership import directory
from agentworld_core.ordering import mempool
from agentworld_core.world import actions
from tests.simulation import adversary, chain, node, oracles

REMEMBERED = 20_000


def keyed_hash(public_key: bytes, data: bytes) -> bytes:
    """Stands in for an Ed25519 signature: 64 bytes that depend on the key and on all of the data."""
    half = digest(public_key + data)
    return half + digest(half)


def sign_quickly(self: signing.Ed25519Signer, data: bytes) -> bytes:
    """Stands in for Ed25519Signer.sign."""
    return keyed_hash(self.public_key, data)


def verify_quickly(public_key: bytes, signature: bytes, data: bytes) -> bool:
    """Stands in for verify_bytes."""
    return len(public_key) == 32 and signature == keyed_hash(public_key, data)


def install(replace: Callable[[Any, str, Any], None]) -> None:
    """Puts remembering and quicker versions in the place of the functions that cost most."""
    replace(signing.Ed25519Signer, "sign", sign_quickly)
    for module in (signing, certificates, actions):
        replace(module, "verify_bytes", verify_quickly)
    replace(native, "accept_actions", lambda encodings, *_: [False] * len(encodings))  # which knows real ones only
    replace(certificates, "verify", functools.lru_cache(REMEMBERED)(signing.verify))
    encode = functools.lru_cache(REMEMBERED)(codec.encode)
    for module in (certificates, mempool, node, chain, oracles, adversary):
        replace(module, "encode", encode)
    check_envelope = functools.lru_cache(REMEMBERED)(actions.check_envelope)
    for module in (actions, validate):
        replace(module, "check_envelope", check_envelope)
    replace(node, "decode_value", functools.lru_cache(REMEMBERED)(codec.decode_value))
    replace(directory, "directory_hash", functools.lru_cache(REMEMBERED)(directory.directory_hash))
