"""Build the genesis and blocks of a world with a single validator, without running consensus.

That validator is a quorum by itself, so its own precommit is a complete commit certificate.
"""

from __future__ import annotations

from collections.abc import Sequence

from agentworld_core.consensus.certificates import build_certificate, round_of
from agentworld_core.consensus.height import draft_vote
from agentworld_core.ids import peer_id_of
from agentworld_core.ledger.block import HeaderInput, block_hash_of
from agentworld_core.ledger.chain import ChainState
from agentworld_core.membership.directory import first_directory, key_entry
from agentworld_core.messages import (
    PRECOMMIT,
    ActionBatch,
    BlockBundle,
    Genesis,
    GenesisModule,
    Member,
    Parameters,
    WorldBlock,
)
from agentworld_core.signing import Signer, add_signature, sign

_MEMBER_ID = "solo"


def solo_genesis(
    world_id: str,
    signer: Signer,
    governor: Signer,
    *,
    parameters: Parameters,
    created_at_ms: int,
    modules: Sequence[GenesisModule] = (),
) -> Genesis:
    """Build and sign the genesis of a single-validator world.

    ``signer`` holds the validator's key, and ``governor`` holds the only governance key.
    """
    member = Member(
        member_id=_MEMBER_ID,
        peer_id=peer_id_of(signer.public_key),
        keys=(key_entry(signer.public_key, 1),),
        weight=1,
        roles=("validator", "storage"),
    )
    directory = first_directory(
        world_id,
        [member],
        [key_entry(governor.public_key, 1)],
        threshold=1,
        fault_model="Byzantine",
        issued_at_ms=created_at_ms,
    )
    genesis = Genesis(
        world_id=world_id,
        created_at_ms=created_at_ms,
        parameters=parameters,
        directory=add_signature(directory, governor),
        signatures=(),
        modules=tuple(modules),
    )
    return add_signature(genesis, governor)


def is_solo(chain: ChainState) -> bool:
    """Return whether a chain has the membership that ``solo_genesis`` creates, as every in-process world does."""
    members = chain.directory_at(chain.next_height).members
    return chain.parameters.leaseless and [member.member_id for member in members] == [_MEMBER_ID]


def solo_header(chain: ChainState, signer: Signer, *, time_ms: int) -> HeaderInput:
    """Return the header fields for the next block of a single-validator chain, with that validator as the proposer."""
    (member,) = chain.directory_at(chain.next_height).members
    return HeaderInput(
        height=chain.next_height,
        term=chain.term,
        attempt=0,
        proposer_id=member.member_id,
        key_id=signer.key_id,
        timestamp_ms=time_ms,
    )


def certify_solo(chain: ChainState, block: WorldBlock, batch: ActionBatch, signer: Signer) -> BlockBundle:
    """Sign the only validator's precommit for the next block, and bundle it as a certificate with block and batch."""
    vote = draft_vote(
        chain.directory_at(chain.next_height),
        validator_id=block.proposer_id,
        height=block.height,
        round_=round_of(block),
        phase=PRECOMMIT,
        block_hash=block_hash_of(block),
    )
    return BlockBundle(block=block, batch=batch, certificate=build_certificate([sign(vote, signer)]))
