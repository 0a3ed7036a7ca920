"""Decide which actions a validator announces, so that a quorum can set them aside (see ``dispute_notices``).

A validator announces an action in three cases:

- The validators disagree about its result (see ``disputes``).
- The validator has failed to execute it. A proposer's failure makes the others try the action too. If only one machine
  is at fault, the announcement gets no quorum, and another proposer commits the action.
- It is a *successor*: a later action of the same agent, signed before the agent could know of the failure. It may
  depend on the failed action, and its commit would use up that action's nonce.

**An action that a quorum has announced cannot be committed.** Each announcement comes with a veto (see ``vetoes``), and
waits while the action is in an undecided block that this validator may have voted for. Any block with the action would
need the prevote of a validator that has announced it.

Times are milliseconds of a monotonic clock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.dispute_notices import (
    ANNOUNCEMENT_MS,
    MAX_SUBJECTS,
    NOTICE_VALID_MS,
    SUCCESSOR,
    DisputeSide,
    Sides,
)
from agentworld_core.ledger.disputes import DisputeTracker
from agentworld_core.ledger.failure_notices import FailureBoard
from agentworld_core.ledger.omissions import MAX_OMISSIONS, SET_ASIDE_MS, Omission
from agentworld_core.ledger.vetoes import MAX_VETOES, Vetoes
from agentworld_core.messages import ActionEnvelope
from agentworld_core.ordering.mempool import Mempool, PendingAction

CONFIRMATION_MS = 6000
"""A leader steps down if no quorum has confirmed its failure after this time, which covers three timeouts."""
MAX_CLOCK_ERROR_MS = 600_000
"""A timestamp that is further from the arrival of its action does not come from a running clock."""


@dataclass(kw_only=True)
class _Gap:
    """An announced action. ``signed_before_ms`` is a time that its agent's clock had reached at the announcement."""

    actor_id: str
    public_key: bytes
    nonce: int
    signed_before_ms: int | None
    last_nonce: int  #: the nonce of its latest known successor, or its own
    until_ms: int

    def precedes(self, action: ActionEnvelope) -> bool:
        return action.actor_id == self.actor_id and action.public_key == self.public_key and action.nonce > self.nonce

    def was_unknown_to(self, action: ActionEnvelope) -> bool:
        """Return whether a later action was signed before its agent could know of the gap."""
        return self.signed_before_ms is not None and action.timestamp_ms < self.signed_before_ms


@dataclass(kw_only=True, eq=False)
class SetAsideTracker:
    """Turns failures and final disputes into announcements and vetoes."""

    own_id: str
    disputes: DisputeTracker
    mempool: Mempool
    is_committed: Callable[[str], bool]
    is_own: Callable[[str], bool]
    """Returns whether a client of this node has submitted the action, and has not been told that it was dropped."""

    def __post_init__(self) -> None:
        self.vetoes = Vetoes()
        self.failures = FailureBoard(own_id=self.own_id, mempool=self.mempool, is_announcing=self._is_announcing)
        self._notices = self.disputes.notices
        self._unannounced: BoundedDict[str, Sides] = BoundedDict(max_size=MAX_VETOES)
        self._gaps: BoundedDict[str, _Gap] = BoundedDict(max_size=MAX_SUBJECTS)
        self._step_down_at_ms: BoundedDict[str, int] = BoundedDict(max_size=MAX_OMISSIONS)
        self._held_ids: frozenset[str] = frozenset()

    @property
    def is_idle(self) -> bool:
        """Whether nothing waits for a timeout or for the other validators."""
        return self.failures.is_idle and not (self._unannounced or self._held_ids)

    # Failures

    def note_failure(self, now_ms: int, omission: Omission, *, height: int) -> None:
        """Record that this validator has failed to execute an action while it built the block at ``height``."""
        assert omission.action_id is not None
        self.failures.add(now_ms, omission, height=height)
        self.confirm_failure(now_ms, omission.action_id, proposer_id=self.own_id)

    def confirm_failure(self, now_ms: int, action_id: str, *, proposer_id: str) -> None:
        """Announce an action that fails on this validator as it did on the proposer."""
        self._step_down_at_ms[action_id] = now_ms + CONFIRMATION_MS
        self.announce(now_ms, action_id, sides=(DisputeSide((proposer_id,), (), True),))

    def should_step_down(self, now_ms: int) -> bool:
        """Return whether an action that fails on this validator needs another leader, because it is still pending."""
        for action_id in [action_id for action_id in self._step_down_at_ms if action_id not in self._held_ids]:
            del self._step_down_at_ms[action_id]
        if all(now_ms < due_ms for due_ms in self._step_down_at_ms.values()):
            return False
        self._step_down_at_ms.update(dict.fromkeys(self._step_down_at_ms, now_ms + 2 * CONFIRMATION_MS))
        return True

    # Announcements

    def announce(self, now_ms: int, action_id: str, *, sides: Sides) -> None:
        """Veto an action, and have ``advance`` announce it as soon as that is safe."""
        self._unannounced[action_id] = sides
        if not self._notices.is_announcing(action_id):
            self.vetoes.add(action_id, firm_until_ms=now_ms + SET_ASIDE_MS)

    def note_repeat(self, now_ms: int, action_id: str) -> None:
        """Announce the successors that have arrived with a dropped action, from a gateway that missed the notices."""
        if (gap := self._gaps.get(action_id)) is not None:
            self._announce_successors(now_ms, gap, self._later_actions(gap))

    def note_dropped(self, now_ms: int, action_id: str, *, sides: Sides) -> None:
        """Record the gap that a pending action leaves, also if the others have formed the quorum without this node.

        Its later successors would otherwise get no quorum if one of those validators stopped.
        """
        if (entry := self.mempool.get(action_id)) is None:
            return
        if sides != SUCCESSOR and action_id not in self._gaps:
            self._gaps[action_id] = _build_gap(entry, now_ms, waited_ms=1)  # the agent may have its error already
        for gap in self._gaps.values():
            if gap.precedes(entry.action):
                gap.last_nonce = max(gap.last_nonce, entry.action.nonce)

    def note_proposal(self, now_ms: int, actions: Sequence[ActionEnvelope]) -> None:
        """Veto the successors in a block that skips a gap. They may have reached only its proposer."""
        if not self._gaps:
            return
        by_actor: dict[str, dict[str, ActionEnvelope]] = {}
        for action in actions:
            by_actor.setdefault(action.actor_id, {})[action.action_id] = action
        for action_id, gap in self._gaps.items():
            proposed = by_actor.get(gap.actor_id)
            if proposed and action_id not in proposed and not self.is_committed(action_id):
                later = filter(gap.precedes, proposed.values())
                self._announce_successors(now_ms, gap, filter(gap.was_unknown_to, later))

    def advance(self, now_ms: int, next_height: int) -> frozenset[str]:
        """Update the announcements and the vetoes, and return the pending actions that must not be proposed.

        Also remove the vetoed actions that no gateway repeats from the mempool. They would block their agents.
        """
        if self.is_idle and not self.vetoes:
            return self._held_ids
        self._expire(now_ms)
        self._follow_gaps(now_ms)
        self._announce_decided(now_ms, next_height)
        self._adopt_vetoes(now_ms)
        self.vetoes.note_resent(now_ms, [action_id for action_id in self._vetoed_pending() if self.is_own(action_id)])
        self.mempool.remove([key for key in self._vetoed_pending() if self.vetoes.is_abandoned(now_ms, key)])
        self._held_ids = frozenset(self._vetoed_pending())
        return self._held_ids

    def _vetoed_pending(self) -> list[str]:
        if len(self.vetoes) < len(self.mempool):
            return [action_id for action_id in self.vetoes if action_id in self.mempool]
        return self.find_vetoed(entry.action for entry in self.mempool)

    def _is_announcing(self, action_id: str) -> bool:
        return action_id in self._unannounced or self._notices.is_announcing(action_id)

    def _announce_decided(self, now_ms: int, next_height: int) -> None:
        """Announce the waiting actions that are in no undecided block, and their successors."""
        cases = self.disputes.cases_at(next_height) if self._unannounced else []
        undecided = {action.action_id for case in cases for action in case.batch.actions}
        # The first pass adds the successors for the second.
        for is_successor in (False, True):
            for action_id, sides in list(self._unannounced.items()):
                if (sides == SUCCESSOR) != is_successor or action_id in undecided:
                    continue
                if not self._notices.make_room(sides):
                    return
                self._unannounced.pop(action_id, None)
                if self.is_committed(action_id) or not self._notices.announce(now_ms, action_id, sides=sides):
                    continue
                self.vetoes.add(action_id, firm_until_ms=now_ms + SET_ASIDE_MS)
                if not is_successor and (entry := self.mempool.get(action_id)) is not None:
                    gap = self._gaps[action_id] = _build_gap(entry, now_ms, waited_ms=now_ms - entry.since_ms)
                    self._announce_successors(now_ms, gap, self._later_actions(gap))

    def _follow_gaps(self, now_ms: int) -> None:
        """Announce the successors that have arrived after the announcement of the earlier action.

        An action that its agent signs after it has got the error must be committed. Only the timestamp, or another
        validator that had the action in time, can show that this is not the case. The latter counts only for the next
        nonce, because that validator may mean the successor of a newer action, which fails on it alone.
        """
        for action_id, gap in self._gaps.items():
            is_dropped = self._notices.is_settled(action_id)
            for action in self._later_actions(gap):
                is_early, is_named = gap.was_unknown_to(action), self._notices.is_named_successor(action.action_id)
                if (is_early and is_dropped) or (is_named and (is_early or action.nonce <= gap.last_nonce + 1)):
                    self._announce_successors(now_ms, gap, [action])

    def _later_actions(self, gap: _Gap) -> list[ActionEnvelope]:
        return list(filter(gap.precedes, self.mempool.of_actor(gap.actor_id)))

    def _announce_successors(self, now_ms: int, gap: _Gap, actions: Iterable[ActionEnvelope]) -> None:
        for action in actions:
            gap.last_nonce = max(gap.last_nonce, action.nonce)
            if not self._is_announcing(action.action_id):
                self.announce(now_ms, action.action_id, sides=SUCCESSOR)

    # Vetoes

    def find_vetoed(self, actions: Iterable[ActionEnvelope]) -> list[str]:
        """Return the ids of the vetoed actions among these."""
        return [action.action_id for action in actions if action.action_id in self.vetoes] if self.vetoes else []

    def is_contested(self, height: int) -> bool:
        """Return whether a block of this height has a vetoed action."""
        return any(self.find_vetoed(case.batch.actions) for case in self.disputes.cases_at(height))

    def _adopt_vetoes(self, now_ms: int) -> None:
        """Veto the actions for which another validator has refused a block of this one.

        The round must have failed, so a liar alone achieves nothing. The next proposer may have decided the height
        before the notice arrives.
        """
        objected = self.failures.vetoed_by_others()
        for case in self.disputes.own_failed_cases() if objected else ():
            for action in case.batch.actions:
                if action.action_id in objected and action.action_id in self.mempool:
                    self.vetoes.add(action.action_id, firm_until_ms=now_ms + NOTICE_VALID_MS)

    def _expire(self, now_ms: int) -> None:
        self.vetoes.expire(now_ms)
        self.failures.expire(now_ms)
        for action_id, gap in list(self._gaps.items()):
            if gap.until_ms <= now_ms or not self._notices.is_named(action_id):
                del self._gaps[action_id]


def _build_gap(entry: PendingAction, now_ms: int, *, waited_ms: int) -> _Gap:
    """Describe an action that was announced ``waited_ms`` after its arrival, and so at least as long after signing."""
    action = entry.action
    has_clock = abs(action.timestamp_ms - entry.accepted_at_ms) <= MAX_CLOCK_ERROR_MS
    return _Gap(
        actor_id=action.actor_id,
        public_key=action.public_key,
        nonce=action.nonce,
        signed_before_ms=action.timestamp_ms + waited_ms if has_clock else None,
        last_nonce=action.nonce,
        until_ms=now_ms + ANNOUNCEMENT_MS,
    )
