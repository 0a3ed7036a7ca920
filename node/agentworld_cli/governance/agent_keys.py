"""Agents' keys in governance commands: read them from a proposal's file, and keep them out of revocations."""

from __future__ import annotations

import re
from typing import Any

from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import InvalidField
from agentworld_core.membership.directory import trusted_key_ids
from agentworld_core.signing import key_id_of
from agentworld_core.world.state import AgentRecord, LeftRecord

AGENT_KEY_ADVICE = (
    "A revocation has no effect on an agent's key. To replace such a key or ban its agent, apply an AgentKey resource,"
    " or propose the change agent_keys with `agentworld proposal create`."
)
_PAGE_ENTRIES = 10_000


def is_public_key(text: object) -> bool:
    """Return whether a value is a public key as the commands print it."""
    return isinstance(text, str) and re.fullmatch("[0-9a-f]{64}", text) is not None


def parse_public_key(text: Any, *, field: str) -> bytes:
    """Convert a public key from hexadecimal digits. Raises InvalidField for any other value."""
    if not is_public_key(text):
        remedy = "pass the 64 hex digits that `agentworld keys show FILE` prints"
        raise InvalidField("is not a public key", field=field, value=text, remedy=remedy)
    return bytes.fromhex(text)


def with_binary_keys(changes: dict[str, Any]) -> dict[str, Any]:
    """Return a change set from a JSON file with the keys of ``agent_keys`` as bytes, which JSON cannot express."""
    assignments = changes.get("agent_keys")
    if not isinstance(assignments, dict):
        return changes
    keys = {
        agent_id: None if text is None else parse_public_key(text, field=f"changes.agent_keys.{agent_id}")
        for agent_id, text in assignments.items()
    }
    return {**changes, "agent_keys": keys}


async def check_not_agent_key(client: GatewayClient, key_id: str, *, field: str) -> None:
    """Raise InvalidField if a key belongs to an agent and not to the membership, so that revoking it does nothing."""
    if key_id in trusted_key_ids(await client.directory()):
        return
    agent_id = await _find_agent(client, key_id)
    if agent_id is None:
        return
    raise InvalidField(
        f"is the key of the agent {agent_id}, and a revocation would not stop it",
        field=field,
        value=key_id,
        remedy=(
            f"apply an AgentKey resource with agentId: {agent_id} and either publicKey or banned: true. Without"
            f' resources, pass a file with {{"agent_keys": {{"{agent_id}": "NEW_PUBLIC_KEY"}}}} to `agentworld proposal'
            " create`; null instead of the key bans the agent"
        ),
    )


async def _find_agent(client: GatewayClient, key_id: str) -> str | None:
    """Return the ID of an agent that has this key, or None. Helpers, which have governance keys, do not count."""
    for prefix in (AgentRecord.key().decode(), LeftRecord.key().decode()):
        after = ""
        while entries := await client.state_entries(prefix, most=_PAGE_ENTRIES, after=after):
            for entry in entries:
                record = entry["value"]
                if key_id_of(bytes.fromhex(record["public_key"])) == key_id and not record.get("helper"):
                    return str(entry["key"]).removeprefix(prefix)
            after = entries[-1]["key"]
    return None
