"""Node-local records that are not part of the chain: stored votes and locks, and references to directories."""

from __future__ import annotations

from typing import Annotated

from agentworld_core.codec import U64, Hash, decode, encode, items_up_to, message
from agentworld_core.consensus.events import DurableVotes, LockedValue
from agentworld_core.ledger.chain import ChainLinks
from agentworld_core.messages import MAX_MEMBERS, ProposalBody, Round, Vote
from agentworld_node.storage.votes_file import PROPOSAL, VOTE, SignedMessage, VotesFile

# The maximum size of a stored record, in bytes.
RECORD_LIMIT = 16 * 1024 * 1024
EVIDENCE, REVOCATION = "evidence", "revocation"
"""The kinds of signed statements in the world database."""


@message(60, "stored_lock")
class StoredLock:
    """A validator's consensus lock: a proposal, and the quorum of prevotes that it received in one round."""

    term: U64
    attempt: U64
    body: ProposalBody  #: block on which the validator is locked
    polka: Annotated[tuple[Vote, ...], items_up_to(MAX_MEMBERS)]  #: the quorum of prevotes for that block


@message(61, "stored_vote")
class StoredVote:
    """A vote that this node has signed, with the lock that it is based on."""

    vote: Vote
    lock: StoredLock | None  #: the lock that a precommit is based on


@message(63, "stored_directory")
class StoredDirectory:
    """The content id of an epoch's membership directory, and the height at which it becomes active."""

    epoch: U64
    content_hash: Hash  #: content id of the signed document
    effective_height: U64


@message(64, "log_start")
class LogStart:
    """The genesis hash and the membership directories that a node needs to start after block 1."""

    genesis_hash: Hash
    directories: tuple[StoredDirectory, ...]  #: the directories that blocks have carried so far, by epoch


def create_log_start(chain: ChainLinks) -> LogStart:
    """Return the genesis hash and references to all later membership directories of a chain.

    A node that starts from a snapshot needs these, because it does not have the blocks that introduced the directories.
    """
    carried = [
        StoredDirectory(item.directory.epoch, item.content_hash, item.effective_height) for item in chain.carried[1:]
    ]
    return LogStart(chain.genesis_hash, tuple(carried))


def encode_vote(vote: Vote, lock: LockedValue | None) -> SignedMessage:
    """Encode a vote and its lock as a row for the vote database."""
    stored = None if lock is None else StoredLock(lock.round.term, lock.round.attempt, lock.body, lock.polka)
    return SignedMessage(vote.height, VOTE, encode(StoredVote(vote, stored)))


def encode_proposal(body: ProposalBody) -> SignedMessage:
    """Encode a proposal as a row for the vote database."""
    return SignedMessage(body.proposal.height, PROPOSAL, encode(body))


def votes_above(votes: VotesFile, height: int) -> DurableVotes:
    """Load the votes, proposals and locks that this node has stored for heights above ``height``."""
    signed = votes.above(height)
    stored = [decode(StoredVote, item.message, limit=RECORD_LIMIT) for item in signed if item.kind == VOTE]
    proposals = [decode(ProposalBody, item.message, limit=RECORD_LIMIT) for item in signed if item.kind == PROPOSAL]
    locks = [
        LockedValue(Round(entry.lock.term, entry.lock.attempt), entry.lock.body, entry.lock.polka)
        for entry in stored
        if entry.lock
    ]
    return DurableVotes(votes=tuple(item.vote for item in stored), proposals=tuple(proposals), locks=tuple(locks))
