"""Fixtures for node tests: a world with a single validator, and a cached command-line parser."""

from __future__ import annotations

import copy
import dataclasses
import functools
from collections.abc import AsyncIterator, Iterator
from importlib import import_module
from pathlib import Path

import pytest
import typer.main
from typer.core import TyperGroup

from agentworld_node.cli.registry import MODULES
from tests.unit.node.material import PARAMETERS, Material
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


@pytest.fixture(scope="session", autouse=True)
def commands_built_once() -> Iterator[None]:
    """Build the command tree once per session. ``CliRunner`` would otherwise rebuild it for every invocation."""

    @functools.cache
    def build_full_group(app: typer.Typer) -> TyperGroup:
        for name in MODULES.values():
            import_module(name)
        return build(app)

    def get_group(app: typer.Typer) -> TyperGroup:
        group = copy.copy(build_full_group(app))
        group.params, group.commands = list(group.params), dict(group.commands)  # typer and our group class modify both
        return group

    build = typer.main.get_group
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(typer.main, "get_group", get_group)
        yield
