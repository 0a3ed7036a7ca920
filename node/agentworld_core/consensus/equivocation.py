"""Equivocation: its evidence, and its detection in proposals.

A validator equivocates when it signs two different votes or proposals for one height, round and phase.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from agentworld_core.codec import Id, Value, encode, encode_value, items_up_to, message
from agentworld_core.consensus.certificates import round_of, verify_proposal_alone, verify_vote, vote_in
from agentworld_core.errors import StateMismatch
from agentworld_core.hashing import content_id
from agentworld_core.messages import (
    MAX_MEMBERS,
    PRECOMMIT,
    PREVOTE,
    CommitCertificate,
    Directory,
    Equivocation,
    Proposal,
    Round,
    Vote,
)

PER_VALIDATOR = 4
"""Proofs kept against one validator. One is enough to convict it, and a faulty validator can produce any number."""

MAX_EVIDENCE = 256

PROPOSING = 0
"""The phase of a proposal, before the votes on it."""

Place = tuple[int, int, int, int]


@message(70, "evidence")
class Evidence:
    """The proofs that a node holds, sorted by their content ids."""

    world_id: Id
    items: Annotated[tuple[Equivocation, ...], items_up_to(MAX_EVIDENCE)]  #: sorted by content id


def offender_of(evidence: Equivocation) -> str:
    """Returns the id of the validator that equivocated."""
    return _signer(evidence.first)


def place_of(signed: Vote | Proposal) -> Place:
    """Returns height, term, attempt and phase (``PROPOSING`` for a proposal). A validator may sign once for each."""
    phase = signed.phase if isinstance(signed, Vote) else PROPOSING
    return (signed.height, signed.term, signed.attempt, phase)


def phase_name(evidence: Equivocation) -> str:
    """Returns what was signed twice: ``proposal``, ``prevote`` or ``precommit``; the number of an unknown phase."""
    phase = place_of(evidence.first)[3]
    return {PROPOSING: "proposal", PREVOTE: "prevote", PRECOMMIT: "precommit"}.get(phase, str(phase))


def contradicts(first: Vote | Proposal, second: Vote | Proposal) -> bool:
    """True when one validator signed both for one height, round and phase, and they name different blocks."""
    same = (first.world_id, _signer(first), place_of(first)) == (second.world_id, _signer(second), place_of(second))
    return same and type(first) is type(second) and first.block_hash != second.block_hash


def evidence_of(first: Vote | Proposal, second: Vote | Proposal) -> Equivocation:
    """Returns the evidence of two contradicting votes or proposals. Their order in the arguments does not matter."""
    if (first.block_hash or "") > (second.block_hash or ""):
        first, second = second, first
    return Equivocation(first=first, second=second)


def evidence_in(first: CommitCertificate, second: CommitCertificate) -> list[Equivocation]:
    """Returns the evidence against all who have signed both certificates, if these are of one round and two blocks."""
    votes = {item.validator_id: vote_in(first, item) for item in first.votes}
    pairs = [(votes[item.validator_id], vote_in(second, item)) for item in second.votes if item.validator_id in votes]
    return [evidence_of(*pair) for pair in pairs if contradicts(*pair)]


def check_equivocation(evidence: Equivocation, directory: Directory) -> None:
    """Raises a typed error unless both verify under the directory of their height and contradict each other."""
    for signed in (evidence.first, evidence.second):
        if isinstance(signed, Vote):
            verify_vote(directory, signed)
        else:
            verify_proposal_alone(directory, signed)
    if not contradicts(evidence.first, evidence.second):
        raise StateMismatch("do not contradict each other", field="second", value=evidence.second.block_hash)
    if evidence != evidence_of(evidence.first, evidence.second):
        raise StateMismatch("are not in the order of their block hashes", field="second")


def evidence_id(evidence: Equivocation) -> str:
    """Returns the content id of the proof."""
    return content_id(encode(evidence))


class EvidenceSet:
    """The proofs that a node knows: a bounded set that only grows, with one proof for each height, round and phase."""

    def __init__(self, items: Iterable[Equivocation] = ()):
        self._items: dict[str, Equivocation] = {}
        self._places: dict[str, dict[Place, None]] = {}
        for item in items:
            self.add(item)

    def __len__(self) -> int:
        return len(self._items)

    def lacks(self, evidence: Equivocation) -> bool:
        """True when ``add`` would add the proof: it is new, and there is room for it."""
        places = self._places.get(offender_of(evidence), {})
        room = len(places) < PER_VALIDATOR and len(self._items) < MAX_EVIDENCE
        return room and place_of(evidence.first) not in places

    def add(self, evidence: Equivocation) -> bool:
        """Adds a checked proof; returns whether the set lacked it."""
        if not self.lacks(evidence):
            return False
        self._items[evidence_id(evidence)] = evidence
        self._places.setdefault(offender_of(evidence), {})[place_of(evidence.first)] = None
        return True

    def get(self, content_hash: str) -> Equivocation | None:
        """Returns the proof with this content id, or None."""
        return self._items.get(content_hash)

    def items(self) -> list[tuple[str, Equivocation]]:
        """Returns every proof with its content id, sorted by it."""
        return sorted(self._items.items(), key=lambda item: item[0])

    @property
    def hash(self) -> str:
        """A digest of the offences: equal on two nodes as soon as neither lacks a proof that the other holds."""
        # The digest does not cover the proofs themselves. Three different votes in one place make three proofs, and
        # each node keeps the first that it saw. Once a validator has the highest number of proofs, nodes may hold
        # different ones too.
        says: list[Value] = [
            [name, "enough"] if len(places) >= PER_VALIDATOR else [name, *(list(place) for place in sorted(places))]
            for name, places in sorted(self._places.items())
        ]
        return content_id(encode_value("full" if len(self._items) >= MAX_EVIDENCE else says))

    def as_message(self, world_id: str) -> Evidence:
        """Returns all proofs, sorted by their content ids."""
        return Evidence(world_id=world_id, items=tuple(item for _, item in self.items()))


def _signer(signed: Vote | Proposal) -> str:
    return signed.validator_id if isinstance(signed, Vote) else signed.proposer_id


# Detection of equivocating proposals: two blocks of one proposer in one round.

ROUNDS_PER_PROPOSER = 16


class ProposalEquivocationDetector:
    """The first proposal of each validator in each of its latest rounds, without the block."""

    def __init__(self) -> None:
        self._seen: dict[str, dict[tuple[int, Round], Proposal]] = {}
        self._reported: dict[tuple[str, int], None] = {}

    def note(self, proposal: Proposal) -> Equivocation | None:
        """Records a verified proposal; returns the proposer's first equivocation at the height, if any."""
        name, place = proposal.proposer_id, (proposal.height, round_of(proposal))
        if name not in self._seen and len(self._seen) >= MAX_MEMBERS:
            return None
        seen = self._seen.setdefault(name, {})
        first = seen.setdefault(place, proposal)
        if len(seen) > ROUNDS_PER_PROPOSER:
            del seen[next(iter(seen))]
        if first.block_hash == proposal.block_hash or (name, proposal.height) in self._reported:
            return None
        self._reported[name, proposal.height] = None
        return evidence_of(first, proposal)

    def proposals_of(self, proposer_id: str) -> list[Proposal]:
        """Return the recorded proposals of a validator."""
        return list(self._seen.get(proposer_id, {}).values())

    def forget_below(self, height: int) -> None:
        """Forgets the proposals below the height."""
        for name in list(self._seen):
            self._seen[name] = {place: item for place, item in self._seen[name].items() if place[0] >= height}
            if not self._seen[name]:
                del self._seen[name]
        self._reported = {key: None for key in self._reported if key[1] >= height}
