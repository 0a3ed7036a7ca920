"""Membership plan: keys to make and to switch to, revocations, and the next directory epoch.

Joins the plans of members (``changes``) and of keys (``rotation``) for a whole world, level-based: it is given what is
wished for and what is seen, and never counts on having run before.

A home plans only for validators that it runs. All other members stay as the directory has them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import field

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, StateMismatch
from agentworld_core.manifests.member_specs import MembershipKeySpec, RevokedSpec
from agentworld_core.manifests.resources import MembershipKey
from agentworld_core.membership.directory import (
    DirectoryChanges,
    directory_hash,
    find_member,
    is_quorum,
    is_shared,
    next_directory,
    quorum_weight,
    total_weight,
    trusted_key_ids,
)
from agentworld_core.membership.parties import (
    address_of,
    check_party_limits,
    governance_keys,
    party_of,
    party_of_id,
    with_party_labels,
)
from agentworld_core.membership.revocation import check_governance_remains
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
from agentworld_core.planning.genesis import member_of
from agentworld_core.planning.topology import NodePlan, Topology

FORCE_REMOVE = "agentworld.dev/force-remove"
"""Set to ``true`` on Validators that leave, or on the World: they may leave although the quorum suffers."""

TOO_MANY_LEAVING = "TooManyLeaving"
"""Reason of a refusal that can be forced: those who stay are too few to lack one of those who leave on the way."""

OLDER_NODES = "OlderNodes"
"""Reason why a protocol upgrade waits: some validators have not reported that they support the version."""

MAX_REASON = 256


@dataclass(frozen=True, kw_only=True)
class MembershipInputs:
    """Everything that decides about membership.

    ``reports`` and ``peer_ids`` are by node id, ``rings`` by name of the MembershipKey. ``current`` is in force,
    ``pending`` is signed and on its way. ``replace_first`` are key ids whose revocation waits for their replacement.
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
    """The MembershipKeys of which nodes trust keys alone that the home does not have."""
    elsewhere: Collection[str] = ()
    """The members that others run; ``reports`` has those of them that nodes here see in step."""
    now_ms: int


@dataclass(frozen=True, kw_only=True)
class UpkeepPlan:
    """What to do now: (key, generation) to make, (key, key id) to switch to, the epoch to publish; and where all is.

    ``ended`` are the (key, key id) that nothing trusts or signs with any more: their private halves are destroyed.
    """

    make: tuple[tuple[str, int], ...]
    switch: tuple[tuple[str, str], ...]
    ended: tuple[tuple[str, str], ...]
    publish: DirectoryChanges | None
    rotations: Mapping[str, Rotation]
    members: Step


def plan_membership(facts: MembershipInputs) -> UpkeepPlan:
    """Returns the next steps of all keys and of the membership as a whole; one directory is in flight at a time."""
    rotations = {key.name: _rotation(facts, key) for key in keys_in_use(facts.topology) if key.name in facts.rings}
    members = _members(facts, rotations)
    lost = {*facts.replace_first, *(entry.key_id for entry in facts.revoked)}
    urgent = [name for name in rotations if facts.rings[name].active_key_id in lost]
    # First what replaces a revoked key, then who belongs to the world, then ordinary rotations.
    first = [rotations[name].step for name in urgent]
    later = [rotation.step for name, rotation in rotations.items() if name not in urgent]
    if is_shared(facts.current):
        # Members wait for the people of other parties, perhaps for days, and hold up no rotation.
        publish, members = _as_party(facts, _first_change([*first, *later]), members)
    else:
        publish, members = _as_owner(facts, _first_change([*first, members, *later]), members)
    steps = [(name, rotation.step) for name, rotation in rotations.items()]
    return UpkeepPlan(
        make=tuple((name, step.generation) for name, step in steps if isinstance(step, MakeKey)),
        switch=tuple((name, step.key_id) for name, step in steps if isinstance(step, SwitchSigning)),
        ended=tuple((name, key_id) for name, rotation in rotations.items() for key_id in _ended(facts, name, rotation)),
        publish=publish,
        rotations=rotations,
        members=members,
    )


def _first_change(steps: Iterable[Step]) -> DirectoryChanges | None:
    return next((step for step in steps if isinstance(step, DirectoryChanges)), None)


def _as_owner(
    facts: MembershipInputs, publish: DirectoryChanges | None, members: Step
) -> tuple[DirectoryChanges | None, Step]:
    """Returns the epoch to publish and where the members are, for a home whose manifests say who governs, and how."""
    stalled, unknown = _stalled_model(facts), _unknown_rules(facts)
    if publish is not None:
        keys, threshold = _governance(facts, publish.governance)
        publish = dataclasses.replace(publish, governance=keys, governance_threshold=threshold)
    elif facts.pending is None:
        publish = _rules(facts, stalled=stalled is not None, unknown=unknown is not None)
        publish = publish or _unlisted_revocations(facts)
    return publish, (stalled or unknown or members) if isinstance(members, Done) else members


def _as_party(
    facts: MembershipInputs, rotation: DirectoryChanges | None, members: Step
) -> tuple[DirectoryChanges | None, Step]:
    """Returns the same for one party of a shared world, which proposes nothing but what concerns itself."""
    current, party = facts.current, facts.topology.party
    if not _is_admitted(facts):
        return None, Wait("NotAdmitted", (party,))
    if isinstance(members, DirectoryChanges):
        try:
            check_party_limits(build_next(current, members, now_ms=facts.now_ms))
        except InvalidField as error:
            members = RefusedChange("OneParty", error.message, (party,), "may not have these validators")
    if rotation is not None and rotation.governance is not None:
        # The members of a party name its governance key.
        new = next(key.key_id for key in rotation.governance if key not in current.governance)
        renamed = [
            with_party_labels(item, governance=new, address=address_of(item)) if party_of(item) == party else item
            for item in current.members
        ]
        rotation = dataclasses.replace(rotation, members=renamed)
    listing = _unlisted_revocations(facts) if facts.pending is None else None
    return rotation or listing or _first_change([members]), members


def _is_admitted(facts: MembershipInputs) -> bool:
    """True when the directory in force has this party with a governance key of this home."""
    key_id = governance_keys(facts.current).get(facts.topology.party, "")
    return any(facts.rings[name].by_id(key_id) for name in facts.topology.governance_keys if name in facts.rings)


def members_elsewhere(topology: Topology, first: Directory, current: Directory, held: Collection[str]) -> list[str]:
    """Returns the ids of the members that this home does not run; it has ``held`` these key ids and peer ids.

    A home runs the members of its party. In a world that is not shared these are those of the first directory, those
    that are named after the World, and those of which it has had a key or the identity.
    """

    def is_own(member: Member) -> bool:
        if topology.party or party_of(member):
            return party_of(member) == topology.party
        is_named = party_of_id(member.member_id) == topology.world.name or find_member(first, member.member_id)
        return bool(is_named) or any(name in held for name in (member.peer_id, *(key.key_id for key in member.keys)))

    return [member.member_id for member in current.members if not is_own(member)]


def keys_in_use(topology: Topology) -> list[MembershipKey]:
    """Returns the MembershipKeys that sign for the world: its governance keys, and one key for each validator."""
    used = [*topology.governance_keys, *(node.key for node in topology.nodes if node.kind == "validator")]
    return [key for key in topology.keys if key.name in used]


def node_of_key(topology: Topology, key_name: str) -> NodePlan | None:
    """Returns the validator that signs with a MembershipKey, None for one of governance."""
    return next((node for node in topology.nodes if node.kind == "validator" and node.key == key_name), None)


def build_next(current: Directory, changes: DirectoryChanges, *, now_ms: int) -> Directory:
    """Returns the unsigned next epoch.

    Revocations that would leave a member without any key are left out, and those for which there is no room.
    """
    members = current.members if changes.members is None else tuple(changes.members)
    governance = current.governance if changes.governance is None else tuple(changes.governance)
    asked = tuple(changes.revoked)
    gone = {entry.key_id for entry in asked}
    kept = [
        entry
        for entry in asked
        if not any(_is_bare_without(member, entry.key_id, gone) for member in members)
        and any(key.key_id != entry.key_id for key in governance)
    ]
    listed = {entry.key_id for entry in current.revoked}
    trusted = trusted_key_ids(current)
    new = sorted((entry for entry in kept if entry.key_id not in listed), key=lambda entry: entry.key_id not in trusted)
    kept = new[: MAX_REVOKED - len(listed)]
    reason = (changes.reason or "")[:MAX_REASON]
    changes = dataclasses.replace(changes, members=members, governance=governance, revoked=tuple(kept), reason=reason)
    return next_directory(current, changes, now_ms=now_ms)


def may_follow(current: Directory, candidate: Directory, revoked: Collection[str]) -> bool:
    """True when a directory that was signed earlier may still follow ``current`` and trusts no revoked key."""
    return (
        candidate.world_id == current.world_id
        and candidate.epoch == current.epoch + 1
        and candidate.previous_hash == directory_hash(current)
        and trusted_key_ids(candidate).isdisjoint(revoked)
    )


def _members(facts: MembershipInputs, rotations: Mapping[str, Rotation]) -> Step:
    wanted = [
        WantedMember(member=member, synced=member.member_id in facts.reports)
        for member in facts.current.members
        if member.member_id in facts.elsewhere
    ]
    governance = governance_keys(facts.current).get(facts.topology.party)
    for node in [node for node in facts.topology.members if node.node_id not in facts.elsewhere]:
        known = find_member(facts.current, node.node_id)
        ring, peer_id = facts.rings.get(node.key), facts.peer_ids.get(node.node_id)
        signing = None if ring is None else ring.active or ring.newest
        if signing is not None and peer_id is not None:
            member = member_of(node, peer_id, known.keys if known else (signing,))
            member = with_party_labels(member, governance=governance, address=node.address) if governance else member
            report = facts.reports.get(node.node_id)
            # A node joins with the key that it goes on signing with.
            ready = known is not None or not isinstance(rotations[node.key].step, MakeKey | SwitchSigning)
            wanted.append(WantedMember(member=member, synced=ready and report is not None and report.in_sync))
        elif known is not None:
            # A member whose identity or key cannot be read just now is not thereby asked to leave.
            wanted.append(WantedMember(member=known, synced=False))
    return plan_members(
        wanted,
        facts.current,
        facts.pending,
        revoked=facts.revoked,
        force=is_forced(facts.topology),
        present=[name for name, report in facts.reports.items() if report.in_sync],
    )


def is_forced(topology: Topology) -> bool:
    """True when a person has asked for members to leave although the quorum suffers."""
    leaving = [topology.validator(node.name).metadata for node in topology.nodes if node.leaving]
    everyone = bool(leaving) and all(metadata.annotations.get(FORCE_REMOVE) == "true" for metadata in leaving)
    return everyone or topology.world.metadata.annotations.get(FORCE_REMOVE) == "true"


def _rotation(facts: MembershipInputs, key: MembershipKey) -> Rotation:
    ring = facts.rings[key.name]
    node = node_of_key(facts.topology, key.name)
    member_id = None if key.spec.purpose == "Governance" else node.node_id if node is not None else ""
    if member_id is None and is_shared(facts.current) and not _is_admitted(facts):
        member_id = f"party {facts.topology.party}"  # its key waits like that of a validator that has yet to join
    given = RotationInputs(
        ring=ring,
        member_id=member_id,
        generation=wanted_generation(key.spec, ring, now_ms=facts.now_ms, replace_first=facts.replace_first),
        overlap_ms=key.spec.rotation.overlap_ms,
        current=facts.current,
        pending=facts.pending,
        reports=facts.reports,
        revoked=facts.revoked,
        now_ms=facts.now_ms,
        votes=node is None or node.votes,
        lost=key.name in facts.lost,
    )
    return plan_rotation(given)


def _ended(facts: MembershipInputs, name: str, rotation: Rotation) -> list[str]:
    directories = [facts.current] if facts.pending is None else [facts.current, facts.pending]
    trusted = set().union(*map(trusted_key_ids, directories))
    return [key_id for key_id in rotation.ended if key_id not in trusted and key_id != facts.rings[name].active_key_id]


def _stalled_model(facts: MembershipInputs) -> RefusedChange | None:
    """Returns why the fault model of the World does not come into force now, None when it may."""
    wanted = facts.topology.world.spec.consensus.fault_model
    if wanted == facts.current.fault_model or is_forced(facts.topology):
        return None
    changed = dataclasses.replace(facts.current, fault_model=wanted)
    stalls = why_it_stalls(changed, present=[name for name, report in facts.reports.items() if report.in_sync])
    return None if stalls is None else RefusedChange("OthersAway", stalls, ("the fault model",), "may not change")


def _unknown_rules(facts: MembershipInputs) -> RefusedChange | None:
    """Returns why the world does not go on by newer rules now, None when it may: others would be left behind."""
    wanted = facts.topology.world.spec.governance.rules or 0
    names = [member.member_id for member in facts.current.members]
    older = [name for name in names if name not in facts.reports or facts.reports[name].rules < wanted]
    if wanted <= facts.current.rules or not older:
        return None
    message = (
        f"spec.governance.rules: {', '.join(older)} must first support protocol version {wanted}."
        " Start the validators that do not run, and upgrade those that run an older release"
    )
    return RefusedChange(OLDER_NODES, message, ("the protocol version",), "may not change")


def _rules(facts: MembershipInputs, *, stalled: bool, unknown: bool) -> DirectoryChanges | None:
    """Returns the epoch that takes over a changed fault model, unless stalled, threshold, or governance keys, and newer
    rules of actions, unless nodes do not know them.
    """
    current = facts.current
    rules = current.rules if unknown else max(current.rules, facts.topology.world.spec.governance.rules or 0)
    keys, threshold = _governance(facts, None)
    fault_model = current.fault_model if stalled else facts.topology.world.spec.consensus.fault_model
    now = (len(current.governance), current.governance_threshold, current.fault_model, current.rules)
    if now == (len(keys), threshold, fault_model, rules):
        return None
    return DirectoryChanges(
        governance=keys,
        governance_threshold=threshold,
        fault_model=fault_model,
        rules=rules,
        revoked=tuple(facts.revoked),
        reason="take over the rules of the World",
    )


def _governance(facts: MembershipInputs, trusted: Iterable[KeyEntry] | None) -> tuple[tuple[KeyEntry, ...], int]:
    """Returns the governance keys and the threshold of an epoch that is to trust these keys, None for the present ones.

    Each MembershipKey has one key there, its newest. Those that the World names no more go as soon as the others reach
    its threshold, so that nobody governs beside the person who comes instead.
    """
    names, spec = facts.topology.governance_keys, facts.topology.world.spec.governance
    rings = [facts.rings[name] for name in names if name in facts.rings]
    trusted = tuple(facts.current.governance if trusted is None else trusted)
    revoked = {entry.key_id for entry in facts.revoked}
    usable = [key.key_id for key in trusted if key.key_id not in revoked]
    own = [[item.key_id for item in ring.generations if item.key_id in usable] for ring in rings]
    followed = [key_id for key_ids in own for key_id in key_ids[:-1]]
    kept = tuple(key for key in trusted if key.key_id not in followed)
    if len(rings) < len(names) or len([key_ids for key_ids in own if key_ids]) < spec.threshold:
        # Keys that are still to be trusted come first; the rotation brings them in.
        return kept, facts.current.governance_threshold
    return tuple(key for key in kept if any(ring.by_id(key.key_id) for ring in rings)), spec.threshold


def _unlisted_revocations(facts: MembershipInputs) -> DirectoryChanges | None:
    """Returns the epoch that lists revocations which no epoch lists yet, where nothing else carries them."""
    listed = {entry.key_id for entry in facts.current.revoked}
    missing = tuple(entry for entry in facts.revoked if entry.key_id not in listed)
    changes = DirectoryChanges(revoked=missing, reason="list revoked keys")
    if not missing or len(build_next(facts.current, changes, now_ms=facts.now_ms).revoked) == len(listed):
        return None
    return changes


def _is_bare_without(member: Member, key_id: str, gone: Collection[str]) -> bool:
    """True when this key is one of the member's, and all of the member's keys go."""
    return any(key.key_id == key_id for key in member.keys) and all(key.key_id in gone for key in member.keys)


# The newest key generation that should exist.


def wanted_generation(
    spec: MembershipKeySpec, ring: KeyRing, *, now_ms: int, replace_first: Collection[str] = ()
) -> int:
    """Returns the generation that a MembershipKey should be at; times are wall milliseconds.

    A person asks for the next one by raising ``spec.generation``, the clock when the newest has signed for
    ``spec.rotation.interval``, and a revocation that must wait for a replacement (``replace_first``) asks too.
    """
    newest = ring.newest
    if newest is None:
        return spec.generation
    if spec.generation > ring.asked[newest.generation]:
        return max(newest.generation + 1, spec.generation)
    due = next_rotation_ms(spec, ring, now_ms=now_ms)
    is_due = due is not None and now_ms >= due
    return newest.generation + 1 if is_due or newest.key_id in replace_first else newest.generation


def next_rotation_ms(spec: MembershipKeySpec, ring: KeyRing, *, now_ms: int) -> int | None:
    """Returns when the clock asks for the next generation, None when it does not, or a rotation is under way.

    One that was due while its window was closed, or nobody was there to begin it, waits until the window opens.
    """
    newest, rotation, progress = ring.newest, spec.rotation, ring.progress
    if not rotation.interval_ms or rotation.suspend or newest is None:
        return None
    if progress.signing_key_id != newest.key_id or progress.signing_since_ms is None:
        return None
    due_ms = progress.signing_since_ms + rotation.interval_ms
    if rotation.window is None:
        return due_ms
    opens_ms = rotation.window.next_open_ms(max(due_ms, now_ms))
    return due_ms if opens_ms == now_ms else opens_ms


# Revocation requests: carried out now, deferred, or refused.

FORCE_REVOKE = "agentworld.dev/force-revoke"
"""Set to ``true`` on a MembershipKey: its entries of ``revoked`` are carried out although the world may stop."""


@dataclass(frozen=True)
class RevocationRequest:
    """One entry of ``spec.revoked`` to carry out: of which MembershipKey, and whether a person forces it."""

    key: str
    entry: RevokedSpec
    forced: bool


@dataclass(frozen=True, kw_only=True)
class RevocationPlan:
    """Statements to sign now, key ids whose replacement must come first, and refusals with the way out by key id.

    ``unknown`` are ids that no key of the world has. Nothing trusts them, so there is nothing to sign; if a key comes
    that has one, it is revoked.
    """

    sign: tuple[RevocationRequest, ...] = ()
    replace_first: tuple[str, ...] = ()
    refused: Mapping[str, str] = field(default_factory=dict)
    unknown: tuple[str, ...] = ()


SIGNED_AT_ONCE = 64
"""So many revocations are signed in a pass, and given to a node: each costs every node a write, and it has to vote."""


def plan_revocations(
    keys: Iterable[MembershipKey],
    directory: Directory,
    known: Collection[str],
    *,
    made: Collection[str] = (),
    present: Collection[str] = (),
) -> RevocationPlan:
    """Returns what to do about every entry of ``spec.revoked`` that no statement covers yet.

    ``known`` are the key ids that are revoked already, ``made`` those of all MembershipKeys, and ``present`` the
    members that can vote now. A key that would take the last usable governance key, or the quorum, with it is not
    revoked at once: the first is refused unless forced, the second waits until the key has been replaced, because a
    world without a quorum could not even put the replacement in force.
    """
    listed = {item.key_id for item in directory.revoked}
    revoked = {*known, *listed}
    trusted, governing = trusted_key_ids(directory), {key.key_id for key in directory.governance}
    ours = trusted.union(made)
    room = MAX_REVOKED - len(listed | revoked & ours)
    asked = [
        RevocationRequest(key.name, entry, key.metadata.annotations.get(FORCE_REVOKE) == "true")
        for key in keys
        for entry in key.spec.revoked
        if entry.key_id not in revoked
    ]
    # What the nodes trust is the most urgent.
    asked.sort(key=lambda request: request.entry.key_id not in trusted)
    sign: list[RevocationRequest] = []
    replace_first: list[str] = []
    refused: dict[str, str] = {}
    for request in asked:
        key_id = request.entry.key_id
        if key_id in revoked or key_id not in ours:
            continue
        is_spare = request.forced or key_id not in governing or is_shared(directory)
        problem = "" if is_spare else _takes_governance(directory, key_id, revoked)
        if len(sign) >= room:
            refused[key_id] = f"{MAX_REVOKED} keys are revoked, and no directory holds more; {_REPLACE_IT}"
        elif problem:
            refused[key_id] = problem
        elif key_id in governing and key_id in made and is_shared(directory):
            replace_first.append(key_id)  # a party names its next key with this one
        elif not request.forced and key_id in trusted and _breaks_quorum(directory, revoked, key_id, present):
            replace_first.append(key_id)
        else:
            sign.append(request)
            revoked.add(key_id)
    unknown = dict.fromkeys(request.entry.key_id for request in asked if request.entry.key_id not in ours)
    return RevocationPlan(
        sign=tuple(sign[:SIGNED_AT_ONCE]), replace_first=tuple(replace_first), refused=refused, unknown=tuple(unknown)
    )


_REPLACE_IT = "raise spec.generation of the MembershipKey instead: when its overlap is over, nothing trusts the key"


def _takes_governance(directory: Directory, key_id: str, revoked: Collection[str]) -> str:
    try:
        check_governance_remains(directory, key_id, revoked_key_ids=revoked)
    except StateMismatch as error:
        return f"{error.message}; raise spec.generation of the governance key first"
    return ""


def _breaks_quorum(directory: Directory, revoked: Collection[str], key_id: str, present: Collection[str]) -> bool:
    """True when those who can vote now could not decide the replacement of this key without it.

    False as well when all members together could not decide with it: then waiting would not help.
    """
    before, after = _able(directory, revoked), _able(directory, {*revoked, key_id})
    if after == before or why_it_stalls(directory, present=before) is not None:
        return False
    if is_shared(directory):
        return True  # other parties may be revoking theirs at this moment, and none of them could take that back
    return why_it_stalls(directory, present=[name for name in after if name in present]) is not None


def _able(directory: Directory, revoked: Collection[str]) -> list[str]:
    """Returns the members that have a key which counts."""
    return [member.member_id for member in directory.members if any(key.key_id not in revoked for key in member.keys)]


# Next directory change, one member at a time.
#
# A validator joins only after it has caught up, so that the larger quorum can be reached. It leaves the directory
# before its node goes. Each epoch removes no more weight than a quorum can lack, so several leave one after the other.
# What is left over is refused unless forced. So is removing a member, or giving one another weight, when those who are
# there could not decide then: no later change could be decided either.


@dataclass(frozen=True)
class WantedMember:
    """A node that should be a member, and whether it has caught up with the chain."""

    member: Member
    synced: bool


def plan_members(
    wanted: Sequence[WantedMember],
    current: Directory,
    pending: Directory | None,
    *,
    revoked: Sequence[RevokedKey] = (),
    force: bool = False,
    present: Collection[str] = (),
) -> Step:
    """Returns the next step towards the wanted members.

    ``current`` is in force, ``pending`` submitted or committed but not in force yet. The keys of those who are members
    already are left to the rotation. ``revoked`` are all revocations known, ``present`` the nodes that have caught up.
    """
    by_id = {item.member.member_id: item.member for item in wanted}
    unwanted = tuple(member.member_id for member in current.members if member.member_id not in by_id)
    if not wanted:
        says = "a world keeps at least one member; to stop it, set spec.hibernated"
        return RefusedChange("LastMember", says, unwanted)
    leaving = unwanted if force else _next_to_leave(current, unwanted, present)
    if unwanted and not leaving:
        return RefusedChange(TOO_MANY_LEAVING, why_too_many(current, unwanted) or "", unwanted)
    absent = [item for item in wanted if find_member(current, item.member.member_id) is None]
    joining = [item.member for item in absent if item.synced]
    kept = [
        _updated(member, by_id.get(member.member_id, member))
        for member in current.members
        if member.member_id not in leaving
    ]
    if not kept and not joining:
        return Wait("JoiningToSync", tuple(item.member.member_id for item in absent))
    members = tuple(sorted((*kept, *joining), key=lambda member: member.member_id))
    if members == tuple(sorted(current.members, key=lambda member: member.member_id)):
        syncing = tuple(item.member.member_id for item in absent)
        return Wait("JoiningToSync", syncing) if syncing else Done()
    if pending is not None:
        return Wait("DirectoryPending")
    changed = dataclasses.replace(current, members=members)
    weighed = tuple(item.member_id for item in current.members if _has_other_weight(item, changed))
    if (leaving or weighed) and not force:
        able = [item.member.member_id for item in wanted if item.synced]
        able += [name for name in unwanted if name in present]
        stalls = why_it_stalls(changed, present=able)
        if stalls is not None:
            what = "may not leave" if leaving else "may not have another weight"
            return RefusedChange("OthersAway", stalls, leaving or weighed, what)
    names = [*(f"add {member.member_id}" for member in joining), *(f"remove {name}" for name in leaving)]
    return DirectoryChanges(members=members, revoked=tuple(revoked), reason=", ".join(names) or "update members")


def why_it_stalls(changed: Directory, *, present: Collection[str]) -> str | None:
    """Returns why the members that are present could decide nothing under a directory; None when they could."""
    if is_quorum(changed, present):
        return None
    away = [member.member_id for member in changed.members if member.member_id not in present]
    needed, total = quorum_weight(changed), total_weight(changed)
    are, them = ("is", "it") if len(away) == 1 else ("are", "them")
    says = f"weight {needed} of {total} would have to vote then, and {', '.join(away)} {are} away or behind"
    return f"{says}; bring {them} back first, or have {them} leave instead"


def _updated(member: Member, wanted: Member) -> Member:
    return dataclasses.replace(member, peer_id=wanted.peer_id, weight=wanted.weight, roles=wanted.roles)


def _next_to_leave(current: Directory, unwanted: Collection[str], present: Collection[str] = ()) -> tuple[str, ...]:
    """Returns those who may leave with the next epoch, as a quorum can lack them all; who is away leaves first."""
    spare = total_weight(current) - quorum_weight(current)
    weights = {member.member_id: member.weight for member in current.members if member.member_id in unwanted}
    chosen = []
    for name in sorted(sorted(weights, reverse=True), key=lambda name: name in present):
        if weights[name] <= spare:
            spare -= weights[name]
            chosen.append(name)
    return tuple(sorted(chosen))


def why_too_many(current: Directory, leaving: Collection[str]) -> str | None:
    """Returns why members may not leave a directory, not even one after the other; None when they may."""
    while leaving:
        gone = _next_to_leave(current, leaving)
        if not gone:
            needed, total = quorum_weight(current), total_weight(current)
            says = f"a quorum takes weight {needed} of {total} then, and needs each of them"
            return f"{says}; keep {', '.join(sorted(leaving))}, or force it"
        current = dataclasses.replace(current, members=tuple(m for m in current.members if m.member_id not in gone))
        leaving = [name for name in leaving if name not in gone]
    return None


def _has_other_weight(member: Member, changed: Directory) -> bool:
    found = find_member(changed, member.member_id)
    return found is not None and found.weight != member.weight
