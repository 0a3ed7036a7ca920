"""Decide which agent the claims of a player token name. The caller has verified the token's signature.

A *player token* is a JWT that binds its holder to one agent ID. It is either a *ticket*, which the world's organizer
signs, or a token of the World's issuer. Tokens never enter a block, because they depend on a clock and the network and
can hold personal data. Gateways enforce them, and the ledger knows only keys.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from typing import Any

from agentworld_core.access import INVALID_TOKEN
from agentworld_core.codec import encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, Unauthenticated, Unauthorized
from agentworld_core.hashing import content_id
from agentworld_core.ids import ID_GRAMMAR, id_like, is_id

TICKET_ISSUER = "agent-world"
"""The claim ``iss`` of every ticket. It is not a URL, so no provider can have it."""
CLOCK_SKEW_MS = 60_000
_UNDATED_TICKET_LIFETIME_MS = 30 * 86_400_000
"""The lifetime of the tickets of release 0.3.0, which have no claim ``iat``."""
_MAX_SECONDS = 2**40
_PROVIDER_ID = re.compile("u-[0-9a-f]{32}")
_SPACE_SEPARATED_CLAIMS = ("scope", "scp")


@dataclass(frozen=True, kw_only=True)
class PlayerGrant:
    """The agent that a verified token names, and the Unix times in milliseconds between which the token is valid."""

    agent_id: str
    not_before_ms: int
    expires_at_ms: int
    is_ticket: bool
    issued_at_ms: int = 0
    """When the token was issued, or 0 if the token does not say."""

    def check_time(self, now_ms: int) -> None:
        """Raise Unauthenticated unless the token is valid now, allowing for clocks that differ."""
        if now_ms >= self.expires_at_ms + CLOCK_SKEW_MS:
            raise invalid_token_error("has expired", is_ticket=self.is_ticket)
        if now_ms < self.not_before_ms - CLOCK_SKEW_MS:
            remedy = "check the clocks of the issuer and of the gateway"
            raise Unauthenticated("the token is not valid yet", remedy=remedy, reason=INVALID_TOKEN)


def invalid_token_error(problem: str, *, is_ticket: bool) -> Unauthenticated:
    """Build the error for a player token. ``problem`` completes the sentence "the token ..."."""
    if is_ticket:
        return Unauthenticated(f"the ticket {problem}", remedy="ask the organizer for a new link", reason=INVALID_TOKEN)
    remedy = "get a new token from the issuer in the World's spec.gateway.access.players"
    return Unauthenticated(f"the token {problem}", remedy=remedy, reason=INVALID_TOKEN)


def provider_agent_id(issuer: str, subject: str) -> str:
    """Return the agent ID of an account. Unlike a user name or an email address, a subject is never reassigned."""
    return f"u-{content_id(encode_value([issuer, subject]))[:32]}"


def check_ticket_id(name: str, *, field: str) -> str:
    """Return ``name`` if a ticket may name that agent, and raise InvalidField otherwise."""
    if not is_id(name):
        remedy = f"use {id_like(name)}" if id_like(name) else ID_GRAMMAR
        raise InvalidField("is not an agent ID", field=field, value=name, remedy=remedy)
    if _PROVIDER_ID.fullmatch(name):
        remedy = "choose another ID"
        raise InvalidField("is reserved for the accounts of an issuer", field=field, value=name, remedy=remedy)
    return name


def read_grant(claims: Mapping[str, Any]) -> PlayerGrant:
    """Return the grant of a token with a verified issuer. Raise Unauthenticated if a claim is malformed."""
    is_ticket, subject = claims["iss"] == TICKET_ISSUER, claims.get("sub")
    # JSON can hold half of a surrogate pair, which has no encoding.
    if not isinstance(subject, str) or not subject or re.search("[\ud800-\udfff]", subject):
        raise invalid_token_error("has no valid claim sub", is_ticket=is_ticket)
    if is_ticket and (not is_id(subject) or _PROVIDER_ID.fullmatch(subject)):
        raise invalid_token_error("does not name a valid agent ID", is_ticket=True)

    def require_time_ms(name: str, default: int | None) -> int:
        time_ms = _parse_time_ms(claims.get(name, default))
        if time_ms is None:
            raise invalid_token_error(f"has no valid claim {name}", is_ticket=is_ticket)
        return time_ms

    expires_at_ms, issued_at_ms = require_time_ms("exp", None), _parse_time_ms(claims.get("iat"))
    if issued_at_ms is None and is_ticket:
        issued_at_ms = max(expires_at_ms - _UNDATED_TICKET_LIFETIME_MS, 0)
    return PlayerGrant(
        agent_id=subject if is_ticket else provider_agent_id(claims["iss"], subject),
        not_before_ms=require_time_ms("nbf", 0),
        expires_at_ms=expires_at_ms,
        is_ticket=is_ticket,
        issued_at_ms=issued_at_ms or 0,
    )


def _parse_time_ms(seconds: object) -> int | None:
    """Convert a time claim, which may have a fraction, to milliseconds. Return None if it is not a number."""
    if type(seconds) is int or (type(seconds) is float and math.isfinite(seconds)):
        return round(min(max(seconds, 0), _MAX_SECONDS) * 1000)
    return None


def check_required_claims(claims: Mapping[str, Any], required: Mapping[str, str]) -> None:
    """Raise Unauthorized unless the claims match ``spec.gateway.access.players.claims``."""
    for name, pattern in sorted(required.items()):
        if not any(_matches(value, pattern) for value in _values_of(claims, name)):
            # This is not a 401, because a new token for the same account would be refused as well.
            raise Unauthorized(
                f"this account may not play, because its claim {name} does not have the value that the World requires",
                remedy="sign in with another account, or ask the world's administrator for access",
                reason="claims_mismatch",
            )


def _values_of(claims: Mapping[str, Any], name: str) -> list[str]:
    """Return a claim as a list of texts, which is empty if the claim is missing."""
    value = _find_claim(claims, name)
    if name in _SPACE_SEPARATED_CLAIMS and isinstance(value, str):
        return value.split()
    items = value if isinstance(value, list) else [value]
    return [item if isinstance(item, str) else json.dumps(item) for item in items if isinstance(item, str | int)]


def _find_claim(claims: Mapping[str, Any], name: str) -> object:
    """Return the claim at a dotted path. A part can contain dots itself, as in ``kubernetes.io.namespace``."""
    if name in claims:
        return claims[name]
    for key, nested in claims.items():
        if isinstance(nested, dict) and name.startswith(f"{key}."):
            return _find_claim(nested, name.removeprefix(f"{key}."))
    return None


def _matches(value: str, pattern: str) -> bool:
    prefix, star, suffix = pattern.partition("*")
    if not star:
        return value == pattern
    return value.startswith(prefix) and value.removeprefix(prefix).endswith(suffix)
