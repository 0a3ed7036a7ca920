"""The status message for validators that run different geneses."""

from __future__ import annotations

from collections.abc import Collection

from agentworld_client.nodes.status import NodeStatus
from agentworld_util.text import listing

_REPLACE = "`agentworld down`, then `agentworld join INVITATION --replace-genesis`, which keeps all keys and data"


def describe_mismatch(statuses: Collection[NodeStatus], *, is_party: bool) -> str:
    """Return a message that names the validators with a different genesis hash and explains how to resolve it.

    Return an empty string if no node reports a mismatch. ``is_party`` is whether these nodes belong to a shared world.
    """
    members_by_hash: dict[str, set[str]] = {}
    for member in (member for status in statuses for member in status.members if member.other_genesis_hash):
        members_by_hash.setdefault(member.other_genesis_hash, set()).add(member.node_id)
    if not members_by_hash:
        return ""
    others = ", ".join(
        f"{genesis_hash} ({listing(sorted(names))})" for genesis_hash, names in sorted(members_by_hash.items())
    )
    own = listing(sorted({status.genesis_hash for status in statuses}))
    cause = (
        f"validators with different genesis hashes reject each other: the local nodes have {own}, but others have"
        f" {others}"
    )
    if not is_party:
        return f"{cause}. Check that no second world has the same ID and keys"
    # A peer's hash is only its own claim, so we never tell a party that has blocks to give up its genesis.
    if any(status.head.height for status in statuses):
        return (
            f"{cause}. The local genesis has blocks, so keep it. Send the invitation from `agentworld invite` to the"
            f" other parties, who then run {_REPLACE}"
        )
    return (
        f"{cause}. Agree on one genesis, and choose the genesis that has blocks if there is one. A party with that"
        f" genesis runs `agentworld invite`, and each party with a different genesis runs {_REPLACE}"
    )
