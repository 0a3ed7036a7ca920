"""What a node stores of its own that is no part of the chain: votes with their lock, and where directories are."""

from __future__ import annotations

from typing import Annotated

from agentworld_core.codec import U64, Hash, decode, encode, items_up_to, message
from agentworld_core.consensus.events import DurableVotes, LockedValue
from agentworld_core.hashing import content_id
from agentworld_core.ledger.chain import ChainLinks
from agentworld_core.messages import MAX_MEMBERS, ProposalBody, Round, Vote
from agentworld_node.storage.votes_file import PROPOSAL, VOTE, SignedMessage, VotesFile

RECORD_LIMIT = 16 * 1024 * 1024
EVIDENCE, REVOCATION = "evidence", "revocation"
"""Kinds of signed statements."""


@message(60, "stored_lock")
class StoredLock:
    """A block that a quorum prevoted in a round, with these prevotes."""

    term: U64
    attempt: U64
    body: ProposalBody  #: block on which the validator is locked
    polka: Annotated[tuple[Vote, ...], items_up_to(MAX_MEMBERS)]  #: quorum of prevotes for it


@message(61, "stored_vote")
class StoredVote:
    """A signed vote of this node, with the lock it stands on."""

    vote: Vote
    lock: StoredLock | None  #: lock that a precommit stands on


@message(63, "stored_directory")
class StoredDirectory:
    """Where the directory of an epoch is, and from which height on it governs."""

    epoch: U64
    content_hash: Hash  #: content id of the signed document
    effective_height: U64


@message(64, "log_start")
class LogStart:
    """What a node needs of the blocks before the first one that it has."""

    genesis_hash: Hash
    directories: tuple[StoredDirectory, ...]  #: those that blocks had carried when this was written, by epoch


def start_behind(chain: ChainLinks) -> LogStart:
    """Returns what one needs who begins behind the first blocks of a chain."""
    carried = [
        StoredDirectory(item.directory.epoch, content_id(encode(item.directory)), item.effective_height)
        for item in chain.carried[1:]
    ]
    return LogStart(chain.genesis_hash, tuple(carried))


def signed_vote(vote: Vote, lock: LockedValue | None) -> SignedMessage:
    """Returns how a vote is stored."""
    stored = None if lock is None else StoredLock(lock.round.term, lock.round.attempt, lock.body, lock.polka)
    return SignedMessage(vote.height, VOTE, encode(StoredVote(vote, stored)))


def signed_proposal(body: ProposalBody) -> SignedMessage:
    """Returns how a proposal is stored."""
    return SignedMessage(body.proposal.height, PROPOSAL, encode(body))


def votes_above(votes: VotesFile, height: int) -> DurableVotes:
    """Returns what this node had voted and proposed above the committed height."""
    signed = votes.above(height)
    stored = [decode(StoredVote, item.message, limit=RECORD_LIMIT) for item in signed if item.kind == VOTE]
    proposals = [decode(ProposalBody, item.message, limit=RECORD_LIMIT) for item in signed if item.kind == PROPOSAL]
    locks = [LockedValue(Round(it.lock.term, it.lock.attempt), it.lock.body, it.lock.polka) for it in stored if it.lock]
    return DurableVotes(votes=tuple(item.vote for item in stored), proposals=tuple(proposals), locks=tuple(locks))
