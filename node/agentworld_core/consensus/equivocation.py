"""Detect equivocation (double signing), and verify and store the evidence.

A validator equivocates if it signs two different votes or proposals for the same *slot*: a height, round and phase. The
two signed messages together are a proof that anyone with the membership directory can verify. Conflicting proposals are
detected here, and conflicting votes in ``votes``.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from agentworld_core.codec import Id, Value, encode, encode_value, items_up_to, message
from agentworld_core.consensus.certificates import (
    round_of,
    verify_proposal_signature,
    verify_vote,
    vote_from_certificate,
)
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

MAX_PROOFS_PER_VALIDATOR = 4
"""The most proofs stored against one validator. One is enough, and a faulty validator can produce any number."""

MAX_EVIDENCE = 256

PROPOSING = 0
"""The phase number used for proposals. It sorts before PREVOTE and PRECOMMIT."""

# Height, term, attempt and phase. A validator may sign one message per slot.
Slot = tuple[int, int, int, int]


@message(70, "evidence")
class Evidence:
    """The proofs of equivocation that a node holds."""

    world_id: Id
    items: Annotated[tuple[Equivocation, ...], items_up_to(MAX_EVIDENCE)]  #: sorted by content id


def offender_of(evidence: Equivocation) -> str:
    """Return the id of the validator that equivocated."""
    return _signer(evidence.first)


def slot_of(signed: Vote | Proposal) -> Slot:
    """Return the slot of a vote or proposal: (height, term, attempt, phase).

    The phase of a proposal is ``PROPOSING``. A validator may sign only one message per slot.
    """
    phase = signed.phase if isinstance(signed, Vote) else PROPOSING
    return (signed.height, signed.term, signed.attempt, phase)


def phase_name(evidence: Equivocation) -> str:
    """Return the kind of message that was signed twice: ``proposal``, ``prevote`` or ``precommit``.

    An unknown phase is returned as its number.
    """
    phase = slot_of(evidence.first)[3]
    return {PROPOSING: "proposal", PREVOTE: "prevote", PRECOMMIT: "precommit"}.get(phase, str(phase))


def contradicts(first: Vote | Proposal, second: Vote | Proposal) -> bool:
    """Return whether one validator signed both messages for the same slot, but for different blocks."""
    same = (first.world_id, _signer(first), slot_of(first)) == (second.world_id, _signer(second), slot_of(second))
    return same and type(first) is type(second) and first.block_hash != second.block_hash


def build_evidence(first: Vote | Proposal, second: Vote | Proposal) -> Equivocation:
    """Build the proof of equivocation from two conflicting votes or proposals.

    The messages are sorted by block hash, so the result does not depend on the order of the arguments.
    """
    if (first.block_hash or "") > (second.block_hash or ""):
        first, second = second, first
    return Equivocation(first=first, second=second)


def evidence_from_certificates(first: CommitCertificate, second: CommitCertificate) -> list[Equivocation]:
    """Return a proof of equivocation for each validator that signed both commit certificates.

    The result is empty unless the certificates are for different blocks in the same height and round.
    """
    votes = {item.validator_id: vote_from_certificate(first, item) for item in first.votes}
    pairs = [
        (votes[item.validator_id], vote_from_certificate(second, item))
        for item in second.votes
        if item.validator_id in votes
    ]
    return [build_evidence(*pair) for pair in pairs if contradicts(*pair)]


def check_equivocation(evidence: Equivocation, directory: Directory) -> None:
    """Verify a proof of equivocation against the membership directory of its height.

    Raises an AgentWorldError unless both messages are validly signed, conflict, and are sorted by block hash.
    """
    for signed in (evidence.first, evidence.second):
        if isinstance(signed, Vote):
            verify_vote(directory, signed)
        else:
            verify_proposal_signature(directory, signed)
    if not contradicts(evidence.first, evidence.second):
        raise StateMismatch(
            "the two messages do not contradict each other", field="second", value=evidence.second.block_hash
        )
    if evidence != build_evidence(evidence.first, evidence.second):
        raise StateMismatch("the two messages are not sorted by block hash", field="second")


def evidence_id(evidence: Equivocation) -> str:
    """Return the content id (hash) that identifies a proof of equivocation."""
    return content_id(encode(evidence))


class EvidenceSet:
    """The proofs of equivocation that a node knows: a bounded, grow-only set with one proof per validator and slot."""

    def __init__(self, items: Iterable[Equivocation] = ()):
        self._items: dict[str, Equivocation] = {}
        self._slots_by_validator: dict[str, dict[Slot, None]] = {}
        for item in items:
            self.add(item)

    def __len__(self) -> int:
        return len(self._items)

    def would_add(self, evidence: Equivocation) -> bool:
        """Return whether ``add`` would store a proof of double signing.

        The set must have room for it, and must have no proof yet for the same validator, height, round and phase.
        """
        slots = self._slots_by_validator.get(offender_of(evidence), {})
        has_room = len(slots) < MAX_PROOFS_PER_VALIDATOR and len(self._items) < MAX_EVIDENCE
        return has_room and slot_of(evidence.first) not in slots

    def add(self, evidence: Equivocation) -> bool:
        """Add a verified proof of double signing, and return whether it was stored.

        It is not stored if the set has no room for it, or has a proof for the same validator, height, round and phase.
        """
        if not self.would_add(evidence):
            return False
        self._items[evidence_id(evidence)] = evidence
        self._slots_by_validator.setdefault(offender_of(evidence), {})[slot_of(evidence.first)] = None
        return True

    def get(self, content_hash: str) -> Equivocation | None:
        """Return the proof with this content id, or None."""
        return self._items.get(content_hash)

    def items(self) -> list[tuple[str, Equivocation]]:
        """Return all (content id, proof) pairs, sorted by content id."""
        return sorted(self._items.items(), key=lambda item: item[0])

    @property
    def hash(self) -> str:
        """A digest of the recorded offenses, which two nodes compare to find out whether they need to sync.

        The digests are equal once neither node would add a proof that the other one holds.
        """
        # The digest covers the slots, not the proofs. Three conflicting votes in one slot yield three different proofs,
        # and each node stores the first one that it sees. Once a validator has the maximum number of proofs, nodes may
        # also hold proofs for different slots, so the slots are left out as well.
        if len(self._items) >= MAX_EVIDENCE:
            return content_id(encode_value("full"))
        offenses: list[Value] = []
        for validator_id, slots in sorted(self._slots_by_validator.items()):
            if len(slots) >= MAX_PROOFS_PER_VALIDATOR:
                offenses.append([validator_id, "enough"])
            else:
                offenses.append([validator_id, *(list(slot) for slot in sorted(slots))])
        return content_id(encode_value(offenses))

    def as_message(self, world_id: str) -> Evidence:
        """Return the wire message that lists all proofs, sorted by content id."""
        return Evidence(world_id=world_id, items=tuple(item for _, item in self.items()))


def _signer(signed: Vote | Proposal) -> str:
    return signed.validator_id if isinstance(signed, Vote) else signed.proposer_id


# Detection of conflicting proposals: two different blocks from one proposer in one round.

ROUNDS_PER_PROPOSER = 16


class ProposalEquivocationDetector:
    """Detects validators that propose two different blocks in one round.

    It remembers the first proposal, without its block, of each validator in each of that validator's latest rounds.
    """

    def __init__(self) -> None:
        self._seen: dict[str, dict[tuple[int, Round], Proposal]] = {}
        self._reported: dict[tuple[str, int], None] = {}

    def note(self, proposal: Proposal) -> Equivocation | None:
        """Record a verified proposal, and return a proof if it conflicts with an earlier one.

        Only the first conflict of each proposer at each height is reported. Return None in all other cases.
        """
        proposer_id, position = proposal.proposer_id, (proposal.height, round_of(proposal))
        if proposer_id not in self._seen and len(self._seen) >= MAX_MEMBERS:
            return None
        seen = self._seen.setdefault(proposer_id, {})
        first = seen.setdefault(position, proposal)
        if len(seen) > ROUNDS_PER_PROPOSER:
            del seen[next(iter(seen))]
        if first.block_hash == proposal.block_hash or (proposer_id, proposal.height) in self._reported:
            return None
        self._reported[proposer_id, proposal.height] = None
        return build_evidence(first, proposal)

    def proposals_of(self, proposer_id: str) -> list[Proposal]:
        """Return the recorded proposals of a validator."""
        return list(self._seen.get(proposer_id, {}).values())

    def forget_below(self, height: int) -> None:
        """Drop the proposals and reported conflicts of all heights below ``height``."""
        for proposer_id in list(self._seen):
            self._seen[proposer_id] = {
                position: proposal for position, proposal in self._seen[proposer_id].items() if position[0] >= height
            }
            if not self._seen[proposer_id]:
                del self._seen[proposer_id]
        self._reported = {key: None for key in self._reported if key[1] >= height}
