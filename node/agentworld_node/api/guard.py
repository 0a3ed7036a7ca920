"""The guard, which authenticates every HTTP request and checks it against the role that its route requires.

The decisions are in ``agentworld_core.access``. A route that declares no role is refused to everyone. The guard also
checks the requests in progress again every second, so that revoking a token or banning its agent ends its streams.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

from aiohttp import web

from agentworld_client.util.clock import unix_ms
from agentworld_core.access import (
    PLAYER_TOKEN_HEADER,
    ROLE_LIMIT_HEADER,
    AccessPolicy,
    Client,
    Role,
    authenticate,
    authorize,
    limit_role,
    missing_player_token_error,
    missing_ticket_error,
    parse_bearer_token,
)
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, Unauthorized
from agentworld_core.world.agent_keys import AGENT_BANNED
from agentworld_node.access_file import AccessFile
from agentworld_node.api.connections import Connection, connection_of
from agentworld_node.api.requests import Handler
from agentworld_node.api.shares import GUEST_AGENT_HEADER
from agentworld_node.api.tls import tls_required_error
from agentworld_node.metrics import Metrics
from agentworld_node.players.verifier import PlayerVerifier, UnknownSigningKey, issuer_unavailable_error
from agentworld_node.util.aio import sleep_aligned

RECHECK_INTERVAL_SECONDS = 1.0
CHECKS_PER_TURN = 32
"""Other tasks run after this many checks. After a change of the policy, each player token costs a signature check."""
PERMISSION_HEADER = "Agentworld-May"
"""The response header that tells the web UI its user's role: ``look`` (Read), ``play`` (Submit) or ``player``."""

_PERMISSIONS = {Role.READ: "look", Role.SUBMIT: "play", Role.PLAYER: "player", Role.VIEW: "player"}
_CLIENT_ROLES = (Role.VIEW, Role.PLAYER, Role.READ, Role.SUBMIT)
_ROLE_LIMITS = {role.value: role for role in (Role.READ, Role.SUBMIT, Role.PLAYER)}


@dataclass(frozen=True, kw_only=True)
class _Attempt:
    """The properties of a request that decide whether it is allowed."""

    required: Role
    token: str | None = dataclasses.field(repr=False)
    guest_token: str | None = dataclasses.field(repr=False)
    role_limit: Role | None
    is_internal_port: bool
    is_encrypted: bool


class Guard:
    """Enforces a node's access policy. ``roles`` maps the handler of each route to the role that it requires.

    Without an access file, every client may use every route, unless a proxy limits its role.
    """

    def __init__(
        self,
        roles: Mapping[Any, Role],
        access: AccessFile | None,
        metrics: Metrics,
        *,
        is_banned: Callable[[str], bool],
    ):
        self._roles = roles
        self._access = access
        self._metrics = metrics
        self._is_banned = is_banned
        self._players = None if access is None else PlayerVerifier(access.issuer_keys)
        # The requests in progress are grouped, so that thousands of streams with one token need only one check.
        self._in_progress: dict[_Attempt, set[Connection]] = {}

    @web.middleware
    async def check(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Run the handler if the request is allowed, and otherwise raise the reason."""
        connection = connection_of(request)
        client = None
        try:
            attempt = self._describe(request, connection)
            try:
                client = self._identify(attempt)
            except UnknownSigningKey:
                await self._refresh_issuer_keys(connection)
                client = self._identify(attempt)
            authorize(client, attempt.required)
        except AgentWorldError as error:
            self._metrics.count("agentworld_http_denied_total", code=error.code)
            raise
        finally:
            connection.identify(client)
        connections = self._in_progress.setdefault(attempt, set())
        connections.add(connection)
        try:
            return await handler(request)
        finally:
            connections.discard(connection)
            if not connections:
                del self._in_progress[attempt]

    async def add_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        """Tell a restricted client its role, and keep shared caches from serving its response to other clients."""
        connection = request.transport.get_protocol() if request.transport else None
        client = connection.client if isinstance(connection, Connection) else None
        if client is not None and client.role in _PERMISSIONS:
            response.headers[PERMISSION_HEADER] = _PERMISSIONS[client.role]
            response.headers["Cache-Control"] = response.headers["Cache-Control"].replace("public", "private")
            if client.is_guest and client.agent_id:
                response.headers[GUEST_AGENT_HEADER] = client.agent_id
            if not client.is_guest:
                # HTTP allows a challenge on any response that a credential might change. The web UI then offers to sign
                # in, which would be useless for the holder of a share link.
                required = self._roles.get(request.match_info.handler, Role.NONE)
                lacks_role = response.status == 403 and not client.role.includes(required)
                detail = ', error="insufficient_scope"' if lacks_role else ""
                response.headers.setdefault("WWW-Authenticate", f'Bearer realm="agent-world"{detail}')

    async def end_revoked_requests(self) -> None:
        """Disconnect, until canceled, the requests in progress that the current policy no longer allows."""
        while self._access is not None:
            await sleep_aligned(RECHECK_INTERVAL_SECONDS)
            for count, (attempt, connections) in enumerate(list(self._in_progress.items()), 1):
                if not count % CHECKS_PER_TURN:
                    await asyncio.sleep(0)
                try:
                    authorize(self._identify(attempt), attempt.required)
                except AgentWorldError:
                    # The client learns the reason when it reconnects.
                    for connection in list(connections):
                        connection.abort()

    async def fetch_issuer_keys(self) -> None:
        """Keep the signing keys of the players' issuer up to date, until canceled."""
        if self._access is not None:
            await self._access.issuer_keys.run()

    async def _refresh_issuer_keys(self, connection: Connection) -> None:
        async with connection.while_connected():
            if self._access is None or not await self._access.issuer_keys.refresh():
                raise issuer_unavailable_error() from None

    def _describe(self, request: web.Request, connection: Connection) -> _Attempt:
        # For an unknown path or method, aiohttp's own handler raises 404 or 405, which reveals nothing.
        required = Role.NONE if request.match_info.http_exception else self._roles.get(request.match_info.handler)
        if required is None:
            raise Unauthorized("this route declares no role, so it is refused", field="path", value=request.path)
        limit = request.headers.get(ROLE_LIMIT_HEADER)
        if limit is not None and limit not in _ROLE_LIMITS:
            raise InvalidField(f"must be {' or '.join(_ROLE_LIMITS)}", field=ROLE_LIMIT_HEADER)
        return _Attempt(
            required=required,
            token=parse_bearer_token(request.headers.get("Authorization", "")),
            guest_token=request.headers.get(PLAYER_TOKEN_HEADER),
            role_limit=_ROLE_LIMITS[limit] if limit else None,
            is_internal_port=connection.is_internal,
            is_encrypted=request.get_extra_info("ssl_object") is not None,
        )

    def _identify(self, attempt: _Attempt) -> Client:
        """Return the client of a request under the current policy. Raise the reason if it is not accepted at all."""
        policy = None if self._access is None else self._access.policy
        if policy is not None and policy.tls is not None and not attempt.is_encrypted:
            raise tls_required_error()  # the connection was opened before TLS was turned on
        client = self._authenticate(policy, attempt.token, is_internal_port=attempt.is_internal_port)
        if attempt.role_limit is not None:
            client = limit_role(client, attempt.role_limit)
        if policy is None or policy.players is None:
            return client
        if client.role is Role.NONE and attempt.required in _CLIENT_ROLES:
            raise missing_player_token_error()
        if client.role is Role.PLAYER and not client.agent_id:
            client = self._identify_guest(policy, attempt)
        if client.agent_id and attempt.required is not Role.NONE and self._is_banned(client.agent_id):
            remedy = "ask the world's administrator, who can lift the ban"
            raise Unauthorized(f"{client.agent_id} is banned from this world", remedy=remedy, reason=AGENT_BANNED)
        return client

    def _identify_guest(self, policy: AccessPolicy, attempt: _Attempt) -> Client:
        """Return the holder of a share link to play, in a world with player tokens. The link alone names no agent."""
        if attempt.guest_token is None and attempt.required is Role.NONE:
            return Client(role=Role.NONE, is_guest=True)
        if attempt.guest_token is None:
            raise missing_ticket_error()
        guest = self._authenticate(policy, attempt.guest_token, is_internal_port=False)
        if not guest.agent_id:
            raise missing_ticket_error()
        return limit_role(guest, Role.PLAYER)

    def _authenticate(self, policy: AccessPolicy | None, token: str | None, *, is_internal_port: bool) -> Client:
        now_ms, identify_player = unix_ms(), None
        if self._players is not None and policy is not None and policy.players is not None:
            identify_player = functools.partial(self._players.identify, policy.players, now_ms=now_ms)
        return authenticate(
            policy, token, is_internal_port=is_internal_port, now_ms=now_ms, identify_player=identify_player
        )
