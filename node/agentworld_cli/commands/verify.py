"""The ``agentworld verify`` command."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from agentworld_cli.app import Answer, app, command
from agentworld_cli.options import (
    DEFAULT_GATEWAY,
    BucketOption,
    CredentialFiles,
    Gateway,
    GenesisHash,
    Identity,
    Region,
    SourceArgument,
)
from agentworld_cli.progress import catch_up, progress_bar
from agentworld_cli.sources import open_source
from agentworld_cli.verification import new_sandbox, print_verification_report
from agentworld_client.access.credentials import get_endpoint_finder
from agentworld_client.access.token_scope import token_gateway
from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.audit.parallel import ParallelVerifier
from agentworld_client.audit.range_workers import WorkerSetup
from agentworld_client.source import WorldSource

MAX_JOBS = 256
_Opened = tuple[WorldSource, Callable[..., AbstractAsyncContextManager[WorldSource]]]
"""A source, and the function with which a worker opens it again."""


@command(app)
async def verify(
    source: SourceArgument = None,
    *,
    replay: Annotated[
        bool, typer.Option("--replay", help="Also re-execute every block and compare the resulting roots.")
    ] = False,
    genesis_hash: GenesisHash = None,
    start: Annotated[
        int,
        typer.Option(
            "--from", min=1, help="First height to verify. The earlier state is taken from a signed snapshot."
        ),
    ] = 1,
    up_to: Annotated[
        int | None, typer.Option("--to", min=0, help="Last height to verify. Default: the latest.")
    ] = None,
    store: Annotated[
        Path | None, typer.Option("--store", metavar="DIR", help="Directory in which to cache fetched blocks.")
    ] = None,
    jobs: Annotated[
        int | None,
        typer.Option(
            "--jobs", min=1, max=MAX_JOBS, help="Number of processes. Default: one for each core, as memory allows."
        ),
    ] = None,
    gateway: Gateway = DEFAULT_GATEWAY,
    bucket: BucketOption = None,
    filename: CredentialFiles = None,
    region: Region = "",
    identity: Identity = None,
) -> Answer:
    """Verify every hash, link, signature and certificate of a world, and with --replay every state root.

    Only the genesis document is trusted; pin its hash with --genesis-hash. On failure, the command names the first
    invalid height with its object and field, and with --replay the first action whose result differs.
    A replay also checks that each accepted action has its agent's key of that time, and lists the key changes.

    Several processes verify the ranges between the source's snapshots. The result is the same as with --jobs 1.
    With --from, the JSON output has prev_block_hash, which must equal block_hash in an audit of the heights before.

    A bucket also gets the checks of `agentworld restore`. Its keys and manifests are checked only with --identity.

    Exit codes: 0 if everything is valid; 4 if the verification fails; 3 if the source does not respond or has not
    reached the height; 1 if the source cannot be read or restored, or this machine fails; 2 for a usage error.

    Examples:
        agentworld verify --replay --genesis-hash HASH
        agentworld verify world.tar --from 100 --to 200
        agentworld verify --bucket s3://backups/worlds/aurora -f credentials.yaml --identity age.key
    """
    if source and bucket is not None:
        raise typer.BadParameter("specify either SOURCE or --bucket", param_hint="--bucket")
    if bucket is not None or filename or region or identity or (source or "").startswith("s3://"):
        # The arguments of `agentworld restore` work too: a URL without --bucket, or only the manifests.
        opening = _open_bucket(
            bucket or source, filename or [], identity=identity, region=region, genesis_hash=genesis_hash, up_to=up_to
        )
    else:
        opening = _open_place(source or gateway)
    async with opening as (world_source, reopen):
        setup = WorkerSetup(reopen, new_sandbox if replay else None, store, get_endpoint_finder(), token_gateway())
        verifier = ParallelVerifier(await world_source.genesis(), setup, jobs=jobs, trusted_genesis=genesis_hash)
        warning = await catch_up(world_source, up_to)
        with progress_bar("replaying" if replay else "verifying") as advance:
            report = await verifier.verify(world_source, start=start, up_to=up_to, progress=advance)
        if isinstance(world_source, ArchiveSource):
            world_source.check_rest(verifier.chain)
    link = {"prev_block_hash": verifier.prev_block_hash} if start > 1 else {}
    return Answer(
        report.as_dict() | link | warning, lambda: print_verification_report(report, pinned=genesis_hash is not None)
    )


@asynccontextmanager
async def _open_place(place: str) -> AsyncIterator[_Opened]:
    async with open_source(place) as source:
        # In the directory of a running world, a worker might pick another node.
        yield source, partial(open_source, str(getattr(source, "data_dir", place)))


@asynccontextmanager
async def _open_bucket(
    url: str | None,
    files: list[Path],
    *,
    identity: Path | None,
    region: str,
    genesis_hash: str | None,
    up_to: int | None,
) -> AsyncIterator[_Opened]:
    from agentworld_cli.bucket_restore import open_bucket_until, open_checked_bucket  # slow to import
    from agentworld_supervisor.manifests import documents_in

    documents = documents_in(files)  # a pipe can be read only once
    async with open_checked_bucket(
        url, documents, identity=identity, region=region, genesis_hash=genesis_hash, up_to=up_to
    ) as source:
        yield source, partial(open_bucket_until, url, documents, region=region, up_to=up_to)
