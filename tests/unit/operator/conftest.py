"""Fixtures that speed up the operator's unit tests."""

from __future__ import annotations

import functools
from collections.abc import Iterator

import pytest

from agentworld_core.signing import Ed25519Signer


@pytest.fixture(scope="package", autouse=True)
def private_keys_read_once() -> Iterator[None]:
    """Cache parsed private keys. Every reconcile parses all of them, which would take a tenth of the tests' time."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Ed25519Signer, "from_pem", staticmethod(functools.cache(Ed25519Signer.from_pem)))
        yield
