"""The sections ``spec.gateway.tls`` and ``spec.gateway.access`` of a World: its certificate and its clients."""

from __future__ import annotations

import dataclasses
import functools
import json
import re
from collections.abc import Mapping
from typing import Annotated, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.delivery_spec import SecretEntry, SecretName
from agentworld_core.manifests.fields import (
    Check,
    Rule,
    choice,
    duration,
    integer,
    items,
    mapping,
    matching,
    read_parts,
    required,
    section,
    string_map,
    text,
)

MAX_TOKENS = 64
MAX_ISSUERS = 8
MAX_CLAIMS = 32
MAX_CLAIM_VALUES = 4096
MAX_CLAIMS_BYTES = 192 * 1024
"""The size of the claims of all issuers as JSON. They are part of the access policy, which must fit into a Secret."""
INTERNAL_PORT = 8081
"""The default number of a node's internal port."""

_token_name = matching(
    "[a-z0-9]([-a-z0-9]*[a-z0-9])?",
    "is not a valid token name",
    "use up to 40 lower-case letters, digits and '-', such as team",
    limit=40,
)


_PORT_AND_PATH = r"(:[0-9]{1,5})?(/[^?#\s]*)?"
_ISSUER_PATTERN = rf"(https://[^/?#@:\s]+|http://(127\.0\.0\.1|localhost)){_PORT_AND_PATH}"
DISCOVERY_PATH = "/.well-known/openid-configuration"


def is_secure_url(url: str) -> bool:
    """Return whether signing keys may be fetched from a URL: it uses HTTPS, or does not leave the machine."""
    return re.fullmatch(_ISSUER_PATTERN, url.partition("?")[0]) is not None


@dataclass(frozen=True, kw_only=True)
class TlsSpec:
    """The certificate with which gateways and observers serve HTTPS."""

    #: Secret of the type kubernetes.io/tls, with the certificate chain in tls.crt and the private key in tls.key. A
    #: renewed certificate is loaded without a restart. If omitted, a CA and a certificate are generated and renewed.
    secret_ref: SecretName | None = None


@dataclass(frozen=True, kw_only=True)
class TokenSpec:
    """A named bearer token, and the role of the clients that present it."""

    RULES: ClassVar = (
        Rule(
            "!has(self.secretRef) || !has(self.generation) || self.generation == 1",
            "generation applies only to generated tokens: rotate a token with a secretRef by editing its Secret",
            ".generation",
        ),
    )

    #: Name of the token. It is not secret, and appears in errors, metrics and the status.
    name: Annotated[str, _token_name]
    #: Role of the token. Read allows reading the whole world. Submit also allows submitting signed actions. Player
    #: allows submitting, and reading only the data that the rules show to the signing agent. It requires
    #: spec.network.peers to be Members.
    role: Annotated[str, choice("Read", "Submit", "Player")]
    #: Secret entry that holds the token. During a rotation, the value in the entry previous is accepted as well, or in
    #: <key>-previous if the key is not token. If omitted, a token is generated and stored in the Secret
    #: <world>-token-<name>, under the key token, beside gateway and ca.crt.
    secret_ref: SecretEntry | None = None
    #: Increase this number to rotate a generated token. The old value remains valid for the duration of overlap.
    generation: Annotated[int, integer(1, 1_000_000)] = 1
    #: How long the old value of a generated token remains valid after a rotation. Set it to 0s to revoke the old value.
    overlap_ms: Annotated[int, duration("1s", "8760h", allow_zero=True)] = 86_400_000

    def __post_init__(self) -> None:
        if self.secret_ref is not None and self.generation != 1:
            raise InvalidField(
                "applies only to generated tokens",
                field="generation",
                value=self.generation,
                remedy="rotate a token with a secretRef by editing its Secret",
            )


issuer_url = matching(
    _ISSUER_PATTERN,
    "is not the URL of an issuer",
    "use https://host/path, without a query. Only 127.0.0.1 and localhost may use http://",
    limit=512,
)
_claim_values = items(required(text(512, minLength=1)), MAX_CLAIM_VALUES, minItems=1)


def _parse_claim_values(value: object) -> tuple[str, ...]:
    if isinstance(value, str | int):
        spelling = value if isinstance(value, str) else json.dumps(value)
        raise InvalidField("must be a list", value=value, remedy=f"write {json.dumps([spelling])}")
    if not value:
        raise InvalidField("allows no value", remedy="list the allowed values, or use ['*'] to allow any")
    return tuple(_claim_values(value))


def _parse_allowed_claims(value: object) -> dict[str, tuple[str, ...]]:
    claims = mapping(value)
    if not 1 <= len(claims) <= MAX_CLAIMS:
        remedy = "say who may play, as in {groups: [players]}. To admit every account of the issuer, use {sub: ['*']}"
        raise InvalidField(f"must have 1 to {MAX_CLAIMS} claims", remedy=remedy)
    return read_parts((str(name), _parse_claim_values, values) for name, values in claims.items())


_allowed_claims = Check(
    _parse_allowed_claims, {"type": "object", "minProperties": 1, "maxProperties": MAX_CLAIMS}, _claim_values
)


@dataclass(frozen=True, kw_only=True)
class IssuerSpec:
    """An issuer of player tokens, and the accounts of it that may play."""

    #: URL of the issuer, exactly as in the claim iss of its tokens.
    issuer: Annotated[str, issuer_url]
    #: Value that the claim aud must contain.
    audience: Annotated[str, text(256, minLength=1)]
    #: Claim that identifies a player, such as repository_id. Changing it changes the agent IDs.
    id_claim: Annotated[str, text(256)] = "sub"
    #: Allowed values of each claim, such as groups: [staff, players]. Every claim must match one of its values, in the
    #: same way as in players.claims.
    claims: Annotated[Mapping[str, tuple[str, ...]], _allowed_claims]

    def __post_init__(self) -> None:
        if self.issuer.endswith(DISCOVERY_PATH):
            remedy = f"use {self.issuer.removesuffix(DISCOVERY_PATH)}"
            raise InvalidField("is the URL of the issuer's discovery document", field="issuer", remedy=remedy)
        for name, patterns in self.claims.items():
            for pattern in patterns:
                if pattern.count("*") > 1:
                    raise InvalidField("may contain only one *", field=f"claims.{name}", value=pattern)


@dataclass(frozen=True, kw_only=True)
class PlayersSpec:
    """The signed tokens (JWT) that bind a client to one agent. Tickets are always accepted."""

    RULES: ClassVar = (
        Rule(
            "has(self.issuer) == has(self.audience) && has(self.issuer) == (has(self.claims) && size(self.claims) > 0)",
            "set issuer, audience and claims together. To admit every account of the issuer, use claims: {sub: '*'}",
        ),
        Rule(
            "!has(self.issuer) || !has(self.issuers) || self.issuers.all(i, i.issuer != self.issuer)",
            "is also listed in issuers: keep only that entry",
            ".issuer",
        ),
    )

    #: URL of an OpenID Connect provider or of the cluster's ServiceAccount issuer, exactly as in the claim iss of its
    #: tokens. The agent ID of such a token is derived from its claims iss and sub.
    issuer: Annotated[str, issuer_url] = ""
    #: Value that the claim aud must contain. Use a value that no other World or service accepts. Required with issuer.
    audience: Annotated[str, text(256)] = ""
    #: Claims that a token must have, such as groups: players. A claim matches if it equals the value, or is a list that
    #: contains it. One * in a value matches any text, and a dot in a name selects a nested claim. The claims email
    #: and phone_number count only if the token marks them as verified. Required with issuer.
    claims: Annotated[Mapping[str, str], string_map(512)] = dataclasses.field(default_factory=dict)
    #: Issuers whose tokens are accepted, instead of issuer or in addition to it.
    issuers: Annotated[tuple[IssuerSpec, ...], items(section(IssuerSpec), MAX_ISSUERS, unique_by=["issuer"])] = ()

    def __post_init__(self) -> None:
        if not self.issuer and (self.audience or self.claims):
            raise InvalidField("is required with audience and claims", field="issuer", remedy="set it, or remove them")
        if self.issuer and not self.audience:
            remedy = "set it to the claim aud of the tokens, which is usually the client ID at the provider"
            raise InvalidField("is required with issuer", field="audience", remedy=remedy)
        if self.issuer and not self.claims:
            remedy = "say who may play, as in {groups: players}. To admit every account of the issuer, use {sub: '*'}"
            raise InvalidField("is required with issuer", field="claims", remedy=remedy)
        if any(entry.issuer == self.issuer for entry in self.issuers):
            raise InvalidField("is also listed in issuers", field="issuer", remedy="keep only that entry")
        if len(json.dumps([dict(entry.claims) for entry in self.all_issuers])) > MAX_CLAIMS_BYTES:
            remedy = "admit a group or a pattern instead of listing each account"
            raise InvalidField(f"has more than {MAX_CLAIMS_BYTES // 1024} KiB of claims", remedy=remedy)

    @functools.cached_property
    def all_issuers(self) -> tuple[IssuerSpec, ...]:
        """The issuer that ``issuer``, ``audience`` and ``claims`` describe, if any, followed by ``issuers``."""
        if not self.issuer:
            return self.issuers
        claims = {name: (pattern,) for name, pattern in self.claims.items()}
        return (IssuerSpec(issuer=self.issuer, audience=self.audience, claims=claims), *self.issuers)


@dataclass(frozen=True, kw_only=True)
class AccessSpec:
    """The roles of the clients of gateways and observers."""

    RULES: ClassVar = (
        Rule(
            "!(self.anonymous in ['Read', 'Submit'] && has(self.tokens) && self.tokens.exists(t, t.role == 'Player'))",
            "anonymous must be None or Player if a token has the role Player, or its holders could read everything",
            ".anonymous",
        ),
        Rule(
            "!has(self.players) || self.anonymous == 'None'",
            "anonymous must be None with players, or a player could escape its agent by sending no token",
            ".anonymous",
        ),
        Rule(
            "!(has(self.players) && has(self.tokens) && self.tokens.exists(t, t.role == 'Player'))",
            "remove the tokens with the role Player, because their holders could take the IDs of players",
            ".tokens",
        ),
    )

    #: Role of clients without a token. None rejects their requests. The other roles are those of tokens.
    anonymous: Annotated[str, choice("None", "Read", "Submit", "Player")] = "None"
    #: Bearer tokens that clients can present. Removing a token from the list revokes it, also on open event streams.
    tokens: Annotated[tuple[TokenSpec, ...], items(section(TokenSpec), MAX_TOKENS, unique_by=["name"])] = ()
    #: Accept signed tokens that give the role Player for one agent ID each. {} accepts only tickets, which `agentworld
    #: share --player` signs with the key in the Secret <world>-tickets. Deleting that Secret revokes all tickets.
    #: Requires spec.network.peers to be Members, and excludes anonymous roles and tokens with the role Player.
    players: PlayersSpec | None = None

    def __post_init__(self) -> None:
        if self.players is not None and self.anonymous != "None":
            raise InvalidField(
                "lets a player escape its agent by sending no token",
                field="anonymous",
                value=self.anonymous,
                remedy="set it to None, and give spectators a token with the role Read",
            )
        if self.players is not None and (shared := [token.name for token in self.tokens if token.role == "Player"]):
            raise InvalidField(
                f"has the token {shared[0]} with the role Player, whose holders could take the IDs of players",
                field="tokens",
                remedy="remove it, and give each of its holders a ticket for the ID that it already has",
            )
        if self.anonymous in ("Read", "Submit") and self.has_players:
            raise InvalidField(
                "lets the holders of a Player token read the whole world, by sending no token",
                field="anonymous",
                value=self.anonymous,
                remedy="set it to None or Player",
            )

    @property
    def has_players(self) -> bool:
        """Whether any client has the role Player."""
        return self.players is not None or "Player" in (self.anonymous, *(token.role for token in self.tokens))


DEFAULT_ACCESS = AccessSpec(tokens=(TokenSpec(name="default", role="Submit"),))
"""The clients of a World without ``spec.gateway.access``."""


def is_default_grant(name: str, role: str) -> bool:
    """Return whether a token has both the name and the role of the default token."""
    return any((token.name, token.role) == (name, role) for token in DEFAULT_ACCESS.tokens)
