"""Key rotation in small steps. Each step follows from the current state, so rotation continues after a crash.

    make the key → a directory that trusts it → nodes confirm → switch signing → old key retires for the overlap
    → a directory that drops it

The caller, called the home, is the operator or the local supervisor. It plans the next step of every MembershipKey
again and again. The state does not show since when a key has been trusted or in use, so the home stores these times
(``RotationProgress``). If it loses them, the wait starts again. A revoked key is replaced at once by the next
generation, without waiting for confirmations.

As in TUF, an old governance key ends with the directory that brings the new one. If both governed for a while, one
person would give two of the signatures that a threshold asks for.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Collection, Mapping, Sequence
from dataclasses import field

from agentworld_core.dataclass import dataclass
from agentworld_core.membership.directory import DirectoryChanges, find_member, quorum_weight, total_weight, with_keys
from agentworld_core.messages import MAX_MEMBER_KEYS, Directory, KeyEntry, RevokedKey

CONFIRM_TIMEOUT_MS = 60_000
"""From then on a quorum of the validators is enough to confirm a directory."""

_MAY_NOT_LEAVE = "may not leave"
_WAITS = {
    "NotAMember": "{names} is not a member",
    "DirectoryPending": "the list of members that trusts it is on its way",
    "AnotherChangePending": "another change of the members is on its way",
    "NodesToConfirm": "{names} must confirm the new key",
    "SignerToSwitch": "{names} must sign with the new key",
    "Overlap": "the old key stays trusted until {until}",
    "NotAdmitted": "the other parties have yet to admit {names}",
    "JoiningToSync": "{names} must catch up before joining",
}


class KeyState(enum.Enum):
    """The stage of a generation of a key."""

    PENDING = "Pending"
    TRUSTED = "Trusted"
    ACTIVE = "Active"
    RETIRING = "Retiring"
    RETIRED = "Retired"
    REVOKED = "Revoked"


@dataclass(frozen=True, kw_only=True)
class NodeReport:
    """Report of a node about itself: the epoch it is in and the one that a block has announced (0: none), its keys.

    ``revoked`` are the key ids that it knows to be revoked, ``rules`` the newest rules of worlds that it knows.
    """

    epoch: int
    pending_epoch: int = 0
    revoked: Collection[str] = ()
    active_key_id: str = ""
    peer_id: str = ""
    in_sync: bool = False
    rules: int = 0


@dataclass(frozen=True, kw_only=True)
class RotationProgress:
    """The state that the home stores between runs. Its loss only makes rotation slower."""

    trusted_key_id: str | None = None
    trusted_epoch: int | None = None
    trusted_since_ms: int | None = None
    signing_key_id: str | None = None
    signing_since_ms: int | None = None


@dataclass(frozen=True, kw_only=True)
class KeyRing:
    """All generations of one MembershipKey in order, the key that signs, and how far its rotation is.

    ``asked`` has the ``spec.generation`` for which each was made. The clock and revocations make generations that
    no manifest asked for, so the number of a generation may be ahead of it.
    """

    generations: tuple[KeyEntry, ...] = ()
    asked: Mapping[int, int] = field(default_factory=dict)
    active_key_id: str = ""
    progress: RotationProgress = field(default_factory=RotationProgress)

    @property
    def newest(self) -> KeyEntry | None:
        """The generation with the highest number."""
        return self.generations[-1] if self.generations else None

    @property
    def active(self) -> KeyEntry | None:
        """The generation that signs."""
        return self.by_id(self.active_key_id)

    def by_id(self, key_id: str) -> KeyEntry | None:
        """Returns the generation with that key id."""
        return next((item for item in self.generations if item.key_id == key_id), None)


@dataclass(frozen=True, kw_only=True)
class RotationInputs:
    """One MembershipKey, its desired ``generation``, and the current state.

    ``member_id`` is the validator that signs with the key, None for a governance key. One that only stores ``votes``
    never, so no directory lists its keys, and nothing waits for one that does. ``current`` is the directory in
    force, ``pending`` one that is submitted or scheduled. ``reports`` are those of the validators that answer, by node
    id. ``revoked`` are all known revocations, also those that no directory lists yet. ``now_ms`` and the
    stored times are wall time.
    """

    ring: KeyRing
    member_id: str | None
    generation: int
    overlap_ms: int
    current: Directory
    pending: Directory | None
    reports: Mapping[str, NodeReport]
    revoked: Sequence[RevokedKey] = ()
    now_ms: int
    votes: bool = True
    lost: bool = False
    """Whether nodes trust keys of it alone that the home does not have."""


@dataclass(frozen=True)
class Rotation:
    """The next step, the state to store for the next run, and every generation with its stage."""

    step: Step
    progress: RotationProgress
    keys: tuple[tuple[KeyEntry, KeyState], ...]

    @property
    def ended(self) -> list[str]:
        """The ids of the keys that no directory in force trusts any more."""
        return [key.key_id for key, state in self.keys if state in (KeyState.RETIRED, KeyState.REVOKED)]


def plan_rotation(given: RotationInputs) -> Rotation:
    """Returns the next step towards the desired generation."""
    return _RotationPlan(given).result()


class _RotationPlan:
    """One plan. The methods are the steps in their order. Each returns None when it has nothing to do."""

    def __init__(self, given: RotationInputs):
        self.given = given
        self.by_generation = {item.generation: item for item in given.ring.generations}
        self.revoked = {item.key_id for item in (*given.revoked, *given.current.revoked)}
        self.target = self._target()
        self.progress = _not_after(given.now_ms, given.ring.progress)

    def result(self) -> Rotation:
        step, ring = self._step(), self.given.ring
        return Rotation(step, self.progress, tuple((item, self._state(item, ring.active)) for item in ring.generations))

    def _step(self) -> Step:
        new = self.by_generation.get(self.target)
        member_id = self.given.member_id
        if member_id is not None and find_member(self.given.current, member_id) is None:
            return self._before_joining(new)
        if new is None:
            return MakeKey(self.target)
        trust = self._trust(new)
        if trust is not None:
            return trust
        self._note_trusted(new)
        if self.given.member_id is None:
            return self._switch(new) or Done()
        return self._confirm(new) or self._switch(new) or self._retire(new) or Done()

    def _target(self) -> int:
        """The desired generation, or the first later one that can still be used."""
        target = self.given.generation
        while self._is_spent(target):
            target += 1
        return target

    def _is_spent(self, generation: int) -> bool:
        """True for a key that is revoked, was replaced, or is lost: an old key is not used again, nor its number.

        The home may have been set back to a time before the key of a validator was replaced.
        """
        key, member_id = self.by_generation.get(generation), self.given.member_id
        if key is not None and key.key_id in self.revoked:
            return True
        member = None if member_id is None else find_member(self.given.current, member_id)
        if member is None:
            return False
        if key is None:
            return self.given.lost and any(item.generation == generation for item in member.keys)
        progress = self.given.ring.progress
        return key.key_id in (progress.trusted_key_id, progress.signing_key_id) and not _lists(member.keys, key.key_id)

    def _before_joining(self, new: KeyEntry | None) -> Step:
        """Plans for a validator that is no member yet. No directory lists its keys, so the newest one signs at once."""
        waits = Wait("NotAMember", (self.given.member_id or "",)) if self.given.votes else Done()
        joins_with = self._keys_in(self.given.pending) if self.given.pending is not None else ()
        if any(key.key_id not in self.revoked for key in joins_with):
            return waits
        if new is None:
            return MakeKey(self.target)
        return waits if self.given.ring.active_key_id == new.key_id else SwitchSigning(new.key_id)

    def _trust(self, new: KeyEntry) -> Step | None:
        if _lists(self._keys_in(self.given.current), new.key_id):
            return None
        if self.given.pending is not None:
            ours = _lists(self._keys_in(self.given.pending), new.key_id)
            return Wait("DirectoryPending" if ours else "AnotherChangePending")
        reason = f"trust generation {new.generation}"
        if self.given.member_id is None:
            return self._publish([new], reason)
        active = self.given.ring.active_key_id
        kept = [key for key in self._own_keys() if key.key_id not in self.revoked]
        # A member has room for so many keys. The oldest retire before their overlap is over, but never one that signs.
        idle = sorted((key for key in kept if key.key_id != active), key=lambda key: key.generation)
        retired = idle[: max(0, len(kept) + 1 - MAX_MEMBER_KEYS)]
        return self._publish([*(key for key in kept if key not in retired), new], reason)

    def _confirm(self, new: KeyEntry) -> Step | None:
        # A key that is lost or revoked is replaced at once.
        active = self.given.ring.active_key_id
        if active in ("", new.key_id) or active in self.revoked:
            return None
        epoch = self.progress.trusted_epoch or self.given.current.epoch
        current, reports = self.given.current, self.given.reports
        confirmed = [name for name, report in reports.items() if report.epoch >= epoch]
        missing = [member for member in current.members if member.member_id not in confirmed]
        if not missing:
            return None
        deadline = (self.progress.trusted_since_ms or 0) + CONFIRM_TIMEOUT_MS
        weight = total_weight(current) - sum(member.weight for member in missing)
        if self.given.now_ms >= deadline and weight >= quorum_weight(current):
            return None
        names = tuple(sorted(member.member_id for member in missing))
        return Wait("NodesToConfirm", names, until_ms=deadline if self.given.now_ms < deadline else None)

    def _switch(self, new: KeyEntry) -> Step | None:
        if self.given.ring.active_key_id != new.key_id:
            return SwitchSigning(new.key_id)
        if self.progress.signing_key_id != new.key_id:
            self.progress = dataclasses.replace(
                self.progress, signing_key_id=new.key_id, signing_since_ms=self.given.now_ms
            )
        if self.given.member_id is None:
            return None
        report = self.given.reports.get(self.given.member_id)
        if (report is not None and report.active_key_id == new.key_id) or not self._leftovers(new):
            return None
        # The old key stays trusted until the node signs with the new one, even if it is away for long. Otherwise its
        # votes would be invalid. A revoked key has no such wait.
        if all(key.key_id in self.revoked for key in self._leftovers(new)):
            return None
        return Wait("SignerToSwitch", (self.given.member_id,))

    def _retire(self, new: KeyEntry) -> Step | None:
        leftovers = self._leftovers(new)
        if not leftovers:
            return None
        since = self.progress.signing_since_ms
        until = (self.given.now_ms if since is None else since) + self.given.overlap_ms
        urgent = any(key.key_id in self.revoked for key in leftovers)
        if self.given.now_ms < until and not urgent:
            return Wait("Overlap", until_ms=until)
        if self.given.pending is not None:
            gone = not self._leftovers(new, self.given.pending)
            return Wait("DirectoryPending" if gone else "AnotherChangePending")
        expired = [key for key in leftovers if key.key_id in self.revoked or self.given.now_ms >= until]
        kept = [key for key in self._own_keys() if not _lists(expired, key.key_id)]
        return self._publish(kept, f"drop generations before {new.generation}")

    # Current state

    def _keys_in(self, directory: Directory) -> Sequence[KeyEntry]:
        if self.given.member_id is None:
            return directory.governance
        member = find_member(directory, self.given.member_id)
        return member.keys if member is not None else ()

    def _own_keys(self, directory: Directory | None = None) -> list[KeyEntry]:
        """The keys of this MembershipKey: all keys of the member, or the governance keys that this home has made."""
        keys = self._keys_in(directory or self.given.current)
        if self.given.member_id is not None:
            return list(keys)
        made = {item.key_id for item in self.given.ring.generations}
        return [key for key in keys if key.key_id in made]

    def _leftovers(self, new: KeyEntry, directory: Directory | None = None) -> list[KeyEntry]:
        return [key for key in self._own_keys(directory) if key.key_id != new.key_id]

    def _note_trusted(self, new: KeyEntry) -> None:
        if self.progress.trusted_key_id != new.key_id:
            self.progress = dataclasses.replace(
                self.progress,
                trusted_key_id=new.key_id,
                trusted_epoch=self.given.current.epoch,
                trusted_since_ms=self.given.now_ms,
            )

    def _publish(self, own_keys: Sequence[KeyEntry], reason: str) -> DirectoryChanges:
        current = self.given.current
        if self.given.member_id is not None:
            members = with_keys(current, self.given.member_id, own_keys)
            return DirectoryChanges(members=members, revoked=tuple(self.given.revoked), reason=reason)
        ours = self._own_keys()
        others = [key for key in current.governance if not _lists(ours, key.key_id)]
        return DirectoryChanges(governance=(*others, *own_keys), revoked=tuple(self.given.revoked), reason=reason)

    def _state(self, item: KeyEntry, active: KeyEntry | None) -> KeyState:
        if item.key_id in self.revoked:
            return KeyState.REVOKED
        trusted = _lists(self._keys_in(self.given.current), item.key_id)
        newer = active is None or item.generation > active.generation
        if not trusted and (self.given.votes or item != active):
            # The key with which a validator is to join waits; one that another has followed has ended.
            waits = newer or (item == active and not self._own_keys())
            return KeyState.PENDING if waits else KeyState.RETIRED
        if item == active:
            return KeyState.ACTIVE
        return KeyState.TRUSTED if newer else KeyState.RETIRING


def _not_after(now_ms: int, progress: RotationProgress) -> RotationProgress:
    """Returns the progress without future times, which a corrected clock leaves behind."""
    trusted, signing = progress.trusted_since_ms, progress.signing_since_ms
    return dataclasses.replace(
        progress,
        trusted_since_ms=None if trusted is None else min(trusted, now_ms),
        signing_since_ms=None if signing is None else min(signing, now_ms),
    )


def _lists(keys: Sequence[KeyEntry], key_id: str) -> bool:
    return any(key.key_id == key_id for key in keys)


# Steps of a membership plan. The home carries them out.
#
# For ``DirectoryChanges`` it builds the next epoch (``next_directory``), has it signed, and submits it. The old and the
# new keys sign a change of governance.


@dataclass(frozen=True)
class MakeKey:
    """Make the private key of this generation and store it under its own name."""

    generation: int


@dataclass(frozen=True)
class SwitchSigning:
    """Sign with this key from now on, without a restart."""

    key_id: str


@dataclass(frozen=True)
class Wait:
    """Do nothing until the state changes, or until the given time; ``missing`` names the nodes that must act first."""

    reason: str
    missing: tuple[str, ...] = ()
    until_ms: int | None = None

    def message(self, *, until: str) -> str:
        """Returns the wait in words; ``until`` is its time as the home writes it."""
        return _WAITS.get(self.reason, self.reason).format(names=", ".join(self.missing), until=until)


@dataclass(frozen=True)
class RefusedChange:
    """The plan refuses a change. The message names a way to make it; ``what`` is the action refused for ``names``."""

    reason: str
    message: str
    names: tuple[str, ...] = ()
    what: str = _MAY_NOT_LEAVE

    @property
    def is_removal(self) -> bool:
        """True when the refused change is that members leave."""
        return self.what == _MAY_NOT_LEAVE


@dataclass(frozen=True)
class Done:
    """The current state is the desired one."""


Step = MakeKey | DirectoryChanges | SwitchSigning | Wait | RefusedChange | Done


def is_at_rest(step: Step) -> bool:
    """True when a rotation has nothing to do, or only waits for the end of the overlap or for its member to join."""
    return isinstance(step, Done) or (isinstance(step, Wait) and step.reason in ("Overlap", "NotAMember"))
