"""Votes and proposals of one height: counted by weight, in bounded memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from agentworld_core.consensus.certificates import round_of, vote_in
from agentworld_core.consensus.equivocation import evidence_of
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
    """All votes of one height under one directory."""

    def __init__(self, directory: Directory, *, own_id: str | None):
        self.quorum = quorum_weight(directory)
        self.honest = f_plus_1_weight(directory)
        self._weights = {member.member_id: member.weight for member in directory.members}
        self._keys = {(member.member_id, key.key_id) for member in directory.members for key in member.keys}
        self._own_id = own_id
        self._tallies: dict[tuple[Round, int], Tally] = {}
        self._rounds: dict[str, dict[Round, None]] = {}
        self._reported: set[str] = set()
        self._latest: tuple[Round | None] | None = None
        self._agreed: dict[int, dict[Round, str]] = {PREVOTE: {}, PRECOMMIT: {}}

    def knows(self, vote: Vote) -> bool:
        """True when this vote of the member is counted already."""
        return self.tally(round_of(vote), vote.phase).has(vote.block_hash, vote.validator_id)

    def may_prove(self, vote: Vote) -> bool:
        """True when the vote contradicts an earlier one and there is no evidence against the member yet."""
        first = self.tally(round_of(vote), vote.phase).first_of(vote.validator_id)
        return first is not None and first.block_hash != vote.block_hash and vote.validator_id not in self._reported

    def counts(self, vote: Vote) -> bool:
        """True when the vote is by a member of the epoch, with a key that the epoch lists for it."""
        return vote.phase in (PREVOTE, PRECOMMIT) and (vote.validator_id, vote.key_id) in self._keys

    def add(self, vote: Vote, *, current: Round, revoked: bool = False) -> Equivocation | None:
        """Counts a vote of a member; returns evidence with the member's first equivocation at the height.

        One proof for each member and height is enough. More would let a faulty validator fill the memory of the others.
        """
        round_ = round_of(vote)
        if not self._make_room(vote.validator_id, round_, current):
            return None
        tally = self._tallies.setdefault((round_, vote.phase), Tally())
        first = tally.first_of(vote.validator_id)
        new = tally.add(vote, self._weights[vote.validator_id], revoked=revoked)
        if new and vote.block_hash is not None and self._is_agreed(tally, vote.phase, vote.block_hash):
            self._agreed[vote.phase].setdefault(round_, vote.block_hash)
        rounds = self._rounds.setdefault(vote.validator_id, {})
        if round_ not in rounds:
            rounds[round_] = None
            self._latest = None
        if first is None or first.block_hash == vote.block_hash or vote.validator_id in self._reported:
            return None
        self._reported.add(vote.validator_id)
        return evidence_of(first, vote)

    def tally(self, round_: Round, phase: int) -> Tally:
        """Returns the votes of a phase of a round. The caller must not add to them."""
        return self._tallies.get((round_, phase), _EMPTY)

    def has_polka(self, round_: Round, block_hash: str) -> bool:
        """True when a quorum prevoted the block in the round, with votes under revoked keys included."""
        return self.tally(round_, PREVOTE).proven(block_hash) >= self.quorum

    def agreed(self, phase: int) -> list[tuple[Round, str]]:
        """Returns the rounds in which a quorum prevoted or precommitted a block, with that block, in order."""
        return sorted(self._agreed[phase].items())

    def is_backed(self, block_hash: str) -> bool:
        """True when at least one honest validator must have voted for the block in some round."""
        return any(tally.proven(block_hash) >= self.honest for tally in self._tallies.values())

    def others_weight(self) -> int:
        """Returns the weight of all other validators with a known vote at this height."""
        return sum(self._weights[name] for name in self._rounds if name != self._own_id)

    def has_heard(self, validator_id: str) -> bool:
        """True when a vote of the validator is known, whatever its round."""
        return validator_id in self._rounds

    def votes_of(self, validator_id: str) -> list[Vote]:
        """Return the validator's first vote in each round and phase."""
        first_votes = (tally.first_of(validator_id) for tally in self._tallies.values())
        return [vote for vote in first_votes if vote is not None]

    def terms_beyond(self, term: int) -> list[int]:
        """Returns the highest terms of the members that have voted above this one, in the order of their ids."""
        latest = [max(self._rounds[name]).term for name in sorted(self._rounds) if self._rounds[name]]
        return [found for found in latest if found > term]

    def term_of_others(self) -> int:
        """Returns the highest term that votes prove an honest other validator to have reached, 0 without such votes."""
        reached = self._reached_by(self.honest, without=self._own_id)
        return 0 if reached is None else reached.term

    def latest_honest_round(self) -> Round | None:
        """Returns the highest round that votes of f + 1 weight prove an honest validator to have reached."""
        if self._latest is None:
            self._latest = (self._reached_by(self.honest),)
        return self._latest[0]

    def last_exit(self, before: Round) -> Round | None:
        """Returns the latest earlier round with a quorum of precommits, which let validators leave it."""
        rounds = [
            round_
            for (round_, phase), tally in self._tallies.items()
            if phase == PRECOMMIT and round_ < before and tally.weight >= self.quorum
        ]
        return max(rounds, default=None)

    def prune(self, current: Round) -> None:
        """Forgets past rounds, except the latest few, and the latest few in which a quorum voted for one block."""
        past = sorted({round_ for round_, _ in self._tallies if round_ < current}, reverse=True)
        agreed = [round_ for round_ in past if any(round_ in found for found in self._agreed.values())]
        kept = {*past[:PAST_ROUNDS_KEPT], *agreed[:PAST_ROUNDS_KEPT]}
        for round_ in past:
            if round_ not in kept:
                for phase, found in self._agreed.items():
                    self._tallies.pop((round_, phase), None)
                    found.pop(round_, None)
        self._latest = None
        for rounds in self._rounds.values():
            for round_ in [item for item in rounds if item < current and item not in kept]:
                # The highest known round of a validator stays, since it counts for skipping rounds.
                if len(rounds) > 1:
                    del rounds[round_]

    def _reached_by(self, needed: int, *, without: str | None = None) -> Round | None:
        known = [(max(rounds), name) for name, rounds in self._rounds.items() if rounds and name != without]
        latest = sorted(known, reverse=True)
        weight = 0
        for round_, name in latest:
            weight += self._weights[name]
            if weight >= needed:
                return round_
        return None

    def _is_agreed(self, tally: Tally, phase: int, block_hash: str) -> bool:
        weight = tally.proven(block_hash) if phase == PREVOTE else tally.weight_of(block_hash)
        return weight >= self.quorum

    def _make_room(self, validator_id: str, round_: Round, current: Round) -> bool:
        """Bounds the rounds of each validator: the highest future ones and the first past ones stay."""
        known = self._rounds.get(validator_id, {})
        if round_ in known or round_ == current:
            return True
        if round_ < current:
            return sum(1 for item in known if item < current) < PAST_ROUNDS_PER_VALIDATOR
        future = [item for item in known if item > current]
        if len(future) < FUTURE_ROUNDS_PER_VALIDATOR:
            return True
        lowest = min(future)
        if round_ < lowest:
            return False
        del known[lowest]
        for phase, found in self._agreed.items():
            tally = self._tallies.get((lowest, phase))
            if tally is not None:
                tally.remove(validator_id, self._weights[validator_id])
                if lowest in found and not self._is_agreed(tally, phase, found[lowest]):
                    del found[lowest]
        return True


class Tally:
    """The votes of one phase of one round.

    A validator counts once towards the round and once towards each value that it voted for. Otherwise a validator that
    sends different votes to different nodes could hide a quorum from some of them. A vote under a revoked key counts
    towards the round and towards what is *proven*, never towards a decision.
    """

    def __init__(self) -> None:
        self._by_value: dict[str | None, dict[str, Vote]] = {}
        self._revoked: dict[str | None, dict[str, int]] = {}
        self._proven: dict[str | None, int] = {}
        self._first: dict[str, Vote] = {}
        self.weight = 0

    def first_of(self, validator_id: str) -> Vote | None:
        """Returns the first vote seen of the validator."""
        return self._first.get(validator_id)

    def has(self, value: str | None, validator_id: str) -> bool:
        """True when the validator's vote for the value is counted."""
        return validator_id in self._by_value.get(value, ())

    def add(self, vote: Vote, weight: int, *, revoked: bool = False) -> bool:
        """Counts the vote; returns whether it was new.

        A third different vote of a validator counts only if another validator has voted for the same block.
        """
        voters = self._by_value.get(vote.block_hash)
        if voters is not None and vote.validator_id in voters:
            return False
        if vote.validator_id not in self._first:
            self._first[vote.validator_id] = vote
            self.weight += weight
        elif voters is None and self._values_of(vote.validator_id) > 1:
            return False
        self._by_value.setdefault(vote.block_hash, {})[vote.validator_id] = vote
        self._proven[vote.block_hash] = self._proven.get(vote.block_hash, 0) + weight
        if revoked:
            self._revoked.setdefault(vote.block_hash, {})[vote.validator_id] = weight
        return True

    def remove(self, validator_id: str, weight: int) -> None:
        """Forgets all votes of the validator."""
        if self._first.pop(validator_id, None) is None:
            return
        self.weight -= weight
        for value in list(self._by_value):
            if self._by_value[value].pop(validator_id, None) is not None:
                self._proven[value] -= weight
                self._revoked.get(value, {}).pop(validator_id, None)
            if not self._by_value[value]:
                del self._by_value[value], self._proven[value]

    def weight_of(self, value: str | None) -> int:
        """Returns the weight of the votes for a block, or for nil, that may decide."""
        return self.proven(value) - sum(self._revoked.get(value, {}).values())

    def proven(self, value: str | None) -> int:
        """Returns the weight of all votes for a block, or for nil, those under revoked keys included."""
        return self._proven.get(value, 0)

    def block_with(self, weight: int) -> str | None:
        """Returns a block whose votes have at least this weight, if there is one."""
        for value in self._proven:
            if value is not None and self.weight_of(value) >= weight:
                return value
        return None

    def votes(self, value: str | None) -> tuple[Vote, ...]:
        """Returns the votes for a value in the order of validator ids."""
        voters = self._by_value.get(value, {})
        return tuple(voters[validator_id] for validator_id in sorted(voters))

    def deciding_votes(self, value: str | None) -> tuple[Vote, ...]:
        """Returns the votes for a value that may decide, in the order of validator ids."""
        revoked = self._revoked.get(value, {})
        return tuple(vote for vote in self.votes(value) if vote.validator_id not in revoked)

    def all_votes(self) -> Iterator[Vote]:
        """Yields every vote."""
        for voters in self._by_value.values():
            yield from voters.values()

    def _values_of(self, validator_id: str) -> int:
        return sum(1 for voters in self._by_value.values() if validator_id in voters)


_EMPTY = Tally()


# Proposals of a height: one accepted for each round, a few waiting for each proposer.

ROUNDS_KEPT = 4
WAITING_PER_PROPOSER = 3


class Proposals:
    """The proposals of one height. Their memory is bounded by the number of members."""

    def __init__(self) -> None:
        self._accepted: dict[Round, ProposalBody] = {}
        self._blocks: dict[str, ProposalBody] = {}
        self._waiting: dict[str, list[ProposalBody]] = {}
        self.seen = False

    def accept(self, body: ProposalBody) -> None:
        """Accepts the proposal of a round, unless the round has one."""
        self.seen = True
        self._accepted.setdefault(round_of(body.proposal), body)
        self.keep(body)

    def keep(self, body: ProposalBody) -> None:
        """Keeps the block of an accepted proposal, or one that has votes."""
        self._blocks.setdefault(body.proposal.block_hash, body)

    def wait(self, body: ProposalBody) -> None:
        """Keeps a proposal whose proposer is not known to be that of the round: the newest few of each."""
        kept = self._waiting.setdefault(body.proposal.proposer_id, [])
        if body not in kept:
            kept.append(body)
            del kept[:-WAITING_PER_PROPOSER]

    def accepted(self, round_: Round) -> ProposalBody | None:
        """Returns the accepted proposal of the round."""
        return self._accepted.get(round_)

    def waiting(self, round_: Round) -> list[ProposalBody]:
        """Returns the waiting proposals for the round."""
        return [body for body in self._all_waiting() if round_of(body.proposal) == round_]

    def block(self, block_hash: str) -> ProposalBody | None:
        """Returns a proposal of the block from any round."""
        body = self._blocks.get(block_hash)
        if body is not None:
            return body
        for waiting in self._all_waiting():
            if waiting.proposal.block_hash == block_hash:
                return waiting
        return None

    def prune(self, current: Round, *, needed: Callable[[str], bool]) -> None:
        """Forgets past rounds except the latest few, and their blocks unless they are needed."""
        past = sorted((round_ for round_ in self._accepted if round_ < current), reverse=True)
        for round_ in past[ROUNDS_KEPT:]:
            del self._accepted[round_]
        held = {body.proposal.block_hash for body in self._accepted.values()}
        for body in self._all_waiting():
            if round_of(body.proposal) < current:
                self._waiting[body.proposal.proposer_id].remove(body)
                if needed(body.proposal.block_hash):
                    self.keep(body)
        for block_hash in [item for item in self._blocks if item not in held and not needed(item)]:
            del self._blocks[block_hash]

    def _all_waiting(self) -> list[ProposalBody]:
        return [body for kept in self._waiting.values() for body in kept]


# Votes of decided heights. A late vote can still prove equivocation.

HEIGHTS_KEPT = 4


class LateVoteChecker:
    """The counted votes of the latest decided heights, to compare late votes with.

    A validator may send one vote to some nodes and another one to the rest. Then the contradiction may appear only
    after the height is decided.
    """

    def __init__(self) -> None:
        self._books: dict[int, VoteBook] = {}

    def add(self, height: int, book: VoteBook, certificate: CommitCertificate | None) -> list[Equivocation]:
        """Keeps the votes of a decided height; returns evidence of those that contradict its checked certificate."""
        found: list[Equivocation] = []
        if certificate is not None and certificate.height == height:
            decided = round_of(certificate)
            proofs = [book.add(vote_in(certificate, item), current=decided) for item in certificate.votes]
            found = [proof for proof in proofs if proof is not None]
        self._books[height] = book
        for old in [known for known in self._books if known <= height - HEIGHTS_KEPT]:
            del self._books[old]
        return found

    def may_prove(self, vote: Vote) -> bool:
        """True when the vote, if its signature verifies, proves equivocation."""
        book = self._books.get(vote.height)
        return book is not None and book.counts(vote) and book.may_prove(vote)

    def votes_of(self, validator_id: str) -> list[Vote]:
        """Return the validator's votes at the decided heights that are kept."""
        return [vote for book in self._books.values() for vote in book.votes_of(validator_id)]

    def compare(self, vote: Vote) -> Equivocation | None:
        """Returns the evidence of a verified vote and the counted one that it contradicts, if any."""
        book = self._books.get(vote.height)
        if book is None or not self.may_prove(vote):
            return None
        return book.add(vote, current=round_of(vote))
