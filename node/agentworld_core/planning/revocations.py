"""Decide which of the revocations requested in ``spec.revoked`` of the MembershipKeys are signed now.

A revocation cannot be undone, and a revoked key stops being valid without waiting for the next directory epoch. A
request that would leave the world without governance or without a quorum is therefore refused, or deferred until the
key has been replaced.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import field

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import StateMismatch
from agentworld_core.manifests.member_specs import RevokedSpec
from agentworld_core.manifests.resources import MembershipKey
from agentworld_core.membership.directory import (
    is_shared,
    trusted_key_ids,
)
from agentworld_core.membership.omitted import NONE_OMITTED, OmittedRevocations, revocation_limit
from agentworld_core.membership.revocation import check_governance_remains
from agentworld_core.messages import Directory
from agentworld_core.planning.member_changes import explain_missing_quorum

FORCE_REVOKE = "agentworld.dev/force-revoke"
"""The annotation that, set to ``true`` on a MembershipKey, executes its revocations even if the world may halt."""


@dataclass(frozen=True)
class RevocationRequest:
    """A request to revoke a key: an entry of a MembershipKey's ``spec.revoked`` that has not been executed yet.

    ``key`` is the name of that MembershipKey. ``forced`` is true if it has the annotation
    ``agentworld.dev/force-revoke``, which revokes the key even if the world would lose its quorum or its governance.
    """

    key: str
    entry: RevokedSpec
    forced: bool


@dataclass(frozen=True, kw_only=True)
class RevocationPlan:
    """The decision for each pending revocation request.

    - ``sign``: the requests for which a revocation statement should be signed now.
    - ``replace_first``: the ids of the keys that must be replaced before they are revoked.
    - ``refused``: the reason and the remedy for each refused request, by key id.
    - ``unknown``: the ids that match no key of the world. No node trusts them, so there is nothing to sign. If such a
      key appears later, it is revoked then.
    """

    sign: tuple[RevocationRequest, ...] = ()
    replace_first: tuple[str, ...] = ()
    refused: Mapping[str, str] = field(default_factory=dict)
    unknown: tuple[str, ...] = ()


MAX_REVOCATIONS_PER_RECONCILE = 64
"""The maximum number of revocations that one reconcile signs, and that are sent to a node together.

Each revocation costs every node a disk write, and the nodes must keep voting in the meantime.
"""


def plan_revocations(
    keys: Iterable[MembershipKey],
    directory: Directory,
    already_revoked: Collection[str],
    *,
    own_key_ids: Collection[str] = (),
    present: Collection[str] = (),
    omitted: OmittedRevocations = NONE_OMITTED,
    pending: Directory | None = None,
    is_next_unknown: bool = False,
) -> RevocationPlan:
    """Decide for each pending entry of ``spec.revoked`` whether to sign it now, defer it or refuse it.

    ``already_revoked`` holds the ids of the keys that have a revocation statement, ``own_key_ids`` the key ids of all
    MembershipKeys, and ``present`` the ids of the members that can vote now.

    Unless it is forced, a revocation that would leave too few usable governance keys is refused. One that would cost
    the quorum is deferred until the key has been replaced, because a world without a quorum could not activate the
    replacement. Both also hold for the ``pending`` directory. If the nodes hold a next directory that is
    unknown, every revocation of a member's last key is deferred.
    """
    listed = {item.key_id for item in directory.revoked}
    revoked = {*already_revoked, *listed}
    trusted, governance_ids = trusted_key_ids(directory), {key.key_id for key in directory.governance}
    world_key_ids = trusted.union(own_key_ids)
    directories = [directory] if pending is None else [directory, pending]
    limit = revocation_limit(directory)
    capacity = limit - len(omitted) - len(listed | (revoked & world_key_ids))
    requests = [
        RevocationRequest(key.name, entry, key.metadata.annotations.get(FORCE_REVOKE) == "true")
        for key in keys
        for entry in key.spec.revoked
        if entry.key_id not in revoked and entry.key_id not in omitted
    ]
    # Keys that the nodes currently trust are the most urgent.
    requests.sort(key=lambda request: request.entry.key_id not in trusted)
    sign: list[RevocationRequest] = []
    replace_first: list[str] = []
    refused: dict[str, str] = {}
    for request in requests:
        key_id = request.entry.key_id
        if key_id in revoked or key_id not in world_key_ids:
            continue
        if is_next_unknown and key_id not in trusted and not request.forced:
            continue  # no node accepts the key now, but the unknown directory may depend on it
        problem = ""
        if not request.forced and not is_shared(directory):
            problems = (_explain_governance_loss(item, key_id, revoked) for item in directories)
            problem = next(filter(None, problems), "")
        if len(sign) >= capacity:
            refused[key_id] = f"the limit of {limit} revoked keys has been reached; {_ROTATE_INSTEAD}"
        elif problem:
            refused[key_id] = problem
        elif key_id in governance_ids and key_id in own_key_ids and is_shared(directory):
            replace_first.append(key_id)  # A party needs its current governance key to sign for the next one.
        elif is_shared(directory) and key_id not in trusted and governance_ids.isdisjoint(own_key_ids):
            replace_first.append(key_id)  # A party can sign nothing until it is admitted, but needs a clean card.
        elif not request.forced and any(
            _breaks_quorum(item, revoked, key_id, present, is_uncertain=is_next_unknown) for item in directories
        ):
            replace_first.append(key_id)
        else:
            sign.append(request)
            revoked.add(key_id)
    unknown = dict.fromkeys(request.entry.key_id for request in requests if request.entry.key_id not in world_key_ids)
    return RevocationPlan(
        sign=tuple(sign[:MAX_REVOCATIONS_PER_RECONCILE]),
        replace_first=tuple(replace_first),
        refused=refused,
        unknown=tuple(unknown),
    )


_ROTATE_INSTEAD = (
    "increment spec.generation of the MembershipKey instead, so that nodes stop trusting the key when the overlap ends"
)


def _explain_governance_loss(directory: Directory, key_id: str, revoked: Collection[str]) -> str:
    """Return why revoking ``key_id`` would leave too few governance keys, or an empty string if it would not."""
    try:
        check_governance_remains(directory, key_id, revoked_key_ids=revoked)
    except StateMismatch as error:
        return f"{error.message}; increment spec.generation of the governance key first"
    return ""


def _breaks_quorum(
    directory: Directory, revoked: Collection[str], key_id: str, present: Collection[str], *, is_uncertain: bool
) -> bool:
    """Return whether revoking the key now would leave too few voting members to commit its replacement.

    ``present`` holds the ids of the members that can vote now. Returns False if too few members have valid keys for a
    quorum even with this key, because waiting would not help then. In a shared world, every revocation of a member's
    last key is assumed to endanger the quorum.
    """
    if key_id not in trusted_key_ids(directory):
        return False
    before, after = members_with_valid_key(directory, revoked), members_with_valid_key(directory, {*revoked, key_id})
    if after == before or explain_missing_quorum(directory, present=before) is not None:
        return False
    if is_uncertain or is_shared(directory):
        return True  # Other parties may be revoking their keys at the same time, and a revocation cannot be undone.
    return explain_missing_quorum(directory, present=[name for name in after if name in present]) is not None


def members_with_valid_key(directory: Directory, revoked: Collection[str]) -> list[str]:
    """Return the ids of the members that have at least one key that is not revoked."""
    return [member.member_id for member in directory.members if any(key.key_id not in revoked for key in member.keys)]
