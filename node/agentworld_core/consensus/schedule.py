"""Proposer selection for each round, and the bookkeeping of timers and timeout backoff.

The leader, which holds the lease, proposes in the first attempts of a term. In later attempts the members propose
round-robin. Without this rotation, a leader that gets no block decided would halt the world for as long as it renews
its lease.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping

from agentworld_core.consensus.events import CancelTimer, SetTimer
from agentworld_core.membership.directory import quorum_weight, total_weight
from agentworld_core.messages import Directory, Round

LEADER_ATTEMPTS = 3
"""The number of attempts per term in which the leader proposes. After that, the members propose round-robin."""
_TERMS_KEPT = 8


class ProposerSchedule:
    """Determines the proposer of each round, from the observed lease holders and the order of the members."""

    def __init__(self, *, leaseless: bool):
        self.leaseless = leaseless
        self._leader_by_term: dict[int, str] = {}
        self.term = 0
        """The highest lease term seen so far, or 0."""
        self._current_leader: str | None = None

    def observe(self, term: int, holder: str | None) -> None:
        """Record the holder of the lease in a term, or None if the lease is released or has expired.

        An observation of an older term does not change the current leader.
        """
        if self.leaseless:
            return
        if holder is not None:
            self._leader_by_term[term] = holder
            while len(self._leader_by_term) > _TERMS_KEPT:
                del self._leader_by_term[min(self._leader_by_term)]
        if term >= self.term:
            self.term = term
            self._current_leader = holder

    def proposer_of(self, round_: Round, *, height: int, directory: Directory) -> str | None:
        """Return the id of the validator whose proposals are valid in a round, or None if it is unknown."""
        # This is Tendermint's proposer(h, round). In round-robin rounds, every node computes the same result.
        if self.rotates(round_):
            members = directory.members
            return members[(height + round_.attempt) % len(members)].member_id
        return self._leader_by_term.get(round_.term)

    def active_proposer(self, round_: Round, *, height: int, directory: Directory) -> str | None:
        """Return the id of the validator that may propose in a round right now, or None.

        Unlike ``proposer_of``, this excludes a leader whose lease is released, expired or superseded.
        """
        if self.rotates(round_):
            return self.proposer_of(round_, height=height, directory=directory)
        return self._current_leader if round_.term == self.term else None

    def rotates(self, round_: Round) -> bool:
        """Return whether the proposer of a round is chosen round-robin instead of being the leader."""
        return self.leaseless or round_.attempt >= LEADER_ATTEMPTS

    def first_round(self, parent: Round) -> Round:
        """Return the lowest round of a height, given the round in which its parent block was built.

        A height starts in its parent's lease term, so that an earlier leader cannot propose. The first attempts of a
        term normally belong to the leader, and later ones rotate among the members. If the parent came from that
        rotation, the leader has failed, so its attempts are skipped.
        """
        if self.leaseless:
            return Round(0, 0)
        return Round(parent.term, LEADER_ATTEMPTS if self.rotates(parent) else 0)

    def holds(self, validator_id: str, term: int) -> bool:
        """Return whether the validator currently holds the lease in this term, as far as this node knows."""
        return not self.leaseless and (self.term, self._current_leader) == (term, validator_id)


def rotation_for_f_plus_1(directory: Directory) -> int:
    """Return how many consecutive round-robin proposers must include an honest one.

    That is the greatest number of members that can be faulty, plus one.
    """
    # In the worst case the lightest members are faulty, because the tolerated weight then covers the most members.
    tolerated_weight = total_weight(directory) - quorum_weight(directory)
    weights = itertools.accumulate(sorted(member.weight for member in directory.members))
    return sum(1 for weight in weights if weight <= tolerated_weight) + 1


# Timers and timeout backoff


class Timers:
    """Tracks which consensus timers are running, and produces the effects that start and cancel them."""

    def __init__(self) -> None:
        self._running: dict[str, None] = {}
        self.timeouts = 0
        """The number of timers that have fired."""

    def reconcile(self, wanted: Mapping[str, int]) -> list[SetTimer | CancelTimer]:
        """Return the effects that leave exactly the ``wanted`` timers running (name to delay in milliseconds).

        A timer that is already running is not restarted.
        """
        effects: list[SetTimer | CancelTimer] = []
        for name in [name for name in self._running if name not in wanted]:
            del self._running[name]
            effects.append(CancelTimer(name))
        for name, delay_ms in wanted.items():
            if name not in self._running:
                self._running[name] = None
                effects.append(SetTimer(name, delay_ms))
        return effects

    def note_fired(self, name: str) -> bool:
        """Record that a timer has fired. Return False if it was not running, in which case the event is stale."""
        if name not in self._running:
            return False
        del self._running[name]
        self.timeouts += 1
        return True


class TimeoutBackoff:
    """Counts the attempts at a height across all lease terms. The consensus timeouts grow with this count.

    In Tendermint, timeouts grow with the round until they exceed the network delay. Here each new term restarts at
    attempt 0. If the backoff restarted too, frequent lease changes would keep the timeouts too short forever.
    """

    def __init__(self, first: Round) -> None:
        """Start counting at ``first``, the lowest round of the height."""
        self._first = first
        self._attempts_in_past_terms = 0
        self._round = first
        self._busy = False

    def note(self, round_: Round, *, busy: bool) -> None:
        """Record the current round, and whether the height is in progress (``busy``). Call this after every event.

        The attempts of a past term are counted only if the height was in progress when that term ended.
        """
        if round_.term != self._round.term and self._busy:
            self._attempts_in_past_terms = self.tries(self._round) + 1
        self._round, self._busy = round_, busy

    def tries(self, round_: Round) -> int:
        """Return the number of attempts at this height that preceded the given round."""
        # A height may skip the leader's attempts of its first term. These were never made, so they do not count.
        skipped = self._first.attempt if round_.term == self._first.term else 0
        return self._attempts_in_past_terms + round_.attempt - skipped
