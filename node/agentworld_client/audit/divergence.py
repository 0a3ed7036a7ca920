"""Search for the first difference of two sources: the height by bisection, then the action.

No source is believed. Each block names the one before it by hash, so the blocks of one height being the same means that
all before are; and what is reported is shown by the two blocks themselves, which both follow the same parent. For that
some log2(height) blocks of each side are read, and of the block in question one journal segment and the receipts.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from itertools import zip_longest
from typing import Any

from agentworld_client.audit.history import chain_at
from agentworld_client.audit.verifier import Results, compare_results, find_difference
from agentworld_client.errors import VerificationFailed
from agentworld_client.source import WorldSource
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

SIDES = ("one says", "the other says")


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """What executing a block again says of it: right, or what is wrong and which action makes it so."""

    right: bool
    error: str = ""
    difference: Difference | None = None


@dataclass(frozen=True, kw_only=True)
class Divergence:
    """The first height at which two sources have another block on top of the same parent.

    ``fields`` are those of the block that differ, ``position`` and ``actions`` the first place at which the batches do
    and the ids of the actions there (-1 and empty where the batches are the same; an id is empty where a batch ends).
    ``difference`` is the first action of one and the same batch with another result, as far as the sources serve it.
    ``verdicts`` are what executing both blocks says, when that was asked for.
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
        """The JSON form."""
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
    """What comparing two sources came to: they agree up to ``agreed``; ``compared`` is the last height that both have.

    ``probes`` counts the heights whose blocks were compared.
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
    """Returns where two sources of a world part, or that they agree up to the last height that both have.

    With ``replay`` the state before that height is rebuilt from the newest snapshot that both share, and each of the
    two blocks is validated by executing it; ``sandbox`` runs the world's modules. Raises VerificationFailed for a
    source whose blocks do not follow each other or whose genesis is another one, NotAvailable when ``up_to`` is not
    reached.
    """
    genesis = await one.genesis()
    if genesis_hash(genesis) != genesis_hash(await other.genesis()):
        says = "the sources begin with another genesis document, so they are of two worlds"
        raise VerificationFailed(says, height=0, cause_code=HashMismatch.code, place="genesis")
    top = await _common_height(one, other, up_to)
    probing = _Probing(one, other)
    if top == 0 or await probing.same(top):
        return Comparison(agreed=top, compared=top, probes=probing.count)
    # Bisection, in log2(top) probes. Each block has the hash of its parent, so two chains with the same block at a
    # height agree on all earlier ones. State roots would not do: two states that differ may become equal again.
    agreed, height = 0, top
    while height - agreed > 1:
        middle = (agreed + height) // 2
        agreed, height = (middle, height) if await probing.same(middle) else (agreed, middle)
        progress(top - (height - agreed), top)
    parent = genesis_hash(genesis) if agreed == 0 else probing.agreed_hash
    pair = probing.blocks(height)
    for bundle in pair:
        if bundle.block.prev_block_hash != parent:
            says = f"the source's block does not follow {parent}, which it serves as the one before"
            raise _inconsistent(says, height, "block.prev_block_hash")
    divergence = await _describe(pair, one, other)
    if replay:
        chain = await _shared_chain(one, other, height - 1)
        chain = dataclasses.replace(chain, sandbox=sandbox)
        verdicts = (await _verdict(chain, pair[0], one), await _verdict(chain, pair[1], other))
        divergence = dataclasses.replace(divergence, verdicts=verdicts)
    return Comparison(agreed=agreed, compared=top, probes=probing.count, divergence=divergence)


class _Probing:
    """Compares the blocks of a height and keeps what the search will need at its end."""

    def __init__(self, one: WorldSource, other: WorldSource):
        self._sources = (one, other)
        self._parted: dict[int, tuple[BlockBundle, BlockBundle]] = {}
        self.agreed_hash = ""
        self.count = 0

    async def same(self, height: int) -> bool:
        """True when both sources have the same block at a height."""
        self.count += 1
        pair = (await _block(self._sources[0], height), await _block(self._sources[1], height))
        first, second = (block_hash_of(bundle.block) for bundle in pair)
        if first != second:
            self._parted = {height: pair}
            return False
        self.agreed_hash = first
        return True

    def blocks(self, height: int) -> tuple[BlockBundle, BlockBundle]:
        """Returns the blocks of the last height that was found to differ."""
        return self._parted[height]


async def _common_height(one: WorldSource, other: WorldSource, up_to: int | None) -> int:
    tips = [await source.tip() for source in (one, other)]
    common = min(0 if tip is None else tip.height for tip in tips)
    if up_to is not None and up_to > common:
        says = f"the sources have blocks up to {common} in common"
        raise NotAvailable(says, field="height", value=up_to, remedy="try again later")
    return common if up_to is None else up_to


async def _block(source: WorldSource, height: int) -> BlockBundle:
    found = await source.blocks(height, limit=1)
    if not found:
        raise _inconsistent("the source announces a later height, but does not serve this block", height, "blocks")
    if found[0].block.height != height:
        raise _inconsistent(f"the source serves block {found[0].block.height} instead", height, "block.height")
    return found[0]


def _inconsistent(message: str, height: int, place: str) -> VerificationFailed:
    return VerificationFailed(message, height=height, cause_code=StateMismatch.code, place=place)


async def _describe(pair: tuple[BlockBundle, BlockBundle], one: WorldSource, other: WorldSource) -> Divergence:
    """Returns what differs between two blocks of one height."""
    first, second = pair[0].block, pair[1].block
    fields = tuple(
        field.name
        for field in dataclasses.fields(WorldBlock)
        if getattr(first, field.name) != getattr(second, field.name)
    )
    found = Divergence(
        height=first.height,
        parent_hash=first.prev_block_hash,
        block_hashes=(block_hash_of(first), block_hash_of(second)),
        state_roots=(first.state_root, second.state_root),
        fields=fields,
    )
    ids = [[action.action_id for action in bundle.batch.actions] for bundle in pair]
    for position, actions in enumerate(zip_longest(*ids, fillvalue="")):
        if len(set(actions)) > 1:
            return dataclasses.replace(found, position=position, actions=actions)
    difference = await compare_results(pair[0].batch, _results(one, pair[0]), _results(other, pair[1]))
    return dataclasses.replace(found, difference=difference and dataclasses.replace(difference, sides=SIDES))


def _results(source: WorldSource, bundle: BlockBundle) -> Results:
    async def fetch(content_hash: str) -> bytes:
        # A source that reads blobs with their block has passed on to others since.
        await source.blocks(bundle.block.height, limit=1)
        return await source.blob(content_hash)

    return bundle.block, fetch


async def _shared_chain(one: WorldSource, other: WorldSource, height: int) -> ChainState:
    """Returns the verified chain after a height at which both agree: from the one, or where that has gaps the other."""
    try:
        return await chain_at(one, await one.genesis(), height)
    except AgentWorldError:
        return await chain_at(other, await other.genesis(), height)


async def _verdict(chain: ChainState, bundle: BlockBundle, source: WorldSource) -> Verdict:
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
