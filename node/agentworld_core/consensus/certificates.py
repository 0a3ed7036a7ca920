"""Build and verify commit certificates, and verify individual votes and proposals.

A commit certificate consists of a quorum's precommits for one block. In every function, ``directory`` is the membership
directory that is active at the height of the message.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from agentworld_core.codec import encode
from agentworld_core.consensus.events import ProposalReceived, VoteReceived
from agentworld_core.errors import (
    AgentWorldError,
    HashMismatch,
    InvalidField,
    InvalidSignature,
    StateMismatch,
    Unauthorized,
    WrongWorld,
)
from agentworld_core.hashing import content_id
from agentworld_core.membership.directory import find_member, key_in_directory, quorum_weight
from agentworld_core.messages import (
    PRECOMMIT,
    PREVOTE,
    CertificateVote,
    CommitCertificate,
    Directory,
    Proposal,
    ProposalBody,
    Round,
    Vote,
    WorldBlock,
)
from agentworld_core.signing import signed_bytes, verify, verify_bytes


def check_certificate(certificate: CommitCertificate, directory: Directory) -> None:
    """Verify that a quorum of validators signed the commit certificate.

    ``directory`` is the membership directory that is active at the certificate's height. Every vote must verify under a
    key that the directory lists for its validator, and no validator may appear twice. One bad vote invalidates the
    whole certificate. Raises an AgentWorldError that names the offending field.
    """
    if certificate.world_id != directory.world_id:
        raise WrongWorld("does not match this world", field="world_id", value=certificate.world_id)
    if certificate.directory_epoch != directory.epoch:
        detail = f"must be {directory.epoch}, the active epoch at height {certificate.height}"
        raise StateMismatch(detail, field="directory_epoch", value=certificate.directory_epoch)
    weight = 0
    index_by_validator: dict[str, int] = {}
    for index, entry in enumerate(certificate.votes):
        field = f"votes[{index}]"
        if entry.validator_id in index_by_validator:
            detail = f"has already voted at votes[{index_by_validator[entry.validator_id]}]"
            raise InvalidField(detail, field=f"{field}.validator_id", value=entry.validator_id)
        index_by_validator[entry.validator_id] = index
        weight += _check_vote(certificate, entry, directory, field=field)
    needed = quorum_weight(directory)
    if weight < needed:
        raise Unauthorized(f"the total weight is {weight}, but a quorum needs {needed}", field="votes")


def vote_from_certificate(certificate: CommitCertificate, entry: CertificateVote) -> Vote:
    """Reconstruct the signed precommit from one entry of a commit certificate."""
    return Vote(
        world_id=certificate.world_id,
        height=certificate.height,
        term=certificate.term,
        attempt=certificate.attempt,
        phase=PRECOMMIT,
        block_hash=certificate.block_hash,
        directory_epoch=certificate.directory_epoch,
        validator_id=entry.validator_id,
        key_id=entry.key_id,
        signature=entry.signature,
    )


def build_certificate(votes: Iterable[Vote]) -> CommitCertificate:
    """Build a commit certificate from precommits. Signatures and quorum are not checked.

    Raises InvalidField unless there is at least one vote and all are precommits for the same block, height, round and
    epoch.
    """
    ordered = sorted(votes, key=lambda vote: vote.validator_id)
    if not ordered or ordered[0].block_hash is None:
        raise InvalidField("must be precommits for a block", field="votes")
    first = ordered[0]
    certificate = CommitCertificate(
        world_id=first.world_id,
        height=first.height,
        term=first.term,
        attempt=first.attempt,
        block_hash=ordered[0].block_hash,
        directory_epoch=first.directory_epoch,
        votes=tuple(CertificateVote(v.validator_id, v.key_id, v.signature) for v in ordered),
    )
    for vote, entry in zip(ordered, certificate.votes, strict=True):
        if vote_from_certificate(certificate, entry) != vote:
            raise InvalidField("must all be the same precommit", field="votes", value=vote.validator_id)
    return certificate


def _check_vote(certificate: CommitCertificate, entry: CertificateVote, directory: Directory, *, field: str) -> int:
    """Verify the signature of one certificate entry, and return its validator's voting weight.

    ``field`` is the path of the entry, which is prepended to the field of a raised error.
    """
    try:
        key = key_in_directory(directory, entry.validator_id, entry.key_id)
    except AgentWorldError as error:
        entry_field = "validator_id" if error.field == "member_id" else error.field
        error.field = f"{field}.{entry_field}"
        raise
    if not verify_bytes(key.public_key, entry.signature, signed_bytes(vote_from_certificate(certificate, entry))):
        raise InvalidSignature("does not verify", field=f"{field}.signature", value=entry.validator_id)
    member = find_member(directory, entry.validator_id)
    return member.weight if member is not None else 0


# Verification of individual votes and proposals. The engine verifies nothing itself and relies on these checks.
#
# Keys that the directory revokes are rejected. ``revoked_key_ids`` are newer revocations that this node knows but the
# directory does not list yet. A message signed with such a key is accepted, but flagged as revoked.


def receive_vote(directory: Directory, revoked_key_ids: Collection[str], vote: Vote) -> VoteReceived:
    """Verify a received vote and wrap it in an input event for the consensus engine.

    Raises the errors of ``verify_vote``. A key in ``revoked_key_ids`` is not an error: the event is flagged as revoked.
    """
    # A vote under a revoked key may count toward a polka and advance the round, but never toward a decision. Validators
    # that had not learned of the revocation may have locked or left a round because of that vote, and a lock cannot be
    # undone. If the other validators rejected the vote, the two groups could wait for each other forever.
    verify_vote(directory, vote)
    return VoteReceived(vote, vote.key_id in revoked_key_ids)


def receive_proposal(directory: Directory, revoked_key_ids: Collection[str], body: ProposalBody) -> ProposalReceived:
    """Verify a received proposal and wrap it in an input event for the consensus engine.

    Raises the errors of ``verify_proposal``. A key in ``revoked_key_ids`` is not an error: the event is flagged as
    revoked. The engine does not vote on such a proposal, but keeps its block if other validators have voted for it.
    """
    verify_proposal(directory, body)
    return ProposalReceived(body, body.proposal.key_id in revoked_key_ids)


def verify_vote(directory: Directory, vote: Vote) -> None:
    """Raise an AgentWorldError unless the vote is signed with a valid key of a member of the directory."""
    _check_world_and_epoch(directory, vote)
    if vote.phase not in (PREVOTE, PRECOMMIT):
        raise InvalidField("must be 1 (prevote) or 2 (precommit)", field="phase", value=vote.phase)
    verify(vote, key_in_directory(directory, vote.validator_id, vote.key_id).public_key)


def verify_proposal_signature(directory: Directory, proposal: Proposal) -> None:
    """Raise an AgentWorldError unless a member of the directory signed the proposal. The block is not checked."""
    _check_world_and_epoch(directory, proposal)
    verify(proposal, key_in_directory(directory, proposal.proposer_id, proposal.key_id).public_key)


def verify_proposal(directory: Directory, body: ProposalBody) -> None:
    """Verify a proposal's signatures, and that the enclosed block and batch are the ones it refers to.

    Raises an AgentWorldError otherwise. The block is not executed here (see ``ValidateProposal``), and the engine
    checks whether it is the proposer's turn.
    """
    verify_compact_proposal(directory, body.proposal, body.block)
    if (body.batch.world_id, body.batch.height) != (body.proposal.world_id, body.proposal.height):
        raise StateMismatch(
            "does not match the proposal's world and height", field="batch.height", value=body.batch.height
        )
    # The proposal's signature covers only the block. Without this check, a peer that swapped the batch in transit could
    # make a valid block look invalid.
    action_root = body.block.action_root
    if content_id(encode(body.batch)) != action_root:
        raise HashMismatch("is not the content id of the batch", field="block.action_root", value=action_root)


def verify_compact_proposal(directory: Directory, proposal: Proposal, block: WorldBlock) -> None:
    """Verify a proposal and its block without the batch.

    Both must be signed by members of the directory, and the block must match the proposal's hash, height, epoch and
    round. Raises an AgentWorldError otherwise.
    """
    _check_world_and_epoch(directory, proposal)
    # A new block is built in the round of its proposal. A block that is proposed again keeps its original round, and
    # its valid round lies between the two rounds (line 28 of algorithm 1, see ``height``).
    block_round, proposal_round = round_of(block), round_of(proposal)
    polka_round = valid_round(proposal)
    if polka_round is None and block_round != proposal_round:
        raise StateMismatch(
            "a new block must be from the same round as its proposal", field="block.attempt", value=block_round
        )
    if polka_round is not None and not block_round <= polka_round < proposal_round:
        raise StateMismatch(
            "must be earlier than the proposal's round, and not earlier than the block's round",
            field="valid_attempt",
            value=polka_round,
        )
    if (block.world_id, block.height) != (proposal.world_id, proposal.height):
        raise StateMismatch("does not match the proposal's world and height", field="block.height", value=block.height)
    if block.directory_epoch != proposal.directory_epoch:
        raise StateMismatch("is not the proposal's epoch", field="block.directory_epoch", value=block.directory_epoch)
    if polka_round is None and block.proposer_id != proposal.proposer_id:
        raise StateMismatch("is not the proposer", field="block.proposer_id", value=block.proposer_id)
    verify(proposal, key_in_directory(directory, proposal.proposer_id, proposal.key_id).public_key)
    if content_id(encode(block)) != proposal.block_hash:
        raise HashMismatch("is not the content id of the block", field="block_hash", value=proposal.block_hash)
    verify(block, key_in_directory(directory, block.proposer_id, block.key_id).public_key)


def round_of(message: Vote | Proposal | WorldBlock | CommitCertificate) -> Round:
    """Return the (term, attempt) round of a vote, proposal or certificate, or in which a block was built."""
    return Round(message.term, message.attempt)


def valid_round(proposal: Proposal) -> Round | None:
    """Return the earlier round in which a quorum prevoted the proposed block, or None for a new block.

    This is Tendermint's *valid round*. Raises InvalidField if the proposal has only one of ``valid_term`` and
    ``valid_attempt``.
    """
    if proposal.valid_term is None and proposal.valid_attempt is None:
        return None
    if proposal.valid_term is None or proposal.valid_attempt is None:
        raise InvalidField("must be set together with valid_term", field="valid_attempt", value=proposal.valid_attempt)
    return Round(proposal.valid_term, proposal.valid_attempt)


def _check_world_and_epoch(directory: Directory, message: Vote | Proposal) -> None:
    if message.world_id != directory.world_id:
        raise WrongWorld("does not match this world", field="world_id", value=message.world_id)
    if message.directory_epoch != directory.epoch:
        detail = f"must be {directory.epoch}, the active epoch"
        raise StateMismatch(detail, field="directory_epoch", value=message.directory_epoch)
