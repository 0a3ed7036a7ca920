"""Opening of the source from which a command reads a world: a node, a data directory, an archive or a bucket."""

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


@asynccontextmanager
async def open_bucket_source(
    url: str | None, files: list[Path] | None, *, region: str, genesis_hash: str | None, up_to: int | None
) -> AsyncIterator[WorldSource]:
    """Open the bucket at ``url``, or else that of the World in ``files``, which may also hold the credentials.

    With ``up_to``, damage to the blocks after that height does not matter.
    """
    # These modules are slow to import.
    from agentworld_cli.bucket_restore import open_bucket
    from agentworld_supervisor.manifests import documents_in

    async with open_bucket(url, documents_in(files or []), region=region, genesis_hash=genesis_hash) as (source, _):
        yield source.ending_at(up_to) if up_to else source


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
