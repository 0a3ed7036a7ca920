"""Track the notices in which validators report the actions that they could not execute, or refused to vote for."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import U64, Hash, items_up_to, message
from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.dispute_notices import (
    MAX_SUBJECTS,
    NOTICE_REPEAT_MS,
    NOTICE_VALID_MS,
    ActionDisputed,
    DisputeSide,
    Sides,
)
from agentworld_core.ledger.omissions import MAX_OMISSIONS, SET_ASIDE_MS, Omission, SetAside, SuccessorSetAside
from agentworld_core.messages import MAX_MEMBERS, ActionEnvelope
from agentworld_core.ordering.mempool import Mempool


@message(88, "failure_notice")
class FailureNotice:
    """A validator's notice of the actions that it could not execute as a proposer, or has refused to vote for."""

    height: U64  #: the height of the block that it was building at its latest failure
    failures: Annotated[tuple[Omission, ...], items_up_to(MAX_OMISSIONS)]  #: the other validators try these actions
    vetoed_ids: Annotated[tuple[Hash, ...], items_up_to(MAX_SUBJECTS)]  #: proposed actions that it had set aside


@dataclass(frozen=True, kw_only=True)
class Trial:
    """An action that this validator must try to execute, because a proposer has failed to."""

    action: ActionEnvelope
    proposer_id: str


@dataclass(kw_only=True, eq=False)
class FailureBoard:
    """Holds this validator's failure notice and the notices of the others."""

    own_id: str
    mempool: Mempool
    is_announcing: Callable[[str], bool]

    def __post_init__(self) -> None:
        self._failures: BoundedDict[str, Omission] = BoundedDict(max_size=MAX_OMISSIONS)
        self._failed_height = 0
        self._tried_until_ms: BoundedDict[str, int] = BoundedDict(max_size=MAX_SUBJECTS)
        self._objected_ids: tuple[str, ...] = ()
        self._objected_until_ms = 0
        self._heard: BoundedDict[str, tuple[int, FailureNotice]] = BoundedDict(max_size=MAX_MEMBERS)
        self._causes: BoundedDict[tuple[str, str], Omission] = BoundedDict(max_size=MAX_SUBJECTS)
        self._publish_at_ms = 0

    @property
    def is_idle(self) -> bool:
        """Whether there is no notice to repeat, and none that must expire."""
        return not (self._failures or self._objected_ids or self._heard)

    def add(self, now_ms: int, omission: Omission, *, height: int) -> None:
        """Add a failure to this validator's notice."""
        assert omission.action_id is not None
        self._failures[omission.action_id] = self._causes[self.own_id, omission.action_id] = omission
        self._failed_height, self._publish_at_ms = height, now_ms

    def receive(self, now_ms: int, notice: FailureNotice, *, author_id: str) -> None:
        """Replace the notice of another validator."""
        self._heard[author_id] = now_ms + NOTICE_VALID_MS, notice
        self._causes.set_all(((author_id, failure.action_id or ""), failure) for failure in notice.failures)

    def take_trial(self, now_ms: int, next_height: int) -> Trial | None:
        """Return a pending action that a proposer has failed to execute, and that this validator has not tried yet."""
        for author_id, (_, notice) in self._heard.items():
            for failure in notice.failures if notice.height <= next_height else ():
                action_id = failure.action_id or ""
                entry = self.mempool.get(action_id)
                is_new = self._tried_until_ms.get(action_id, now_ms) <= now_ms and not self.is_announcing(action_id)
                if entry is not None and is_new:
                    self._tried_until_ms[action_id] = now_ms + SET_ASIDE_MS // 2
                    self._heard.move_to_end(author_id)  # a liar's notice must not delay the others
                    return Trial(action=entry.action, proposer_id=author_id)
        return None

    def note_objection(self, now_ms: int, action_ids: Sequence[str]) -> None:
        """Record the actions for which this validator has refused to prevote a block, so that its proposer is told."""
        self._objected_ids, self._objected_until_ms = tuple(action_ids[:MAX_SUBJECTS]), now_ms + NOTICE_VALID_MS
        self._publish_at_ms = now_ms

    def take_due_notice(self, now_ms: int) -> FailureNotice | None:
        """Return this validator's notice if it has changed or must be repeated, and otherwise None."""
        if not (self._failures or self._objected_ids) or now_ms < self._publish_at_ms:
            return None
        self._publish_at_ms = now_ms + NOTICE_REPEAT_MS
        return FailureNotice(self._failed_height, tuple(self._failures.values()), self._objected_ids)

    def build_error(self, action_id: str, sides: Sides) -> SetAside:
        """Return the error for the sender of an action that a quorum has announced with these sides."""
        match sides:
            case ():
                return SuccessorSetAside()
            case (DisputeSide(validators=(proposer_id,), engines=(), failed=True),):
                cause = self._causes.get((proposer_id, action_id), Omission(action_id, None, False))
                return SetAside(cause, proposer_id)
        return ActionDisputed(action_id, sides)

    def vetoed_by_others(self) -> set[str]:
        """Return the actions for which other validators have refused a block."""
        return {action_id for _, notice in self._heard.values() for action_id in notice.vetoed_ids}

    def expire(self, now_ms: int) -> None:
        """Forget the failures that are no longer announced, and the outdated notices."""
        for action_id in [action_id for action_id in self._failures if not self.is_announcing(action_id)]:
            del self._failures[action_id]
        for author_id in [author_id for author_id, (until_ms, _) in self._heard.items() if until_ms <= now_ms]:
            del self._heard[author_id]
        if self._objected_until_ms <= now_ms:
            self._objected_ids = ()
