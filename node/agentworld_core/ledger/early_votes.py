"""Find out which founding validators have voted for a chain's first blocks, trusting nothing but the genesis."""

from __future__ import annotations

from collections.abc import Iterable

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.ledger.validate import check_standalone
from agentworld_core.messages import BlockBundle, Genesis


@dataclass(frozen=True)
class EarlyVotes:
    """The number of verified blocks at the start of a chain, and the members that signed their commit certificates."""

    blocks: int = 0
    member_ids: frozenset[str] = frozenset()


def verify_early_votes(genesis: Genesis, bundles: Iterable[BlockBundle]) -> EarlyVotes:
    """Verify the first blocks of a chain against its genesis, and collect the members that voted for them.

    ``bundles`` must start at block 1. Verification stops at the first block that does not follow its predecessor, or
    that the members of the genesis have not certified.
    """
    votes, parent_hash = EarlyVotes(), genesis_hash(genesis)
    for bundle in bundles:
        if bundle.block.prev_block_hash != parent_hash:
            break
        try:
            check_standalone(bundle, genesis.directory)
        except AgentWorldError:
            break  # The block belongs to a later epoch, or is forged. Either way it proves nothing here.
        voters = {vote.validator_id for vote in bundle.certificate.votes}
        votes, parent_hash = EarlyVotes(votes.blocks + 1, votes.member_ids | voters), block_hash_of(bundle.block)
    return votes
