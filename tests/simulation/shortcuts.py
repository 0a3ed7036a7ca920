"""Speedups for the simulators: memoized pure functions, and keyed hashes in place of signatures.

Memoization pays off because all nodes run in one process and handle the same messages. Keyed hashes change no decision:
whether a signature verifies still depends on the key and on every signed byte.
"""

from __future__ import annotations

import bisect
import functools
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from agentworld_core import codec, signing
from agentworld_core.consensus import certificates
from agentworld_core.hashing import digest
from agentworld_core.ledger import validate
from agentworld_core.membership import directory
from agentworld_core.ordering import mempool
from agentworld_core.world import actions
from tests.simulation import adversary, chain, node, oracles
from tests.unit.node.storage import faults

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


def bisect_log(log: Path) -> tuple[bytes, int]:
    """Return the same as ``faults.written_log`` with few reads. The frames with the current salt precede all others."""
    with log.open("rb", buffering=0) as file:
        header, size = file.read(faults._LOG_HEADER), os.fstat(file.fileno()).st_size
        frame_size, salt = faults._FRAME_HEADER + int.from_bytes(header[8:12], "big"), header[16:24]
        starts = range(faults._LOG_HEADER, size, frame_size)
        frames = bisect.bisect_left(starts, True, key=lambda start: os.pread(file.fileno(), 8, start + 8) != salt)
    return salt, min(faults._LOG_HEADER + frames * frame_size, size)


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
    replace(faults, "written_log", bisect_log)
    replace(node, "decode_value", functools.lru_cache(CACHE_SIZE)(codec.decode_value))
    replace(directory, "directory_hash", functools.lru_cache(CACHE_SIZE)(directory.directory_hash))
