"""Parse JSON Web Key Sets, and verify the signature, issuer and audience of a JWT with one of their keys.

The key decides the algorithm, and no key or URL in a token's header is ever used (RFC 8725). Otherwise an attacker
could sign a token with its own key, or with the issuer's public key as an HMAC secret.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import jwt

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, Unauthenticated
from agentworld_core.player_claims import TICKET_ISSUER, invalid_token_error

MAX_KEYS = 100
MIN_RSA_BITS = 2048
_RSA_ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")
ALGORITHMS = (*_RSA_ALGORITHMS, "ES256", "ES384", "ES512", "EdDSA")
_TOKEN_TYPES = ("jwt", "at+jwt", "id_token+jwt", "jose", "jws")
"""The values of the header ``typ`` in ID tokens and access tokens."""
_OTHER_KEYCLOAK_TYPES = ("Logout", "Refresh", "Offline")
# The core checks the times and the subject, because it gets the time as an argument.
_UNCHECKED_CLAIMS: Any = {f"verify_{name}": False for name in ("exp", "nbf", "iat", "sub", "jti")}


@dataclass(frozen=True, kw_only=True)
class SigningKey:
    """A public key, and the algorithms that it may be used with. ``source`` is its JSON, which identifies it."""

    source: str
    key_id: object
    algorithms: tuple[str, ...]
    public_key: Any


@dataclass(frozen=True, kw_only=True)
class UnverifiedToken:
    """The fields of a token that select its key. Anyone can have written them."""

    text: str
    issuer: str
    algorithm: str
    key_id: object

    @property
    def is_ticket(self) -> bool:
        """Whether the token claims to be a ticket."""
        return self.issuer == TICKET_ISSUER

    def error(self, problem: str) -> Unauthenticated:
        """Build the error for this token. ``problem`` completes the sentence "the token ..."."""
        return invalid_token_error(problem, is_ticket=self.is_ticket)


def parse_token(token: str) -> UnverifiedToken:
    """Decode a JWT without verifying it. Raise Unauthenticated if it is malformed or has an unsupported algorithm."""
    try:
        decoded = jwt.decode_complete(token, options={"verify_signature": False})
    except jwt.PyJWTError, RecursionError, UnicodeError:
        remedy = "copy the whole link or token again"
        error = invalid_token_error("is damaged or incomplete", is_ticket=False)
        raise Unauthenticated(error.message, remedy=remedy, reason=error.reason) from None
    header, issuer = decoded["header"], decoded["payload"].get("iss")
    parsed = UnverifiedToken(
        text=token,
        issuer=issuer if isinstance(issuer, str) else "",
        algorithm=str(header.get("alg")),
        key_id=header.get("kid"),
    )
    if parsed.algorithm not in ALGORITHMS:
        raise parsed.error(f"is not signed with one of the algorithms {', '.join(ALGORITHMS)}")
    if "crit" in header:
        raise parsed.error("has the header crit, but no extension is supported")
    if _has_other_purpose(header, decoded["payload"]):
        raise parsed.error("is neither an ID token nor an access token, according to its typ or its claim events")
    return parsed


def _has_other_purpose(header: Mapping[str, Any], claims: Mapping[str, Any]) -> bool:
    """Return whether a token is not for signing in. A logout token has the same key and audience as an ID token."""
    if str(header.get("typ") or "jwt").lower().removeprefix("application/") not in _TOKEN_TYPES:
        return True
    # The header is optional in logout tokens and other security events (RFC 8417), which name their event by a URI.
    events = claims.get("events")
    is_security_event = isinstance(events, dict) and any(":" in name for name in events)
    return is_security_event or claims.get("typ") in _OTHER_KEYCLOAK_TYPES


def parse_key_set(document: str | bytes) -> tuple[SigningKey, ...]:
    """Return the usable signing keys of a JSON Web Key Set, which may be none. Raise InvalidField if it is no set."""
    try:
        entries = json.loads(document)["keys"]
    except ValueError, LookupError, TypeError, RecursionError:
        entries = None
    if not isinstance(entries, list):
        raise InvalidField("is not a JSON Web Key Set")
    return tuple(key for entry in entries[:MAX_KEYS] if isinstance(entry, dict) and (key := _parse_key(entry)))


def ticket_signing_key(public_key: str) -> SigningKey:
    """Return the key that verifies tickets, given its hexadecimal digits."""
    encoded = jwt.utils.base64url_encode(bytes.fromhex(public_key)).decode()
    return parse_key_set(json.dumps({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": encoded}]}))[0]


def _parse_key(entry: dict[str, Any]) -> SigningKey | None:
    """Return None for a key that cannot be used. A set may also have keys for encryption, or of unknown types."""
    if entry.get("use", "sig") != "sig" or "d" in entry:  # with d, everyone has the private key
        return None
    operations = entry.get("key_ops")
    if operations is not None and not (isinstance(operations, list) and "verify" in operations):
        return None
    try:
        key = jwt.PyJWK(entry)
    except jwt.PyJWTError, ValueError, LookupError, TypeError, NotImplementedError:
        return None
    is_rsa = key.key_type == "RSA"
    if key.algorithm_name not in ALGORITHMS or (is_rsa and key.key.key_size < MIN_RSA_BITS):
        return None
    algorithms = _RSA_ALGORITHMS if is_rsa and "alg" not in entry else (key.algorithm_name,)
    source = json.dumps(entry, sort_keys=True)
    return SigningKey(source=source, key_id=key.key_id, algorithms=algorithms, public_key=key.key)


def verify_token(token: UnverifiedToken, key: SigningKey, *, issuer: str, audience: str) -> Mapping[str, Any] | None:
    """Return the claims of a token, or None if this key has not signed it. Raise Unauthenticated for a wrong claim."""
    has_other_id = None not in (token.key_id, key.key_id) and token.key_id != key.key_id
    if has_other_id or token.algorithm not in key.algorithms:
        return None
    try:
        bound_key = jwt.Key.load(key.public_key, token.algorithm)
        return jwt.decode(token.text, bound_key, issuer=issuer, audience=audience, options=_UNCHECKED_CLAIMS)
    except jwt.InvalidSignatureError, jwt.InvalidKeyError:
        return None
    except jwt.InvalidAudienceError, jwt.MissingRequiredClaimError:
        raise token.error(f"is not meant for this world: its claim aud must contain {audience}") from None
    except jwt.PyJWTError as error:
        raise token.error(f"is invalid: {error}") from None
