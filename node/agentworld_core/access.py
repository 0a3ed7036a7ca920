"""The access policy of a world, and the decision whether a client may use a route.

The control plane writes an ``AccessPolicy`` into one file, which every node reloads while it runs. A single file
changes atomically, so a node never sees a new certificate with an old private key. The file holds only the digests of
tokens.

A node with an access file has a second HTTP port, the *internal port*. It always uses TLS, and apart from probes and
metrics it serves only clients that hold the world's ``InternalKey``.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import hashlib
import hmac
import json
import re
from collections.abc import Callable, Mapping
from typing import Annotated, Any

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, Unauthenticated, Unauthorized
from agentworld_core.manifests.access_spec import PlayersSpec
from agentworld_core.manifests.fields import (
    InvalidManifest,
    as_manifest,
    choice,
    integer,
    items,
    matching,
    prune_to_schema,
    read_spec,
    redacted,
    section,
    string_map,
    text,
    unique_strings,
)
from agentworld_core.manifests.trust_spec import MAX_CA_BUNDLE_BYTES
from agentworld_core.token_revocations import TokenRevocations

ACCESS_FILE = "access.json"
"""The name of the file that holds the ``AccessPolicy``."""
MAX_PEM_CHARACTERS = 128 * 1024
MAX_KEY_SET_BYTES = 128 * 1024
ROLE_LIMIT_HEADER = "Agentworld-Role-Limit"
"""The header with which a proxy lowers the role of a request. It can never raise a role."""
HIDE_SECRETS_HEADER = "Agentworld-Hide-Secrets"
"""The header with which a proxy limits a request to the rights of a player: ``always``, or ``auto`` for as long as the
active rules have secrets."""
HIDE_ALWAYS, HIDE_AUTO = "always", "auto"
PLAYER_TOKEN_HEADER = "Agentworld-Player-Token"  # noqa: S105 - the name of a header
"""The header in which a proxy that has its own credential passes on the player token of a guest."""
PLAYER_ROLE = "player_role"
"""The reason of the error that a client with the role Player gets from a route for readers."""
INVALID_TOKEN = "invalid_token"  # noqa: S105 - a reason, not a secret
"""The reason of the error for a token that is unknown, revoked, expired or wrongly signed."""
OTHER_AGENT = "other_agent"
"""The reason of the error for a client that names another agent than its player token does."""


class Role(enum.Enum):
    """The role of a client, or the role that a route requires. The values of client roles appear in manifests."""

    NONE = "None"
    """Needs no credential. The routes with this role reveal nothing about the world."""
    VIEW = "View"
    """The signed reads below ``/v1/player/``, which are the rights that Read and Player have in common."""
    PLAYER = "Player"
    """Submits actions, and reads only the data that the rules show to the signing agent."""
    READ = "Read"
    SUBMIT = "Submit"
    MONITOR = "Monitor"
    """Probes and metrics. Every client of the internal port has this role."""
    INTERNAL = "Internal"
    """Everything, including the audit log, peers and control routes."""

    def includes(self, other: Role) -> bool:
        """Return whether a client with this role may use the routes that require ``other``."""
        return other in _INCLUDED_ROLES[self]

    def common_with(self, other: Role) -> Role:
        """Return the strongest role that both roles include. Neither of Read and Player includes the other."""
        shared = (role for role in Role if self.includes(role) and other.includes(role))
        return max(shared, key=lambda role: len(_INCLUDED_ROLES[role]))


_INCLUDED_ROLES = {
    Role.NONE: {Role.NONE},
    Role.VIEW: {Role.NONE, Role.VIEW},
    Role.PLAYER: {Role.NONE, Role.VIEW, Role.PLAYER},
    Role.READ: {Role.NONE, Role.VIEW, Role.READ},
    Role.SUBMIT: {Role.NONE, Role.VIEW, Role.PLAYER, Role.READ, Role.SUBMIT},
    Role.MONITOR: {Role.NONE, Role.MONITOR},
    Role.INTERNAL: set(Role),
}

_HEX_256 = "[0-9a-f]{64}"
_hex_256 = redacted(matching(_HEX_256, "is damaged", "it must consist of 64 hexadecimal digits"))


def token_digest(token: str) -> str:
    """Return the digest under which a policy lists a token. Tokens are long and random, so a fast hash is enough."""
    return hashlib.sha256(token.encode(errors="replace")).hexdigest()


@dataclass(frozen=True)
class InternalKey:
    """The secret that the nodes of a world share with its control plane, as 64 hexadecimal digits."""

    secret: str = dataclasses.field(repr=False)

    @classmethod
    def parse(cls, stored: bytes) -> InternalKey | None:
        """Return the key in the content of a file or a Secret, or None if that content is damaged."""
        secret = stored.decode(errors="replace").strip()
        return cls(secret) if re.fullmatch(_HEX_256, secret) else None

    @functools.cached_property
    def token(self) -> str:
        """The bearer token for the internal port. It does not reveal the key."""
        return self._derive("token")

    def node_proof(self, peer_id: str) -> str:
        """Return the proof that the node with this peer id belongs to the world's own control plane.

        Gateways and observers generate their identity at startup, so no list can name them in advance. A proof need not
        stay secret, because it is useless without the private key of that peer id.
        """
        return self._derive(f"node/{peer_id}")

    def is_node_proof(self, proof: str, peer_id: str) -> bool:
        """Return whether ``proof`` was made with this key for this peer id."""
        return hmac.compare_digest(proof.encode(errors="replace"), self.node_proof(peer_id).encode())

    def _derive(self, purpose: str) -> str:
        return hmac.new(self.secret.encode(), f"agentworld/v1/internal/{purpose}".encode(), "sha256").hexdigest()


@dataclass(frozen=True, kw_only=True)
class TokenGrant:
    """One accepted value of a token. During a rotation, a token has several grants with the same name."""

    name: Annotated[str, text(64)]
    role: Annotated[str, choice("View", "Player", "Read", "Submit")]
    digest: Annotated[str, _hex_256] = dataclasses.field(repr=False)
    expires_at: Annotated[int, integer(0, 2**53 - 1)] = 0
    """The Unix time in milliseconds from which the value is rejected, or 0 if it does not expire."""


@dataclass(frozen=True, kw_only=True)
class ClientRules:
    """The role of clients without a token, and the accepted tokens."""

    anonymous: Annotated[str, choice("None", "Player", "Read", "Submit")] = "None"
    tokens: Annotated[tuple[TokenGrant, ...], items(section(TokenGrant), 256)] = ()

    def find_grant(self, token: str, *, now_ms: int) -> TokenGrant | None:
        """Return the grant of a token, or None if the token is unknown, revoked or expired."""
        # The lookup need not take constant time, because its timing could reveal only a part of a digest.
        grant = self._grants_by_digest.get(token_digest(token))
        if grant is None or 0 < grant.expires_at <= now_ms:
            return None
        return grant

    @functools.cached_property
    def _grants_by_digest(self) -> Mapping[str, TokenGrant]:
        return {grant.digest: grant for grant in self.tokens}


@dataclass(frozen=True, kw_only=True)
class PlayerRules(PlayersSpec):
    """The settings of ``spec.gateway.access.players``, and the public keys with which nodes verify player tokens."""

    world_name: Annotated[str, text(253)]
    """The audience of tickets."""
    ticket_key: Annotated[str, _hex_256] = ""
    """The public key that verifies tickets. It is empty if the control plane could not store the private key."""
    issuer_keys: Annotated[str, text(MAX_KEY_SET_BYTES)] = ""
    """The issuer's JSON Web Key Set if the control plane supplies it. Otherwise each node fetches the keys itself."""
    key_sets: Annotated[Mapping[str, str], string_map(MAX_KEY_SET_BYTES)] = dataclasses.field(default_factory=dict)
    """The same for the entries of ``issuers``, by URL."""
    ca_bundle: Annotated[str, text(MAX_CA_BUNDLE_BYTES)] = ""
    """The CAs of ``spec.trust.caBundle``, for nodes that fetch the keys. Gateways have no other copy of them."""

    def key_set_of(self, issuer: str) -> str:
        """Return the key set that the control plane supplies for an issuer, or an empty string."""
        return self.issuer_keys if issuer == self.issuer else self.key_sets.get(issuer, "")


@dataclass(frozen=True, kw_only=True)
class ServerCertificate:
    """The certificate chain and the private key of the client port, in PEM format.

    If the configured certificate is unusable, ``problem`` gives the reason, and the other fields keep the last usable
    one. They are empty if there never was one, and the client port then accepts no connections.
    """

    chain: Annotated[str, text(MAX_PEM_CHARACTERS)] = ""
    private_key: Annotated[str, redacted(text(MAX_PEM_CHARACTERS))] = dataclasses.field(default="", repr=False)
    problem: Annotated[str, text()] = ""


@dataclass(frozen=True, kw_only=True)
class AccessPolicy:
    """The content of a node's access file.

    Without ``clients``, the client port serves every route to everyone. Without ``tls``, it uses plain HTTP. With
    ``peers: Members``, the node accepts only members, nodes with a proof of the internal key, and ``allowed_peers``.
    """

    internal_key: Annotated[str, _hex_256] = dataclasses.field(repr=False)
    clients: ClientRules | None = None
    players: PlayerRules | None = None
    revocations: TokenRevocations | None = None
    tls: ServerCertificate | None = None
    peers: Annotated[str, choice("Anyone", "Members")] = "Anyone"
    allowed_peers: Annotated[tuple[str, ...], unique_strings(text(128), 256)] = ()

    @functools.cached_property
    def key(self) -> InternalKey:
        """The internal key of the world."""
        return InternalKey(self.internal_key)

    @functools.cached_property
    def revision(self) -> str:
        """A short digest of the policy. Nodes report it, so that the control plane knows when a change is in effect."""
        return hashlib.sha256(self.to_json().encode()).hexdigest()[:16]

    def to_json(self) -> str:
        """Return the content of the access file."""
        return json.dumps(_separate_player_rules(as_manifest(self)), sort_keys=True)

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> AccessPolicy:
        """Parse a policy, ignoring the fields that only a later release knows. Raise InvalidField if it is invalid."""
        try:
            return read_spec(AccessPolicy, prune_to_schema(AccessPolicy, _merge_player_rules(data)))
        except InvalidField as error:
            violation = error.violations[0] if isinstance(error, InvalidManifest) else error
            # The rejected value may be a whole section with a private key in it, and the error is logged.
            violation.value = None
            raise violation from None


# The file has the rules for players in a field of their own. The revision is a digest of the file, and nodes and
# control plane must compute the same one while they are upgraded, so this layout cannot change.
_PLAYER_RULES_FIELD = "playerClients"
_PLAYER_ROLES = (Role.PLAYER.value, Role.VIEW.value)


def _separate_player_rules(policy: dict[str, Any]) -> dict[str, Any]:
    """Move the rules for players from the field ``clients`` of a serialized policy into their own field."""
    clients, players = policy.get("clients", {}), {}
    if clients.get("anonymous") in _PLAYER_ROLES:
        players["anonymous"] = clients.pop("anonymous")
    if tokens := [grant for grant in clients.get("tokens", ()) if grant["role"] in _PLAYER_ROLES]:
        players["tokens"] = tokens
        clients["tokens"] = [grant for grant in clients["tokens"] if grant["role"] not in _PLAYER_ROLES]
    return policy | {_PLAYER_RULES_FIELD: players} if players else policy


def _merge_player_rules(policy: Any) -> Any:
    """Undo ``_separate_player_rules``. If the sections are malformed, the rules for players are left out."""
    if not isinstance(policy, Mapping):
        return policy
    clients, players = policy.get("clients"), policy.get(_PLAYER_RULES_FIELD)
    if not isinstance(clients, Mapping) or not isinstance(players, Mapping):
        return policy
    tokens, player_tokens = clients.get("tokens", []), players.get("tokens", [])
    if not isinstance(tokens, list) or not isinstance(player_tokens, list):
        return policy
    return {**policy, "clients": {**clients, **players, "tokens": tokens + player_tokens}}


@dataclass(frozen=True, kw_only=True)
class Client:
    """An authenticated client. ``token_name`` is empty unless it has presented one of the World's tokens."""

    role: Role
    token_name: str = ""
    is_guest: bool = False
    """Whether a proxy has limited the role, as ``agentworld share`` does for the holders of its links."""
    agent_id: str = ""
    """The only agent that the client may act and read as. It is empty unless the client has a player token."""


def other_agent_error(client: Client, agent_id: str) -> Unauthorized | None:
    """Return the error for a client that may not act or read as this agent, or None if it may."""
    if client.agent_id in ("", agent_id):
        return None
    return Unauthorized(
        f"is not the agent of this token, which is valid only for {client.agent_id}",
        field="agent",
        value=agent_id,
        remedy=f"use the ID {client.agent_id}, or leave the ID out",
        reason=OTHER_AGENT,
    )


def parse_bearer_token(authorization: str) -> str | None:
    """Return the token in the value of an Authorization header, or None if it has another scheme.

    Another scheme is not an error, because a proxy with basic authentication passes its own credentials on.
    """
    scheme, _, token = authorization.partition(" ")
    return token.strip() if scheme.lower() == "bearer" else None


def is_signed_token(token: str) -> bool:
    """Return whether a token has the form of a JWT, which is a JSON header and two more parts, all in base64."""
    return token.startswith("ey") and token.count(".") == 2


def authenticate(
    policy: AccessPolicy | None,
    token: str | None,
    *,
    is_internal_port: bool,
    now_ms: int,
    identify_player: Callable[[str], str] | None = None,
) -> Client:
    """Return the client that presents ``token``, which is None for a request without one.

    ``identify_player`` returns the agent ID of a player token, or raises the reason why that token is not accepted.

    Raises Unauthenticated for an invalid token. Treating it as anonymous would hide a revocation from its holder.
    """
    if policy is not None and is_internal_port:
        if token is None:
            return Client(role=Role.MONITOR)
        if not hmac.compare_digest(token.encode(errors="replace"), policy.key.token.encode()):
            raise _internal_key_required()
        return Client(role=Role.INTERNAL)
    if policy is None or policy.clients is None:
        return Client(role=Role.INTERNAL)
    if token is None:
        return Client(role=Role(policy.clients.anonymous))
    grant = policy.clients.find_grant(token, now_ms=now_ms)
    if grant is None and policy.players is not None and identify_player is not None and is_signed_token(token):
        return Client(role=Role.PLAYER, agent_id=identify_player(token))
    if grant is None:
        raise Unauthenticated(
            "the bearer token is not valid for this world: it is mistyped, revoked or expired",
            remedy="get the current token from the world's administrator",
            reason=INVALID_TOKEN,
        )
    return Client(role=Role(grant.role), token_name=grant.name)


def limit_role(client: Client, limit: Role) -> Client:
    """Return ``client`` as a guest with only the rights of ``limit``, or unchanged if its own role is the lower one."""
    role = client.role.common_with(limit)
    if role is not limit and role in (client.role, Role.NONE):
        return client
    return dataclasses.replace(client, role=role, is_guest=True)


def missing_ticket_error() -> Unauthenticated:
    """Build the error for a guest of a world with player tokens whose link has none."""
    return Unauthenticated(
        "each player of this world needs a link of their own",
        remedy="ask the host for yours, which `agentworld share --player NAME` prints. It ends with #token=",
        reason="missing_token",
    )


def missing_issuer_token_error() -> Unauthenticated:
    """Build the error for a client or a guest without a player token in a world that has an issuer."""
    return Unauthenticated(
        "this request needs a bearer token",
        remedy="to play, set AGENTWORLD_TOKEN or AGENTWORLD_TOKEN_FILE to a token of this world's issuer, or append"
        " #token= and the token to the link. Without an account, ask the organizer for a ticket",
        reason="missing_token",
    )


def missing_player_token_error() -> Unauthenticated:
    """Build the error for a client without any token in a world with player tokens."""
    return Unauthenticated(
        "this request needs a bearer token",
        remedy="to play, use your link with #token= as the gateway address. Otherwise set AGENTWORLD_TOKEN",
        reason="missing_token",
    )


def authorize(client: Client, required: Role) -> None:
    """Raise Unauthenticated (401) or Unauthorized (403) unless the client may use a route that needs ``required``."""
    if client.role.includes(required):
        return
    is_internal_route = required in (Role.MONITOR, Role.INTERNAL)
    if client.is_guest and is_internal_route:
        raise Unauthorized(
            "this route is not available to guests", remedy="send the request from the machine that runs the world"
        )
    if required is Role.READ and client.role.includes(Role.VIEW):
        raise _reader_required(client)
    if client.is_guest:
        raise Unauthorized("this link only allows watching", remedy="ask the host for the link to play")
    if client.role is Role.MONITOR:
        raise _internal_key_required()
    if is_internal_route:
        raise Unauthorized(
            "this route is served only on the internal port",
            remedy=_INTERNAL_REMEDY,
            reason="internal_route",
        )
    roles = " or ".join(role.value for role in (Role.READ, Role.SUBMIT, Role.PLAYER) if role.includes(required))
    if client.token_name:
        raise Unauthorized(
            f"this request needs the role {roles}, but the token {client.token_name} has the role {client.role.value}",
            remedy=f"use a token with the role {roles}",
            reason="insufficient_role",
        )
    raise Unauthenticated(
        f"this request needs a bearer token with the role {roles}",
        remedy="set AGENTWORLD_TOKEN, or send the header `Authorization: Bearer TOKEN`",
        reason="missing_token",
    )


_INTERNAL_REMEDY = (
    "use `kubectl agentworld run WORLD -- COMMAND` with read access to the Secret WORLD-internal, or for a local world,"
    " run the command on its machine without a token and without --gateway"
)


def _reader_required(client: Client) -> Unauthenticated | Unauthorized:
    """Build the error for a player on a route that shows the whole world. Clients then switch to the player API."""
    message = f"this request reads the whole world, but the role {client.role.value} can read only an agent's own view"
    if client.is_guest or client.agent_id:
        return Unauthorized(message, remedy="read your own view with `agentworld inspect view`", reason=PLAYER_ROLE)
    kind = Unauthorized if client.token_name else Unauthenticated
    return kind(message, remedy="set AGENTWORLD_TOKEN to a token with the role Read or Submit", reason=PLAYER_ROLE)


def _internal_key_required() -> Unauthenticated:
    return Unauthenticated(
        "this is the node's internal port, which needs the world's internal key and accepts no client tokens",
        remedy=f"connect to the client port, or {_INTERNAL_REMEDY}",
        reason="internal_port",
    )
