"""Fixtures for node tests: a world with a single validator, and a rig for single components."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.unit.node.material import PARAMETERS, Material
from tests.unit.node.rig import Rig, rig
from tests.unit.node.running import MemoryWorld, RunningNode, memory_world

ALONE = dataclasses.replace(PARAMETERS, leaseless=True, snapshot_interval=3)


@pytest.fixture
async def alone(tmp_path: Path) -> AsyncIterator[MemoryWorld]:
    """Provide a leaseless world with the validator ``v0`` and the gateway ``g0``. No node is started yet."""
    material = Material(tmp_path, validators=("v0",), others=("g0",), parameters=ALONE)
    async with memory_world(material, start=False) as world:
        yield world


@pytest.fixture
async def node(alone: MemoryWorld) -> RunningNode:
    """Start the only validator of the ``alone`` world and return it."""
    return (await alone.start("v0"))[0]


@pytest.fixture
async def it(tmp_path: Path) -> AsyncIterator[Rig]:
    """Provide a rig whose ledger has no blocks. Its data directory is ``tmp_path``."""
    async with rig(tmp_path) as made:
        yield made
