"""Start verification at a snapshot whose state root a quorum has signed, instead of at the genesis."""

from __future__ import annotations

from agentworld_client.errors import VerificationFailed, is_read_failure
from agentworld_client.fetch_ahead import fetch_ahead
from agentworld_client.gateway import GatewayClient
from agentworld_client.source import WorldSource
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.genesis import chain_from_genesis, chain_from_snapshot, check_genesis
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_core.messages import BlockBundle, Directory, Genesis


async def snapshot_before(source: WorldSource, height: int, *, interval: int) -> int:
    """Return the height of a source's latest snapshot at or below ``height``, or 0. The answer is not verified.

    A source without the method ``snapshot_before`` is assumed to have the snapshot of every ``interval`` blocks.
    """
    latest = height - height % interval
    if latest <= 0 or not hasattr(source, "snapshot_before"):
        return max(latest, 0)
    answer = source.snapshot_before(latest)
    found: int = answer if isinstance(answer, int) else await answer  # an archive's method was released as synchronous
    return found if 0 <= found <= latest and found % interval == 0 else latest


def is_missing(error: AgentWorldError) -> bool:
    """Return whether an error from any kind of source means that the requested item does not exist."""
    return error.code.endswith("not_found")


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


async def chain_before(source: WorldSource, genesis: Genesis, height: int) -> ChainState:
    """Return the verified chain state at the latest snapshot at or below ``height``.

    Falls back to the genesis if the source does not have that snapshot. Raises VerificationFailed if the genesis or the
    snapshot is invalid. Errors from reading the snapshot's block pass through.
    """
    prove_genesis(genesis)
    snapshot_height = await snapshot_before(source, height, interval=genesis.parameters.snapshot_interval)
    bundles = await source.blocks(snapshot_height, limit=1) if snapshot_height > 0 else ()
    if not bundles:
        return chain_from_genesis(genesis)
    bundle = bundles[0]
    try:
        blobs = await fetch_snapshot(source, bundle)
        directories = await fetch_directories(source, bundle.block.directory_epoch + 1)
        return chain_from_snapshot(genesis, bundle, directories=directories, fetch=blobs.__getitem__)
    except AgentWorldError as error:
        if is_missing(error):
            return chain_from_genesis(genesis)
        if is_read_failure(error):
            raise
        message = f"invalid snapshot: {error}"
        raise VerificationFailed(message, height=snapshot_height, cause_code=error.code, place=error.field) from error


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
            directories.append(directory)  # noqa: PERF401 - the directories before a missing one are kept
    except AgentWorldError as error:
        if not is_missing(error):
            raise
    return directories
