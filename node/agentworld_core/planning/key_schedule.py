"""Decide when the scheduled rotation of each MembershipKey starts.

A key follows its own ``spec.rotation.interval``, or else the World's ``spec.validators.keyRotation``. The keys of a
World are all created together, so they would all be due together. Two rules prevent that:

- The keys that follow the World form a queue, in which each starts a gap after the previous one. A key's interval
  counts from its last rotation, so the gaps persist.
- No scheduled rotation starts while it would complete a quorum of rotating validators. A validator counts as rotating
  until the membership directory has dropped its old key. Requested rotations and revocations count, but never wait.

Both rules depend only on the observed state. They therefore also hold if all keys are overdue, as after a hibernation.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.member_specs import RotationSpec
from agentworld_core.manifests.resources import MembershipKey, World
from agentworld_core.manifests.window_spec import DAY_MS, WindowSpec
from agentworld_core.membership.directory import is_quorum
from agentworld_core.membership.parties import members_by_party, party_of
from agentworld_core.membership.rotation import Done, KeyRing, Step, Wait
from agentworld_core.messages import Directory
from agentworld_core.planning.rollout import PARTY_TURN_MS, next_party_turn_ms
from agentworld_core.planning.topology import Topology

_NO_SCHEDULE = RotationSpec()


@dataclass(frozen=True, kw_only=True)
class KeySchedule:
    """The scheduled rotations of a world's MembershipKeys, by their names."""

    next_ms: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """The Unix time of each key's next rotation. A time in the past means that it waits for another rotation."""

    starting: tuple[str, ...] = ()
    """The keys whose rotation starts now."""


def rotation_of(world: World, key: MembershipKey) -> RotationSpec:
    """Return the rotation settings that apply to a key. A value that the key sets replaces that of the World."""
    own, shared = key.spec.rotation, world.spec.validators.key_rotation
    if shared is None or not _follows_world(key):
        return own
    # The API server fills in the default overlap, so only another value shows that the user has chosen it.
    overlap_ms = shared.overlap_ms if own.overlap_ms == _NO_SCHEDULE.overlap_ms else own.overlap_ms
    return RotationSpec(
        interval_ms=max(shared.interval_ms, 2 * overlap_ms) if shared.interval_ms else 0,
        overlap_ms=overlap_ms,
        suspend=own.suspend or shared.suspend,
        window=own.window or shared.window,
    )


def _follows_world(key: MembershipKey) -> bool:
    """Return whether the World's schedule applies to a key. Only its owner can replace a key from a ``secretRef``."""
    return key.spec.purpose == "Validator" and not key.spec.rotation.interval_ms and key.spec.secret_ref is None


def plan_key_schedule(
    topology: Topology,
    rings: Mapping[str, KeyRing],
    *,
    steps: Mapping[str, Step],
    directory: Directory | None,
    now_ms: int,
) -> KeySchedule:
    """Plan the scheduled rotations of the keys in ``rings``.

    ``steps`` has the next step that each key would take without a schedule. While the membership ``directory`` is
    unknown, there are no steps, and the result tells which rotations are waiting for the nodes.
    """
    keys = [key for key in topology.keys if key.name in rings]
    rotations = {key.name: rotation_of(topology.world, key) for key in keys}
    due = {name: due_ms for name in rotations if (due_ms := _due_ms(rotations[name], rings[name])) is not None}
    if not due:
        return KeySchedule()
    followers = [key.name for key in keys if _follows_world(key)]
    rotating = [name for name, step in steps.items() if _is_rotating(step)]
    next_ms = {
        name: _first_chance_ms(due_ms, rotations[name].window, now_ms=now_ms)
        for name, due_ms in due.items()
        if name not in followers
    }

    # A suspended validator could not switch to its new key, and would count as rotating until it is resumed.
    available = [node.key for node in topology.members if not topology.validator(node.name).spec.suspend]
    queue = sorted((name for name in followers if name in due and name in available), key=due.__getitem__)
    gap_ms = _gap_ms(topology)
    switch_times = [rings[name].progress.signing_since_ms for name in followers if name in rotating]
    free_ms = max((time_ms + gap_ms for time_ms in switch_times if time_ms is not None), default=0)
    for name in queue:
        next_ms[name] = _first_chance_ms(
            max(due[name], free_ms), rotations[name].window, now_ms=now_ms, directory=directory, party=topology.party
        )
        free_ms = next_ms[name] + gap_ms

    ready = [name for name in sorted(next_ms, key=due.__getitem__) if next_ms[name] <= now_ms and name not in rotating]
    is_queue_busy = any(_is_changing_directory(steps[name]) for name in followers if name in rotating)
    first_in_queue = [] if is_queue_busy else [name for name in ready if name in queue][:1]
    ready = [name for name in ready if name not in queue or name in first_in_queue]
    starting = ready if directory is None else _below_quorum(topology, directory, ready=ready, rotating=rotating)
    return KeySchedule(next_ms=next_ms, starting=tuple(starting))


def _due_ms(rotation: RotationSpec, ring: KeyRing) -> int | None:
    """Return when a key has signed for its interval, or None if it has no schedule or its successor exists."""
    newest, progress = ring.newest, ring.progress
    if not rotation.interval_ms or rotation.suspend or newest is None:
        return None
    if progress.signing_key_id != newest.key_id or progress.signing_since_ms is None:
        return None
    return progress.signing_since_ms + rotation.interval_ms


def _gap_ms(topology: Topology) -> int:
    """Return the time between two rotations of the queue: the overlap, unless the keys would then miss the interval."""
    shared = topology.world.spec.validators.key_rotation or _NO_SCHEDULE
    open_ms = shared.interval_ms * shared.window.length_ms // DAY_MS if shared.window else shared.interval_ms
    return min(shared.overlap_ms, open_ms // max(1, len(topology.members)))


def _first_chance_ms(
    due_ms: int, window: WindowSpec | None, *, now_ms: int, directory: Directory | None = None, party: str = ""
) -> int:
    """Return ``due_ms`` if a rotation may start then or is overdue and may start now, and otherwise the later time.

    It may start within its window. A party must also have its turn, because it sees the rotations of other parties only
    once they are in the directory. A window that is too short to give each party a turn takes precedence.
    """
    parties = members_by_party(directory) if directory is not None else {}
    has_turns = party in parties and (window is None or window.length_ms >= PARTY_TURN_MS * len(parties))
    start_ms = max(due_ms, now_ms)
    for _ in range(2):  # the turn may begin after the window has closed
        if window is not None:
            start_ms = window.next_open_ms(start_ms)
        if has_turns:
            start_ms = next_party_turn_ms(list(parties), party, now_ms=start_ms)
    return due_ms if start_ms == now_ms else start_ms


def _is_rotating(step: Step) -> bool:
    return not isinstance(step, Done) and not (isinstance(step, Wait) and step.reason == "NotAMember")


def _is_changing_directory(step: Step) -> bool:
    """Return whether a rotation is adding or dropping a key. It may wait for days in between, if its node is down."""
    return not (isinstance(step, Wait) and step.reason in ("Overlap", "SignerToSwitch"))


def _below_quorum(topology: Topology, directory: Directory, *, ready: list[str], rotating: list[str]) -> list[str]:
    """Return the ``ready`` keys that can start without completing a quorum of rotating validators.

    A validator that is a quorum by itself rotates alone. No validator overtakes one that has to wait, or a heavy one
    might wait forever.
    """
    member_ids = {node.key: node.node_id for node in topology.nodes if node.votes}
    busy = [member_ids[name] for name in rotating if name in member_ids]
    busy += [item.member_id for item in directory.members if party_of(item) != topology.party and len(item.keys) > 1]
    starting = [name for name in ready if name not in member_ids]
    for name in (name for name in ready if name in member_ids):
        if busy and is_quorum(directory, [*busy, member_ids[name]]):
            break
        busy.append(member_ids[name])
        starting.append(name)
    return starting
