"""Fixtures that speed up the operator's unit tests."""

from __future__ import annotations

import functools
from collections.abc import Iterator

import pytest

from agentworld_core.signing import Ed25519Signer
from agentworld_operator.reconcile import former_worlds


@pytest.fixture(scope="package", autouse=True)
def private_keys_read_once() -> Iterator[None]:
    """Cache parsed private keys. Every reconcile parses all of them, which would take a tenth of the tests' time."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Ed25519Signer, "from_pem", staticmethod(functools.cache(Ed25519Signer.from_pem)))
        yield


@pytest.fixture(autouse=True)
def empty_buckets(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a new World find no former world without any request, except in the tests that provide an object store."""

    async def describe_no_worlds(*_: object, **__: object) -> str:
        return ""

    if request.node.get_closest_marker("real_time") is None:
        monkeypatch.setattr(former_worlds, "describe_other_worlds", describe_no_worlds)
