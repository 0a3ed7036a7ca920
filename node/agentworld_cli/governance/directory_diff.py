"""Comparison of two membership directories, for ``directory diff`` and the signing prompt."""

from __future__ import annotations

from dataclasses import replace

from agentworld_core.membership.directory import governance_of, quorum_weight
from agentworld_core.membership.omitted import allows_omission
from agentworld_core.membership.parties import address_of, party_of
from agentworld_core.messages import Directory


def diff_directories(old: Directory | None, new: Directory) -> list[dict[str, str | None]]:
    """Return the properties that differ between two membership directories, each with its old and new value.

    If ``old`` is None, all properties of ``new`` are returned.
    """
    if old is not None and allows_omission(old) and new.epoch > old.epoch:
        new = replace(new, revoked=(*old.revoked, *new.revoked))  # an omitted revocation still applies
    before = {} if old is None else _flatten(old)
    after = _flatten(new)
    return [
        {"what": name, "before": before.get(name), "after": after.get(name)}
        for name in sorted(before.keys() | after.keys())
        if before.get(name) != after.get(name)
    ]


def difference_rows(differences: list[dict[str, str | None]]) -> list[list[str | None]]:
    """Convert the result of ``diff_directories`` to table rows: property, old value and new value."""
    return [[*item.values()] for item in differences]


def _flatten(directory: Directory) -> dict[str, str]:
    """Flatten a membership directory into a map from property labels to their values as text."""
    properties = {
        "fault model": directory.fault_model,
        "governance threshold": str(directory.governance_threshold),
        "quorum": str(quorum_weight(directory)),
        "protocol version": str(directory.rules or "as in the genesis"),
    }
    for member in directory.members:
        properties[f"member {member.member_id}"] = f"weight {member.weight}, peer {member.peer_id or 'unknown'}"
        if party_of(member):
            properties[f"member {member.member_id}, governance key"] = governance_of(member)
            properties[f"member {member.member_id}, address"] = address_of(member) or "none"
        properties |= {
            f"member {member.member_id}, key {key.key_id}": f"generation {key.generation}" for key in member.keys
        }
    properties |= {f"governance key {key.key_id}": f"generation {key.generation}" for key in directory.governance}
    return properties | {f"revoked key {item.key_id}": f"by statement {item.statement}" for item in directory.revoked}
