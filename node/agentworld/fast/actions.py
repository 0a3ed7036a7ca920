"""The actions of a fast world, which are signed and hashed only if something needs the result."""

from __future__ import annotations

from dataclasses import field

from cbor2 import dumps

from agentworld_client.submit import Agent
from agentworld_core.codec import encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.hashing import content_id
from agentworld_core.messages import ActionEnvelope
from agentworld_core.world.actions import sign_action

NO_PAYLOAD = encode_value({})
_SCHEMA_NUMBER = 1  # of ActionEnvelope


@dataclass(slots=True)
class FastAction:
    """An action with the fields that an agent chooses. Its id is that of the signed action."""

    agent: Agent
    action_kind: str
    payload_cbor: bytes
    nonce: int
    timestamp_ms: int
    world_id: str
    known_id: str = field(default="", init=False, compare=False, repr=False)

    def __hash__(self) -> int:
        return hash((self.actor_id, self.nonce))

    @property
    def actor_id(self) -> str:
        """The id of the agent that performs the action."""
        return self.agent.actor_id

    @property
    def public_key(self) -> bytes:
        """The key with which the agent would sign the action."""
        return self.agent.signer.public_key

    @property
    def action_id(self) -> str:
        """The id of the signed action. Encoding a plain list is several times faster than building the envelope."""
        if not self.known_id:
            agent, payload = self.agent, self.payload_cbor
            header = _SCHEMA_NUMBER, self.world_id, "", agent.actor_id, self.action_kind
            body = payload, content_id(payload), self.nonce, self.timestamp_ms
            self.known_id = content_id(dumps([*header, *body, b"", agent.signer.public_key]))
        return self.known_id


AnyAction = FastAction | ActionEnvelope


def to_envelope(action: AnyAction) -> ActionEnvelope:
    """Return an action in the form that the kernel executes. It has a signature only if it had one before."""
    if isinstance(action, ActionEnvelope):
        return action
    return ActionEnvelope(
        world_id=action.world_id,
        action_id=action.action_id,
        actor_id=action.actor_id,
        action_kind=action.action_kind,
        payload_cbor=action.payload_cbor,
        payload_hash=content_id(action.payload_cbor),
        nonce=action.nonce,
        timestamp_ms=action.timestamp_ms,
        signature=b"",
        public_key=action.public_key,
    )


def to_signed(action: AnyAction) -> ActionEnvelope:
    """Return the action as its agent would have signed it in a world that is not fast."""
    return action if isinstance(action, ActionEnvelope) else sign_action(to_envelope(action), action.agent.signer)
