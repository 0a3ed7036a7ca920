"""Opening of the source from which a command reads a world: a node's address, a data directory or an archive."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.errors import is_address
from agentworld_client.gateway import GatewayClient
from agentworld_client.source import WorldSource
from agentworld_core.errors import NotFound
from agentworld_node.ledger.offline import DataDirSource


@asynccontextmanager
async def open_source(location: str) -> AsyncIterator[WorldSource]:
    """Open a node's address, a data directory or an archive as a source. Raises NotFound if a path does not exist."""
    if _is_remote(location):
        async with GatewayClient(location) as client:
            yield client
        return
    source = _open_path(Path(location))
    try:
        yield source
    finally:
        source.close()


def _is_remote(location: str) -> bool:
    return location.lower().startswith(("http://", "https://")) or (
        not Path(location).exists() and is_address(location)
    )


def _open_path(path: Path) -> ArchiveSource | DataDirSource:
    if path.is_file():
        return ArchiveSource(path)
    if not path.is_dir():
        remedy = "specify a node's address, a data directory or an archive"
        raise NotFound("no such file or directory", field="source", value=path, remedy=remedy)
    return DataDirSource(path)
