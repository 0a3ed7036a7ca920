"""The credentials of a request, and the guard's last decision on them."""

from __future__ import annotations

from typing import NamedTuple

from agentworld_core.access import AccessPolicy, Client, Role
from agentworld_node.players.signatures import SigningKey


class Attempt(NamedTuple):
    """The properties of a request that decide whether it is allowed."""

    required: Role
    token: str | None
    guest_token: str | None
    role_limit: Role | None
    is_internal_port: bool
    is_encrypted: bool
    hide_secrets: str | None

    def __repr__(self) -> str:
        return f"<attempt that requires the role {self.required.value}>"  # without the tokens


class Permit:
    """The client for which an attempt was last allowed, and everything except a ban that can change this decision.

    A connection keeps its permit, so that its next message or its next request with the same credentials is checked
    with a few comparisons.
    """

    __slots__ = ("attempt", "client", "expires_at_ms", "issuer_keys", "policy", "was_lowered")

    def __init__(self, attempt: Attempt):
        self.attempt = attempt
        self.client: Client | None = None
        self.policy: AccessPolicy | None = None
        self.issuer_keys: tuple[SigningKey, ...] = ()
        self.was_lowered = False
        """Whether the client was limited to the rights of a player, because the rules have secrets."""
        self.expires_at_ms = 0
        """The Unix time from which one of the tokens is rejected, or 0 if none expires."""
