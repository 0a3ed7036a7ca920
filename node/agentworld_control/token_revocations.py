"""Decide which player tokens to revoke: those that an organizer names, and those of the bans that nodes report.

The record is in no manifest, so applying an old one undoes nothing. It is stored twice, in the access policy and beside
the ticket key, where the commands that sign tickets read it. Either copy restores the other.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from agentworld_client.nodes.status import NodeStatus
from agentworld_core.access import AccessPolicy
from agentworld_core.ids import is_id
from agentworld_core.token_revocations import NO_REVOCATIONS, TokenRevocations

RECORD_ENTRY = "revocations"
REQUEST_ENTRY = "revoke"
"""Starts the name of each entry of the ticket Secret that lists agents. The operator revokes them, and removes it."""


def update_revocations(
    stored: bytes,
    previous: AccessPolicy | None,
    *,
    agent_ids: Collection[str] = (),
    statuses: Iterable[NodeStatus] = (),
    now_ms: int,
) -> TokenRevocations:
    """Merge both copies of the record, and add the requested agents and the bans in the statuses of the nodes."""
    record = NO_REVOCATIONS.merge(previous.revocations if previous else None).merge(TokenRevocations.parse(stored))
    # A malformed report of one node must not produce a policy that all nodes reject.
    bans = {
        ban.ban_id: ban.agent_ids
        for status in statuses
        for ban in status.unrecorded_bans
        if re.fullmatch("[0-9a-f]{1,16}", ban.ban_id) and all(map(is_id, ban.agent_ids))
    }
    return record.record_bans(bans, now_ms=now_ms).revoke(agent_ids, now_ms=now_ms)


def read_requests(entries: Mapping[str, bytes]) -> dict[str, list[str]]:
    """Return the agent IDs of each request in the ticket Secret, by entry. A malformed request has none."""
    words = {
        name: re.findall(r"[^,;\s]+", value.decode(errors="replace"))
        for name, value in sorted(entries.items())
        if name.startswith(REQUEST_ENTRY)
    }
    return {name: agent_ids if all(map(is_id, agent_ids)) else [] for name, agent_ids in words.items()}
