"""Start verification at a snapshot whose state root a quorum has signed, instead of at the genesis."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import replace

from agentworld_client.errors import VerificationFailed, is_read_failure
from agentworld_client.gateway import GatewayClient
from agentworld_client.source import WorldSource, is_missing
from agentworld_core.errors import AgentWorldError, StateMismatch
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.genesis import chain_from_genesis, chain_from_snapshot, check_genesis
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_core.membership.directory_chain import share_entries
from agentworld_core.messages import BlockBundle, Directory, Genesis
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_util.fetch_ahead import fetch_ahead

_log = logging.getLogger(__name__)

_CONSECUTIVE_TRIES = 4


async def snapshot_heights(source: object, height: int, *, interval: int, above: int = 0) -> AsyncGenerator[int]:
    """Yield the heights at which to try a source's snapshots, descending from ``height`` and greater than ``above``.

    A source without the method ``snapshot_before`` may have a snapshot every ``interval`` blocks. After a few tries
    the steps double, because a source may lack all old snapshots, or a damaged chunk may be shared by thousands.
    """
    height -= height % interval
    tries = 0
    while height > above:
        if hasattr(source, "snapshot_before"):
            answer = source.snapshot_before(height)
            found = answer if isinstance(answer, int) else await answer  # an archive's method is synchronous
            height = min(height, found - found % interval)
        if height > above:
            yield height
        tries += 1
        height -= interval << max(0, tries - _CONSECUTIVE_TRIES)


def page_size(source: WorldSource) -> int:
    """Return how many blocks to request at once.

    Each request to a gateway costs a round trip, and the gateway limits the bytes of a page. Not every source does.
    """
    return 256 if isinstance(source, GatewayClient) else 64


def prove_genesis(genesis: Genesis) -> None:
    """Raise VerificationFailed, with the offending field as ``place``, unless a genesis document is valid.

    Call this before computing anything from a genesis that comes from an untrusted source.
    """
    try:
        check_genesis(genesis)
    except AgentWorldError as error:
        message = f"invalid genesis: {error}"
        place = "genesis" if error.field is None else f"genesis.{error.field}"
        raise VerificationFailed(message, height=0, cause_code=error.code, place=place) from error


async def chain_before(source: WorldSource, genesis: Genesis, height: int, *, strict: bool = False) -> ChainState:
    """Return the verified chain state at the source's latest usable snapshot at or below ``height``, or at the genesis.

    Raises VerificationFailed if the genesis is invalid, and with ``strict`` also for an invalid snapshot, which is
    otherwise skipped with a warning. Errors from reading a snapshot's block pass through.
    """
    prove_genesis(genesis)
    async with aclosing(snapshot_heights(source, height, interval=genesis.parameters.snapshot_interval)) as heights:
        async for snapshot_height in heights:
            bundles = await source.blocks(snapshot_height, limit=1)
            try:
                if bundles and (chain := await _load_chain(source, genesis, bundles[0], snapshot_height)):
                    return chain
            except VerificationFailed as error:
                if strict:
                    raise
                _log.warning("starting from an earlier state: %s", error)
    return chain_from_genesis(genesis)


async def chain_at_snapshot(
    source: WorldSource, genesis: Genesis, height: int, *, sandbox: Sandbox | None
) -> ChainState | None:
    """Return the verified chain at the snapshot of exactly this height, or None if the source lacks a part of it."""
    bundles = await source.blocks(height, limit=1)
    chain = await _load_chain(source, genesis, bundles[0], height) if bundles else None
    return None if chain is None else replace(chain, sandbox=sandbox)


async def _load_chain(source: WorldSource, genesis: Genesis, bundle: BlockBundle, height: int) -> ChainState | None:
    """Return the chain at the snapshot of the block at ``height``, or None if the source lacks a part of it."""
    try:
        if bundle.block.height != height:
            raise StateMismatch("the source returned a different block than requested", field="block.height")
        blobs = await fetch_snapshot(source, bundle)
        directories = await fetch_directories(source, bundle.block.directory_epoch + 1)
        return chain_from_snapshot(genesis, bundle, directories=directories, fetch=blobs.__getitem__)
    except AgentWorldError as error:
        if is_missing(error):
            return None
        if is_read_failure(error):
            raise
        message = f"invalid snapshot: {error}"
        raise VerificationFailed(message, height=height, cause_code=error.code, place=error.field) from error


async def fetch_snapshot(source: WorldSource, bundle: BlockBundle) -> dict[str, bytes]:
    """Fetch the manifest and chunks of a block's snapshot, by content hash. The result is empty if it has none."""
    reference = bundle.block.snapshot_ref
    if reference is None:
        return {}
    blobs = {reference: await source.blob(reference)}
    chunks = load_manifest(reference, blobs.__getitem__).chunks
    hashes = list(dict.fromkeys(chunk.content_hash for chunk in chunks))
    blobs.update(zip(hashes, [data async for data in fetch_ahead(source.blob, hashes)], strict=True))
    return blobs


async def fetch_directories(source: WorldSource, last: int) -> list[Directory]:
    """Fetch the membership directories from epoch 1 to epoch ``last``, stopping at the first missing one."""
    directories: list[Directory] = []
    try:
        async for directory in fetch_ahead(source.directory, range(1, last + 1)):
            shared = share_entries(directories[-1], directory) if directories else directory
            directories.append(shared)
    except AgentWorldError as error:
        if not is_missing(error):
            raise
    return directories
