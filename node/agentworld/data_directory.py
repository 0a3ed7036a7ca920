"""Read a data directory through a child process, because only the node package knows its format."""

from __future__ import annotations

import asyncio
import functools
import pickle
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, cast

from agentworld_client.source import WorldSource
from agentworld_client.util.extras import how_to_install
from agentworld_core.errors import AgentWorldError, NotAvailable

_TIMEOUT_S = 120


@asynccontextmanager
async def open_data_directory(path: str) -> AsyncIterator[WorldSource]:
    """Open a data directory, which may be in use, as a source."""
    command = [sys.executable, "-P", "-m", "agentworld_node.ledger.source_pipe", path]
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
    try:
        yield cast("WorldSource", _PipedSource(process, path))
    finally:
        with suppress(ProcessLookupError):  # it has ended already
            process.kill()
        await process.communicate()


class _PipedSource:
    """Forwards the methods of ``WorldSource`` to the child process, one call at a time."""

    def __init__(self, process: Process, path: str):
        self._process = process
        self._path = path
        self._lock = asyncio.Lock()

    def __getattr__(self, name: str) -> Any:
        if not hasattr(WorldSource, name):
            raise AttributeError(name)
        return functools.partial(self._call, name)

    async def _call(self, name: str, *arguments: object, **options: object) -> object:
        # A cancelled call must still read its response, or the next call would receive it.
        result = await asyncio.shield(self._exchange(pickle.dumps((name, arguments, options))))
        if isinstance(result, AgentWorldError):
            raise result
        return result

    async def _exchange(self, request: bytes) -> object:
        requests, responses = self._process.stdin, self._process.stdout
        assert requests
        assert responses
        try:
            async with self._lock, asyncio.timeout(_TIMEOUT_S):
                requests.write(request)
                size = int.from_bytes(await responses.readexactly(8))
                return pickle.loads(await responses.readexactly(size))  # noqa: S301 - our own child has written it
        except (TimeoutError, asyncio.IncompleteReadError):
            remedy = f"check the disk, and that the node is installed{how_to_install('node')}"
            return NotAvailable("its reader did not respond", field="source", value=self._path, remedy=remedy)
