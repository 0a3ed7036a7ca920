"""Decide which agent the claims of a player token name. The caller has verified the token's signature.

A *player token* is a JWT that binds its holder to one agent ID. It is either a *ticket*, which the world's organizer
signs, or a token of a World's issuer. Tokens never enter a block, because they depend on a clock and the network and
can hold personal data. Gateways enforce them, and the ledger knows only keys.
"""

from __future__ import annotations

import functools
import json
import math
import re
import string
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from agentworld_core.access import INVALID_TOKEN
from agentworld_core.codec import encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, Unauthenticated, Unauthorized
from agentworld_core.hashing import content_id
from agentworld_core.ids import ID_GRAMMAR, id_like, is_id
from agentworld_core.token_revocations import SERIAL_CLAIM

TICKET_ISSUER = "agent-world"
"""The claim ``iss`` of every ticket. It is not a URL, so no provider can have it."""
CLOCK_SKEW_MS = 60_000
_MAX_SECONDS = 2**40
_PROVIDER_ID = re.compile("u-[0-9a-f]{32}")
_SPACE_SEPARATED_CLAIMS = ("scope", "scp")
_ISSUER_SPELLINGS = {"accounts.google.com": "https://accounts.google.com"}
_VERIFIED_BY = {"email": ("email_verified", "xms_edov"), "phone_number": ("phone_number_verified",)}
"""The claims that users enter themselves, each with the claims that can confirm it. Entra ID has only xms_edov."""
# str.lower would also turn the Kelvin sign into k, and give one person the agent of another.
_ASCII_LOWER_CASE = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)


@dataclass(frozen=True, kw_only=True)
class Account:
    """An account at an issuer: the name and the value of the claim that identifies it."""

    issuer: str
    claim: str
    value: str

    @functools.cached_property
    def agent_id(self) -> str:
        """The ID of the account's agent."""
        return provider_agent_id(self.issuer, self.value, claim=self.claim)


@dataclass(frozen=True, kw_only=True)
class PlayerGrant:
    """The agent that a verified token names, and the Unix times in milliseconds between which the token is valid."""

    agent_id: str
    not_before_ms: int
    expires_at_ms: int
    is_ticket: bool
    issued_at_ms: int = 0
    """When the token was issued, or 0 if the token does not say."""
    serial: int = 0
    """The serial of the latest revocation when a ticket was signed."""
    account: Account | None = None
    """None for a ticket."""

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


def canonical_issuer(issuer: str) -> str:
    """Return the URL of the issuer in a claim ``iss``. Google also writes its own without the scheme."""
    return _ISSUER_SPELLINGS.get(issuer, issuer)


def provider_agent_id(issuer: str, subject: str, *, claim: str = "sub") -> str:
    """Return the agent ID of the account whose identifying claim has the value ``subject``."""
    # Without the claim's name, a change of idClaim would give the agent of user 42 to repository 42.
    parts = [issuer, subject] if claim == "sub" else [issuer, claim, subject]
    return f"u-{content_id(encode_value(parts))[:32]}"


def is_provider_id(name: str) -> bool:
    """Return whether a name has the form of an account's agent ID."""
    return _PROVIDER_ID.fullmatch(name) is not None


def create_account(issuer: str, value: str, *, claim: str) -> Account:
    """Return the account with this value of its identifying claim. All spellings of it give the same account."""
    return Account(issuer=canonical_issuer(issuer), claim=claim, value=_normalize(claim, value))


def _normalize(claim: str, value: str) -> str:
    return value.translate(_ASCII_LOWER_CASE) if claim == "email" else value


def check_ticket_id(name: str, *, field: str) -> str:
    """Return ``name`` if a ticket may name that agent, and raise InvalidField otherwise."""
    if not is_id(name):
        remedy = f"use {id_like(name)}" if id_like(name) else ID_GRAMMAR
        raise InvalidField("is not an agent ID", field=field, value=name, remedy=remedy)
    if is_provider_id(name):
        remedy = "choose another ID"
        raise InvalidField("is reserved for the accounts of an issuer", field=field, value=name, remedy=remedy)
    return name


def read_grant(claims: Mapping[str, Any], id_claim: str = "sub") -> PlayerGrant:
    """Return the grant of a token with a verified issuer. Raise Unauthenticated if a claim is malformed."""
    is_ticket, subject = claims["iss"] == TICKET_ISSUER, _find_claim(claims, id_claim)
    if type(subject) is int and id_claim != "sub":
        subject = str(subject)
    # JSON can hold half of a surrogate pair, which has no encoding.
    if not isinstance(subject, str) or not subject or re.search("[\ud800-\udfff]", subject):
        raise invalid_token_error(f"has no valid claim {id_claim}", is_ticket=is_ticket)
    if is_ticket and (not is_id(subject) or is_provider_id(subject)):
        raise invalid_token_error("does not name a valid agent ID", is_ticket=True)

    def require_time_ms(name: str, default: int | None) -> int:
        time_ms = _parse_time_ms(claims.get(name, default))
        if time_ms is None:
            raise invalid_token_error(f"has no valid claim {name}", is_ticket=is_ticket)
        return time_ms

    serial = claims.get(SERIAL_CLAIM)
    account = None if is_ticket else create_account(claims["iss"], subject, claim=id_claim)
    return PlayerGrant(
        agent_id=subject if account is None else account.agent_id,
        account=account,
        not_before_ms=require_time_ms("nbf", 0),
        expires_at_ms=require_time_ms("exp", None),
        is_ticket=is_ticket,
        issued_at_ms=_parse_time_ms(claims.get("iat")) or 0,
        serial=serial if is_ticket and type(serial) is int else 0,
    )


def _parse_time_ms(seconds: object) -> int | None:
    """Convert a time claim, which may have a fraction, to milliseconds. Return None if it is not a number."""
    if type(seconds) is int or (type(seconds) is float and math.isfinite(seconds)):
        return round(min(max(seconds, 0), _MAX_SECONDS) * 1000)
    return None


def check_required_claims(claims: Mapping[str, Any], required: Mapping[str, Sequence[str]]) -> None:
    """Raise Unauthorized unless each required claim matches one of its patterns."""
    for name, patterns in sorted(required.items()):
        values = [_normalize(name, value) for value in _values_of(claims, name)]
        allowed = [_normalize(name, pattern) for pattern in patterns]
        if set(values).isdisjoint(allowed) and not any(
            _matches(value, pattern) for pattern in allowed if "*" in pattern for value in values
        ):
            raise _refused_account_error(f"its claim {name} does not have the value that the World requires")


def check_verified_claims(claims: Mapping[str, Any], names: Iterable[str]) -> None:
    """Raise Unauthorized if one of the named claims is an address that the issuer has not verified."""
    for name in names:
        flags = _VERIFIED_BY.get(name, ())
        if flags and not any(_values_of(claims, flag) == ["true"] for flag in flags):
            raise _refused_account_error(f"its {name} is not verified: the claim {flags[0]} must be true")


def _refused_account_error(cause: str) -> Unauthorized:
    # This is not a 401, because a new token for the same account would be refused as well.
    return Unauthorized(
        f"this account may not play, because {cause}",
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
    prefix, _, suffix = pattern.partition("*")
    return value.startswith(prefix) and value.removeprefix(prefix).endswith(suffix)
