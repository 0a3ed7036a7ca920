"""The guard, which authenticates every HTTP request and checks it against the role that its route requires.

The decisions are in ``agentworld_core.access``. A route that declares no role is refused to everyone. The guard also
checks the requests in progress again every second, so that revoking a token or banning its agent ends its streams.
A submission is also checked again right before its actions enter the mempool (``recheck``).

A proxy can ask that a guest has only the rights of a player while the rules have secrets. The rules can get secrets
between the start of a request and its answer, so such a request is also checked after its data has been read, right
before each write (``Connection.before_write``).
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Mapping
from typing import Any

from aiohttp import web

from agentworld_core.access import (
    HIDE_ALWAYS,
    HIDE_AUTO,
    HIDE_SECRETS_HEADER,
    INVALID_TOKEN,
    PLAYER_TOKEN_HEADER,
    ROLE_LIMIT_HEADER,
    AccessPolicy,
    Client,
    Role,
    authenticate,
    authorize,
    is_signed_token,
    limit_role,
    missing_issuer_token_error,
    missing_player_token_error,
    missing_ticket_error,
    parse_bearer_token,
)
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable, Unauthorized
from agentworld_core.world.agent_keys import AGENT_BANNED
from agentworld_node.access_file import AccessFile
from agentworld_node.api.connections import Connection, connection_of
from agentworld_node.api.handshake import PLAYER_TOKEN_PREFIX, PROTOCOL_HEADER, TOKEN_PREFIX, offered_token
from agentworld_node.api.hosts import is_proxied
from agentworld_node.api.permits import Attempt, Permit
from agentworld_node.api.requests import Handler
from agentworld_node.api.shares import GUEST_AGENT_HEADER
from agentworld_node.api.tls import tls_required_error
from agentworld_node.api.token_places import describe_token_places
from agentworld_node.config_files import SettingsFile
from agentworld_node.metrics import Metrics
from agentworld_node.players.verifier import PlayerVerifier, UnknownSigningKey, issuer_unavailable_error
from agentworld_node.revoked_tokens import check_not_revoked
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.clock import unix_ms

RECHECK_INTERVAL_SECONDS = 1.0
CHECKS_PER_TURN = 32
"""Other tasks run after this many checks. After a change of the policy, each player token costs a signature check."""
PERMISSION_HEADER = "Agentworld-May"
"""The response header that tells the web UI its user's role: ``look`` (Read), ``play`` (Submit) or ``player``."""

_PERMISSIONS = {Role.READ: "look", Role.SUBMIT: "play", Role.PLAYER: "player", Role.VIEW: "player"}
_CLIENT_ROLES = (Role.VIEW, Role.PLAYER, Role.READ, Role.SUBMIT)
_ROLE_LIMITS = {role.value: role for role in (Role.READ, Role.SUBMIT, Role.PLAYER)}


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
        settings: SettingsFile,
        is_banned: Callable[[str], bool],
        has_secrets: Callable[[], bool],
    ):
        self._roles = roles
        self._access = access
        self._metrics = metrics
        self._settings = settings
        self._is_banned = is_banned
        self._has_secrets = has_secrets
        self._players = None if access is None else PlayerVerifier(access.issuer_keys)
        # The requests in progress are grouped, so that thousands of streams with one token need only one check.
        self._in_progress: dict[Attempt, set[Connection]] = {}

    @web.middleware
    async def check(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Run the handler if the request is allowed, and otherwise raise the reason."""
        connection = connection_of(request)
        attempt = client = connection.before_write = None
        try:
            attempt = self._describe(request, connection)
            permit = connection.permit
            if permit is None or permit.attempt != attempt:
                permit = connection.permit = Permit(attempt)
            client = self._reuse(permit)
            if client is None:
                try:
                    client = self._identify(attempt)
                except UnknownSigningKey as unknown:
                    await self._refresh_issuer_keys(connection, unknown.issuer)
                    client = self._identify(attempt)
                self._grant(permit, client)
        except AgentWorldError as error:
            self._metrics.count("agentworld_http_denied_total", code=error.code)
            if attempt is not None and (places := self._find_token_places(request, attempt, error)):
                error.message = f"{error.message}. {places}"
            raise
        finally:
            connection.identify(client)
        if attempt.hide_secrets == HIDE_AUTO and not permit.was_lowered:
            connection.before_write = self._end_if_lowered
        elif self._access is None:
            return await handler(request)
        connections = self._in_progress.setdefault(attempt, set())
        connections.add(connection)
        try:
            return await handler(request)
        finally:
            connections.discard(connection)
            if not connections:
                del self._in_progress[attempt]

    def _find_token_places(self, request: web.Request, attempt: Attempt, error: AgentWorldError) -> str:
        """Return where the tokens are that a refused client lacks. Guests and players get theirs from a person."""
        clients = None if self._access is None else self._access.policy.clients
        if clients is None or error.reason not in ("missing_token", INVALID_TOKEN):
            return ""
        if attempt.role_limit is not None or is_signed_token(attempt.token or ""):
            return ""
        if self._access is not None and self._access.internal_port is None:  # the node has no control plane
            return "The token is at the end of the link that `show` or `observe` has printed"
        accepted = {grant.name for grant in clients.tokens}
        return describe_token_places(
            self._settings.content, attempt.required, accepted=accepted, is_remote=is_proxied(request)
        )

    def recheck(self, connection: Connection) -> AgentWorldError | None:
        """Return the reason why the current request of a connection may not submit any more, or None if it may."""
        if self._access is None and connection.before_write is None:
            return None
        try:
            client = self._current_client(connection)
        except AgentWorldError as error:
            return error.with_traceback(None)
        if client is connection.client or client == connection.client:
            return None
        return NotAvailable("the client's role has changed", remedy="send the actions again", retry_after_ms=1)

    def _end_if_lowered(self, connection: Connection) -> None:
        """Disconnect a guest who was admitted before the rules had secrets. It gets its new role when it returns."""
        if self._has_secrets():
            connection.abort()

    def _must_lower(self, attempt: Attempt) -> bool:
        return attempt.hide_secrets == HIDE_ALWAYS or (attempt.hide_secrets == HIDE_AUTO and self._has_secrets())

    async def add_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        """Tell a restricted client its role, and keep shared caches from serving its response to other clients."""
        transport = request.transport
        connection = transport.get_protocol() if transport else None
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
        while True:
            await sleep_aligned(RECHECK_INTERVAL_SECONDS)
            for count, connections in enumerate(list(self._in_progress.values()), 1):
                if not count % CHECKS_PER_TURN:
                    await asyncio.sleep(0)
                if connections:
                    self._end_if_revoked(list(connections))

    def _end_if_revoked(self, connections: list[Connection]) -> None:
        """Check the requests in progress that share one attempt."""
        try:
            client = self._current_client(connections[0])
        except AgentWorldError:
            client = None
        for connection in connections:
            if connection.on_revoked is None:
                if client is None:
                    connection.abort()  # the client learns the reason when it reconnects
            elif client is not connection.client and client != connection.client:
                connection.on_revoked()

    async def fetch_issuer_keys(self) -> None:
        """Keep the signing keys of the players' issuer up to date, until canceled."""
        if self._access is not None:
            await self._access.issuer_keys.run()

    async def _refresh_issuer_keys(self, connection: Connection, issuer: str) -> None:
        async with connection.while_connected():
            if self._access is None or not await self._access.issuer_keys.refresh(issuer):
                raise issuer_unavailable_error() from None

    def _describe(self, request: web.Request, connection: Connection) -> Attempt:
        # For an unknown path or method, aiohttp's own handler raises 404 or 405, which reveals nothing.
        match_info, headers = request.match_info, request.headers
        required = Role.NONE if match_info.http_exception else self._roles.get(match_info.handler)
        if required is None:
            raise Unauthorized("this route declares no role, so it is refused", field="path", value=request.path)
        limit = headers.get(ROLE_LIMIT_HEADER)
        if limit is not None and limit not in _ROLE_LIMITS:
            raise InvalidField(f"must be {' or '.join(_ROLE_LIMITS)}", field=ROLE_LIMIT_HEADER)
        token = parse_bearer_token(headers["Authorization"]) if "Authorization" in headers else None
        guest_token = headers.get(PLAYER_TOKEN_HEADER)
        if PROTOCOL_HEADER in headers:
            token = offered_token(request, TOKEN_PREFIX) if token is None else token
            guest_token = offered_token(request, PLAYER_TOKEN_PREFIX) if guest_token is None else guest_token
        role_limit = _ROLE_LIMITS[limit] if limit else None
        hide_secrets = headers.get(HIDE_SECRETS_HEADER)
        if hide_secrets not in (None, HIDE_ALWAYS, HIDE_AUTO):
            raise InvalidField(f"must be {HIDE_ALWAYS} or {HIDE_AUTO}", field=HIDE_SECRETS_HEADER)
        return Attempt(
            required, token, guest_token, role_limit, connection.is_internal, connection.is_encrypted, hide_secrets
        )

    def _current_client(self, connection: Connection) -> Client:
        """Return the client of an admitted request under the current policy, or raise why it is no longer allowed."""
        permit = connection.permit
        if permit is None:
            raise Unauthorized("the request has not passed the access check")
        client = self._reuse(permit)
        if client is None:
            client = self._identify(permit.attempt)
            self._grant(permit, client)
        return client

    def _reuse(self, permit: Permit) -> Client | None:
        """Return the client of a permit, or None if anything has changed on which the decision depends."""
        client, access = permit.client, self._access
        if permit.attempt.hide_secrets and permit.was_lowered != self._must_lower(permit.attempt):
            return None
        if client is None or access is None:
            return client
        if permit.policy is not access.policy or (permit.expires_at_ms and unix_ms() >= permit.expires_at_ms):
            return None
        if permit.issuer_keys and permit.issuer_keys is not access.issuer_keys.keys:
            return None
        return None if client.agent_id and self._is_banned(client.agent_id) else client

    def _grant(self, permit: Permit, client: Client) -> None:
        """Record in a permit that its attempt is allowed for this client. Raise the reason if it is not."""
        authorize(client, permit.attempt.required)
        permit.client, permit.was_lowered = client, self._must_lower(permit.attempt)
        if self._access is None or self._players is None:
            return
        policy = permit.policy = self._access.policy
        permit.issuer_keys = self._access.issuer_keys.keys
        expiry_times = []
        for token in filter(None, (permit.attempt.token, permit.attempt.guest_token)):
            # With the time 0, a token is also found if it has expired since it was accepted a moment ago.
            grant = None if policy.clients is None else policy.clients.find_grant(token, now_ms=0)
            expiry_times.append(self._players.expires_at_ms(token) if grant is None else grant.expires_at)
        permit.expires_at_ms = min(filter(None, expiry_times), default=0)

    def _identify(self, attempt: Attempt) -> Client:
        """Return the client of a request under the current policy. Raise the reason if it is not accepted at all."""
        policy = None if self._access is None else self._access.policy
        if policy is not None and policy.tls is not None and not attempt.is_encrypted:
            raise tls_required_error()  # the connection was opened before TLS was turned on
        client = self._authenticate(policy, attempt.token, is_internal_port=attempt.is_internal_port)
        if attempt.role_limit is not None:
            client = limit_role(client, attempt.role_limit)
        if self._must_lower(attempt):
            client = limit_role(client, Role.PLAYER)
        if policy is None or policy.players is None:
            return client
        if client.role is Role.NONE and attempt.required in _CLIENT_ROLES:
            raise missing_issuer_token_error() if policy.players.all_issuers else missing_player_token_error()
        if client.role is Role.PLAYER and not client.agent_id:
            client = self._identify_guest(policy, attempt)
        if client.agent_id and attempt.required is not Role.NONE and self._is_banned(client.agent_id):
            remedy = "ask the world's administrator, who can lift the ban"
            raise Unauthorized(f"{client.agent_id} is banned from this world", remedy=remedy, reason=AGENT_BANNED)
        return client

    def _identify_guest(self, policy: AccessPolicy, attempt: Attempt) -> Client:
        """Return the holder of a share link to play, in a world with player tokens. The link alone names no agent."""
        if attempt.guest_token is None and attempt.required is Role.NONE:
            return Client(role=Role.NONE, is_guest=True)
        guest = self._authenticate(policy, attempt.guest_token, is_internal_port=False)
        if not guest.agent_id:
            has_issuer = policy.players is not None and policy.players.all_issuers
            raise missing_issuer_token_error() if has_issuer else missing_ticket_error()
        return limit_role(guest, Role.PLAYER)

    def _authenticate(self, policy: AccessPolicy | None, token: str | None, *, is_internal_port: bool) -> Client:
        now_ms, identify_player = unix_ms(), None
        if self._players is not None and policy is not None and policy.players is not None:
            check = functools.partial(check_not_revoked, policy, is_agent_banned=self._is_banned, now_ms=now_ms)
            identify_player = functools.partial(self._players.identify, policy.players, now_ms=now_ms, check=check)
        return authenticate(
            policy, token, is_internal_port=is_internal_port, now_ms=now_ms, identify_player=identify_player
        )
