"""Caches for the operations on keys that every reconcile repeats, which would take up to a seventh of a test's time.

Each of these functions depends only on its arguments, so its cached result is the one that it would compute again.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator

import pytest

from agentworld_core import signing
from agentworld_core.signing import Ed25519Signer

_from_pem = functools.cache(Ed25519Signer.from_pem)
_verify_bytes = functools.lru_cache(maxsize=1024)(signing.verify_bytes)
_encode_pem = Ed25519Signer.pem


@functools.cache
def _pem_of(seed: bytes) -> bytes:
    return _encode_pem(Ed25519Signer(seed))


# The patches end with each module, because the same process may continue with the tests of these functions.
@pytest.fixture(scope="module", autouse=True)
def cached_key_operations() -> Iterator[None]:
    """Parse and encode each private key once, and verify each signature of a multi-signature message once."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Ed25519Signer, "from_pem", staticmethod(_from_pem))
        patch.setattr(Ed25519Signer, "pem", lambda signer: _pem_of(bytes(signer.seed)))
        patch.setattr(signing, "verify_bytes", lambda *arguments: _verify_bytes(*map(bytes, arguments)))
        yield
