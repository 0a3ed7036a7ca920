"""Vote recovery: decide when a validator that has just started may sign again.

A validator cannot tell an ordinary restart from a restored backup by looking at its own disk. If the disk has lost
votes, signing again could be equivocation. The validator therefore asks the other nodes for its own votes at every
start, and signs nothing until it has enough reports:

- If its vote record looks complete, and no report contains a newer vote, the reports of a quorum are enough.
- If the record is missing or outdated, it needs the reports of all members, because a single member may hold a vote
  that it has forgotten. Without them, it abstains until the world is past the heights at which it can have signed.

"Vote recovery" in docs/develop/consensus-protocol.md states the guarantee and its assumptions.

The wait for an unreachable member has no timeout, because that member may hold the only copy of a lost vote. Always
abstaining for one height is no alternative: it would stop every world that needs this validator for its quorum.
"""

from __future__ import annotations

import enum

from agentworld_core.consensus.equivocation import Slot, slot_of
from agentworld_core.consensus.events import DurableVotes, VoteReceived, VoteRecord, VoteReportReceived
from agentworld_core.membership.directory import f_plus_1_weight, find_member, quorum_weight, total_weight
from agentworld_core.messages import Directory, Member, Proposal, Vote

VOTE_RECORD_LOST = "its vote record is missing or outdated"
"""The status text of a validator that may have lost votes, and waits for unreachable members to report them.

It is the prefix of the node's ``sync.reason``. The operator matches on it.
"""

MAX_FORGOTTEN = 1024
"""The most own votes and proposals, lost from disk and reported by peers, that are held in memory.

Only a thief with the validator's key could sign this many.
"""


class RecoveryState(enum.Enum):
    """Whether a restarted validator, whose disk may have lost votes, may sign at the current height."""

    WAITING = "waiting"
    """Reports from peers are missing, so the validator must not sign."""
    STANDBY = "standby"
    """The validator may have signed at this height before. It abstains unless the others cannot decide without it."""
    REPLAYING = "replaying"
    """The validator may have signed at this height before, but the others cannot decide without it.

    It repeats the votes that peers have reported, and never contradicts them.
    """
    DONE = "done"


class VoteRecovery:
    """Collects the peers' reports of a validator's own votes after a start, and decides whether it may sign."""

    def __init__(self, own_id: str, record: VoteRecord, durable: DurableVotes):
        self._own_id = own_id
        self._first_height = record.first_height
        stored: list[Vote | Proposal] = [*durable.votes, *(body.proposal for body in durable.proposals)]
        # ``durable`` omits the committed heights. If the record ends at one of these, it covers that height entirely.
        last_stored = max(map(slot_of, stored), default=_slot_before(record.last_height + 1))
        # A validator signs in slot order, so the record is missing exactly the messages after this slot.
        self._last_slot = max(last_stored, _slot_before(record.recovered_at))
        # The exception is a height whose replay was interrupted: it has repeated reported votes without storing them.
        self._replayed_height = None if record.is_complete else last_stored[0]
        self._recovered_at = record.recovered_at
        self._stored_slots = set(map(slot_of, stored))
        self._reports: dict[str, VoteReportReceived] = {}
        self._forgotten: dict[Slot, VoteReceived | Proposal] = {}
        self.is_complete = record.is_complete
        """True while the record on disk is assumed to hold every vote that could still be contradicted."""
        # The engine sets the following three flags.
        self.peers_asked = False  # the connected peers have had time to report
        self.is_waived = False  # an administrator has waived the missing reports
        self.is_needed = False  # the other validators have not decided the height within the standby timeout
        self.state = RecoveryState.WAITING
        self.missing: tuple[str, ...] = ()
        """The ids of the members that have not yet reported which of this validator's votes they hold.

        A report from above the current height does not count.
        """

    def restart(self) -> None:
        """Discard the reports, because another process with the same key may sign after they were made."""
        if self.state is RecoveryState.DONE:
            # The messages that the finished recovery has dealt with must not make the record look outdated again.
            self._last_slot = max(self._last_slot, _slot_before(self._recovered_at))
            self._replayed_height, self.is_waived = None, False
            self._forgotten.clear()
        self._reports.clear()
        self.peers_asked = self.is_needed = False
        self.state = RecoveryState.WAITING

    def has_voted_before(self, height: int) -> bool:
        """Return whether this validator's disk holds a vote or proposal that it signed below the given height."""
        return 0 < self._first_height < height

    def note_stored(self, signed: Vote | Proposal) -> None:
        """Record a message that this process has signed and stored, so that it is never mistaken for a lost one."""
        self._first_height = self._first_height or signed.height
        self._last_slot = max(self._last_slot, slot_of(signed))
        if signed.height == self._replayed_height:
            self._stored_slots.add(slot_of(signed))

    def note_report(self, event: VoteReportReceived) -> None:
        """Record a peer's verified report of this validator's votes and proposals."""
        self._reports[event.peer_id] = event
        for vote in event.report.votes:
            self.note_from_peer(VoteReceived(vote, vote.key_id in event.revoked_key_ids))
        for proposal in event.report.proposals:
            self.note_from_peer(proposal)

    def note_from_peer(self, signed: VoteReceived | Proposal) -> bool:
        """Record an own vote or proposal that a peer has sent, and return whether it is missing from the disk.

        A missing message marks the vote record as incomplete.
        """
        slot = slot_of(signed.vote if isinstance(signed, VoteReceived) else signed)
        is_gap = slot[0] == self._replayed_height and slot not in self._stored_slots
        if slot <= self._last_slot and not is_gap:
            return False
        self.is_complete = False
        if len(self._forgotten) < MAX_FORGOTTEN:
            self._forgotten.setdefault(slot, signed)
        return True

    def forgotten_at(self, height: int) -> list[VoteReceived | Proposal]:
        """Return the own votes and proposals at a height that peers have reported but the disk has lost."""
        return [signed for slot, signed in self._forgotten.items() if slot[0] == height]

    def update(self, height: int, directory: Directory) -> None:
        """Recompute ``state`` (whether the validator may sign) and ``missing`` for the height being decided."""
        # A member without a peer id cannot be asked. A report from a greater height proves nothing about this height:
        # its sender may have dropped these votes, or may lie about its height. Such a report is treated as missing.
        others = [member for member in directory.members if member.member_id != self._own_id and member.peer_id]
        answered = [member for member in others if self._has_answered(member, height)]
        self.missing = tuple(member.member_id for member in others if member not in answered)
        if not self.peers_asked or not _is_quorum_with(answered, others, directory):
            self.state = RecoveryState.WAITING
        elif self.is_complete:
            self.state = RecoveryState.DONE
        elif self.missing and not self._may_skip_missing(height, directory, answered, others):
            self.state = RecoveryState.WAITING
        elif height > self._last_doubtful_height():
            self.state, self.is_complete = RecoveryState.DONE, True
            self._recovered_at = height
        elif self.is_needed or self._is_in_every_quorum(directory):
            self.state = RecoveryState.REPLAYING
        else:
            self.state = RecoveryState.STANDBY

    def _has_answered(self, member: Member, height: int) -> bool:
        answer = self._reports.get(member.peer_id)
        return answer is not None and answer.report.height <= height

    def _may_skip_missing(
        self, height: int, directory: Directory, answered: list[Member], others: list[Member]
    ) -> bool:
        """Return whether a validator whose disk may have lost votes can resume before all members have reported them.

        It can if an administrator has allowed it, if it is not a member, or if no quorum has voted before. It also can
        if the reports prove that it cannot have signed at this height yet.
        """
        if self.is_waived or find_member(directory, self._own_id) is None:
            return True
        reports = [self._reports[member.peer_id].report for member in answered]
        if not self.has_voted_before(height) and not any(report.has_voted_before for report in reports):
            # A quorum has no earlier votes: the world is new, or all of it has been restored.
            return True
        # To sign at a height, the validator needed a quorum's precommits for the height below. That is impossible if
        # members that overlap every quorum had not even reached the height below when they reported.
        behind = [member for member in answered if self._has_answered(member, height - 2)]
        overlaps = sum(member.weight for member in behind) >= f_plus_1_weight(directory)
        return overlaps and _is_quorum_with(behind, others, directory)

    def _last_doubtful_height(self) -> int:
        """Return the greatest height of a message that peers have reported and the disk has lost, or 0."""
        return max((slot[0] for slot in self._forgotten), default=0)

    def _is_in_every_quorum(self, directory: Directory) -> bool:
        """Return whether the other validators can never form a quorum alone, which makes abstaining pointless."""
        own = find_member(directory, self._own_id)
        return own is not None and total_weight(directory) - own.weight < quorum_weight(directory)


def _slot_before(height: int) -> Slot:
    """Return a (height, term, attempt, phase) key that sorts just before all votes and proposals of this height."""
    return (height, -1, 0, 0)


def _is_quorum_with(chosen: list[Member], others: list[Member], directory: Directory) -> bool:
    """Return whether a quorum remains if, of the members in ``others``, only the ``chosen`` ones count.

    Members of the directory that are not in ``others``, such as this validator, always count.
    """
    excluded_weight = sum(member.weight for member in others if member not in chosen)
    return total_weight(directory) - excluded_weight >= quorum_weight(directory)
