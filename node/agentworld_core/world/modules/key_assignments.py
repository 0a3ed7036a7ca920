"""The proposal change ``agent_keys``, with which governance assigns a key to an agent or bans it.

The change applies whatever key the agent has by then. A thief who replaces the key while the proposal is open therefore
gains nothing.
"""

from __future__ import annotations

from collections.abc import Collection

from agentworld_core.codec import Value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.signing import key_id_of
from agentworld_core.world.modules.apply import AGENT_KEY_CHANGED, AGENT_LEFT, Payload, PendingEvents
from agentworld_core.world.modules.parsing import expect_bytes, expect_id
from agentworld_core.world.state import (
    MAX_NONCE,
    AgentRecord,
    LeftRecord,
    NonceWindow,
    StateDraft,
)

BY_AGENT, BY_GOVERNANCE = "agent", "governance"
"""The values of the field ``by`` of ``agent.key_changed``."""

MAX_ASSIGNMENTS = 64
"""The number of agents in the change ``agent_keys`` of one proposal."""

# Anybody can sign for an Ed25519 key of small order, such as the placeholder of 32 zero bytes. These are the y
# coordinates of all such keys.
_FIELD_PRIME = 2**255 - 19
_ORDER_8_Y = 0x05FC536D880238B13933C6D305ACDFD5F098EFF289F4C345B027B2C28F95E826
_SMALL_ORDER_Y = (0, 1, _FIELD_PRIME - 1, _ORDER_8_Y, _FIELD_PRIME - _ORDER_8_Y)


def registration_of(draft: StateDraft, agent_id: str) -> AgentRecord | LeftRecord | None:
    """Return the record that holds the current key of an agent id in a draft, or None if the id is free."""
    return draft.record(AgentRecord, agent_id) or draft.record(LeftRecord, agent_id)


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
    registration = registration_of(draft, agent_id)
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
    registration = registration_of(draft, agent_id)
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
    registration = registration_of(draft, agent_id)
    pending: PendingEvents = []
    if assignment.public_key is None and isinstance(registration, AgentRecord):
        left: Payload = {"reason": "banned", "agent_id": agent_id, "position": registration.position}
        pending.append((AGENT_LEFT, {"helper": True, **left} if registration.helper else left))
    changed: Payload = {
        "by": BY_GOVERNANCE,
        "new": assignment.public_key,
        "old": current_key(registration),
        "agent_id": agent_id,
        "proposal": proposal,
    }
    return [*pending, (AGENT_KEY_CHANGED, changed)]


def current_key(registration: AgentRecord | LeftRecord | None) -> bytes | None:
    """Return the key of a registration, or None for an id that is free or banned."""
    if registration is None:
        return None
    return registration.public_key or None
