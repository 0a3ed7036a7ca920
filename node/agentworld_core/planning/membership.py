"""Plan the next membership step of a world: key rotations, revocations and the next directory epoch.

The membership directory is the signed list of validators and their keys. Each change to it is published as a new epoch,
and only one epoch can be pending at a time. This module combines the member changes with the rotation steps of all
keys, and selects the change that is published next. Planning is level-triggered: it depends only on the desired and the
observed state, and never on an earlier run.

A control plane (the operator or the local supervisor) plans only for the validators that it runs. All other members
stay as the directory lists them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.member_specs import MembershipKeySpec
from agentworld_core.manifests.resources import MembershipKey
from agentworld_core.membership.directory import (
    DirectoryChanges,
    directory_hash,
    find_member,
    is_quorum,
    is_shared,
    next_directory,
    trusted_key_ids,
)
from agentworld_core.membership.omitted import (
    NONE_OMITTED,
    OMISSION_VERSION,
    OMIT_AT,
    OmittedRevocations,
    repeated_revocations,
)
from agentworld_core.membership.parties import (
    address_of,
    check_party_limits,
    governance_keys,
    party_of,
    party_of_id,
    with_party_labels,
)
from agentworld_core.membership.rotation import (
    Done,
    KeyRing,
    MakeKey,
    NodeReport,
    RefusedChange,
    Rotation,
    RotationInputs,
    Step,
    SwitchSigning,
    Wait,
    plan_rotation,
)
from agentworld_core.messages import MAX_REVOKED, Directory, KeyEntry, Member, RevokedKey
from agentworld_core.planning.genesis import build_member
from agentworld_core.planning.key_schedule import KeySchedule, plan_key_schedule, rotation_of
from agentworld_core.planning.member_changes import WantedMember, explain_missing_quorum, plan_members
from agentworld_core.planning.revocations import members_with_valid_key
from agentworld_core.planning.topology import NodePlan, Topology

FORCE_REMOVE = "agentworld.dev/force-remove"
"""The annotation that lets validators leave even if that endangers the quorum.

It must be ``true`` on every leaving Validator, or on the World.
"""

OLDER_NODES = "OlderNodes"
"""The reason why a protocol upgrade waits: some validators have not reported that they support the version."""

MAX_REASON_LENGTH = 256


@dataclass(frozen=True, kw_only=True)
class MembershipInputs:
    """The desired and the observed state from which ``plan_membership`` derives the next steps.

    ``current`` is the active membership directory, and ``pending`` is a signed one that is not active yet. ``reports``
    and ``peer_ids`` are keyed by node id, and ``rings`` by MembershipKey name. ``revoked`` holds all known revocations.
    ``replace_first`` holds the ids of the keys whose revocation waits until they have been replaced.
    """

    topology: Topology
    current: Directory
    pending: Directory | None
    reports: Mapping[str, NodeReport]
    rings: Mapping[str, KeyRing]
    peer_ids: Mapping[str, str]
    revoked: Sequence[RevokedKey] = ()
    replace_first: Sequence[str] = ()
    lost: Collection[str] = ()
    """The names of the MembershipKeys for which the control plane has lost every private key that the nodes trust."""
    remote_members: Collection[str] = ()
    """The ids of the members that another control plane runs.

    Such a member has an entry in ``reports`` only while the local nodes see that it is in sync.
    """
    genesis_rules: int = 0
    """The protocol version of the genesis. A directory has one only after an upgrade."""
    omitted: OmittedRevocations = NONE_OMITTED
    revoking: Collection[str] = ()
    """The ids of the keys whose revocations wait for signatures, and can take effect at any moment."""

    replaced: Collection[str] = ()
    """The ids of the keys that earlier directories have replaced."""

    now_ms: int


@dataclass(frozen=True, kw_only=True)
class MembershipPlan:
    """The steps that the control plane should take now, and the progress of rotations and member changes.

    - ``keys_to_create``: (MembershipKey name, generation) pairs for which a key must be generated.
    - ``keys_to_activate``: (MembershipKey name, key id) pairs of the keys that should start signing.
    - ``keys_to_destroy``: (MembershipKey name, key id) pairs of the keys that are neither trusted nor in use anymore,
      so that their private keys can be deleted.
    - ``publish``: the changes for the next directory epoch, or None if there is nothing to publish.
    - ``rotations``: the rotation state of each MembershipKey, by name.
    - ``members``: the next step of adding, removing or updating members.
    - ``schedule``: the times of the scheduled rotations.
    """

    keys_to_create: tuple[tuple[str, int], ...]
    keys_to_activate: tuple[tuple[str, str], ...]
    keys_to_destroy: tuple[tuple[str, str], ...]
    publish: DirectoryChanges | None
    rotations: Mapping[str, Rotation]
    members: Step
    schedule: KeySchedule = KeySchedule()


def plan_membership(inputs: MembershipInputs) -> MembershipPlan:
    """Plan the next step of all key rotations and member changes, and select one directory change to publish."""
    rotations, schedule = _plan_key_rotations(inputs)
    members = _plan_member_step(inputs, rotations)
    if isinstance(members, DirectoryChanges) and _needs_revoked_keys(inputs, members):
        members = Wait("AnotherChangePending")
    compromised_ids = {*inputs.replace_first, *(entry.key_id for entry in inputs.revoked)}
    urgent = [name for name in rotations if inputs.rings[name].active_key_id in compromised_ids]
    # Priority: first the replacement of revoked keys, then member changes, then ordinary rotations.
    urgent_steps = [rotations[name].step for name in urgent]
    ordinary_steps = [rotation.step for name, rotation in rotations.items() if name not in urgent]
    if is_shared(inputs.current):
        # A member change needs the approval of other parties, which may take days, so it must not block rotations.
        first_change = _first_change([*urgent_steps, *ordinary_steps])
        publish, members = _select_change_as_party(inputs, first_change, members)
    else:
        first_change = _first_change([*urgent_steps, members, *ordinary_steps])
        publish, members = _select_change_as_owner(inputs, first_change, members)
    if publish is not None and inputs.omitted:
        publish = dataclasses.replace(publish, revoked=_without_omitted(inputs, publish.revoked))
    steps = [(name, rotation.step) for name, rotation in rotations.items()]
    return MembershipPlan(
        keys_to_create=tuple((name, step.generation) for name, step in steps if isinstance(step, MakeKey)),
        keys_to_activate=tuple((name, step.key_id) for name, step in steps if isinstance(step, SwitchSigning)),
        keys_to_destroy=tuple(
            (name, key_id)
            for name, rotation in rotations.items()
            for key_id in _destroyable_key_ids(inputs, name, rotation)
        ),
        publish=publish,
        rotations=rotations,
        members=members,
        schedule=schedule,
    )


def _needs_revoked_keys(inputs: MembershipInputs, changes: DirectoryChanges) -> bool:
    """Return whether the quorum after a change would need a member whose revoked key has yet to be replaced.

    The world could never commit that replacement, so the change must wait for it.
    """
    members = inputs.current.members if changes.members is None else tuple(changes.members)
    fault_model = changes.fault_model or inputs.current.fault_model
    changed = dataclasses.replace(inputs.current, members=members, fault_model=fault_model)
    with_key = members_with_valid_key(changed, {*inputs.revoking, *(entry.key_id for entry in inputs.revoked)})
    present = [name for name in with_key if name in inputs.reports and inputs.reports[name].in_sync]
    return len(with_key) < len(members) and not is_quorum(changed, present)


def _without_omitted(inputs: MembershipInputs, entries: Iterable[RevokedKey]) -> tuple[RevokedKey, ...]:
    return tuple(entry for entry in entries if entry.key_id not in inputs.omitted)


def _version_for_omission(inputs: MembershipInputs) -> int:
    """Return the version of the genesis if a directory must state it so that revocations can be omitted, or else 0."""
    is_needed = len(inputs.current.revoked) >= OMIT_AT and inputs.current.rules < OMISSION_VERSION
    return inputs.genesis_rules if is_needed and inputs.genesis_rules >= OMISSION_VERSION else 0


def _first_change(steps: Iterable[Step]) -> DirectoryChanges | None:
    """Return the first of the steps that is a directory change, or None if there is no such step."""
    return next((step for step in steps if isinstance(step, DirectoryChanges)), None)


def _select_change_as_owner(
    inputs: MembershipInputs, publish: DirectoryChanges | None, members: Step
) -> tuple[DirectoryChanges | None, Step]:
    """Return the directory change to publish, and the membership step to show in the status.

    This applies to a world that is not shared. Its manifest alone determines the governance keys, the threshold, the
    fault model and the protocol version. ``publish`` is the change that a key rotation or a member change needs, and
    has priority. Without one, changes to these settings are published, or else revocations that no directory lists yet.
    """
    fault_model_blocker = _fault_model_blocker(inputs)
    upgrade_blocker = _protocol_upgrade_blocker(inputs, inputs.current.members)
    if publish is not None:
        keys, threshold = _next_governance(inputs, publish.governance)
        publish = dataclasses.replace(publish, governance=keys, governance_threshold=threshold)
    elif inputs.pending is None:
        new_model = DirectoryChanges(fault_model=inputs.topology.world.spec.consensus.fault_model)
        keep_fault_model = fault_model_blocker is not None or _needs_revoked_keys(inputs, new_model)
        publish = _settings_change(
            inputs, keep_fault_model=keep_fault_model, keep_protocol_version=upgrade_blocker is not None
        )
        publish = publish or _unlisted_revocations(inputs)
    if isinstance(members, Done):
        # No member change is in progress, so report a blocked change of the settings in its place.
        return publish, fault_model_blocker or upgrade_blocker or members
    return publish, members


def _select_change_as_party(
    inputs: MembershipInputs, rotation: DirectoryChanges | None, members: Step
) -> tuple[DirectoryChanges | None, Step]:
    """Return the directory change that this party proposes, and the membership step to show in the status.

    This applies to a shared world. A party proposes nothing before it has been admitted. A key ``rotation`` goes first,
    then revocations that no directory lists yet, then the change of its ``members``, then a protocol upgrade.
    """
    current, party = inputs.current, inputs.topology.party
    if not _is_admitted(inputs):
        return None, Wait("NotAdmitted", (party,))
    if isinstance(members, DirectoryChanges):
        try:
            check_party_limits(build_next_directory(current, members, now_ms=inputs.now_ms))
        except InvalidField as error:
            members = RefusedChange("OneParty", error.message, (party,), "may not have these validators")
    if rotation is not None and rotation.governance is not None:
        # Each member is labeled with the id of its party's governance key, so the labels must follow a rotation.
        new_key_id = next(key.key_id for key in rotation.governance if key not in current.governance)
        relabeled = [
            with_party_labels(item, governance=new_key_id, address=address_of(item))
            if party_of(item) == party
            else item
            for item in current.members
        ]
        rotation = dataclasses.replace(rotation, members=relabeled)
    revocations = _unlisted_revocations(inputs) if inputs.pending is None else None
    upgrade = _upgrade_as_party(inputs)
    if isinstance(members, Done) and isinstance(upgrade, RefusedChange):
        members = upgrade
    return rotation or revocations or _first_change([members, upgrade]), members


def _upgrade_as_party(inputs: MembershipInputs) -> Step:
    """Return this party's next step toward the protocol version in its World.

    Every party that asks for the same version plans the same change, so their signatures add up. A party cannot see
    which versions the others support, so it checks only its own validators.
    """
    wanted = inputs.topology.world.spec.governance.rules or 0
    if wanted <= max(inputs.current.rules, inputs.genesis_rules):
        wanted = _version_for_omission(inputs)
    if not wanted or inputs.pending is not None:
        return Done()
    own = [member for member in inputs.current.members if member.member_id not in inputs.remote_members]
    upgrade = DirectoryChanges(rules=wanted, reason=f"upgrade to protocol version {wanted}")
    return _protocol_upgrade_blocker(inputs, own) or upgrade


def _is_admitted(inputs: MembershipInputs) -> bool:
    """Return whether the active directory lists this party with a governance key that this control plane holds."""
    key_id = governance_keys(inputs.current).get(inputs.topology.party, "")
    return any(inputs.rings[name].by_id(key_id) for name in inputs.topology.governance_keys if name in inputs.rings)


def remote_member_ids(
    topology: Topology, genesis_directory: Directory, current: Directory, held_ids: Collection[str]
) -> list[str]:
    """Return the ids of the members of the ``current`` directory that this control plane does not run.

    In a shared world, a control plane runs the members of its party. In any other world, it runs the members of the
    ``genesis_directory``, the members named ``<world>-<n>``, and the members whose key or network identity it has ever
    held. ``held_ids`` contains those key ids and peer ids.
    """

    def is_own(member: Member) -> bool:
        if topology.party or party_of(member):
            return party_of(member) == topology.party
        if party_of_id(member.member_id) == topology.world.name or find_member(genesis_directory, member.member_id):
            return True
        return member.peer_id in held_ids or any(key.key_id in held_ids for key in member.keys)

    return [member.member_id for member in current.members if not is_own(member)]


def keys_in_use(topology: Topology) -> list[MembershipKey]:
    """Return the MembershipKeys that sign for the world: its governance keys, and the key of each validator."""
    used = [*topology.governance_keys, *(node.key for node in topology.nodes if node.kind == "validator")]
    return [key for key in topology.keys if key.name in used]


def node_of_key(topology: Topology, key_name: str) -> NodePlan | None:
    """Return the validator that signs with the named MembershipKey, or None if no validator does."""
    return next((node for node in topology.nodes if node.kind == "validator" and node.key == key_name), None)


def build_next_directory(current: Directory, changes: DirectoryChanges, *, now_ms: int) -> Directory:
    """Build the unsigned directory of the next epoch by applying ``changes`` to ``current``.

    A revocation is left out if it would leave a member or governance without any key, or if the directory's list of
    revoked keys is full. When space is short, currently trusted keys are listed first.
    """
    members = current.members if changes.members is None else tuple(changes.members)
    governance = current.governance if changes.governance is None else tuple(changes.governance)
    requested = tuple(changes.revoked)
    requested_ids = {entry.key_id for entry in requested}
    revocations = [
        entry
        for entry in requested
        if not any(_loses_all_keys(member, entry.key_id, requested_ids) for member in members)
        and any(key.key_id != entry.key_id for key in governance)
    ]
    listed = {entry.key_id for entry in current.revoked}
    trusted = trusted_key_ids(current)
    unlisted = sorted(
        (entry for entry in revocations if entry.key_id not in listed), key=lambda entry: entry.key_id not in trusted
    )
    revocations = unlisted[: MAX_REVOKED - len(repeated_revocations(current))]
    reason = (changes.reason or "")[:MAX_REASON_LENGTH]
    changes = dataclasses.replace(
        changes, members=members, governance=governance, revoked=tuple(revocations), reason=reason
    )
    return next_directory(current, changes, now_ms=now_ms)


def is_valid_successor(current: Directory, candidate: Directory, revoked: Collection[str]) -> bool:
    """Return whether an already signed ``candidate`` is still the direct successor of the ``current`` directory.

    It also must not trust any of the ``revoked`` key ids.
    """
    return (
        candidate.world_id == current.world_id
        and candidate.epoch == current.epoch + 1
        and candidate.previous_hash == directory_hash(current)
        and trusted_key_ids(candidate).isdisjoint(revoked)
    )


def _plan_member_step(inputs: MembershipInputs, rotations: Mapping[str, Rotation]) -> Step:
    """Derive the desired members from the topology, and return the next step toward them. Remote members are kept."""
    wanted = [
        WantedMember(member=member, synced=member.member_id in inputs.reports)
        for member in inputs.current.members
        if member.member_id in inputs.remote_members
    ]
    governance = governance_keys(inputs.current).get(inputs.topology.party)
    for node in [node for node in inputs.topology.members if node.node_id not in inputs.remote_members]:
        existing = find_member(inputs.current, node.node_id)
        ring, peer_id = inputs.rings.get(node.key), inputs.peer_ids.get(node.node_id)
        signing_key = None
        if ring is not None:
            signing_key = ring.active or ring.newest
        if signing_key is not None and peer_id is not None:
            member = build_member(node, peer_id, existing.keys if existing else (signing_key,))
            if governance:
                member = with_party_labels(member, governance=governance, address=node.address)
            report = inputs.reports.get(node.node_id)
            # A new member must join with the key that it will keep signing with, so a key change has to finish first.
            ready = existing is not None or not isinstance(rotations[node.key].step, MakeKey | SwitchSigning)
            wanted.append(WantedMember(member=member, synced=ready and report is not None and report.in_sync))
        elif existing is not None:
            # Keep a member whose identity or key is temporarily unreadable. Omitting it would remove it from the world.
            wanted.append(WantedMember(member=existing, synced=False))
    return plan_members(
        wanted,
        inputs.current,
        inputs.pending,
        revoked=inputs.revoked,
        force=is_removal_forced(inputs.topology),
        present=[name for name, report in inputs.reports.items() if report.in_sync],
    )


def is_removal_forced(topology: Topology) -> bool:
    """Return whether validators may leave even if that endangers the quorum.

    This requires the annotation ``agentworld.dev/force-remove`` on the World, or on every Validator that is leaving.
    """
    leaving = [topology.validator(node.name).metadata for node in topology.nodes if node.leaving]
    all_annotated = bool(leaving) and all(metadata.annotations.get(FORCE_REMOVE) == "true" for metadata in leaving)
    return all_annotated or topology.world.metadata.annotations.get(FORCE_REMOVE) == "true"


def _plan_key_rotations(inputs: MembershipInputs) -> tuple[dict[str, Rotation], KeySchedule]:
    """Plan the next rotation step of each MembershipKey, and start the scheduled rotations whose turn it is."""
    keys = {key.name: key for key in keys_in_use(inputs.topology) if key.name in inputs.rings}
    rotations = {name: _plan_key_rotation(inputs, key) for name, key in keys.items()}
    schedule = plan_key_schedule(
        inputs.topology,
        {name: _with_progress(inputs.rings[name], rotation) for name, rotation in rotations.items()},
        steps={name: rotation.step for name, rotation in rotations.items()},
        directory=inputs.current,
        now_ms=inputs.now_ms,
    )
    rotations |= {name: _plan_key_rotation(inputs, keys[name], is_scheduled=True) for name in schedule.starting}
    return rotations, schedule


def _with_progress(ring: KeyRing, rotation: Rotation) -> KeyRing:
    return ring if ring.progress == rotation.progress else dataclasses.replace(ring, progress=rotation.progress)


def _plan_key_rotation(inputs: MembershipInputs, key: MembershipKey, *, is_scheduled: bool = False) -> Rotation:
    """Plan the next rotation step of one MembershipKey. With ``is_scheduled``, it starts another rotation."""
    ring = inputs.rings[key.name]
    generation = wanted_generation(key.spec, ring, replace_first=inputs.replace_first)
    node = node_of_key(inputs.topology, key.name)
    member_id: str | None = None
    if key.spec.purpose != "Governance":
        member_id = node.node_id if node is not None else ""
    elif is_shared(inputs.current) and not _is_admitted(inputs):
        # No member has this id, so the governance key waits like the key of a validator that has not joined yet.
        member_id = f"party {inputs.topology.party}"
    # A user who lists a former key holder again names that holder's key on purpose. A generated key is never reused.
    is_named_by_user = key.spec.purpose == "Governance" and bool(key.spec.public_key or key.spec.secret_ref)
    rotation_inputs = RotationInputs(
        ring=ring,
        member_id=member_id,
        generation=generation + 1 if is_scheduled else generation,
        overlap_ms=rotation_of(inputs.topology.world, key).overlap_ms,
        current=inputs.current,
        pending=inputs.pending,
        reports=inputs.reports,
        revoked=inputs.revoked,
        now_ms=inputs.now_ms,
        votes=node is None or node.votes,
        lost=key.name in inputs.lost,
        replaced=() if is_named_by_user else inputs.replaced,
    )
    return plan_rotation(rotation_inputs)


def _destroyable_key_ids(inputs: MembershipInputs, name: str, rotation: Rotation) -> list[str]:
    """Return the ids of the retired or revoked keys of one MembershipKey whose private keys can be deleted.

    A key is kept while it signs, or while the active or the pending directory trusts it.
    """
    directories = [inputs.current] if inputs.pending is None else [inputs.current, inputs.pending]
    trusted = set().union(*map(trusted_key_ids, directories))
    return [key_id for key_id in rotation.ended if key_id not in trusted and key_id != inputs.rings[name].active_key_id]


def _fault_model_blocker(inputs: MembershipInputs) -> RefusedChange | None:
    """Return a refusal if the members in sync would have no quorum under the World's new fault model.

    Returns None if they would have one, if the fault model is unchanged, or if the force-remove annotation overrides
    the check.
    """
    wanted = inputs.topology.world.spec.consensus.fault_model
    if wanted == inputs.current.fault_model or is_removal_forced(inputs.topology):
        return None
    changed = dataclasses.replace(inputs.current, fault_model=wanted)
    problem = explain_missing_quorum(
        changed, present=[name for name, report in inputs.reports.items() if report.in_sync]
    )
    return None if problem is None else RefusedChange("OthersAway", problem, ("the fault model",), "may not change")


def _protocol_upgrade_blocker(inputs: MembershipInputs, members: Iterable[Member]) -> RefusedChange | None:
    """Return a refusal if the requested protocol upgrade would leave members behind, and None otherwise.

    Each of the ``members`` must have reported that it supports the new version.
    """
    wanted = inputs.topology.world.spec.governance.rules or 0
    member_ids = [member.member_id for member in members]
    unsupported = [name for name in member_ids if name not in inputs.reports or inputs.reports[name].rules < wanted]
    if wanted <= inputs.current.rules or not unsupported:
        return None
    message = (
        f"spec.governance.rules: {', '.join(unsupported)} must first support protocol version {wanted}."
        " Start any stopped validators, and upgrade any validators that run an older release"
    )
    return RefusedChange(OLDER_NODES, message, ("the protocol version",), "may not change")


def _settings_change(
    inputs: MembershipInputs, *, keep_fault_model: bool, keep_protocol_version: bool
) -> DirectoryChanges | None:
    """Return the directory change that applies the World's governance, fault model and protocol version.

    ``keep_fault_model`` and ``keep_protocol_version`` leave the respective setting as it is. Returns None if nothing
    would change.
    """
    current = inputs.current
    protocol_version = max(current.rules, _version_for_omission(inputs))
    if not keep_protocol_version:
        protocol_version = max(protocol_version, inputs.topology.world.spec.governance.rules or 0)
    keys, threshold = _next_governance(inputs, None)
    fault_model = current.fault_model if keep_fault_model else inputs.topology.world.spec.consensus.fault_model
    current_settings = (len(current.governance), current.governance_threshold, current.fault_model, current.rules)
    if current_settings == (len(keys), threshold, fault_model, protocol_version):
        return None
    return DirectoryChanges(
        governance=keys,
        governance_threshold=threshold,
        fault_model=fault_model,
        rules=protocol_version,
        revoked=tuple(inputs.revoked),
        reason="take over the rules of the World",
    )


def _next_governance(inputs: MembershipInputs, trusted: Iterable[KeyEntry] | None) -> tuple[tuple[KeyEntry, ...], int]:
    """Return the governance keys and the threshold for the next epoch.

    ``trusted`` holds the candidate keys, and None stands for the current ones. Of each MembershipKey, only the newest
    usable generation is kept. Keys that the World no longer lists are dropped as soon as the listed keys can meet its
    threshold, so that a replaced key holder does not govern alongside the successor.
    """
    names, spec = inputs.topology.governance_keys, inputs.topology.world.spec.governance
    rings = [inputs.rings[name] for name in names if name in inputs.rings]
    trusted = tuple(inputs.current.governance if trusted is None else trusted)
    revoked = {entry.key_id for entry in inputs.revoked}
    usable = [key.key_id for key in trusted if key.key_id not in revoked]
    usable_by_ring = [[item.key_id for item in ring.generations if item.key_id in usable] for ring in rings]
    superseded = [key_id for key_ids in usable_by_ring for key_id in key_ids[:-1]]
    remaining = tuple(key for key in trusted if key.key_id not in superseded)
    signer_count = len([key_ids for key_ids in usable_by_ring if key_ids])
    if len(rings) < len(names) or signer_count < spec.threshold:
        # Not enough of the listed keys are trusted yet. Their rotations add them, and until then the old keys and the
        # old threshold must stay.
        return remaining, inputs.current.governance_threshold
    return tuple(key for key in remaining if any(ring.by_id(key.key_id) for ring in rings)), spec.threshold


def _unlisted_revocations(inputs: MembershipInputs) -> DirectoryChanges | None:
    """Return a directory change that only adds the revocations that the current directory does not list.

    Returns None if there are none, or if none of them can be listed yet.
    """
    listed = {entry.key_id for entry in inputs.current.revoked}
    missing = _without_omitted(inputs, (entry for entry in inputs.revoked if entry.key_id not in listed))
    changes = DirectoryChanges(revoked=missing, reason="list revoked keys")
    entries = build_next_directory(inputs.current, changes, now_ms=inputs.now_ms).revoked if missing else ()
    return changes if any(entry.key_id not in listed for entry in entries) else None


def _loses_all_keys(member: Member, key_id: str, revoked_ids: Collection[str]) -> bool:
    """Return whether ``key_id`` belongs to the member, and all keys of the member are among ``revoked_ids``."""
    return any(key.key_id == key_id for key in member.keys) and all(key.key_id in revoked_ids for key in member.keys)


def wanted_generation(spec: MembershipKeySpec, ring: KeyRing, *, replace_first: Collection[str] = ()) -> int:
    """Return the key generation that a MembershipKey should have, unless a scheduled rotation starts.

    ``ring`` holds the existing generations. A new one is needed if the user has increased ``spec.generation``. It is
    also needed if the newest key is in ``replace_first``, the ids of the keys that must be replaced before they can be
    revoked.
    """
    newest = ring.newest
    if newest is None:
        return spec.generation
    if spec.generation > ring.asked[newest.generation]:
        return max(newest.generation + 1, spec.generation)
    if newest.key_id in replace_first:
        return newest.generation + 1
    return newest.generation
