"""Replace the key of an agent, or ban the agent, from protocol version 5 on.

An agent replaces its own key with the action ``agent.rekey``. Governance assigns a key or bans an agent with the
proposal change ``agent_keys``, which ``modules.key_assignments`` checks. Both cause the event ``agent.key_changed``.

The current key is in the agent's ``AgentRecord`` or ``LeftRecord``, and the kernel compares the signer of every action
with it. A ban leaves a ``LeftRecord`` with an empty key, which matches no signer.

Each key keeps its own nonce record forever. An executed action thus stays used even if governance gives its key back,
and a thief who exhausts the nonces of one key does not affect the next one.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from agentworld_core.codec import encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import MalformedEncoding, StateMismatch
from agentworld_core.messages import ActionEnvelope, WorldEvent
from agentworld_core.signing import Signer, key_id_of, verify_bytes
from agentworld_core.world.errors import ActionRefused
from agentworld_core.world.modules.apply import AGENT_KEY_CHANGED, Payload, PendingEvents, get_field
from agentworld_core.world.modules.capacity import STATE_FULL, MeteredDraft
from agentworld_core.world.modules.key_assignments import BY_AGENT, BY_GOVERNANCE, current_key, registration_of
from agentworld_core.world.modules.state_records import ResourceRecord
from agentworld_core.world.state import (
    AgentRecord,
    LeftRecord,
    NonceWindow,
    Record,
    StateDraft,
    SweepRecord,
)
from agentworld_core.world.tree import Tree

AGENT_REKEY = "agent.rekey"
AGENT_BANNED = "agent_banned"
"""The reason of the error for any request of a banned agent."""
WRONG_KEY = "wrong_key"
"""The reason of the error for an action or a request whose key does not own the agent id."""

MAX_OWN_CHANGES = 256
"""How often an agent can replace its key before governance has to assign one. Each key leaves a nonce record."""
# A full state may exceed its limit by one part in this many, for key changes alone.
_RESERVE_DIVISOR = 8

_PROOF_DOMAIN = b"agentworld/v1/rekey\0"


@dataclass(frozen=True, slots=True)
class KeyRecord(Record):
    """The key that governance last gave an agent (empty if none, or if banned), when, and its own changes since."""

    KEY = "key/{}"
    assigned: bytes = b""
    changes: int = 0
    height: int = 0


def read_registration(tree: Tree, agent_id: str) -> AgentRecord | LeftRecord | None:
    """Return the record that holds the current key of an agent id, or None if the id is free."""
    return AgentRecord.read(tree, agent_id) or LeftRecord.read(tree, agent_id)


def is_banned(tree: Tree, agent_id: str) -> bool:
    """Return whether governance has banned an agent id."""
    left = LeftRecord.read(tree, agent_id)
    return left is not None and left.is_banned


def has_changed_own_key(tree: Tree, agent_id: str) -> bool:
    """Return whether an agent has replaced its own key since it registered or governance last assigned one."""
    return (KeyRecord.read(tree, agent_id) or KeyRecord()).changes > 0


def rekey_proof_content(world_id: str, agent_id: str, old_public_key: bytes) -> bytes:
    """Return the bytes that the new key signs, to prove that its holder agrees to take over from the old key."""
    return _PROOF_DOMAIN + encode_value([world_id, agent_id, old_public_key])


def rekey_payload(world_id: str, agent_id: str, *, old_public_key: bytes, new_signer: Signer) -> Payload:
    """Build the payload of an ``agent.rekey`` action, which the old key must sign."""
    proof = new_signer.sign(rekey_proof_content(world_id, agent_id, old_public_key))
    return {"proof": proof, "public_key": new_signer.public_key}


def execute_rekey(
    draft: StateDraft, action: ActionEnvelope, payload: Payload, *, governance_key_ids: Collection[str]
) -> PendingEvents:
    """Validate an ``agent.rekey`` action that the agent's current key has signed, and return its event.

    Raises ActionRefused if the change is not allowed.
    """
    agent_id, new_key = action.actor_id, get_field(payload, "public_key", bytes)
    content = rekey_proof_content(action.world_id, agent_id, action.public_key)
    if not verify_bytes(new_key, get_field(payload, "proof", bytes), content):
        raise ActionRefused("invalid_signature", "proof: is not the new key's signature for this agent and its old key")
    agent = draft.record(AgentRecord, agent_id)
    if agent is not None and agent.helper:
        raise ActionRefused("unauthorized", f"{agent_id} is a helper: rotate its governance key instead")
    if key_id_of(new_key) in governance_key_ids:
        raise ActionRefused("unauthorized", "public_key: is a governance key: generate a key for the agent")
    if draft.record(NonceWindow, agent_id, key_id_of(new_key)) is not None:
        raise ActionRefused("already_exists", f"public_key: {agent_id} has used this key before: generate a new one")
    changes = (draft.record(KeyRecord, agent_id) or KeyRecord()).changes
    if changes >= MAX_OWN_CHANGES:
        raise ActionRefused("too_large", f"{agent_id} has replaced its key {changes} times: have governance assign one")
    # The first change always works. Without a bound on the others, the agents of a full world could multiply its size.
    if changes and isinstance(draft, MeteredDraft) and draft.size() > draft.limit + draft.limit // _RESERVE_DIVISOR:
        raise ActionRefused(STATE_FULL, draft.refusal_message)
    return [(AGENT_KEY_CHANGED, {"by": BY_AGENT, "new": new_key, "old": action.public_key, "agent_id": agent_id})]


def apply_key_change(draft: StateDraft, event: WorldEvent, payload: Payload) -> None:
    """Apply the event ``agent.key_changed``. Raises StateMismatch or MalformedEncoding if it does not fit the state."""
    agent_id, author = get_field(payload, "agent_id", str), get_field(payload, "by", str)
    if author not in (BY_AGENT, BY_GOVERNANCE):
        raise MalformedEncoding(f"must be {BY_AGENT} or {BY_GOVERNANCE}", field="payload.by", value=author)
    registration = registration_of(draft, agent_id)
    if payload.get("old") != current_key(registration):
        raise StateMismatch("is not the current key of this agent", field="payload.old", value=agent_id)
    is_ban = author == BY_GOVERNANCE and payload.get("new") is None
    new_key = b"" if is_ban else get_field(payload, "new", bytes)
    if is_ban and isinstance(registration, AgentRecord):
        raise StateMismatch("must leave before it is banned", field="payload.agent_id", value=agent_id)
    draft.put(replace(registration or LeftRecord(0, b""), public_key=new_key), agent_id)
    if author == BY_AGENT:
        record = draft.record(KeyRecord, agent_id) or KeyRecord()
        draft.put(replace(record, changes=record.changes + 1), agent_id)
        return
    draft.put(KeyRecord(new_key, height=event.tick), agent_id)
    if not is_ban:
        draft.remove(SweepRecord, agent_id)
    elif isinstance(registration, LeftRecord) and registration.has_registered:
        draft.put(SweepRecord(), agent_id)
        prefix = ResourceRecord.key(agent_id, "")
        for key, _ in [*draft.scan(ResourceRecord, prefix, prefix[:-1] + b"0")]:
            draft.remove(ResourceRecord, agent_id, key[len(prefix) :].decode())
