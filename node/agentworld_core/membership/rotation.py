"""Crash-safe key rotation, as a state machine that derives each step from the observed state.

    create the key → publish a directory that trusts it → wait for the nodes to confirm → switch signing
    → keep the old key trusted for the overlap period → publish a directory that drops it

The control plane (the operator or the supervisor) plans the next step of every MembershipKey on each reconcile. The
observed state does not show since when a key has been trusted or in use, so the control plane stores these times in
``RotationProgress``. If it loses them, the waits restart. A revoked key is replaced by the next generation immediately,
without waiting for confirmations.

As in TUF, a governance key has no overlap: the directory that adds the new key removes the old one. If both were valid,
a single key holder could provide two of the signatures that the threshold requires.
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
"""The time for which a key rotation waits for all validators to confirm that they trust the new key.

After that, confirmation by a quorum is enough.
"""

KEPT_GENERATIONS = 16
"""The number of a key's newest generations whose public keys a control plane keeps after they have ended."""

_MAY_NOT_LEAVE = "may not leave"
_WAIT_MESSAGES = {
    "NotAMember": "{names} is not a member",
    "DirectoryPending": "the membership directory that lists the key is not active yet",
    "AnotherChangePending": "another membership change is in progress",
    "NodesToConfirm": "{names} must confirm the new key",
    "SignerToSwitch": "{names} must sign with the new key",
    "Overlap": "the old key stays trusted until {until}",
    "NotAdmitted": "the other parties have not admitted {names} yet",
    "JoiningToSync": "{names} must catch up before joining",
}


class KeyState(enum.Enum):
    """The lifecycle stage of one generation of a key."""

    PENDING = "Pending"
    TRUSTED = "Trusted"
    ACTIVE = "Active"
    RETIRING = "Retiring"
    RETIRED = "Retired"
    REVOKED = "Revoked"


@dataclass(frozen=True, kw_only=True)
class NodeReport:
    """The membership state that a node reports about itself.

    ``epoch`` is its active epoch, and ``pending_epoch`` the one that a block has scheduled, or 0. ``revoked`` holds the
    key ids that it knows to be revoked. ``rules`` is the highest protocol version that it supports.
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
    """The timestamps of a key rotation: since when the new key has been trusted, and since when it has been signing.

    The control plane stores them between reconciles. Losing them only restarts the waits, which makes the rotation
    slower.
    """

    trusted_key_id: str | None = None
    trusted_epoch: int | None = None
    trusted_since_ms: int | None = None
    signing_key_id: str | None = None
    signing_since_ms: int | None = None


@dataclass(frozen=True, kw_only=True)
class KeyRing:
    """All generations of one MembershipKey in ascending order, with the signing key and the rotation progress.

    Each rotation creates a key with the next generation number. ``asked`` maps each generation to the value that
    ``spec.generation`` had when it was created. The two can differ, because scheduled rotations and revocations create
    generations without an edit of the spec.
    """

    generations: tuple[KeyEntry, ...] = ()
    asked: Mapping[int, int] = field(default_factory=dict)
    active_key_id: str = ""
    progress: RotationProgress = field(default_factory=RotationProgress)

    @property
    def newest(self) -> KeyEntry | None:
        """The key with the highest generation, or None if the ring is empty."""
        return self.generations[-1] if self.generations else None

    @property
    def active(self) -> KeyEntry | None:
        """The key that currently signs, or None if there is none."""
        return self.by_id(self.active_key_id)

    @property
    def old_key_ids(self) -> set[str]:
        """The ids of the generations that need no record once they have ended, because the ledger has their keys.

        The first generation is not among them, because it shows that the genesis belongs to this control plane.
        """
        return {item.key_id for item in self.generations[1:-KEPT_GENERATIONS]} - {self.active_key_id}

    def by_id(self, key_id: str) -> KeyEntry | None:
        """Return the key with this id, or None if it is not in the ring."""
        return next((item for item in self.generations if item.key_id == key_id), None)


@dataclass(frozen=True, kw_only=True)
class RotationInputs:
    """The input for planning the rotation of one MembershipKey: its desired ``generation`` and the observed state.

    - ``member_id`` is the validator that signs with the key, or None for a governance key.
    - ``current`` is the active membership directory, and ``pending`` one that is submitted or scheduled.
    - ``reports`` holds the reports of the reachable validators, by node id.
    - ``revoked`` holds all known revocations, including those that no directory lists yet.
    - ``now_ms`` is wall-clock time, like the stored times.
    - ``votes`` is False for a storage-only validator. No directory lists its keys, so we do not wait for one.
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
    """Whether the control plane holds none of the keys that the nodes trust for this MembershipKey."""

    replaced: Collection[str] = ()
    """The ids of the keys that earlier directories have replaced, and that must not be trusted again."""


@dataclass(frozen=True)
class Rotation:
    """The plan for one MembershipKey: the next step, the progress to store, and the stage of every generation."""

    step: Step
    progress: RotationProgress
    keys: tuple[tuple[KeyEntry, KeyState], ...]

    @property
    def ended(self) -> list[str]:
        """The ids of the retired and the revoked keys."""
        return [key.key_id for key, state in self.keys if state in (KeyState.RETIRED, KeyState.REVOKED)]


def plan_rotation(inputs: RotationInputs) -> Rotation:
    """Plan the next step that rotates a MembershipKey toward its desired generation."""
    return _RotationPlan(inputs).result()


class _RotationPlan:
    """A single planning run. It tries the stages in order, and a stage returns None if it has nothing left to do."""

    def __init__(self, inputs: RotationInputs):
        self.inputs = inputs
        self.by_generation = {item.generation: item for item in inputs.ring.generations}
        self.revoked = {item.key_id for item in (*inputs.revoked, *inputs.current.revoked)}
        self.target = self._target()
        self.progress = _cap_times(inputs.now_ms, inputs.ring.progress)

    def result(self) -> Rotation:
        step, ring = self._step(), self.inputs.ring
        return Rotation(step, self.progress, tuple((item, self._state(item, ring.active)) for item in ring.generations))

    def _step(self) -> Step:
        new_key = self.by_generation.get(self.target)
        member_id = self.inputs.member_id
        if member_id is not None and find_member(self.inputs.current, member_id) is None:
            return self._before_joining(new_key)
        if new_key is None:
            return MakeKey(self.target)
        trust_step = self._trust(new_key)
        if trust_step is not None:
            return trust_step
        self._record_trusted(new_key)
        if self.inputs.member_id is None:
            return self._switch(new_key) or Done()
        return self._confirm(new_key) or self._switch(new_key) or self._retire(new_key) or Done()

    def _target(self) -> int:
        """Return the desired generation or, if that is unusable, the first later one that is usable."""
        target = self.inputs.generation
        while self._is_unusable(target):
            target += 1
        return target

    def _is_unusable(self, generation: int) -> bool:
        """Return whether a key generation is revoked, replaced or lost. Neither its key nor its number may be reused.

        A generation counts as replaced if it was once trusted, and the directory has since dropped it. The control
        plane may still ask for it after being restored from an older backup.
        """
        key, member_id = self.by_generation.get(generation), self.inputs.member_id
        if key is not None and (key.key_id in self.revoked or key.key_id in self.inputs.replaced):
            return True
        member = None if member_id is None else find_member(self.inputs.current, member_id)
        if member is None:
            return False
        if key is None:
            return self.inputs.lost and any(item.generation == generation for item in member.keys)
        progress = self.inputs.ring.progress
        return key.key_id in (progress.trusted_key_id, progress.signing_key_id) and not _contains_key(
            member.keys, key.key_id
        )

    def _before_joining(self, new_key: KeyEntry | None) -> Step:
        """Plan the step for a validator that is not a member yet.

        No directory lists its keys, so it can switch to the new key immediately, unless a pending directory already
        admits it with an unrevoked key.
        """
        idle_step = Wait("NotAMember", (self.inputs.member_id or "",)) if self.inputs.votes else Done()
        joining_keys = self._keys_in(self.inputs.pending) if self.inputs.pending is not None else ()
        if any(key.key_id not in self.revoked for key in joining_keys):
            return idle_step
        if new_key is None:
            return MakeKey(self.target)
        return idle_step if self.inputs.ring.active_key_id == new_key.key_id else SwitchSigning(new_key.key_id)

    def _trust(self, new_key: KeyEntry) -> Step | None:
        """Return the step that adds the new key to the directory, or None if the active directory lists it."""
        if _contains_key(self._keys_in(self.inputs.current), new_key.key_id):
            return None
        if self.inputs.pending is not None:
            is_pending = _contains_key(self._keys_in(self.inputs.pending), new_key.key_id)
            return Wait("DirectoryPending" if is_pending else "AnotherChangePending")
        reason = f"trust generation {new_key.generation}"
        if self.inputs.member_id is None:
            return self._publish([new_key], reason)
        active = self.inputs.ring.active_key_id
        unrevoked = [key for key in self._own_keys() if key.key_id not in self.revoked]
        # A member can have only MAX_MEMBER_KEYS keys. Drop the oldest before their overlap ends, but never the active
        # one.
        inactive = sorted((key for key in unrevoked if key.key_id != active), key=lambda key: key.generation)
        retired = inactive[: max(0, len(unrevoked) + 1 - MAX_MEMBER_KEYS)]
        return self._publish([*(key for key in unrevoked if key not in retired), new_key], reason)

    def _confirm(self, new_key: KeyEntry) -> Step | None:
        """Return a ``Wait`` step until the validators have activated the directory that trusts the new key.

        Returns None if the rotation can proceed. After a timeout, a quorum of the validators is enough.
        """
        # Do not wait if signing has already switched, or if the old key is lost or revoked.
        active = self.inputs.ring.active_key_id
        if active in ("", new_key.key_id) or active in self.revoked:
            return None
        epoch = self.progress.trusted_epoch or self.inputs.current.epoch
        current, reports = self.inputs.current, self.inputs.reports
        confirmed = [name for name, report in reports.items() if report.epoch >= epoch]
        missing = [member for member in current.members if member.member_id not in confirmed]
        if not missing:
            return None
        deadline = (self.progress.trusted_since_ms or 0) + CONFIRM_TIMEOUT_MS
        weight = total_weight(current) - sum(member.weight for member in missing)
        if self.inputs.now_ms >= deadline and weight >= quorum_weight(current):
            return None
        names = tuple(sorted(member.member_id for member in missing))
        return Wait("NodesToConfirm", names, until_ms=deadline if self.inputs.now_ms < deadline else None)

    def _switch(self, new_key: KeyEntry) -> Step | None:
        """Return the step that switches signing to the new key or waits for the node to do so, or None if done."""
        if self.inputs.ring.active_key_id != new_key.key_id:
            return SwitchSigning(new_key.key_id)
        if self.progress.signing_key_id != new_key.key_id:
            self.progress = dataclasses.replace(
                self.progress, signing_key_id=new_key.key_id, signing_since_ms=self.inputs.now_ms
            )
        if self.inputs.member_id is None:
            return None
        report = self.inputs.reports.get(self.inputs.member_id)
        if (report is not None and report.active_key_id == new_key.key_id) or not self._old_keys(new_key):
            return None
        # Keep the old key trusted until the node signs with the new one, however long the node is unreachable. Its
        # votes would otherwise become invalid. We do not wait if all old keys are revoked.
        if all(key.key_id in self.revoked for key in self._old_keys(new_key)):
            return None
        return Wait("SignerToSwitch", (self.inputs.member_id,))

    def _retire(self, new_key: KeyEntry) -> Step | None:
        """Return the step that removes the old keys from the directory, or None if none are left.

        The step is a ``Wait`` during the overlap period, in which the old and the new key are both trusted, and while
        another directory is pending. A revoked key gets no overlap period.
        """
        old_keys = self._old_keys(new_key)
        if not old_keys:
            return None
        since = self.progress.signing_since_ms
        until = (self.inputs.now_ms if since is None else since) + self.inputs.overlap_ms
        urgent = any(key.key_id in self.revoked for key in old_keys)
        if self.inputs.now_ms < until and not urgent:
            return Wait("Overlap", until_ms=until)
        if self.inputs.pending is not None:
            is_pending = not self._old_keys(new_key, self.inputs.pending)
            return Wait("DirectoryPending" if is_pending else "AnotherChangePending")
        expired = [key for key in old_keys if key.key_id in self.revoked or self.inputs.now_ms >= until]
        remaining = [key for key in self._own_keys() if not _contains_key(expired, key.key_id)]
        return self._publish(remaining, f"drop generations before {new_key.generation}")

    # Helpers

    def _keys_in(self, directory: Directory) -> Sequence[KeyEntry]:
        if self.inputs.member_id is None:
            return directory.governance
        member = find_member(directory, self.inputs.member_id)
        return member.keys if member is not None else ()

    def _own_keys(self, directory: Directory | None = None) -> list[KeyEntry]:
        """Return the keys of this MembershipKey in a directory, by default the active one.

        For a validator these are all keys of the member. For governance they are the governance keys in our ring.
        """
        keys = self._keys_in(directory or self.inputs.current)
        if self.inputs.member_id is not None:
            return list(keys)
        ring_key_ids = {item.key_id for item in self.inputs.ring.generations}
        return [key for key in keys if key.key_id in ring_key_ids]

    def _old_keys(self, new_key: KeyEntry, directory: Directory | None = None) -> list[KeyEntry]:
        return [key for key in self._own_keys(directory) if key.key_id != new_key.key_id]

    def _record_trusted(self, new_key: KeyEntry) -> None:
        if self.progress.trusted_key_id != new_key.key_id:
            self.progress = dataclasses.replace(
                self.progress,
                trusted_key_id=new_key.key_id,
                trusted_epoch=self.inputs.current.epoch,
                trusted_since_ms=self.inputs.now_ms,
            )

    def _publish(self, own_keys: Sequence[KeyEntry], reason: str) -> DirectoryChanges:
        """Return the directory changes that set this MembershipKey's keys to ``own_keys`` and list all revocations."""
        current = self.inputs.current
        if self.inputs.member_id is not None:
            members = with_keys(current, self.inputs.member_id, own_keys)
            return DirectoryChanges(members=members, revoked=tuple(self.inputs.revoked), reason=reason)
        ours = self._own_keys()
        others = [key for key in current.governance if not _contains_key(ours, key.key_id)]
        return DirectoryChanges(governance=(*others, *own_keys), revoked=tuple(self.inputs.revoked), reason=reason)

    def _state(self, key: KeyEntry, active: KeyEntry | None) -> KeyState:
        if key.key_id in self.revoked:
            return KeyState.REVOKED
        trusted = _contains_key(self._keys_in(self.inputs.current), key.key_id)
        newer = active is None or key.generation > active.generation
        if not trusted and (self.inputs.votes or key != active):
            # The active key of a validator that has not joined yet is pending. A superseded key is retired.
            is_pending = newer or (key == active and not self._own_keys())
            return KeyState.PENDING if is_pending else KeyState.RETIRED
        if key == active:
            return KeyState.ACTIVE
        return KeyState.TRUSTED if newer else KeyState.RETIRING


def _cap_times(now_ms: int, progress: RotationProgress) -> RotationProgress:
    """Return the progress with its times capped at ``now_ms``. They can lie in the future after a clock correction."""
    trusted, signing = progress.trusted_since_ms, progress.signing_since_ms
    return dataclasses.replace(
        progress,
        trusted_since_ms=None if trusted is None else min(trusted, now_ms),
        signing_since_ms=None if signing is None else min(signing, now_ms),
    )


def _contains_key(keys: Sequence[KeyEntry], key_id: str) -> bool:
    return any(key.key_id == key_id for key in keys)


# The steps of a membership plan, which the control plane executes.
#
# For a ``DirectoryChanges`` step, it builds the next epoch with ``next_directory``, collects the signatures, and
# submits the directory. A change of governance is signed by both the old and the new keys.


@dataclass(frozen=True)
class MakeKey:
    """Plan step: create the private key of this generation, and store it separately from the other generations."""

    generation: int


@dataclass(frozen=True)
class SwitchSigning:
    """Plan step: make the key's owner sign with this key from now on, without a restart."""

    key_id: str


@dataclass(frozen=True)
class Wait:
    """Plan step: do nothing until the state changes or ``until_ms`` is reached.

    ``missing`` names the nodes that must act first.
    """

    reason: str
    missing: tuple[str, ...] = ()
    until_ms: int | None = None

    def message(self, *, until: str) -> str:
        """Return a human-readable explanation of the wait. ``until`` is ``until_ms``, formatted by the caller."""
        return _WAIT_MESSAGES.get(self.reason, self.reason).format(names=", ".join(self.missing), until=until)


@dataclass(frozen=True)
class RefusedChange:
    """Plan step: a requested membership change is refused, and ``message`` explains how to make it possible.

    ``names`` are the affected members, and ``what`` completes a sentence about them, such as "may not leave".
    """

    reason: str
    message: str
    names: tuple[str, ...] = ()
    what: str = _MAY_NOT_LEAVE

    @property
    def is_removal(self) -> bool:
        """Whether the refused change is the removal of members."""
        return self.what == _MAY_NOT_LEAVE


@dataclass(frozen=True)
class Done:
    """Plan step: nothing to do, because the observed state matches the desired state."""


Step = MakeKey | DirectoryChanges | SwitchSigning | Wait | RefusedChange | Done


def is_idle(step: Step) -> bool:
    """Return whether a key rotation with this next step counts as not in progress.

    This is the case if it is done, if it only waits for the old key's overlap period to end, or if the key's validator
    is not a member yet.
    """
    return isinstance(step, Done) or (isinstance(step, Wait) and step.reason in ("Overlap", "NotAMember"))
