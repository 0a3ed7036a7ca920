"""Rebuild the state of a world at any height from verified journals.

A block's journal is the list of its events. Applying it to the previous state gives the next state without running any
module. Each block's hash, link, signatures and certificate are checked, and its journal must lead to the state root
that the quorum signed. The source is not trusted.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable

from agentworld_client.audit.checkpoint import chain_before, page_size
from agentworld_client.errors import VerificationFailed, is_read_failure
from agentworld_client.source import WorldSource
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, HashMismatch, NotAvailable
from agentworld_core.ledger.chain import ChainState, with_state
from agentworld_core.ledger.journal import event_root_of, read_events
from agentworld_core.ledger.validate import check_links
from agentworld_core.messages import BlockBundle, Genesis, JournalSegmentRef, WorldEvent
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.tree import Tree
from agentworld_util.fetch_ahead import fetch_ahead


@dataclass(frozen=True)
class Step:
    """One verified block with its events, the state ``before`` it, and the ``chain`` state after it."""

    bundle: BlockBundle
    events: tuple[WorldEvent, ...]
    before: Tree
    chain: ChainState

    @property
    def after(self) -> Tree:
        """The state after the block."""
        return self.chain.tree


async def walk(source: WorldSource, chain: ChainState, up_to: int) -> AsyncIterator[Step]:
    """Verify each block after the head of ``chain`` up to height ``up_to``, apply its journal, and yield the result.

    Raises VerificationFailed with the first bad height, and NotAvailable if the source ends earlier.
    """
    while chain.height < up_to:
        bundles = await source.blocks(chain.height + 1, limit=min(page_size(source), up_to - chain.height))
        if not bundles:
            message = f"the latest height is {chain.height}"
            raise NotAvailable(message, field="height", value=up_to, remedy="try again later")
        journals = _fetch_segments(source, (segment for bundle in bundles for segment in bundle.block.segments))
        for bundle in bundles:
            try:
                links = check_links(chain, bundle)
                events = await _read_journal(bundle, journals)
                after = replay_events(chain.tree, events)
                _check_root(after, bundle)
            except AgentWorldError as error:
                if is_read_failure(error):
                    raise
                height = bundle.block.height
                raise VerificationFailed(str(error), height=height, cause_code=error.code, place=error.field) from error
            before, chain = chain.tree, with_state(links, after, since=chain.snapshot_tree)
            yield Step(bundle, events, before, chain)


async def state_at(
    source: WorldSource,
    genesis: Genesis,
    height: int,
    *,
    progress: Callable[[int, int], None] = lambda _done, _goal: None,
) -> Tree:
    """Return the verified state tree after the block at ``height``.

    Raises VerificationFailed for invalid data, and NotAvailable if the source ends earlier.
    """
    return (await chain_at(source, genesis, height, progress=progress)).tree


async def chain_at(
    source: WorldSource,
    genesis: Genesis,
    height: int | None,
    *,
    progress: Callable[[int, int], None] = lambda _done, _goal: None,
) -> ChainState:
    """Return the verified chain state after the block at ``height``, or after the latest block if it is None.

    Raises VerificationFailed for invalid data, and NotAvailable if the source ends earlier.
    """
    if height is None:
        height = 0 if (tip := await source.tip()) is None else tip.height
    chain = await chain_before(source, genesis, height)
    async for step in walk(source, chain, height):
        chain = step.chain
        progress(step.bundle.block.height, height)
    return chain


async def fetch_events(source: WorldSource, bundle: BlockBundle) -> tuple[WorldEvent, ...]:
    """Fetch the events of a block. Raise HashMismatch if they do not match the block's event root."""
    return await _read_journal(bundle, _fetch_segments(source, bundle.block.segments))


def _fetch_segments(source: WorldSource, segments: Iterable[JournalSegmentRef]) -> AsyncIterator[bytes]:
    return fetch_ahead(lambda item: source.blob(item.content_hash), segments, size_of=lambda item: item.size_bytes)


async def _read_journal(bundle: BlockBundle, contents: AsyncIterator[bytes]) -> tuple[WorldEvent, ...]:
    """Take a block's segments from ``contents``, and return its verified events."""
    segments = bundle.block.segments
    blobs = {segment.content_hash: await anext(contents) for segment in segments}
    events = read_events(segments, blobs.__getitem__)
    if event_root_of(events) != bundle.block.event_root:
        message = "does not match the events in the journal"
        raise HashMismatch(message, field="block.event_root", value=bundle.block.event_root)
    return events


def _check_root(tree: Tree, bundle: BlockBundle) -> None:
    if tree.root != bundle.block.state_root:
        message = f"does not match the journal, which produces {tree.root}"
        raise HashMismatch(message, field="block.state_root", value=bundle.block.state_root)
