"""Fixtures that speed up the operator's unit tests."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from agentworld_operator import controller
from agentworld_operator.reconcile import former_worlds
from agentworld_operator.reconcile.outcome import Outcome
from tests.unit.operator.key_caches import cached_key_operations

__all__ = ["cached_key_operations"]


@pytest.fixture(autouse=True)
def empty_buckets(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a new World find no former world without any request, except in the tests that provide an object store."""

    async def describe_no_worlds(*_: object, **__: object) -> str:
        return ""

    if request.node.get_closest_marker("real_time") is None:
        monkeypatch.setattr(former_worlds, "describe_other_worlds", describe_no_worlds)


@pytest.fixture
def order(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace the reconcile of a World with one that only records its name."""
    names: list[str] = []

    async def reconcile_world(_context: Any, _namespace: str, name: str) -> Outcome:
        names.append(name)
        await asyncio.sleep(0.1)
        return Outcome()

    monkeypatch.setattr(controller, "reconcile_world", reconcile_world)
    return names
