"""Find the first difference between two sources of a world: the height by bisection, and then the action.

Neither source is trusted. Each block contains its parent's hash, so if two chains have the same block at a height, they
agree on all earlier blocks. A divergence is proven by two different blocks with the same parent. The search reads about
log2(height) blocks from each source, plus one journal segment and the receipts of the divergent block.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from itertools import zip_longest
from typing import Any

from agentworld_client.audit.history import chain_at
from agentworld_client.audit.verifier import Results, compare_results, find_difference
from agentworld_client.errors import VerificationFailed
from agentworld_client.source import WorldSource, read_latest_height
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, HashMismatch, NotAvailable, StateMismatch
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.difference import (
    Difference,
)
from agentworld_core.ledger.errors import ExecutionMismatch
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.ledger.validate import replay_bundle
from agentworld_core.messages import BlockBundle, WorldBlock
from agentworld_core.world.modules.sandbox import Sandbox, SandboxFault

SIDES = ("the first source has", "the second source has")


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """The result of replaying one of two divergent blocks.

    ``right`` is true if the block is valid. Otherwise ``error`` says why not, and ``difference`` names the first action
    with a wrong result, if that is known.
    """

    right: bool
    error: str = ""
    difference: Difference | None = None


@dataclass(frozen=True, kw_only=True)
class Divergence:
    """The first height at which two sources have different blocks with the same parent.

    ``fields`` names the block fields that differ. If the batches differ, ``position`` is the first index at which they
    do, and ``actions`` has the two action ids there, with an empty id for a batch that has ended. If the batches are
    equal, ``position`` is -1, and ``difference`` is the first action with a different result, provided that the sources
    serve the results. ``verdicts`` has the result of replaying each block, if a replay was requested.
    """

    height: int
    parent_hash: str
    block_hashes: tuple[str, str]
    state_roots: tuple[str, str]
    fields: tuple[str, ...]
    position: int = -1
    actions: tuple[str, ...] = ()
    difference: Difference | None = None
    verdicts: tuple[Verdict, ...] = ()

    def as_dict(self) -> dict[str, Any]:
        """Return the divergence as a JSON object."""
        return {
            **{field.name: getattr(self, field.name) for field in dataclasses.fields(self)},
            "difference": _document(self.difference),
            "verdicts": [
                {"right": item.right, "error": item.error, "difference": _document(item.difference)}
                for item in self.verdicts
            ],
        }


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """The result of comparing two sources up to height ``compared``. They agree up to height ``agreed``.

    ``probes`` is the number of heights whose blocks were fetched. ``divergence`` is None if the sources agree.
    """

    agreed: int
    compared: int
    probes: int
    divergence: Divergence | None = None


async def compare(
    one: WorldSource,
    other: WorldSource,
    *,
    replay: bool = False,
    sandbox: Sandbox | None = None,
    up_to: int | None = None,
    progress: Callable[[int, int], None] = lambda _done, _goal: None,
) -> Comparison:
    """Find the first block at which two sources of a world differ, up to ``up_to`` or their last common height.

    With ``replay``, the state before that block is rebuilt from the latest snapshot, and both versions of the block are
    executed to find out which is valid. ``sandbox`` runs the world's modules.

    Raises VerificationFailed if the sources have different genesis documents or a source's blocks do not form a chain.
    Raises NotAvailable if a source has not reached ``up_to``.
    """
    genesis = await one.genesis()
    if genesis_hash(genesis) != genesis_hash(await other.genesis()):
        message = "the sources have different genesis documents, so they belong to different worlds"
        raise VerificationFailed(message, height=0, cause_code=HashMismatch.code, place="genesis")
    last_height = await _common_height(one, other, up_to)
    prober = _Prober(one, other)
    if last_height == 0 or await prober.same(last_height):
        return Comparison(agreed=last_height, compared=last_height, probes=prober.count)
    # Bisection, in log2(top) probes. Each block has the hash of its parent, so two chains with the same block at a
    # height agree on all earlier ones. State roots would not do: two states that differ may become equal again.
    agreed, height = 0, last_height
    while height - agreed > 1:
        middle = (agreed + height) // 2
        if await prober.same(middle):
            agreed = middle
        else:
            height = middle
        progress(last_height - (height - agreed), last_height)
    parent = genesis_hash(genesis) if agreed == 0 else prober.agreed_hash
    pair = prober.blocks(height)
    for bundle in pair:
        if bundle.block.prev_block_hash != parent:
            message = f"the source's block does not link to the previous block that it serves ({parent})"
            raise _inconsistent(message, height, "block.prev_block_hash")
    divergence = await _describe(pair, one, other)
    if replay:
        chain = await _shared_chain(one, other, height - 1)
        chain = dataclasses.replace(chain, sandbox=sandbox)
        verdicts = (await _verdict(chain, pair[0], one), await _verdict(chain, pair[1], other))
        divergence = dataclasses.replace(divergence, verdicts=verdicts)
    return Comparison(agreed=agreed, compared=last_height, probes=prober.count, divergence=divergence)


class _Prober:
    """Compares two sources at single heights, and remembers the last matching hash and the last differing blocks."""

    def __init__(self, one: WorldSource, other: WorldSource):
        self._sources = (one, other)
        self._differing: dict[int, tuple[BlockBundle, BlockBundle]] = {}
        self.agreed_hash = ""
        self.count = 0

    async def same(self, height: int) -> bool:
        """Return whether both sources have the same block at a height."""
        self.count += 1
        pair = (await _block(self._sources[0], height), await _block(self._sources[1], height))
        first, second = (block_hash_of(bundle.block) for bundle in pair)
        if first != second:
            self._differing = {height: pair}
            return False
        self.agreed_hash = first
        return True

    def blocks(self, height: int) -> tuple[BlockBundle, BlockBundle]:
        """Return the two blocks at ``height``, which must be the last height that was found to differ."""
        return self._differing[height]


async def _common_height(one: WorldSource, other: WorldSource, up_to: int | None) -> int:
    common = min(await read_latest_height(one), await read_latest_height(other))
    if up_to is not None and up_to > common:
        message = f"the highest height available in both sources is {common}"
        raise NotAvailable(message, field="height", value=up_to, remedy="try again later")
    return common if up_to is None else up_to


async def _block(source: WorldSource, height: int) -> BlockBundle:
    """Fetch the block at a height. Raise VerificationFailed if the source serves none or a different one."""
    bundles = await source.blocks(height, limit=1)
    if not bundles:
        raise _inconsistent("the source reports a later height but does not serve this block", height, "blocks")
    if bundles[0].block.height != height:
        raise _inconsistent(f"the source returned block {bundles[0].block.height} instead", height, "block.height")
    return bundles[0]


def _inconsistent(message: str, height: int, place: str) -> VerificationFailed:
    return VerificationFailed(message, height=height, cause_code=StateMismatch.code, place=place)


async def _describe(pair: tuple[BlockBundle, BlockBundle], one: WorldSource, other: WorldSource) -> Divergence:
    """Describe how two blocks at the same height differ."""
    first, second = pair[0].block, pair[1].block
    fields = tuple(
        field.name
        for field in dataclasses.fields(WorldBlock)
        if getattr(first, field.name) != getattr(second, field.name)
    )
    divergence = Divergence(
        height=first.height,
        parent_hash=first.prev_block_hash,
        block_hashes=(block_hash_of(first), block_hash_of(second)),
        state_roots=(first.state_root, second.state_root),
        fields=fields,
    )
    ids = [[action.action_id for action in bundle.batch.actions] for bundle in pair]
    for position, actions in enumerate(zip_longest(*ids, fillvalue="")):
        if len(set(actions)) > 1:
            return dataclasses.replace(divergence, position=position, actions=actions)
    difference = await compare_results(pair[0].batch, _results(one, pair[0]), _results(other, pair[1]))
    return dataclasses.replace(divergence, difference=difference and dataclasses.replace(difference, sides=SIDES))


def _results(source: WorldSource, bundle: BlockBundle) -> Results:
    async def fetch(content_hash: str) -> bytes:
        # An archive caches only the blobs of the blocks that it read last, so read this block again first.
        await source.blocks(bundle.block.height, limit=1)
        return await source.blob(content_hash)

    return bundle.block, fetch


async def _shared_chain(one: WorldSource, other: WorldSource, height: int) -> ChainState:
    """Return the verified chain state at a height where the sources agree, from ``other`` if ``one`` fails."""
    try:
        return await chain_at(one, await one.genesis(), height)
    except AgentWorldError:
        return await chain_at(other, await other.genesis(), height)


async def _verdict(chain: ChainState, bundle: BlockBundle, source: WorldSource) -> Verdict:
    """Replay a block on top of ``chain``, and return whether it is valid and, if not, why."""
    try:
        replay_bundle(chain, bundle)
    except SandboxFault:
        raise
    except AgentWorldError as error:
        difference = None
        if isinstance(error, ExecutionMismatch):
            difference = await find_difference(chain, bundle, source)
        return Verdict(right=False, error=str(error), difference=difference)
    return Verdict(right=True)


def _document(difference: Difference | None) -> dict[str, Any] | None:
    return None if difference is None else difference.as_dict()
