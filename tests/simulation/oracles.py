"""The invariants of every run, which ORACLES lists. Each is checked as soon as a violation can be observed.

Quorums, activation heights and parent links are computed independently here, so that a bug in the production code
cannot hide itself.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from agentworld_core.codec import encode
from agentworld_core.consensus.certificates import check_certificate
from agentworld_core.consensus.equivocation import check_equivocation, offender_of
from agentworld_core.consensus.events import VoteReceived
from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.membership.directory import BYZANTINE
from agentworld_core.messages import (
    PRECOMMIT,
    PREVOTE,
    BlockBundle,
    CommitCertificate,
    Directory,
    Equivocation,
    Proposal,
    ProposalBody,
    Round,
    Vote,
)
from tests.simulation.accusations import Accusations
from tests.simulation.kernel import Violation

if TYPE_CHECKING:
    from tests.simulation.node import SimNode
    from tests.simulation.world import World


ORACLES = {
    "MONOTONIC": "terms and rounds never go back: in the chain, at a validator, at the lease service",
    "AGREEMENT": "one committed block for a height, for ever",
    "CERTIFICATE": "every commit carries distinct members of its epoch with a quorum, and only votes that they cast",
    "SIGN": "no honest validator signs two votes or two proposals for one place, whatever crashes; none is accused",
    "REVOCATION": "a revocation that is known is heeded",
    "BOUNDED": "what a node remembers is bounded by its members, not by what it is sent",
    "ACCOUNTABLE": "a node names everybody who sent it two votes that could split the world",
    "VALID": "a committed block follows its parent, holds what clients and governance made, under the right directory",
    "LOCK": "a lock is left only for a later quorum",
    "LEASE": "one holder at a time, unless the service itself forgot or was split",
    "LIVE": "after healing an action is committed by all in time",
    "BUSY": "virtual time goes on: nothing spins",
    "SAME": "a seed is a history: every hundredth is run twice",
    "ERROR": "production raises no unexpected error",
}


def needed_weight(directory: Directory) -> int:
    """Return the quorum weight, computed independently so that a wrong quorum in the production code is detected."""
    total = sum(member.weight for member in directory.members)
    over = (2, 3) if directory.fault_model == BYZANTINE else (1, 2)
    return next(weight for weight in range(total + 1) if weight * over[1] > total * over[0])


class Oracles:
    """Checks the events that nodes report through these methods, and raises Violation when an invariant breaks."""

    def __init__(self, world: World):
        self.world = world
        self.blocks: dict[int, str] = {}
        self.bundles: dict[int, BlockBundle] = {}
        self.directories: dict[int, Directory] = {}
        self.cast: dict[tuple[str, int, Round, int], str | None] = {}
        self.prevoters: dict[tuple[int, Round, str], dict[str, None]] = {}
        self.locks: dict[tuple[str, int], tuple[Round, str]] = {}
        self.known_revocations: dict[str, dict[str, None]] = {}
        self.accepted: dict[str, dict[bytes, None]] = {}
        self.proposed: dict[tuple[str, int, Round], str] = {}
        self.reached: dict[tuple[str, int], tuple[Round, int]] = {}
        self.seen: dict[bytes, None] = {}
        self.forgotten: dict[tuple[tuple[str, int, Round, int], str | None], None] = {}
        self.lost_locks: dict[str, int] = {}
        self.lease_term = 0
        self.holders: dict[int, str] = {}
        self.accusations = Accusations()

    # Votes

    def vote_sent(self, node: SimNode, vote: Vote) -> None:
        self._note_prevote(vote)
        if not node.honest or vote.validator_id != node.name:
            return
        round_ = Round(vote.term, vote.attempt)
        place = self._note_cast(node, vote)
        if vote.signature not in node.disk.signatures:
            raise Violation("SIGN", f"{node.name} sends a vote at {place[1:]} that is not on disk")
        self._check_lock(node, vote, round_)

    def disk_lost(self, node: SimNode) -> None:
        """Stop checking a validator against its earlier messages. A node that holds one still reports a conflict."""
        self.lost_locks[node.name] = max(self.lost_locks.get(node.name, 0), node.chain.height + 1)
        self.forgotten |= {(place, value): None for place, value in self.cast.items() if place[0] == node.name}
        for signed in (self.cast, self.proposed, self.reached):
            for place in [place for place in signed if place[0] == node.name]:
                del signed[place]

    def _note_cast(self, node: SimNode, vote: Vote) -> tuple[str, int, Round, int]:
        place = (node.name, vote.height, Round(vote.term, vote.attempt), vote.phase)
        if self.cast.setdefault(place, vote.block_hash) != vote.block_hash:
            raise Violation("SIGN", f"{node.name} votes twice at {place[1:]}")
        if vote.signature not in self.seen:
            self.seen[vote.signature] = None
            now = (place[2], vote.phase)
            reached = self.reached.setdefault((node.name, vote.height), now)
            if now < reached:
                raise Violation("MONOTONIC", f"{node.name} votes at {place[1:]} after {reached}")
            self.reached[node.name, vote.height] = now
        return place

    def proposal_sent(self, node: SimNode, body: ProposalBody) -> None:
        proposal = body.proposal
        if not node.honest or proposal.proposer_id != node.name:
            return
        place = (node.name, proposal.height, Round(proposal.term, proposal.attempt))
        if self.proposed.setdefault(place, proposal.block_hash) != proposal.block_hash:
            raise Violation("SIGN", f"{node.name} proposes two blocks at {place[1:]}")

    def vote_accepted(self, node: SimNode, event: VoteReceived) -> None:
        vote = event.vote
        self._note_prevote(vote)
        revoked = vote.key_id in self.known_revocations.get(node.end, {})
        if revoked and event.revoked:
            self.world.kernel.reach("vote under a revoked key")
        elif not revoked:
            self.accepted.setdefault(node.end, {})[vote.signature] = None
        elif node.honest:
            raise Violation("REVOCATION", f"{node.name} accepts a vote under a key that it knows to be revoked")

    def _note_prevote(self, vote: Vote) -> None:
        if vote.phase == PREVOTE and vote.block_hash is not None:
            place = (vote.height, Round(vote.term, vote.attempt), vote.block_hash)
            self.prevoters.setdefault(place, {})[vote.validator_id] = None

    def _check_lock(self, node: SimNode, vote: Vote, round_: Round) -> None:
        if vote.block_hash is None or vote.height <= self.lost_locks.get(node.name, 0):
            return
        locked = self.locks.get((node.name, vote.height))
        if vote.phase == PREVOTE and locked is not None and locked[0] < round_ and locked[1] != vote.block_hash:
            if not self._quorum_between(vote, locked[0], round_):
                raise Violation("LOCK", f"{node.name} at {vote.height} leaves its lock of {locked[0]} in {round_}")
            self.world.kernel.reach("left a lock for a later quorum")
        if vote.phase == PRECOMMIT and (locked is None or locked[0] < round_):
            if locked is not None and locked[1] != vote.block_hash:
                self.world.kernel.reach("locked another block")
            self.locks[node.name, vote.height] = (round_, vote.block_hash)

    def _quorum_between(self, vote: Vote, low: Round, high: Round) -> bool:
        directory = self.directory_at(vote.height)
        weights = {member.member_id: member.weight for member in directory.members}
        for (height, round_, block_hash), voters in self.prevoters.items():
            relevant = height == vote.height and block_hash == vote.block_hash and low <= round_ < high
            if relevant and sum(weights.get(name, 0) for name in voters) >= needed_weight(directory):
                return True
        return False

    def vote_heard(self, node: SimNode, vote: Vote) -> None:
        """Record a received vote, which may be forged."""
        if node.honest and self.world.faulty:
            self.accusations.heard(node, vote)

    def proposal_accepted(self, node: SimNode, proposal: Proposal) -> None:
        """Record that a node has accepted a verified proposal."""
        if node.honest and self.world.faulty:
            self.accusations.offered(node, proposal)

    def evidence_found(self, node: SimNode, evidence: Equivocation) -> None:
        epoch, known = evidence.first.directory_epoch, node.chain.state.directories
        directory = next((entry.directory for entry in known if entry.directory.epoch == epoch), None)
        if directory is None:
            raise Violation("SIGN", f"evidence of an epoch that {node.name} does not know")
        check_equivocation(evidence, directory)
        name = offender_of(evidence)
        if name not in self.world.faulty:
            raise Violation("SIGN", f"evidence against the honest {name}")

    def decided(self, node: SimNode, certificate: CommitCertificate) -> None:
        """Check that a node's own decision uses no vote that arrived after it knew the key was revoked."""
        known, in_time = self.known_revocations.get(node.end, {}), self.accepted.get(node.end, {})
        late = [vote for vote in certificate.votes if vote.key_id in known and vote.signature not in in_time]
        if node.honest and late:
            raise Violation("REVOCATION", f"{node.name} decides {certificate.height} with a revoked key")

    # Blocks

    def directory_at(self, height: int) -> Directory:
        known = [at for at in self.directories if at <= height]
        return self.directories[max(known)] if known else self.world.first_directory

    def committing(self, node: SimNode, bundle: BlockBundle) -> None:
        if node.honest:
            self._check_block(node, bundle, term=node.chain.state.term)
            certificate = bundle.certificate
            self.accusations.decided(node, certificate.height, Round(certificate.term, certificate.attempt))

    def _check_block(self, node: SimNode, bundle: BlockBundle, *, term: int) -> None:
        block, height = bundle.block, bundle.block.height
        block_hash = content_id(encode(block))
        if self.blocks.setdefault(height, block_hash) != block_hash:
            raise Violation("AGREEMENT", f"{node.name} commits a second block at {height}")
        if block.term < term:
            raise Violation("MONOTONIC", f"{node.name} commits term {block.term} after {term} at {height}")
        self._check_quorum(node, bundle, self.directory_at(height))
        if height not in self.bundles:
            self._check_valid(bundle, block_hash)
            self.bundles[height] = bundle
            if bundle.batch.directory is not None:
                self.directories[height + bundle.batch.directory.activation_delay] = bundle.batch.directory
                self.world.kernel.reach("changed the directory")
            if bundle.certificate.attempt or bundle.certificate.term != block.term:
                self.world.kernel.reach("decided in a later round")

    def _check_valid(self, bundle: BlockBundle, block_hash: str) -> None:
        """Check a block's validity when the first node commits it."""
        block, batch, height = bundle.block, bundle.batch, bundle.block.height
        directory = self.directory_at(height)
        parent = self.blocks.get(height - 1, self.world.genesis_state.block_hash)
        stated = (block.prev_block_hash, bundle.certificate.block_hash, block.action_root, block.directory_epoch)
        expected = (parent, block_hash, content_id(encode(batch)), directory.epoch)
        if stated != expected:
            raise Violation("VALID", f"block {height} says {stated}, not {expected}")
        if block.proposer_id not in {item.member_id for item in directory.members}:
            raise Violation("VALID", f"block {height} is by {block.proposer_id}, who is no member")
        for item in batch.actions:
            if self.world.clients.by_id.get(item.action_id) != item:
                raise Violation("VALID", f"block {height} holds an action that no client made")
        if batch.directory is not None and batch.directory not in self.world.chaos.governed:
            raise Violation("VALID", f"block {height} carries a directory that governance did not sign")

    def _check_quorum(self, node: SimNode, bundle: BlockBundle, directory: Directory) -> None:
        certificate = bundle.certificate
        weights = {member.member_id: member.weight for member in directory.members}
        signers = dict.fromkeys(vote.validator_id for vote in certificate.votes)
        weight = sum(weights.get(name, 0) for name in signers)
        if weight < needed_weight(directory) or len(signers) != len(certificate.votes):
            raise Violation("CERTIFICATE", f"{node.name} commits {bundle.block.height} with weight {weight}")
        round_ = Round(certificate.term, certificate.attempt)
        for name in signers:
            if name not in self.world.faulty:
                place = (name, certificate.height, round_, PRECOMMIT)
                was_forgotten = (place, certificate.block_hash) in self.forgotten
                if self.cast.get(place) != certificate.block_hash and not was_forgotten:
                    raise Violation(
                        "CERTIFICATE", f"{node.name} commits {certificate.height} by a vote that {name} never cast"
                    )
        try:
            check_certificate(certificate, directory)
        except AgentWorldError as error:
            raise Violation("CERTIFICATE", f"certificate of {bundle.block.height}: {error}") from error

    def booted(self, node: SimNode) -> None:
        for vote in node.stored.votes if node.honest else ():
            # A vote that was durable before the crash is binding, even if it was never sent.
            self._note_cast(node, vote)
        term = 0
        for bundle in node.chain.bundles if node.honest else ():
            # A block may have reached the disk before its sync completed. The node never reported that commit, so check
            # it now.
            self._check_block(node, bundle, term=term)
            term = bundle.block.term

    def revocation_known(self, node: SimNode, key_id: str) -> None:
        self.known_revocations.setdefault(node.end, {})[key_id] = None

    def lease_checked(self) -> None:
        store = self.world.lease_store
        if store.may_have_two_holders:
            return
        record = store.record
        if record is not None:
            if record.term < self.lease_term:
                raise Violation("MONOTONIC", f"the lease goes from term {self.lease_term} back to {record.term}")
            self.lease_term = record.term
            holder = self.holders.setdefault(record.term, record.holder or "")
            if record.holder not in (None, holder or record.holder):
                raise Violation("MONOTONIC", f"term {record.term} of {holder} is used by {record.holder} again")
            self.holders[record.term] = holder or record.holder or ""
        holders = [node.name for node in self.world.honest if node.up and node.keeper.is_held(node.now)]
        if len(set(holders)) > 1:
            raise Violation("LEASE", f"held by {holders} at once")

    # Memory

    def check_memory(self, node: SimNode) -> None:
        """Check that the node's memory use is bounded by the number of members."""
        if not node.honest:
            return
        members = len(self.world.honest) + len(self.world.faulty) + MEMBERS_LEFT
        for name, count in count_memory(node).items():
            limit = MAX_FROM_ONE_VALIDATOR.get(name, 0) or MAX_PER_MEMBER[name] * members
            if count > limit:
                raise Violation(
                    "BOUNDED", f"{node.name} remembers {count} {name}, at most {limit} are due to {members}"
                )


MEMBERS_LEFT = 3
"""An allowance for removed members, for which a node may still hold state."""

MAX_FROM_ONE_VALIDATOR = {
    "votes of one": 2 * 2 * (2 * 8 + 4 + 2),
    "rounds of one": 64 + 4 + 16 + 2,
    "own votes": 64 + 2 * 16,
}
"""The most state that a single validator can make a node hold, according to the limits in ``consensus.votes``."""

MAX_PER_MEMBER = {
    "reported offences": 1,
    "proposals": 3 * 4,
    "verdicts": 3 * 4,
    "votes for the next height": 8,
}
"""The most state that a node may hold per member."""


def count_memory(node: SimNode) -> dict[str, int]:
    """Return the sizes of the engine's in-memory collections, by kind."""
    voting = node.engine._voting
    if voting is None:
        return {}
    book, proposals = voting.book, voting.proposals
    cast = Counter(name for tally in book._tallies.values() for voters in tally._by_value.values() for name in voters)
    return {
        "votes of one": max(cast.values(), default=0),
        "rounds of one": max(map(len, book._rounds.values()), default=0),
        "reported offences": len(book._reported),
        "proposals": len(proposals._accepted) + len(proposals._blocks) + len(proposals._all_waiting()),
        "verdicts": len(voting.verdicts) + len(voting._validating),
        "own votes": len(voting.own.votes),
        "votes for the next height": sum(len(kept) for kept in node.engine._next_height_buffer._votes.values()),
    }
