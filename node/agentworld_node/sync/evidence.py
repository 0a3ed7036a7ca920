"""Store evidence of equivocation (a validator has signed conflicting votes), and share it with all peers.

A proof consists of two conflicting votes of one validator. It is verified against the membership directory of its epoch
alone, so any peer can relay it. Nodes keep only a few proofs per validator. Evidence has no effect on consensus: the
administrators decide what happens to the validator.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence

from agentworld_core.codec import decode, encode_value
from agentworld_core.consensus.equivocation import (
    MAX_EVIDENCE,
    MAX_PROOFS_PER_VALIDATOR,
    check_equivocation,
    evidence_id,
    offender_of,
    phase_name,
    slot_of,
)
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import (
    InvalidField,
    StateMismatch,
    Unauthorized,
    WrongWorld,
)
from agentworld_core.hashing import content_id
from agentworld_core.messages import Equivocation
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.metrics import Metrics
from agentworld_node.sync.signed_set import SignedSet

log = logging.getLogger(__name__)

MAX_PROOF_BYTES = 4096


@dataclass(eq=False)
class SharedEvidence(SignedSet[Equivocation]):
    """This node's proofs that validators have signed conflicting votes, as a grow-only set that peers synchronize."""

    gossip = "consensus.evidence"
    request = "compare_evidence"

    ledger: Ledger
    metrics: Metrics

    @property
    def digest(self) -> str:
        return self.ledger.evidence.hash

    def items(self) -> Iterable[Equivocation]:
        return (item for _, item in self.ledger.evidence.items())

    def label(self, item: Equivocation) -> int:
        # The label identifies the offense, not the proof, because nodes need only one proof of each offense.
        return int(content_id(encode_value([offender_of(item), *slot_of(item.first)]))[:16], 16)

    def decode(self, payload: bytes) -> Equivocation:
        return decode(Equivocation, payload, limit=MAX_PROOF_BYTES)

    def needs(self, item: Equivocation, storing: Sequence[Equivocation]) -> bool:
        # Count the proofs that are still being stored against the limits, because a validator can create any number of
        # proofs against itself.
        stored, offender = self.ledger.evidence, offender_of(item)
        pending_slots = [slot_of(other.first) for other in storing if offender_of(other) == offender]
        has_room = len(pending_slots) < MAX_PROOFS_PER_VALIDATOR and len(storing) + len(stored) < MAX_EVIDENCE
        return has_room and slot_of(item.first) not in pending_slots and stored.would_add(item)

    def check(self, item: Equivocation, _peer_id: str) -> None:
        """Verify that the item proves an equivocation in this world.

        Raises InvalidField or InvalidSignature if it does not, WrongWorld if it belongs to another world, and
        StateMismatch if the membership directory of its epoch is not known yet.
        """
        vote = item.first
        if vote.world_id != self.ledger.genesis.world_id:
            raise WrongWorld("refers to a different world", field="first.world_id", value=vote.world_id)
        directory = self.ledger.directory(vote.directory_epoch)
        if directory is None:
            raise StateMismatch("is not known to this node", field="first.directory_epoch", value=vote.directory_epoch)
        try:
            check_equivocation(item, directory)
        except (StateMismatch, Unauthorized) as error:
            # We have the right directory, so this proof can never become valid, and the sender cannot have verified it.
            # Raise an error that gets the sender banned.
            raise InvalidField(f"is not a valid proof of equivocation: {error}", field="evidence") from error

    async def add(self, item: Equivocation) -> bool:
        await self.ledger.store_evidence(item)
        if not self.ledger.evidence.add(item):
            return False
        self.metrics.count("agentworld_evidence_total")
        offender, phase, proof_id = offender_of(item), phase_name(item), evidence_id(item)
        log.error(
            "validator %s signed two conflicting %ss at height %d: evidence %s",
            offender,
            phase,
            item.first.height,
            proof_id,
        )
        return True
