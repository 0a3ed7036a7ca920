"""The ACCOUNTABLE oracle: a node that has seen a dangerous equivocation must hold evidence of it.

Two conflicting votes of one validator in the same slot (height, round and phase) endanger agreement in two cases.
Either an honest node receives both during its current round, or it receives one then and the other after deciding the
height in that round. From then on, the node must hold evidence against the validator until it crashes.

Votes for rounds far ahead are ignored, because no node can remember all of them.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from agentworld_core.consensus.certificates import verify_vote
from agentworld_core.consensus.equivocation import MAX_PROOFS_PER_VALIDATOR, ROUNDS_PER_PROPOSER, offender_of
from agentworld_core.consensus.votes import HEIGHTS_KEPT
from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import Proposal, Round, Vote
from tests.simulation.kernel import Violation

if TYPE_CHECKING:
    from tests.simulation.node import SimNode

VoteSlot = tuple[str, int, Round, int]


class Accusations:
    """Tracks the votes and proposals that each honest node has received since it booted, and the evidence it owes."""

    def __init__(self) -> None:
        self._seen: dict[str, dict[VoteSlot, str | None]] = {}
        self._rounds: dict[str, dict[int, Round]] = {}
        self._offered: dict[tuple[str, str], dict[tuple[int, Round], str]] = {}
        self._due: dict[str, dict[tuple[str, int], None]] = {}

    def heard(self, node: SimNode, vote: Vote) -> None:
        """Record a received vote. Its signature is not verified yet, so a forged vote is ignored here."""
        round_, end = Round(vote.term, vote.attempt), node.end
        if vote.height == node.engine.height:
            if round_ != node.engine.round:
                return
        elif self._rounds.get(end, {}).get(vote.height) != round_ or vote.height < node.chain.height + 1 - HEIGHTS_KEPT:
            return
        slot = (vote.validator_id, vote.height, round_, vote.phase)
        seen = self._seen.setdefault(end, {})
        known = seen.get(slot, vote.block_hash)
        late = vote.height != node.engine.height
        if (late and known == vote.block_hash) or (slot in seen and known == vote.block_hash):
            return
        try:
            verify_vote(node.chain.directory_at(vote.height), vote)
        except AgentWorldError:
            return
        if known == vote.block_hash:
            if vote.term >= node.chain.state.term:  # a node may forget the votes of a fenced term
                seen[slot] = vote.block_hash
            return
        self._due.setdefault(end, {})[vote.validator_id, vote.height] = None
        if late:
            node.kernel.reach("a late vote that contradicts")

    def offered(self, node: SimNode, proposal: Proposal) -> None:
        """Record a verified proposal.

        Two proposals in one round do not endanger agreement, but the node must still report them while both are recent.
        """
        end, name = node.end, proposal.proposer_id
        recent = self._offered.setdefault((end, name), {})
        first = recent.setdefault((proposal.height, Round(proposal.term, proposal.attempt)), proposal.block_hash)
        if len(recent) > ROUNDS_PER_PROPOSER:
            del recent[next(iter(recent))]
        if first != proposal.block_hash and proposal.height == node.engine.height:
            node.kernel.reach("two proposals in a round")
            self._due.setdefault(end, {})[name, proposal.height] = None

    def decided(self, node: SimNode, height: int, round_: Round) -> None:
        """Record that the node has decided a height. Late votes matter only if it was in the deciding round."""
        if node.engine.height == height and node.engine.round == round_:
            self._rounds.setdefault(node.end, {})[height] = round_

    def crashed(self, node: SimNode) -> None:
        """Forget the node's records, because it legitimately loses its evidence in a crash."""
        for records in (self._seen, self._rounds, self._due):
            records.pop(node.end, None)
        self._offered = {place: seen for place, seen in self._offered.items() if place[0] != node.end}

    def check(self, nodes: list[SimNode]) -> None:
        """Raise Violation if a node has no evidence of an equivocation that it has seen."""
        for node in nodes:
            proofs = [item for _, item in node.evidence.items()]
            proven = {(offender_of(item), item.first.height) for item in proofs}
            counts = Counter(offender_of(item) for item in proofs)
            for name, height in self._due.get(node.end, {}):
                if counts[name] < MAX_PROOFS_PER_VALIDATOR and (name, height) not in proven:
                    raise Violation(
                        "ACCOUNTABLE", f"{node.name} saw two votes of {name} at {height} and accuses nobody"
                    )
                node.kernel.reach("named who voted twice")
