"""The spec of an AgentKey resource."""

from __future__ import annotations

import re
from typing import Annotated, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.ids import KEY_ID_PATTERN
from agentworld_core.manifests.fields import Immutable, Rule, identifier, redacted, text

_PUBLIC_KEY_PATTERN = "[0-9a-fA-F]{64}"
_PRIVATE_KEY_MARKER = "PRIVATE KEY"
_NOT_A_PUBLIC_KEY = "is not a public key"
_PRIVATE_KEY = "is a private key, which must stay secret"
_KEY_ID = "is a key ID, not a public key"
_REMEDY = "use the 64 hex digits that the agent's client shows, or that `agentworld keys show FILE` prints"
_ONE_CHANGE = "set either publicKey or banned: true"


def _parse_public_key(value: str) -> str:
    if _PRIVATE_KEY_MARKER in value:
        raise InvalidField(_PRIVATE_KEY, remedy=_REMEDY)
    if re.fullmatch(KEY_ID_PATTERN, value):
        raise InvalidField(_KEY_ID, remedy=_REMEDY)
    if not re.fullmatch(_PUBLIC_KEY_PATTERN, value):
        raise InvalidField(_NOT_A_PUBLIC_KEY, remedy=_REMEDY)
    return value.lower()


def _key_rule(condition: str, problem: str) -> Rule:
    # The rule belongs to the spec, because the API server quotes the value of a field whose own rule fails.
    return Rule(f"!has(self.publicKey) || {condition}", f"publicKey {problem}: {_REMEDY}", ".publicKey")


_IS_PRIVATE_KEY = f"self.publicKey.contains('{_PRIVATE_KEY_MARKER}')"
_IS_KEY_ID = f"self.publicKey.matches('^{KEY_ID_PATTERN}$')"
_IS_PUBLIC_KEY = f"self.publicKey.matches('^{_PUBLIC_KEY_PATTERN}$')"


@dataclass(frozen=True, kw_only=True)
class AgentKeySpec:
    """The ``spec`` of an AgentKey, with defaults applied."""

    RULES: ClassVar = (
        Rule("has(self.publicKey) != self.banned", f"{_ONE_CHANGE}, but not both"),
        _key_rule(f"!{_IS_PRIVATE_KEY}", _PRIVATE_KEY),
        _key_rule(f"!{_IS_KEY_ID}", _KEY_ID),
        _key_rule(f"{_IS_PUBLIC_KEY} || {_IS_KEY_ID} || {_IS_PRIVATE_KEY}", _NOT_A_PUBLIC_KEY),
    )

    #: Name of the World that the agent belongs to, in the same namespace. Immutable.
    world: Annotated[
        str,
        identifier,
        Immutable("an AgentKey cannot be moved to another World", "create a new AgentKey for that World"),
    ]
    #: Id of the agent in the world. It does not have to be registered. Immutable.
    agent_id: Annotated[
        str,
        identifier,
        Immutable("an AgentKey cannot be reassigned to another agent", "create a new AgentKey for that agent"),
    ]
    #: Public key that replaces the agent's key, as the 64 hex digits that its client or `agentworld keys show` prints.
    #: The holder of this key then acts as the agent, and may replace the key again. Assigning a key lifts a ban.
    public_key: Annotated[str, redacted(text(rule=_parse_public_key))] = ""
    #: Ban the agent. It leaves the world, loses what it owns, and cannot register again. Cannot be combined with
    #: publicKey.
    banned: bool = False

    def __post_init__(self) -> None:
        if self.public_key and self.banned:
            raise InvalidField("cannot be combined with banned", field="publicKey", remedy=_ONE_CHANGE)
        if not self.public_key and not self.banned:
            raise InvalidField("is required unless the agent is banned", field="publicKey", remedy=_ONE_CHANGE)
