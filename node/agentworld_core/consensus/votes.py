"""Storage of the votes and proposals of one height, with weighted vote counting.

A faulty validator can sign any number of messages, so every collection here is bounded per validator. A flood from one
validator evicts only that validator's own messages.

Votes that arrive after a quorum must not be skipped, because they can be the evidence of equivocation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from agentworld_core.consensus.certificates import round_of, vote_from_certificate
from agentworld_core.consensus.equivocation import build_evidence
from agentworld_core.membership.directory import f_plus_1_weight, quorum_weight
from agentworld_core.messages import (
    PRECOMMIT,
    PREVOTE,
    CommitCertificate,
    Directory,
    Equivocation,
    ProposalBody,
    Round,
    Vote,
)

FUTURE_ROUNDS_PER_VALIDATOR = 4
PAST_ROUNDS_PER_VALIDATOR = 64
PAST_ROUNDS_KEPT = 8


class VoteBook:
    """All received votes of one height, tallied by round and phase with the weights of the membership directory."""

    def __init__(self, directory: Directory, *, own_id: str | None):
        self.quorum = quorum_weight(directory)
        self.f_plus_1 = f_plus_1_weight(directory)
        self._weights = {member.member_id: member.weight for member in directory.members}
        self._keys = {(member.member_id, key.key_id) for member in directory.members for key in member.keys}
        self._own_id = own_id
        self._tallies: dict[tuple[Round, int], Tally] = {}
        # The rounds in which each validator has voted.
        self._rounds: dict[str, dict[Round, None]] = {}
        self.blocking_weight = sum(self._weights.values()) - self.quorum + 1
        """The smallest weight without which the other members are no quorum."""
        self._voter_ids: set[str] = set()
        # The validators for which evidence of equivocation has already been returned.
        self._reported: set[str] = set()
        # The result of ``latest_honest_round``. It is wrapped in a tuple, because None is a valid result.
        self._honest_round_cache: tuple[Round | None] | None = None
        # For each phase, the rounds in which a block has a quorum, with the hash of that block.
        self._quorum_blocks: dict[int, dict[Round, str]] = {PREVOTE: {}, PRECOMMIT: {}}

    def contains(self, vote: Vote) -> bool:
        """Return whether this vote has already been counted."""
        return self.tally(round_of(vote), vote.phase).has(vote.block_hash, vote.validator_id)

    def proves_equivocation(self, vote: Vote) -> bool:
        """Return whether the vote is new proof of double signing.

        It must conflict with a counted vote of the same validator, and no evidence against that validator may have been
        produced at this height yet.
        """
        first = self.tally(round_of(vote), vote.phase).first_of(vote.validator_id)
        return first is not None and first.block_hash != vote.block_hash and vote.validator_id not in self._reported

    def is_eligible(self, vote: Vote) -> bool:
        """Return whether the vote has a valid phase, and names a validator and key that the directory lists."""
        return vote.phase in (PREVOTE, PRECOMMIT) and (vote.validator_id, vote.key_id) in self._keys

    def add(self, vote: Vote, *, current: Round, revoked: bool = False) -> Equivocation | None:
        """Count a member's vote, and return evidence if it is that member's first equivocation at this height.

        ``current`` is this node's round. The vote is dropped if the member has already voted in too many other rounds.
        One proof per member and height is enough, and more would let a faulty validator exhaust the memory of other
        nodes.
        """
        round_ = round_of(vote)
        if not self._make_room(vote.validator_id, round_, current):
            return None
        if not revoked:
            self._voter_ids.add(vote.validator_id)
        tally = self._tallies.setdefault((round_, vote.phase), Tally())
        first = tally.first_of(vote.validator_id)
        is_new = tally.add(vote, self._weights[vote.validator_id], revoked=revoked)
        if is_new and vote.block_hash is not None and self._has_quorum(tally, vote.phase, vote.block_hash):
            self._quorum_blocks[vote.phase].setdefault(round_, vote.block_hash)
        rounds = self._rounds.setdefault(vote.validator_id, {})
        if round_ not in rounds:
            rounds[round_] = None
            self._honest_round_cache = None
        if first is None or first.block_hash == vote.block_hash or vote.validator_id in self._reported:
            return None
        self._reported.add(vote.validator_id)
        return build_evidence(first, vote)

    def tally(self, round_: Round, phase: int) -> Tally:
        """Return the tally of one phase of a round, which may be empty. The caller must not modify it."""
        return self._tallies.get((round_, phase), _EMPTY)

    def has_polka(self, round_: Round, block_hash: str) -> bool:
        """Return whether a quorum prevoted the block in the round, including votes under revoked keys."""
        return self.tally(round_, PREVOTE).weight_with_revoked(block_hash) >= self.quorum

    def quorum_blocks(self, phase: int) -> list[tuple[Round, str]]:
        """Return (round, block hash) for each round in which one block has a quorum in this phase, oldest first."""
        return sorted(self._quorum_blocks[phase].items())

    def has_honest_vote(self, block_hash: str) -> bool:
        """Return whether the block has votes with f + 1 weight in some round and phase, and thus an honest vote."""
        return any(tally.weight_with_revoked(block_hash) >= self.f_plus_1 for tally in self._tallies.values())

    def others_weight(self) -> int:
        """Return the total weight of the other validators that have voted at this height."""
        return sum(self._weights[validator_id] for validator_id in self._rounds if validator_id != self._own_id)

    def has_voted(self, validator_id: str) -> bool:
        """Return whether any vote of the validator has been received at this height."""
        return validator_id in self._rounds

    def has_valid_vote(self, validator_id: str) -> bool:
        """Return whether the validator has voted at this height with a key that is not revoked."""
        return validator_id in self._voter_ids

    def votes_of(self, validator_id: str) -> list[Vote]:
        """Return the validator's first vote in each round and phase."""
        first_votes = (tally.first_of(validator_id) for tally in self._tallies.values())
        return [vote for vote in first_votes if vote is not None]

    def terms_above(self, term: int) -> list[int]:
        """Return the highest term of each member that has voted above ``term``, ordered by member id."""
        highest_terms = [
            max(self._rounds[validator_id]).term for validator_id in sorted(self._rounds) if self._rounds[validator_id]
        ]
        return [highest for highest in highest_terms if highest > term]

    def term_of_others(self) -> int:
        """Return the highest term that other validators with f + 1 weight have reached, or 0.

        At least one of them is honest, so faulty validators cannot inflate the result.
        """
        reached = self._reached_by(self.f_plus_1, without=self._own_id)
        return 0 if reached is None else reached.term

    def latest_honest_round(self) -> Round | None:
        """Return the highest round that validators with f + 1 weight, and thus an honest one, have reached, or None."""
        if self._honest_round_cache is None:
            self._honest_round_cache = (self._reached_by(self.f_plus_1),)
        return self._honest_round_cache[0]

    def last_finished_round(self, before: Round) -> Round | None:
        """Return the latest round before ``before`` in which a quorum precommitted (a block or nil), or None.

        These precommits allow a validator that is still in that round to leave it.
        """
        rounds = [
            round_
            for (round_, phase), tally in self._tallies.items()
            if phase == PRECOMMIT and round_ < before and tally.weight >= self.quorum
        ]
        return max(rounds, default=None)

    def prune(self, current: Round) -> None:
        """Drop the votes of old rounds to bound memory.

        Of the rounds before ``current``, the latest few are retained. So are the latest few in which a quorum voted for
        one block.
        """
        past = sorted({round_ for round_, _ in self._tallies if round_ < current}, reverse=True)
        quorum_rounds = [
            round_
            for round_ in past
            if any(round_ in blocks_by_round for blocks_by_round in self._quorum_blocks.values())
        ]
        retained = {*past[:PAST_ROUNDS_KEPT], *quorum_rounds[:PAST_ROUNDS_KEPT]}
        for round_ in past:
            if round_ not in retained:
                for phase, blocks_by_round in self._quorum_blocks.items():
                    self._tallies.pop((round_, phase), None)
                    blocks_by_round.pop(round_, None)
        self._honest_round_cache = None
        for rounds in self._rounds.values():
            for round_ in [
                voted_round for voted_round in rounds if voted_round < current and voted_round not in retained
            ]:
                # A validator's last remaining round is retained, because it counts toward skipping rounds.
                if len(rounds) > 1:
                    del rounds[round_]

    def _reached_by(self, needed: int, *, without: str | None = None) -> Round | None:
        """Return the highest round that validators with a total weight of ``needed`` have reached, or None."""
        highest_rounds = [
            (max(rounds), validator_id)
            for validator_id, rounds in self._rounds.items()
            if rounds and validator_id != without
        ]
        latest = sorted(highest_rounds, reverse=True)
        weight = 0
        for round_, validator_id in latest:
            weight += self._weights[validator_id]
            if weight >= needed:
                return round_
        return None

    def _has_quorum(self, tally: Tally, phase: int, block_hash: str) -> bool:
        """Return whether the block has a quorum.

        Votes under revoked keys count for prevotes, but not for precommits.
        """
        weight = tally.weight_with_revoked(block_hash) if phase == PREVOTE else tally.weight_of(block_hash)
        return weight >= self.quorum

    def _make_room(self, validator_id: str, round_: Round, current: Round) -> bool:
        """Return whether a validator's vote in a round may be stored, evicting its lowest future round if necessary.

        This bounds the memory per validator. Its highest future rounds and its first received past rounds are retained.
        """
        voted_rounds = self._rounds.get(validator_id, {})
        if round_ in voted_rounds or round_ == current:
            return True
        if round_ < current:
            return sum(1 for voted_round in voted_rounds if voted_round < current) < PAST_ROUNDS_PER_VALIDATOR
        future = [voted_round for voted_round in voted_rounds if voted_round > current]
        if len(future) < FUTURE_ROUNDS_PER_VALIDATOR:
            return True
        lowest = min(future)
        if round_ < lowest:
            return False
        del voted_rounds[lowest]
        for phase, blocks_by_round in self._quorum_blocks.items():
            tally = self._tallies.get((lowest, phase))
            if tally is not None:
                tally.remove(validator_id, self._weights[validator_id])
                if lowest in blocks_by_round and not self._has_quorum(tally, phase, blocks_by_round[lowest]):
                    del blocks_by_round[lowest]
        return True


class Tally:
    """The votes of one phase of one round, with their weights by value (a block hash, or None for nil).

    A validator counts once toward the total ``weight``, and once toward each value that it voted for. Otherwise a
    validator that sends different votes to different nodes could hide a quorum from some of them. A vote under a
    revoked key counts toward ``weight`` and ``weight_with_revoked``, but never toward a decision.
    """

    def __init__(self) -> None:
        self._by_value: dict[str | None, dict[str, Vote]] = {}
        self._revoked: dict[str | None, dict[str, int]] = {}
        self._weight_by_value: dict[str | None, int] = {}
        self._first: dict[str, Vote] = {}
        self.weight = 0

    def first_of(self, validator_id: str) -> Vote | None:
        """Return the first vote that was received from the validator, or None."""
        return self._first.get(validator_id)

    def has(self, value: str | None, validator_id: str) -> bool:
        """Return whether the validator's vote for this value (a block hash, or None for nil) has been counted."""
        return validator_id in self._by_value.get(value, ())

    def add(self, vote: Vote, weight: int, *, revoked: bool = False) -> bool:
        """Count a vote with its validator's weight, and return whether it was added.

        Duplicates are ignored. To bound memory, a validator's third conflicting vote is added only if another validator
        has voted for the same value.
        """
        voters = self._by_value.get(vote.block_hash)
        if voters is not None and vote.validator_id in voters:
            return False
        if vote.validator_id not in self._first:
            self._first[vote.validator_id] = vote
            self.weight += weight
        elif voters is None and self._count_values_of(vote.validator_id) > 1:
            return False
        self._by_value.setdefault(vote.block_hash, {})[vote.validator_id] = vote
        self._weight_by_value[vote.block_hash] = self._weight_by_value.get(vote.block_hash, 0) + weight
        if revoked:
            self._revoked.setdefault(vote.block_hash, {})[vote.validator_id] = weight
        return True

    def remove(self, validator_id: str, weight: int) -> None:
        """Remove all votes of a validator, whose voting weight is ``weight``."""
        if self._first.pop(validator_id, None) is None:
            return
        self.weight -= weight
        for value in list(self._by_value):
            if self._by_value[value].pop(validator_id, None) is not None:
                self._weight_by_value[value] -= weight
                self._revoked.get(value, {}).pop(validator_id, None)
            if not self._by_value[value]:
                del self._by_value[value], self._weight_by_value[value]

    def weight_of(self, value: str | None) -> int:
        """Return the weight of the votes for a block hash (None for nil), excluding votes under revoked keys."""
        return self.weight_with_revoked(value) - sum(self._revoked.get(value, {}).values())

    def weight_with_revoked(self, value: str | None) -> int:
        """Return the weight of the votes for a block hash (None for nil), including votes under revoked keys."""
        return self._weight_by_value.get(value, 0)

    def block_with(self, weight: int) -> str | None:
        """Return the hash of a block whose votes have at least this weight, or None. Revoked keys are not counted."""
        for value in self._weight_by_value:
            if value is not None and self.weight_of(value) >= weight:
                return value
        return None

    def votes(self, value: str | None) -> tuple[Vote, ...]:
        """Return all votes for a block hash (None for nil), sorted by validator id."""
        voters = self._by_value.get(value, {})
        return tuple(voters[validator_id] for validator_id in sorted(voters))

    def deciding_votes(self, value: str | None) -> tuple[Vote, ...]:
        """Return the votes for a block hash that are not under revoked keys, sorted by validator id."""
        revoked = self._revoked.get(value, {})
        return tuple(vote for vote in self.votes(value) if vote.validator_id not in revoked)

    def all_votes(self) -> Iterator[Vote]:
        """Yield the votes for all blocks and for nil, including conflicting votes of one validator."""
        for voters in self._by_value.values():
            yield from voters.values()

    def _count_values_of(self, validator_id: str) -> int:
        return sum(1 for voters in self._by_value.values() if validator_id in voters)


_EMPTY = Tally()


# Proposals of a height: one accepted proposal per round, and a few waiting proposals per proposer.

ROUNDS_KEPT = 4
WAITING_PER_PROPOSER = 3


class Proposals:
    """The received proposals and their blocks at one height, in memory that is bounded by the number of members.

    A proposal is *accepted* if it is the one to vote on in its round. It is *waiting* if its round has not started, or
    its proposer is not yet confirmed for that round. ``seen`` is True once any proposal has been accepted.
    """

    def __init__(self) -> None:
        self._accepted: dict[Round, ProposalBody] = {}
        self._blocks: dict[str, ProposalBody] = {}
        self._waiting: dict[str, list[ProposalBody]] = {}
        self.seen = False

    def accept(self, body: ProposalBody) -> None:
        """Make this the proposal to vote on in its round, unless the round already has one, and store its block."""
        self.seen = True
        self._accepted.setdefault(round_of(body.proposal), body)
        self.store_block(body)

    def store_block(self, body: ProposalBody) -> None:
        """Store the proposed block for lookup by hash, without accepting the proposal."""
        self._blocks.setdefault(body.proposal.block_hash, body)

    def add_waiting(self, body: ProposalBody) -> None:
        """Hold a proposal that cannot be accepted yet. Only the newest few of each proposer are retained."""
        waiting = self._waiting.setdefault(body.proposal.proposer_id, [])
        if body not in waiting:
            waiting.append(body)
            del waiting[:-WAITING_PER_PROPOSER]

    def accepted(self, round_: Round) -> ProposalBody | None:
        """Return the proposal that was accepted for voting in the round, or None."""
        return self._accepted.get(round_)

    def waiting(self, round_: Round) -> list[ProposalBody]:
        """Return the proposals for the round that are held but have not been accepted."""
        return [body for body in self._all_waiting() if round_of(body.proposal) == round_]

    def block(self, block_hash: str) -> ProposalBody | None:
        """Return a stored or waiting proposal of this block from any round, or None."""
        body = self._blocks.get(block_hash)
        if body is not None:
            return body
        for waiting in self._all_waiting():
            if waiting.proposal.block_hash == block_hash:
                return waiting
        return None

    def prune(self, current: Round, *, needed: Callable[[str], bool]) -> None:
        """Drop the proposals of rounds before ``current``, except the latest few accepted ones.

        The block of a dropped proposal is retained if ``needed`` returns True for its hash.
        """
        past = sorted((round_ for round_ in self._accepted if round_ < current), reverse=True)
        for round_ in past[ROUNDS_KEPT:]:
            del self._accepted[round_]
        accepted_hashes = {body.proposal.block_hash for body in self._accepted.values()}
        for body in self._all_waiting():
            if round_of(body.proposal) < current:
                self._waiting[body.proposal.proposer_id].remove(body)
                if needed(body.proposal.block_hash):
                    self.store_block(body)
        for block_hash in [
            stored_hash
            for stored_hash in self._blocks
            if stored_hash not in accepted_hashes and not needed(stored_hash)
        ]:
            del self._blocks[block_hash]

    def _all_waiting(self) -> list[ProposalBody]:
        return [body for waiting in self._waiting.values() for body in waiting]


# Votes of decided heights, which are retained because a late vote can still prove equivocation.

HEIGHTS_KEPT = 4


class LateVoteChecker:
    """Detects equivocation by comparing late votes with the counted votes of the last few decided heights.

    A validator may send one vote to some nodes and a conflicting vote to the rest. The conflict may then become visible
    only after the height is decided.
    """

    def __init__(self) -> None:
        self._books: dict[int, VoteBook] = {}

    def add(self, height: int, book: VoteBook, certificate: CommitCertificate | None) -> list[Equivocation]:
        """Retain the votes of a decided height, and return evidence for votes that conflict with its certificate.

        ``certificate`` must be verified. It is ignored if it is None or belongs to another height.
        """
        evidence: list[Equivocation] = []
        if certificate is not None and certificate.height == height:
            decided_round = round_of(certificate)
            proofs = [
                book.add(vote_from_certificate(certificate, entry), current=decided_round)
                for entry in certificate.votes
            ]
            evidence = [proof for proof in proofs if proof is not None]
        self._books[height] = book
        for old_height in [stored_height for stored_height in self._books if stored_height <= height - HEIGHTS_KEPT]:
            del self._books[old_height]
        return evidence

    def proves_equivocation(self, vote: Vote) -> bool:
        """Return whether a late vote, if its signature is valid, is new proof that its validator equivocated."""
        book = self._books.get(vote.height)
        return book is not None and book.is_eligible(vote) and book.proves_equivocation(vote)

    def votes_of(self, validator_id: str) -> list[Vote]:
        """Return the validator's votes at the decided heights that are still retained."""
        return [vote for book in self._books.values() for vote in book.votes_of(validator_id)]

    def compare(self, vote: Vote) -> Equivocation | None:
        """Return evidence if a verified late vote conflicts with a counted vote, and None otherwise."""
        book = self._books.get(vote.height)
        if book is None or not self.proves_equivocation(vote):
            return None
        return book.add(vote, current=round_of(vote))
