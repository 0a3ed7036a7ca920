"""Replace the key of an agent, or ban the agent, from protocol version 5 on.

An agent replaces its own key with the action ``agent.rekey``. Governance assigns a key or bans an agent with the
proposal change ``agent_keys``, which applies whatever key the agent has by then. A thief who changes the key while the
proposal is open therefore gains nothing.

The current key is in the agent's ``AgentRecord`` or ``LeftRecord``, and the kernel compares the signer of every action
with it. A ban leaves a ``LeftRecord`` with an empty key, which matches no signer.

Each key keeps its own nonce record forever. An executed action thus stays used even if governance gives its key back,
and a thief who exhausts the nonces of one key does not affect the next one.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from agentworld_core.codec import Value, encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, MalformedEncoding, StateMismatch
from agentworld_core.messages import ActionEnvelope, WorldEvent
from agentworld_core.signing import Signer, key_id_of, verify_bytes
from agentworld_core.world.errors import ActionRefused
from agentworld_core.world.modules.apply import AGENT_LEFT, Payload, PendingEvents, get_field
from agentworld_core.world.modules.capacity import STATE_FULL, MeteredDraft
from agentworld_core.world.modules.parsing import expect_id
from agentworld_core.world.modules.state_records import ResourceRecord
from agentworld_core.world.state import (
    MAX_NONCE,
    AgentRecord,
    LeftRecord,
    NonceWindow,
    Record,
    StateDraft,
    SweepRecord,
)
from agentworld_core.world.tree import Tree

AGENT_REKEY = "agent.rekey"
AGENT_KEY_CHANGED = "agent.key_changed"
BY_AGENT, BY_GOVERNANCE = "agent", "governance"
"""The values of the field ``by`` of ``agent.key_changed``."""
AGENT_BANNED = "agent_banned"
"""The reason of the error for any request of a banned agent."""
WRONG_KEY = "wrong_key"
"""The reason of the error for an action or a request whose key does not own the agent id."""

MAX_OWN_CHANGES = 256
"""How often an agent can replace its key before governance has to assign one. Each key leaves a nonce record."""
MAX_ASSIGNMENTS = 64
"""The number of agents in the change ``agent_keys`` of one proposal."""
# A full state may exceed its limit by one part in this many, for key changes alone.
_RESERVE_DIVISOR = 8

_PROOF_DOMAIN = b"agentworld/v1/rekey\0"

# Anybody can sign for an Ed25519 key of small order, such as the placeholder of 32 zero bytes. These are the y
# coordinates of all such keys.
_FIELD_PRIME = 2**255 - 19
_ORDER_8_Y = 0x05FC536D880238B13933C6D305ACDFD5F098EFF289F4C345B027B2C28F95E826
_SMALL_ORDER_Y = (0, 1, _FIELD_PRIME - 1, _ORDER_8_Y, _FIELD_PRIME - _ORDER_8_Y)


@dataclass(frozen=True, slots=True)
class KeyRecord(Record):
    """The key that governance last assigned to an agent (empty if none, or if banned), and its own changes since."""

    KEY = "key/{}"
    assigned: bytes = b""
    changes: int = 0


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


def _registration(draft: StateDraft, agent_id: str) -> AgentRecord | LeftRecord | None:
    return draft.record(AgentRecord, agent_id) or draft.record(LeftRecord, agent_id)


# An agent replaces its own key.


def rekey_proof_content(world_id: str, agent_id: str, old_public_key: bytes) -> bytes:
    """Return the bytes that the new key signs, to prove that its holder agrees to take over from the old key."""
    return _PROOF_DOMAIN + encode_value([world_id, agent_id, old_public_key])


def rekey_payload(world_id: str, agent_id: str, *, old_public_key: bytes, new_signer: Signer) -> Payload:
    """Build the payload of an ``agent.rekey`` action, which the old key must sign."""
    proof = new_signer.sign(rekey_proof_content(world_id, agent_id, old_public_key))
    return {"proof": proof, "public_key": new_signer.public_key}


def expect_bytes(value: Value, field: str, *, length: int) -> bytes:
    """Return the value if it is a byte string of this length. Raises InvalidField otherwise."""
    if not isinstance(value, bytes) or len(value) != length:
        raise InvalidField(f"must be {length} bytes", field=field)
    return value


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


# Governance assigns a key, or bans an agent.


@dataclass(frozen=True, slots=True)
class Assignment:
    """One entry of the change ``agent_keys``: the new key of an agent, or None to ban it."""

    agent_id: str
    public_key: bytes | None

    def describe(self) -> str:
        """Return the change in words, as the report of a dry run records it."""
        if self.public_key is None:
            return f"bans the agent {self.agent_id}, and deletes its mail, objects and resources"
        return f"lets only the key {self.public_key.hex()} act as the agent {self.agent_id}"


def parse_assignments(value: Value, field: str) -> tuple[Assignment, ...]:
    """Parse the change ``agent_keys``, and sort it by agent id. Raises InvalidField."""
    if not isinstance(value, dict) or not 1 <= len(value) <= MAX_ASSIGNMENTS:
        raise InvalidField(f"must be a map of 1 to {MAX_ASSIGNMENTS} agent ids to a public key or null", field=field)
    assignments = []
    for agent_id in sorted(value):
        path = f"{field}.{agent_id[:64]}"
        public_key = None if value[agent_id] is None else expect_bytes(value[agent_id], path, length=32)
        assignments.append(Assignment(expect_id(agent_id, path), public_key))
    return tuple(assignments)


def assignment_error(draft: StateDraft, assignment: Assignment, *, governance_key_ids: Collection[str]) -> str:
    """Return why governance cannot make an assignment, or an empty string if it can.

    The holder of the agent's current key cannot bring about any of these reasons, unless that key is also the new one.
    """
    agent_id, new_key = assignment.agent_id, assignment.public_key
    registration = _registration(draft, agent_id)
    if registration is not None and key_id_of(registration.public_key) in governance_key_ids:
        return f"{agent_id} has a governance key: rotate or revoke that key instead"
    if new_key is None:
        return ""
    if isinstance(registration, AgentRecord) and registration.helper:
        return f"{agent_id} is a helper, which can only be banned"
    if key_id_of(new_key) in governance_key_ids:
        return "is a governance key: generate a key for the agent"
    if int.from_bytes(new_key, "little") % 2**255 % _FIELD_PRIME in _SMALL_ORDER_Y:
        return "is a weak key, for which anybody can sign: generate a key for the agent"
    if (draft.record(NonceWindow, agent_id, key_id_of(new_key)) or NonceWindow()).next_free > MAX_NONCE:
        return f"{agent_id} has used up the nonces of this key: generate a new one"
    return ""


def assignment_warning(draft: StateDraft, assignment: Assignment) -> str:
    """Return the sign of a probable mistake in an assignment, or an empty string if there is none."""
    agent_id, new_key = assignment.agent_id, assignment.public_key
    registration = _registration(draft, agent_id)
    if registration is None:
        return f"no agent has registered as {agent_id}"
    if new_key is None or new_key == registration.public_key:
        return ""
    if draft.record(NonceWindow, agent_id, key_id_of(new_key)) is not None:
        return f"{agent_id} has used this key before: any copy of it works again, as does any unexecuted action of it"
    return ""


def assignment_events(draft: StateDraft, assignment: Assignment, *, proposal: int) -> PendingEvents:
    """Return the events of an assignment. A banned agent leaves first, so that the rules can free its rows."""
    agent_id = assignment.agent_id
    registration = _registration(draft, agent_id)
    pending: PendingEvents = []
    if assignment.public_key is None and isinstance(registration, AgentRecord):
        left: Payload = {"reason": "banned", "agent_id": agent_id, "position": registration.position}
        pending.append((AGENT_LEFT, {"helper": True, **left} if registration.helper else left))
    changed: Payload = {
        "by": BY_GOVERNANCE,
        "new": assignment.public_key,
        "old": _current_key(registration),
        "agent_id": agent_id,
        "proposal": proposal,
    }
    return [*pending, (AGENT_KEY_CHANGED, changed)]


def _current_key(registration: AgentRecord | LeftRecord | None) -> bytes | None:
    """Return the key of a registration, or None for an id that is free or banned."""
    if registration is None:
        return None
    return registration.public_key or None


def apply_key_change(draft: StateDraft, _event: WorldEvent, payload: Payload) -> None:
    """Apply the event ``agent.key_changed``. Raises StateMismatch or MalformedEncoding if it does not fit the state."""
    agent_id, author = get_field(payload, "agent_id", str), get_field(payload, "by", str)
    if author not in (BY_AGENT, BY_GOVERNANCE):
        raise MalformedEncoding(f"must be {BY_AGENT} or {BY_GOVERNANCE}", field="payload.by", value=author)
    registration = _registration(draft, agent_id)
    if payload.get("old") != _current_key(registration):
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
    draft.put(KeyRecord(new_key), agent_id)
    if not is_ban:
        draft.remove(SweepRecord, agent_id)
    elif isinstance(registration, LeftRecord) and registration.has_registered:
        draft.put(SweepRecord(), agent_id)
        prefix = ResourceRecord.key(agent_id, "")
        for key, _ in [*draft.scan(ResourceRecord, prefix, prefix[:-1] + b"0")]:
            draft.remove(ResourceRecord, agent_id, key[len(prefix) :].decode())
