"""The parties of a shared world: which party owns each member, and the limits on a party's power.

A party is an independent control plane with one governance key. Its validators are named ``<party>-<number>``. Each has
two labels among its roles in the membership directory: the id of the governance key, and the validator's address.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Collection, Iterable, Iterator, Mapping

from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.membership.addresses import ADDRESS_PATTERN, address_problem, scope_problem
from agentworld_core.membership.directory import (
    CRASH,
    GOVERNANCE_PREFIX,
    DirectoryChanges,
    governance_of,
    is_shared,
    label_of,
    quorum_weight,
    total_weight,
    trusted_key_ids,
)
from agentworld_core.messages import Directory, Member

# With fewer parties, one of them has at least a third of the votes and can halt a Byzantine world.
RECOMMENDED_PARTIES = 4
_ADDRESS_PREFIX = "address="


def party_of_id(member_id: str) -> str:
    """Return the party name in a member id of the form ``<party>-<number>``, or an empty string for other ids."""
    party, _, number = member_id.rpartition("-")
    return party if number.isdecimal() else ""


def party_of(member: Member) -> str:
    """Return the name of the party that owns a member, or an empty string if the world is not shared."""
    return party_of_id(member.member_id) if governance_of(member) else ""


def address_of(member: Member) -> str:
    """Return the address at which peers dial a member, or an empty string if it has no well-formed address.

    A member without an address makes only outbound connections.
    """
    address = label_of(member, _ADDRESS_PREFIX)
    return address if re.fullmatch(ADDRESS_PATTERN, address) else ""


def addresses_of(directory: Directory) -> dict[str, str]:
    """Return the address of each member that has one, by member ID."""
    return {member.member_id: address for member in directory.members if (address := address_of(member))}


def with_party_labels(member: Member, *, governance: str, address: str) -> Member:
    """Return a copy of the member whose roles hold its party's governance key id and its address, if any."""
    roles = [role for role in member.roles if not role.startswith((GOVERNANCE_PREFIX, _ADDRESS_PREFIX))]
    labels = [GOVERNANCE_PREFIX + governance, *([_ADDRESS_PREFIX + address] if address else [])]
    return dataclasses.replace(member, roles=(*roles, *labels))


def members_by_party(directory: Directory) -> dict[str, tuple[Member, ...]]:
    """Group the members by party name, in directory order. The result is empty if the world is not shared."""
    by_party: dict[str, tuple[Member, ...]] = {}
    if not is_shared(directory):
        return by_party
    for member in directory.members:
        by_party[party_of(member)] = (*by_party.get(party_of(member), ()), member)
    return by_party


def governance_keys(directory: Directory) -> dict[str, str]:
    """Return the governance key id of each party, by party name."""
    return {party: governance_of(members[0]) for party, members in members_by_party(directory).items()}


def key_names(directory: Directory) -> dict[str, str]:
    """Return the party name for each governance key id, for displaying keys to users."""
    return {key_id: party for party, key_id in governance_keys(directory).items()}


def voting_config(directory: Directory) -> tuple[object, ...]:
    """Return the members' ids and weights, the governance threshold, the fault model and the protocol version.

    The result is meant for comparing directories. A change to any of these values needs manual approval.
    """
    weights = [(member.member_id, member.weight) for member in directory.members]
    return weights, directory.governance_threshold, directory.fault_model, directory.rules


def majority(count: int) -> int:
    """Return the recommended governance threshold for ``count`` parties, which is a simple majority.

    With three or more parties, it tolerates the loss of one key.
    """
    return count // 2 + 1


def check_party_limits(directory: Directory) -> None:
    """Verify that every member and key belongs to one party, and that no party can decide alone.

    A party must have less voting weight than a quorum, and the governance threshold must be at least 2. Raises
    InvalidField otherwise.
    """
    by_party, keys = members_by_party(directory), governance_keys(directory)
    if not by_party or "" in by_party:
        raise InvalidField("must all belong to a party", field="members", remedy="use a party's card to admit it")
    listed_key_ids = [
        key.key_id for key in (*directory.governance, *(key for m in directory.members for key in m.keys))
    ]
    governance_key_ids = [key.key_id for key in directory.governance]
    revoked = [item.key_id for item in directory.revoked]
    if (
        len(listed_key_ids) != len(trusted_key_ids(directory))
        or any(governance_of(member) != keys[party] for party, members in by_party.items() for member in members)
        or sorted(governance_key_ids) != sorted(key_id for key_id in keys.values() if key_id not in revoked)
    ):
        problem = "must contain exactly one key for each party, and no key may be used twice"
        raise InvalidField(problem, field="governance", remedy="use a party's card to admit it")
    for party, weight in _party_weights(by_party).items():
        if weight >= quorum_weight(directory):
            problem = f"{party} would have {weight} of {total_weight(directory)} votes, enough to commit blocks alone"
            raise InvalidField(
                problem, field="members", remedy="give this party fewer validators, or admit more parties"
            )
    if not 2 <= directory.governance_threshold <= len(governance_key_ids):
        problem = f"must be 2 to {len(governance_key_ids)}: no party may change the members alone"
        raise InvalidField(problem, field="--threshold", value=directory.governance_threshold)


def risk_warnings(directory: Directory) -> Iterator[str]:
    """Yield a warning for each availability or safety risk in the directory of a shared world.

    An example is a party whose absence halts the world. Yields nothing if the world is not shared.
    """
    weights, total = _party_weights(members_by_party(directory)), total_weight(directory)
    indispensable = [party for party, weight in weights.items() if total - weight < quorum_weight(directory)]
    if indispensable:
        remedy = "give each party less than a third of the votes"
        if len(weights) < RECOMMENDED_PARTIES:
            remedy = f"admit {'a fourth party' if len(weights) == 3 else 'two more parties'}, even if only as a witness"
        yield f"the world stops while {' or '.join(indispensable)} is unreachable or refuses to vote: {remedy}"
    addresses = list(addresses_of(directory).values())
    if duplicate := next((address for address in addresses if addresses.count(address) > 1), None):
        yield (
            f"several validators have the address {duplicate}, so at most one of them is reachable: "
            "give each validator its own address"
        )
    yield from _invalid_addresses(addresses_of(directory)).values()
    if weights and directory.fault_model == CRASH:
        yield (
            f"with the fault model {CRASH}, a single malicious party can cause two different blocks to be committed "
            "at the same height"
        )
    if weights and directory.governance_threshold >= len(directory.governance):
        yield (
            "all parties must sign membership changes: if one party loses its governance key or refuses to sign, "
            "the membership can never change again"
        )


def address_scope_warnings(directory: Directory) -> Iterator[str]:
    """Yield a warning for each loopback or private address that some other members probably cannot dial."""
    yield from _local_addresses(addresses_of(directory)).values()


def address_warnings(addresses: Mapping[str, str]) -> dict[str, str]:
    """Return a warning for each member whose address is invalid, or too local for the others to dial.

    Both the argument and the result are keyed by member id.
    """
    return _local_addresses(addresses) | _invalid_addresses(addresses)


def _invalid_addresses(addresses: Mapping[str, str]) -> dict[str, str]:
    return {
        member_id: f"{member_id} cannot be reached at {address}, which {problem}: give it another address"
        for member_id, address in addresses.items()
        if (problem := address_problem(address))
    }


def _local_addresses(addresses: Mapping[str, str]) -> dict[str, str]:
    valid = {member_id: address for member_id, address in addresses.items() if not address_problem(address)}
    return {
        member_id: f"{member_id} has {problem}"
        for member_id, address in valid.items()
        if (problem := scope_problem(address, valid.values()))
    }


def removal_changes(current: Directory, names: Collection[str]) -> DirectoryChanges:
    """Return the directory changes that remove the named parties or validators.

    A party's governance key is removed with its last validator. Raises NotFound for an unknown name.
    """
    for name in names:
        if not any(name in (member.member_id, party_of(member)) for member in current.members):
            valid_names = ", ".join([*members_by_party(current), *(member.member_id for member in current.members)])
            raise NotFound(
                "is neither a party nor a member", field="NAME", value=name, remedy=f"use one of {valid_names}"
            )
    members = [item for item in current.members if item.member_id not in names and party_of(item) not in names]
    remaining_key_ids = {governance_of(member) for member in members}
    removed_key_ids = {governance_of(member) for member in current.members} - remaining_key_ids
    return DirectoryChanges(
        members=members, governance=[key for key in current.governance if key.key_id not in removed_key_ids]
    )


def _party_weights(by_party: Mapping[str, Iterable[Member]]) -> dict[str, int]:
    return {party: sum(member.weight for member in members) for party, members in by_party.items()}
