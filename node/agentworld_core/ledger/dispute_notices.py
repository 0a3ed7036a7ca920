"""Dispute notices, in which validators announce the actions and beats that can get no quorum for any result.

A node sets an action aside, or postpones the beat (the periodic timer event), once validators with the weight of a
quorum have announced it. A lower threshold would let a liar drop an action together with one honest validator that has
lost its connection to another. Gossip may lose a notice, so each validator repeats its own.

``set_aside`` decides which actions a validator announces.
"""

from __future__ import annotations

import re
from collections.abc import Container, Sequence
from typing import Annotated

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import U64, Hash, Id, encode, items_up_to, message
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.execution_report import Engine
from agentworld_core.ledger.omissions import BEAT_RETRY_MS, RESUBMISSION_ADVICE, SET_ASIDE_MS, SetAside
from agentworld_core.membership.directory import is_quorum
from agentworld_core.messages import MAX_MEMBERS, Directory

MAX_MESSAGE_BYTES = 256 * 1024
MAX_SUBJECTS = 2048
NOTICE_REPEAT_MS = 2000
NOTICE_VALID_MS = 5000
"""A received notice counts toward a quorum for this long."""
ANNOUNCEMENT_MS = SET_ASIDE_MS - 2 * NOTICE_VALID_MS
"""How long an action is announced. Even a delayed notice then expires before the sender may submit it again."""
MAX_NAMED = 4
"""A message names at most this many sides, and this many validators and engines of each."""

CAUSE = "disagreement"
"""The ``reason`` of the error, and the ``cause`` in the metrics."""
REMEDY = (
    "run all validators with the same release on the same CPU architecture, or upgrade the world's protocol version"
)

_UNSAFE_CHARACTER = re.compile(r"[^A-Za-z0-9 ._+-]")

Subject = str | int
"""The id of a disputed action, or the world time at which a disputed beat is due."""


@message(83, "dispute_side")
class DisputeSide:
    """The validators that have the same result for a disputed action or beat."""

    validators: Annotated[tuple[Id, ...], items_up_to(MAX_MEMBERS)]
    engines: Annotated[tuple[Engine, ...], items_up_to(MAX_NAMED)]  #: the different engines that they have reported
    failed: bool  #: true: these validators have no result, because their execution failed


Sides = tuple[DisputeSide, ...]
SUCCESSOR: Sides = ()
"""The sides of an action that is announced only because it follows another announced action of its agent."""


@message(84, "dispute")
class Dispute:
    """Actions, or a periodic timer event (beat), about which the validators are split in the same way."""

    action_ids: Annotated[tuple[Hash, ...], items_up_to(MAX_SUBJECTS)]
    beat_due_ms: U64 | None  #: the world time at which the disputed beat is due; null: no beat is disputed
    sides: Annotated[tuple[DisputeSide, ...], items_up_to(MAX_MEMBERS)]


@message(85, "dispute_notice")
class DisputeNotice:
    """A validator's notice of the actions and beats for which no result can get a quorum."""

    disputes: Annotated[tuple[Dispute, ...], items_up_to(MAX_SUBJECTS)]


def describe_sides(sides: Sides) -> str:
    """Name the validators on each side and their engines. Peers supply the engines, so they are sanitized."""
    descriptions = []
    for side in sides[:MAX_NAMED]:
        engines = ", ".join(_UNSAFE_CHARACTER.sub("?", engine) for engine in side.engines)
        failure = "; the execution failed" if side.failed else ""
        descriptions.append(f"{_join_first(side.validators)} ({engines}{failure})")
    if len(sides) > MAX_NAMED:
        descriptions.append(f"{len(sides) - MAX_NAMED} more")
    return " against ".join(descriptions)


def describe_dispute(subject: str, sides: Sides) -> str:
    """Return a sentence that says which validators disagree about ``subject``."""
    return f"the validators disagree about {subject}: {describe_sides(sides)}"


def _join_first(names: Sequence[str]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more


class ActionDisputed(SetAside):
    """The validators disagree about the action's result and have dropped it. The action has not used its nonce."""

    def __init__(self, action_id: str, sides: Sides):
        AgentWorldError.__init__(
            self,
            f"the action was set aside: {describe_dispute('its result', sides)}",
            field="action_id",
            value=action_id,
            reason=CAUSE,
            remedy=f"ask the world's administrator to {REMEDY}. {RESUBMISSION_ADVICE}",
        )
        self.administrator_remedy = REMEDY


class NoticeBoard:
    """Tracks the validators' dispute notices, and the subjects that a quorum has announced (*settled* ones)."""

    def __init__(self) -> None:
        # Each table maps a subject to the time at which its entry expires, and to the sides.
        self._own: BoundedDict[Subject, tuple[int, Sides]] = BoundedDict(max_size=MAX_SUBJECTS)
        self._settled: BoundedDict[Subject, tuple[int, Sides]] = BoundedDict(max_size=2 * MAX_SUBJECTS)
        self._heard: BoundedDict[str, BoundedDict[Subject, tuple[int, Sides]]] = BoundedDict(max_size=MAX_MEMBERS)
        self._publish_at_ms = 0

    @property
    def is_idle(self) -> bool:
        """Whether there is no notice to repeat, and no entry that must expire."""
        return not (self._own or self._settled or self._heard)

    def settled(self) -> dict[Subject, Sides]:
        """Return the actions that are set aside and the beat that is postponed, each with its sides."""
        return {subject: sides for subject, (_, sides) in self._settled.items()}

    def is_settled(self, subject: Subject) -> bool:
        """Return whether a quorum has recently announced a subject."""
        return subject in self._settled

    def is_announcing(self, subject: Subject) -> bool:
        """Return whether this validator's notices have a subject."""
        return subject in self._own

    def is_named(self, action_id: str) -> bool:
        """Return whether any validator announces an action."""
        return action_id in self._own or any(action_id in heard for heard in self._heard.values())

    def is_named_successor(self, action_id: str) -> bool:
        """Return whether any validator announces an action because it follows another announced one."""
        return any(action_id in heard and heard[action_id][1] == SUCCESSOR for heard in self._heard.values())

    def make_room(self, sides: Sides) -> bool:
        """Make room for one more announcement with these sides, or return False if a successor must wait for it.

        Successors must displace neither the action that they follow, nor each other before they are settled.
        """
        if len(self._own) < MAX_SUBJECTS:
            return True
        if sides != SUCCESSOR:
            _evict_successor(self._own, among=self._own)
            return True
        return _evict_successor(self._own, among=self._settled)

    def announce(self, now_ms: int, subject: Subject, *, sides: Sides) -> bool:
        """Add a subject to this validator's notices, or replace its sides. Return whether it is new."""
        is_new = subject not in self._own
        # The last notice must expire before the subject is tried again, or it would be settled a second time.
        duration_ms = ANNOUNCEMENT_MS if isinstance(subject, str) else BEAT_RETRY_MS - NOTICE_VALID_MS
        until_ms = now_ms + duration_ms if is_new else self._own[subject][0]
        self._own[subject] = until_ms, sides
        self._publish_at_ms = now_ms
        return is_new

    def take_due_notice(self, now_ms: int) -> DisputeNotice | None:
        """Return this validator's notice if it has changed or must be repeated, and otherwise None."""
        if not self._own or now_ms < self._publish_at_ms:
            return None
        self._publish_at_ms = now_ms + NOTICE_REPEAT_MS
        entries = [(subject, sides) for subject, (_, sides) in self._own.items()]
        while len(encode(notice := _build_notice(entries))) > MAX_MESSAGE_BYTES:
            entries = entries[len(entries) // 2 :]
        return notice

    def receive(
        self, now_ms: int, notice: DisputeNotice, *, author_id: str, directory: Directory
    ) -> dict[Subject, Sides]:
        """Replace a member's notice, which may be this validator's own. Return the subjects that it has settled."""
        heard = self._heard[author_id] = BoundedDict(max_size=MAX_SUBJECTS)
        for dispute in notice.disputes:
            if sum(len(side.validators) for side in dispute.sides) > len(directory.members):
                continue  # the sides are invented, and comparing them for each action would take long
            beats = () if dispute.beat_due_ms is None else (dispute.beat_due_ms,)
            subjects: list[Subject] = [*dispute.action_ids, *beats]
            heard.set_all((subject, (now_ms + NOTICE_VALID_MS, dispute.sides)) for subject in subjects)
        newly_settled: dict[Subject, Sides] = {}
        for subject in heard:
            if subject not in self._settled and (sides := self.agreed_sides(now_ms, subject, directory)) is not None:
                if len(self._settled) >= 2 * MAX_SUBJECTS:
                    _evict_successor(self._settled, among=self._settled)
                self._settled[subject] = now_ms + _duration_ms(subject), sides
                newly_settled[subject] = sides
        return newly_settled

    def expire(self, now_ms: int) -> None:
        """Delete the entries whose time has passed."""
        for table in (self._own, self._settled, *self._heard.values()):
            for subject in [subject for subject, (until_ms, _) in table.items() if until_ms <= now_ms]:
                del table[subject]
        for author_id in [author_id for author_id, heard in self._heard.items() if not heard]:
            del self._heard[author_id]

    def agreed_sides(self, now_ms: int, subject: Subject, directory: Directory) -> Sides | None:
        """Return the sides of a subject if a quorum announces it. A liar may misstate them, so the most weight wins."""
        authors: list[str] = []
        statements: list[tuple[Sides, int]] = []
        for member in directory.members:
            heard = self._heard.get(member.member_id)
            if heard is not None and subject in heard and heard[subject][0] > now_ms:
                authors.append(member.member_id)
                statements.append((heard[subject][1], member.weight))
        if not is_quorum(directory, authors):
            return None
        weights: dict[Sides, int] = {}
        for sides, weight in statements:
            weights[sides] = weights.get(sides, 0) + weight
        return max(weights, key=weights.__getitem__)


def _evict_successor(table: dict[Subject, tuple[int, Sides]], *, among: Container[Subject]) -> bool:
    """Delete the oldest successor of a table that is also in ``among``. Return whether there was one."""
    oldest = next((subject for subject, (_, sides) in table.items() if sides == SUCCESSOR and subject in among), None)
    if oldest is not None:
        del table[oldest]
    return oldest is not None


def _duration_ms(subject: Subject) -> int:
    return SET_ASIDE_MS if isinstance(subject, str) else BEAT_RETRY_MS


def _build_notice(entries: Sequence[tuple[Subject, Sides]]) -> DisputeNotice:
    action_ids: dict[Sides, list[str]] = {}
    beats = []
    for subject, sides in entries:
        if isinstance(subject, str):
            action_ids.setdefault(sides, []).append(subject)
        else:
            beats.append(Dispute((), subject, sides))
    return DisputeNotice((*beats, *(Dispute(tuple(ids), None, sides) for sides, ids in action_ids.items())))
