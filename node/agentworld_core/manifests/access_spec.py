"""The sections ``spec.gateway.tls`` and ``spec.gateway.access`` of a World: its certificate and its bearer tokens."""

from __future__ import annotations

from typing import Annotated, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.delivery_spec import SecretEntry, SecretName
from agentworld_core.manifests.fields import Rule, choice, duration, integer, items, matching, section

MAX_TOKENS = 64
INTERNAL_PORT = 8081
"""The number of the internal port in a pod."""

_token_name = matching(
    "[a-z0-9]([-a-z0-9]*[a-z0-9])?",
    "is not a valid token name",
    "use up to 40 lower-case letters, digits and '-', such as team",
    limit=40,
)


@dataclass(frozen=True, kw_only=True)
class TlsSpec:
    """The certificate with which gateways and observers serve HTTPS."""

    #: Secret of the type kubernetes.io/tls, with the certificate chain in tls.crt and the private key in tls.key. A
    #: renewed certificate is loaded without a restart.
    secret_ref: SecretName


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
    #: <world>-token-<name>, under the key token.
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


@dataclass(frozen=True, kw_only=True)
class AccessSpec:
    """The roles of the clients of gateways and observers."""

    RULES: ClassVar = (
        Rule(
            "!(self.anonymous in ['Read', 'Submit'] && has(self.tokens) && self.tokens.exists(t, t.role == 'Player'))",
            "anonymous must be None or Player if a token has the role Player, or its holders could read everything",
            ".anonymous",
        ),
    )

    #: Role of clients without a token. None rejects their requests. The other roles are those of tokens.
    anonymous: Annotated[str, choice("None", "Read", "Submit", "Player")] = "None"
    #: Bearer tokens that clients can present. Removing a token from the list revokes it, also on open event streams.
    tokens: Annotated[tuple[TokenSpec, ...], items(section(TokenSpec), MAX_TOKENS, unique_by=["name"])] = ()

    def __post_init__(self) -> None:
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
        return "Player" in (self.anonymous, *(token.role for token in self.tokens))
