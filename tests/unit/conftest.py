"""Fixtures and hooks for all unit tests."""

import asyncio
import copy
import fcntl
import functools
import os
import socket
from collections.abc import Iterator
from importlib import import_module

import pytest
import typer.main
from typer.core import TyperGroup

from agentworld_cli.registry import MODULES
from agentworld_node.storage.filesystem import FileSystem
from tests.unit.virtual import VirtualLoop


# These patches end with each module, because the same process may continue with tests from other directories.
@pytest.fixture(scope="module", autouse=True)
def no_waiting_for_the_disk(request: pytest.FixtureRequest) -> Iterator[None]:
    """Disable fsync for speed. Durability is tested with ``CrashDisk``, since a real disk loses nothing in a test."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("fsync", "fdatasync"):
            patch.setattr(os, name, lambda _descriptor: None, raising=False)
        if request.path.parent.name != "storage":  # those tests check the settings of SQLite
            patch.setattr(FileSystem, "synchronous", "OFF")
        patch.delattr(fcntl, "F_FULLFSYNC", raising=False)
        yield


@pytest.fixture
def silent_address() -> Iterator[str]:
    """Yield the ``host:port`` of a socket that is bound but not listening, so that it refuses every connection."""
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{silent.getsockname()[1]}"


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


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, type[asyncio.AbstractEventLoop]]:
    """Use virtual time unless a test is marked ``real_time``, so that waits are instant and load causes no timeouts."""
    return {"loop": asyncio.SelectorEventLoop if item.get_closest_marker("real_time") else VirtualLoop}
