"""Open a bucket as the source of a command. ``agentworld.sources`` opens the other kinds of sources."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from agentworld_client.source import WorldSource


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
