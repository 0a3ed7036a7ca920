"""Plan how validators join and leave the membership directory without endangering the quorum.

A validator joins only after it has caught up, so that the larger quorum can be reached. It leaves the directory before
its node is stopped. One epoch removes at most the weight that the quorum can spare, so several validators leave in
successive epochs, and a removal that never fits is refused unless it is forced.

Removing a member or changing its weight is also refused, unless forced, if the members that are in sync would have no
quorum afterward. Such a change could not be reverted, because reverting it would need a quorum too.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence

from agentworld_core.dataclass import dataclass
from agentworld_core.membership.directory import (
    DirectoryChanges,
    find_member,
    is_quorum,
    quorum_weight,
    total_weight,
)
from agentworld_core.membership.rotation import (
    Done,
    RefusedChange,
    Step,
    Wait,
)
from agentworld_core.messages import Directory, Member, RevokedKey

TOO_MANY_LEAVING = "TooManyLeaving"
"""The reason code for refusing to remove a member because no quorum could be formed without it.

The force-remove annotation overrides this refusal.
"""


@dataclass(frozen=True)
class WantedMember:
    """A desired member of the directory. ``synced`` is true if its node has caught up with the chain."""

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
    """Return the next step toward the ``wanted`` members: a directory change, a wait, a refusal, or ``Done``.

    ``current`` is the active directory, and ``pending`` is one that is submitted or committed but not active yet.
    ``revoked`` holds all known revocations, and ``present`` the ids of the nodes that are in sync. ``force`` skips the
    quorum safety checks. The keys of existing members are not changed here, since key rotation does that.
    """
    by_id = {item.member.member_id: item.member for item in wanted}
    unwanted = tuple(member.member_id for member in current.members if member.member_id not in by_id)
    if not wanted:
        message = "a world must keep at least one validator; to stop the world, set spec.hibernated"
        return RefusedChange("LastMember", message, unwanted)
    leaving = unwanted if force else _next_to_leave(current, unwanted, present)
    if unwanted and not leaving:
        return RefusedChange(TOO_MANY_LEAVING, explain_too_many_leaving(current, unwanted) or "", unwanted)
    newcomers = [item for item in wanted if find_member(current, item.member.member_id) is None]
    joining = [item.member for item in newcomers if item.synced]
    staying = [
        _update_member(member, by_id.get(member.member_id, member))
        for member in current.members
        if member.member_id not in leaving
    ]
    if not staying and not joining:
        return Wait("JoiningToSync", tuple(item.member.member_id for item in newcomers))
    members = tuple(sorted((*staying, *joining), key=lambda member: member.member_id))
    if members == tuple(sorted(current.members, key=lambda member: member.member_id)):
        syncing = tuple(item.member.member_id for item in newcomers)
        return Wait("JoiningToSync", syncing) if syncing else Done()
    if pending is not None:
        return Wait("DirectoryPending")
    changed = dataclasses.replace(current, members=members)
    reweighted = tuple(item.member_id for item in current.members if _is_weight_changed(item, changed))
    if (leaving or reweighted) and not force:
        voters = [item.member.member_id for item in wanted if item.synced]
        voters += [name for name in unwanted if name in present]
        problem = explain_missing_quorum(changed, present=voters)
        if problem is not None:
            verdict = "may not leave" if leaving else "may not change weight"
            return RefusedChange("OthersAway", problem, leaving or reweighted, verdict)
    descriptions = [*(f"add {member.member_id}" for member in joining), *(f"remove {name}" for name in leaving)]
    return DirectoryChanges(members=members, revoked=tuple(revoked), reason=", ".join(descriptions) or "update members")


def explain_missing_quorum(directory: Directory, *, present: Collection[str]) -> str | None:
    """Return an explanation if the ``present`` members have no quorum in ``directory``, and None otherwise."""
    if is_quorum(directory, present):
        return None
    absent = [member.member_id for member in directory.members if member.member_id not in present]
    needed, total = quorum_weight(directory), total_weight(directory)
    are, them = ("is", "it") if len(absent) == 1 else ("are", "them")
    return (
        f"the quorum would then require a voting weight of {needed} out of {total}, but {', '.join(absent)} {are}"
        f" unreachable or not in sync; bring {them} back first, or remove {them} instead"
    )


def is_heard(directory: Directory, node_id: str, peer_id: str) -> bool:
    """Return whether a node's votes count. The other members drop the messages of an identity that is not listed."""
    member = find_member(directory, node_id)
    return member is None or not member.peer_id or peer_id == member.peer_id or is_quorum(directory, [node_id])


def _update_member(member: Member, wanted: Member) -> Member:
    """Return ``member`` with the peer id, weight and roles of ``wanted``. Its keys are kept."""
    return dataclasses.replace(member, peer_id=wanted.peer_id, weight=wanted.weight, roles=wanted.roles)


def _next_to_leave(current: Directory, unwanted: Collection[str], present: Collection[str] = ()) -> tuple[str, ...]:
    """Return the ids of the ``unwanted`` members that can leave together in the next epoch.

    The members that stay must still have the weight of the current quorum. ``present`` holds the ids of the nodes that
    are in sync; other members are chosen first.
    """
    spare_weight = total_weight(current) - quorum_weight(current)
    weights = {member.member_id: member.weight for member in current.members if member.member_id in unwanted}
    chosen = []
    for name in sorted(sorted(weights, reverse=True), key=lambda name: name in present):
        if weights[name] <= spare_weight:
            spare_weight -= weights[name]
            chosen.append(name)
    return tuple(sorted(chosen))


def explain_too_many_leaving(current: Directory, leaving: Collection[str]) -> str | None:
    """Return an explanation if the ``leaving`` members cannot all be removed safely, and None otherwise.

    They may leave over several epochs, each of which removes only the weight that the quorum can spare.
    """
    while leaving:
        batch = _next_to_leave(current, leaving)
        if not batch:
            needed, total = quorum_weight(current), total_weight(current)
            message = (
                f"the quorum would require a voting weight of {needed} out of {total}, so no validator can be spared"
            )
            return f"{message}; keep {', '.join(sorted(leaving))}, or force the removal"
        current = dataclasses.replace(
            current, members=tuple(member for member in current.members if member.member_id not in batch)
        )
        leaving = [name for name in leaving if name not in batch]
    return None


def _is_weight_changed(member: Member, changed: Directory) -> bool:
    """Return whether the ``changed`` directory lists the member with a different weight."""
    updated = find_member(changed, member.member_id)
    return updated is not None and updated.weight != member.weight
