"""HTTP transport to the gateways of a world, with retries and failover.

A request that fails with a retryable error is repeated with exponential backoff and jitter. If the client has several
gateway addresses, each retry goes to the next one. Every request can be repeated safely: reads have no effect, and
submissions are idempotent by action id. An attempt times out on silence, however long its transfer takes.

A client may list a gateway both with http:// and with https://, so that it keeps working while TLS is turned on or off.
An address with the wrong scheme is then skipped without a delay.

A stalled gateway answers reads with old data, and says so. The client then probes its other addresses, and repeats the
read at a healthy one. If there is none, it keeps the old data, because the whole world may have lost its quorum.
"""

from __future__ import annotations

__lazy_modules__ = ["aiohttp", "agentworld_client.access.certificate_checks", "agentworld_util.connector"]

import asyncio
import base64
import functools
import json
import logging
import math
import random
import re
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from agentworld_client.access.certificate_checks import PinnedCertificate
from agentworld_client.access.credential_lookup import (
    CredentialLookup,
    has_password,
    has_token_variable,
    token_of_links,
)
from agentworld_client.access.credentials import Credentials
from agentworld_client.connection.transfer import Transfer
from agentworld_client.errors import (
    NO_ROUTE,
    GatewayError,
    GatewayUnreachable,
    checked_addresses,
    is_wrong_scheme,
    no_gateway,
    nonsense,
    refusal,
    unreachable,
)
from agentworld_core.access import INVALID_TOKEN
from agentworld_core.backoff import backoff_delay
from agentworld_core.errors import AgentWorldError, Paused, TlsRequired, Unauthenticated
from agentworld_core.world.agent_keys import AGENT_BANNED
from agentworld_util.connector import AbortingConnector, choose_tls_context
from agentworld_util.redaction import without_credentials

# Programs configure this logger by the name of the public module.
log = logging.getLogger("agentworld_client.gateway")

CBOR = "application/cbor"
ACCEPT_CBOR = {"Accept": CBOR}
ACCEPT_JSON = {"Accept": "application/json"}
STALLED_HEADER = "Agentworld-Stalled"
CONNECT_SECONDS = 5.0
MAX_ANSWER_BYTES = 32 * 1024 * 1024
MIN_BACKOFF_SECONDS = 0.1
MAX_BACKOFF_SECONDS = 2.0
RESTART_SECONDS = 300.0
"""The time that a gateway may need to restart, for example on another machine."""
UNKNOWN_ROUTE_SECONDS = 5.0
"""A proxy's plain 404 may also mean a mistyped URL. Until a gateway has responded, it is retried only this long."""
_WARN_AT_BACKOFF_SECONDS = 0.5
"""The user is warned of an unreachable gateway once the backoff has grown to this many seconds."""
# The warning that the world is paused is repeated only after this many seconds without a "paused" response.
_PAUSE_WARNING_GAP_SECONDS = 60.0
# The status is small, and a control plane waits for that of every node. A node must not delay it by sending slowly.
_FIXED_DEADLINE_PATH = "/v1/status"
_PROBE_PATH = "/v1/player/world"  # every role may read it
_PROBE_INTERVAL_SECONDS = 2.0
# Old data on these routes is worth a warning. The others return history, or serve to diagnose the stall.
_LIVE_DATA_PATHS = ("/v1/head", "/v1/state", "/v1/player/", "/v1/events")
_STREAM_SILENCE_SECONDS = 60
_JITTER = random.SystemRandom()  # unlike a seeded generator, it differs between forked processes


class HttpTransport:
    """Connection pool and retry loop of a ``GatewayClient``, which documents the arguments."""

    def __init__(
        self,
        url: str,
        *,
        patience: float,
        request_timeout: float,
        session: aiohttp.ClientSession | None,
        max_answer_bytes: int,
        follow_redirects: bool,
        connections: int,
        credentials: Credentials | None,
        token: str | None,
        token_file: Path | str | None,
        ca_file: Path | str | None,
    ):
        self.url, *self._other_urls = checked_addresses(url)
        self.patience = patience
        self.request_timeout = request_timeout or math.inf  # zero means no limit
        self._session = session
        self._owns_session = session is None
        self.max_answer_bytes = max_answer_bytes
        self._follow_redirects = follow_redirects
        self._connections = connections
        if (credentials, token, token_file) == (None, None, None):
            token = token_of_links(url)
        self._credentials = CredentialLookup(
            self.urls, credentials=credentials, token=token, token_file=token_file, ca_file=ca_file
        )
        self.retries = 0  # counts repeated requests; the failed attempt may have reached the gateway
        self.revocations = 0  # counts the requests that were denied because the client may no longer do anything
        self.paused_at = -math.inf  # when a gateway last reported that the world is paused
        self.is_outage_logged = False
        self._has_reached_gateway = False
        self.outlasts_restarts = False
        self.restart_deadline = -math.inf  # until then, a gateway that has returned may still be catching up
        self.stalled_urls: set[str] = set()
        self.pooled_at: str | None = None
        """The last gateway that has accepted an action which no caller waits for, and so none would resend."""
        self._detours: dict[str, str] = {}  # from a stalled gateway that keeps the actions, to the one for reads
        self._probe_lock, self._next_probe_at = asyncio.Lock(), -math.inf
        self._is_stall_logged = False

    @property
    def read_url(self) -> str:
        """The address that gets the next read."""
        return self._detours.get(self.url, self.url)

    @property
    def urls(self) -> tuple[str, ...]:
        """All gateway addresses, the current one first."""
        return (self.url, *self._other_urls)

    def open(self) -> None:
        """Create the connection pool, unless the caller has provided a session."""
        if self._owns_session:
            connector = AbortingConnector(limit=self._connections)
            self._session = aiohttp.ClientSession(connector=connector, timeout=_build_timeout())

    async def close(self) -> None:
        """Close the connection pool, unless the caller has provided the session. This is idempotent."""
        if self._session is not None and self._owns_session:
            await self._session.close()
            self._session = None

    def fail_over(self) -> None:
        """Switch to the next gateway address, in round-robin order."""
        self._other_urls.append(self.url)
        self.url = self._other_urls.pop(0)

    def end_detour(self) -> None:
        """Read from the current address again, because a read has failed."""
        self._detours.clear()

    def note_stall(self, url: str, *, is_stalled: bool) -> None:
        """Record whether a gateway has just reported that it is stalled."""
        if is_stalled:
            self.stalled_urls.add(url)
        elif url in self.stalled_urls:
            self.stalled_urls.remove(url)
            self._detours.pop(url, None)
            self._is_stall_logged = False

    async def leave_stalled(self, url: str, path: str) -> bool:
        """If the gateway at ``url`` is stalled, switch to a healthy one. Return whether to repeat the read there."""
        if url not in self.stalled_urls:
            return False
        if self.read_url in self.stalled_urls:
            await self.prefer_healthy()
        if self.read_url not in self.stalled_urls:
            return self.read_url != url
        # A control plane polls with a new client each time, which has no patience. It reports the stall itself.
        if self.patience and not self._is_stall_logged and path.startswith(_LIVE_DATA_PATHS):
            self._is_stall_logged = True
            message = "gateway %s is stalled, so its data may be out of date; `agentworld status` shows the cause"
            log.warning(message, without_credentials(url))
        return False

    async def prefer_healthy(self) -> None:
        """Probe the gateways, and leave a stalled one for a healthy one. Concurrent callers share the probes."""
        now = asyncio.get_running_loop().time
        async with self._probe_lock:
            if not self._other_urls or now() < self._next_probe_at:
                return
            healthy = await self._find_healthy(self.read_url)
            self._next_probe_at = now() + _PROBE_INTERVAL_SECONDS
        if healthy is None:
            return
        self._detours.clear()
        if self.url == self.pooled_at:
            # Later actions would overtake one that waits there. They move when that gateway answers `no_quorum`.
            self._detours[self.url] = healthy
            return
        for _ in range(self.urls.index(healthy)):
            self.fail_over()

    async def _find_healthy(self, url: str) -> str | None:
        """If ``url`` is stalled, return a gateway of the same world that is neither stalled nor further behind."""
        own = await self._probe(url)
        if url not in self.stalled_urls:
            return None
        for other in self.urls:
            if other == url or (world := await self._probe(other)) is None or other in self.stalled_urls:
                continue
            if own is None or (world.get("key_scope") == own.get("key_scope") and world["height"] >= own["height"]):
                return other
        return None

    async def _probe(self, url: str) -> dict[str, Any] | None:
        """Return the public facts about a gateway's world, or None if it does not provide them in time."""
        try:
            async with asyncio.timeout(min(CONNECT_SECONDS, self.request_timeout)):
                world = parse_object(_PROBE_PATH, await self.request_once(url, "GET", _PROBE_PATH, headers=ACCEPT_JSON))
        except (AgentWorldError, TimeoutError) as error:
            log.debug("failed to probe the gateway %s: %r", without_credentials(url), error)
            return None
        return world if isinstance(world.get("height"), int) else None

    def note_success(self) -> None:
        """Record that a gateway has answered a request."""
        self.is_outage_logged, self._has_reached_gateway = False, True

    @property
    def has_token_file(self) -> bool:
        """Whether the token comes from a file, in which another program can replace it."""
        return self._credentials.has_token_file(self.url)

    def awaits_renewal(self, error: AgentWorldError) -> bool:
        """Return whether a request has failed because the token in a file has expired while the client was running."""
        return (
            error.reason == INVALID_TOKEN and self._has_reached_gateway and self._credentials.is_renewal_due(self.url)
        )

    def awaits_restart(self, error: AgentWorldError) -> bool:
        """Return whether a gateway that has answered before is gone, and gets ``RESTART_SECONDS`` to return."""
        return self.outlasts_restarts and self.patience > 0 and self._has_reached_gateway and _is_outage(error)

    def is_wrong_address(self, error: AgentWorldError, *, failing_seconds: float) -> bool:
        """Return whether a request that has been failing for this long probably has a mistyped URL."""
        return error.reason == NO_ROUTE and not self._has_reached_gateway and failing_seconds > UNKNOWN_ROUTE_SECONDS

    async def request(
        self, method: str, path: str, *, data: bytes | None = None, headers: Mapping[str, str] = ACCEPT_CBOR
    ) -> bytes:
        """Send a request and return the response body, retrying for up to ``patience`` seconds.

        Raises GatewayError or GatewayUnreachable if the error is not retryable or the time is up. While the world is
        paused, the request is retried indefinitely, unless ``patience`` is zero.
        """
        started_at = asyncio.get_running_loop().time()
        retries: Retries | None = None
        is_read = method == "GET"
        while True:
            url = self.read_url if is_read else self.url  # a concurrent request may fail over in the meantime
            transfer = Transfer(self.request_timeout)
            try:
                body = await self.request_once(url, method, path, data=data, headers=headers, transfer=transfer)
            except (GatewayError, GatewayUnreachable) as failure:
                if isinstance(failure, GatewayUnreachable):
                    started_at = transfer.progress_at  # a long transfer that breaks must not have used up its retries
                if is_read and failure.retryable:
                    self.end_detour()
                elif is_read and await self.leave_stalled(url, path):
                    continue  # a healthy gateway may have the key or the agent that this one lacks
                retries = retries or Retries(self, started_at, wait_seconds=_requested_wait(path))
                await retries.wait(url, failure)
            else:
                self.note_success()
                if not (is_read and await self.leave_stalled(url, path)):
                    return body

    async def request_once(
        self,
        url: str,
        method: str,
        path: str,
        *,
        data: bytes | None = None,
        headers: Mapping[str, str] = ACCEPT_CBOR,
        transfer: Transfer | None = None,
    ) -> bytes:
        """Send a request to one gateway without retries, and return the response body.

        Raises GatewayError for an error response, and GatewayUnreachable at the deadline of ``transfer``. By default,
        the gateway may be silent for ``request_timeout``.
        """
        transfer = transfer or Transfer(self.request_timeout)
        if data is not None:
            headers = {**headers, "Content-Type": CBOR}
        try:
            async with (
                transfer.enforce(),
                await self._send(url, method, path, transfer.wrap_body(data), headers, _build_timeout()) as response,
            ):
                if path == _FIXED_DEADLINE_PATH:
                    body = await read_body(response, self.max_answer_bytes)
                else:
                    transfer.note_response()
                    body = await read_body(response, self.max_answer_bytes, on_bytes=transfer.note_bytes)
                if response.content_type == "text/html":
                    raise no_gateway(url, response.status, response.headers)
                if response.status >= 300:
                    raise self._note_refusal(_refusal_of(url, response, body, self._credentials))
                return body
        except (aiohttp.ClientError, TimeoutError) as error:
            raise unreachable(url, error) from error

    @asynccontextmanager
    async def open_stream(self, url: str, path: str) -> AsyncIterator[aiohttp.ClientResponse]:
        """Start a GET request whose response may last indefinitely. It times out after a minute without data.

        Raises GatewayError for an error response.
        """
        headers = {"Accept-Encoding": "identity"}  # agents are many and nearby: not worth compressing
        timeouts = _build_timeout(_STREAM_SILENCE_SECONDS)
        async with await self._send(url, "GET", path, None, headers, timeouts) as response:
            if response.status != 200:
                body = await read_body(response, self.max_answer_bytes)
                raise self._note_refusal(_refusal_of(url, response, body, self._credentials))
            if response.content_type == "text/html":  # such as the login page of a proxy
                raise no_gateway(url, response.status, response.headers)
            self._has_reached_gateway = True
            try:
                yield response
            finally:
                # A session of the caller has no AbortingConnector, and its TLS shutdown would wait for the server.
                if response.connection is not None and response.connection.transport is not None:
                    response.connection.transport.abort()

    def resolve(self, url: str) -> tuple[str, Credentials]:
        """Return the address to which a request for ``url`` would be sent now, and its first credentials."""
        endpoint = next(self._credentials.resolve(url))
        return endpoint.url, endpoint.credentials

    async def open_socket(
        self, address: str, credentials: Credentials, *, path: str
    ) -> tuple[aiohttp.ClientWebSocketResponse, aiohttp.ClientResponse]:
        """Open a WebSocket at an address from ``resolve``, and return it with the response to its handshake.

        Raises the errors of aiohttp, and follows redirects.
        """
        session, responses = self._require_session(), []

        async def keep_response(
            request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
        ) -> aiohttp.ClientResponse:
            responses.append(await send(request))
            return responses[-1]

        # Only a middleware sees the response, and ``ws_connect`` takes its middlewares from the session.
        async with aiohttp.ClientSession(
            connector=session.connector,
            connector_owner=False,
            cookie_jar=session.cookie_jar,
            timeout=session.timeout,
            middlewares=[keep_response],
        ) as handshake_session:
            socket = await handshake_session.ws_connect(
                address + path,
                headers=_with_token({}, credentials),
                ssl=_ssl_option(address, credentials.tls or choose_tls_context(session, address)),
                max_msg_size=self.max_answer_bytes,
                autoclose=False,
                autoping=False,
            )
        return socket, responses[-1]

    async def _send(
        self,
        url: str,
        method: str,
        path: str,
        data: aiohttp.Payload | bytes | None,
        headers: Mapping[str, str],
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109 - aiohttp applies it
    ) -> aiohttp.ClientResponse:
        """Send a request and return the unread response. After a 401, repeat it if the token file offers another token.

        aiohttp drops the token if a redirect leads to another origin.
        """
        session = self._require_session()
        candidates = self._credentials.resolve(url)
        endpoint = next(candidates)
        while True:
            address, credentials = endpoint.url, endpoint.credentials
            try:
                response = await session.request(
                    method,
                    address + path,
                    data=data,
                    headers=_with_token(headers, credentials),
                    timeout=timeout,
                    ssl=_ssl_option(address, credentials.tls or choose_tls_context(session, address)),
                    allow_redirects=self._follow_redirects,
                )
            except aiohttp.ClientConnectorCertificateError:
                # A local world may have started since its CA was looked up.
                endpoint = next(self._credentials.resolve(url))
                if credentials.tls is not None or endpoint.credentials.tls is None:
                    raise
                continue
            if response.status != Unauthenticated.http_status or (other := next(candidates, None)) is None:
                self.note_stall(url, is_stalled=STALLED_HEADER in response.headers)
                return response
            response.release()
            endpoint = other

    def _note_refusal(self, error: AgentWorldError) -> AgentWorldError:
        if error.reason in (INVALID_TOKEN, AGENT_BANNED):
            self.revocations += 1
        return error

    def _require_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            raise RuntimeError("use GatewayClient as an async context manager")
        return self._session


class Retries:
    """The backoff and the failover of one request, which started at the loop time ``started_at``.

    ``wait_seconds`` is the time for which the request asks the gateway to wait for a block.
    """

    def __init__(self, transport: HttpTransport, started_at: float, *, wait_seconds: float):
        self._transport = transport
        self._started_at, self._wait_seconds = started_at, wait_seconds
        self._deadline = max(started_at + transport.patience, transport.restart_deadline)
        self._awaits_restart = False
        self._failures = 0
        self._search = SchemeSearch(transport)

    async def wait(self, url: str, failure: AgentWorldError) -> None:
        """Wait for the next attempt after a failure at ``url``, and fail over. Raise the error if there is none."""
        transport, patience = self._transport, self._transport.patience
        if self._search.skip(url, failure):
            return
        error = self._search.explain(url, failure)
        self._failures += 1
        now = asyncio.get_running_loop().time()
        if self._failures == 1:
            # A gateway cuts a waiting request when its token expires. If the wait counted as time for retries, the
            # request might never be repeated with the renewed token.
            self._deadline = max(self._deadline, min(now, self._started_at + self._wait_seconds) + patience)
        if not self._awaits_restart and transport.awaits_restart(error):
            self._awaits_restart, transport.restart_deadline = True, now + RESTART_SECONDS
            self._deadline = max(self._deadline, transport.restart_deadline)
        if error.code == Paused.code and patience:  # time spent paused does not count toward the timeout
            if now > transport.paused_at + _PAUSE_WARNING_GAP_SECONDS:
                log.warning("the world is paused; actions will wait until it resumes")
            transport.paused_at = now
            self._failures = 1
        delay = backoff_delay(self._failures, initial=MIN_BACKOFF_SECONDS, maximum=MAX_BACKOFF_SECONDS)
        seconds = max(delay * _JITTER.uniform(0.5, 1.0), error.retry_after_ms / 1000)
        is_too_late = now + seconds > max(self._deadline, transport.paused_at + patience)
        is_wrong_address = transport.is_wrong_address(error, failing_seconds=now + seconds - self._started_at)
        is_retryable = self._search.is_retryable(error) or transport.awaits_renewal(error)
        if is_too_late or is_wrong_address or not is_retryable:
            raise error from error.__cause__
        if _is_outage(error) and delay >= _WARN_AT_BACKOFF_SECONDS and not transport.is_outage_logged:
            transport.is_outage_logged = True
            limit = RESTART_SECONDS if self._awaits_restart else patience
            log.warning("%s; retrying for up to %g s", error.message, limit)
        transport.retries += 1
        await asyncio.sleep(seconds)
        if transport.url == url:
            transport.fail_over()


def _is_outage(error: AgentWorldError) -> bool:
    return isinstance(error, GatewayUnreachable) or error.code == "not_a_gateway"


class SchemeSearch:
    """Skips the addresses with the wrong scheme during the attempts of one request or event stream."""

    def __init__(self, transport: HttpTransport):
        self._transport = transport
        self.skipped: set[str] = set()
        """The addresses that had the wrong scheme since the last delay."""
        self._other_errors: dict[str, AgentWorldError] = {}  # the last error of each address with the right scheme

    def reset(self) -> None:
        """Forget the failures so far, because a connection has succeeded."""
        self.skipped.clear()
        self._other_errors.clear()

    def skip(self, url: str, error: AgentWorldError) -> bool:
        """If ``error`` means that ``url`` has the wrong scheme, switch to an untried address and return True."""
        if not is_wrong_scheme(error):
            return False
        self.skipped.add(url)
        self._other_errors.pop(url, None)
        if self.skipped.issuperset(self._transport.urls):
            return False
        while self._transport.url in self.skipped:
            self._transport.fail_over()
        return True

    def explain(self, url: str, error: AgentWorldError) -> AgentWorldError:
        """Start a new round, and return the error to report for the last one.

        A wrong scheme is expected in a list with both schemes. The failure of another address, such as an untrusted
        certificate, says more.
        """
        self.skipped.clear()
        if is_wrong_scheme(error):
            return next(iter(self._other_errors.values()), error)
        self._other_errors[url] = error
        return error

    def is_retryable(self, error: AgentWorldError) -> bool:
        """Return whether to retry. While TLS is turned on or off, the gateways behind one address may differ."""
        has_tls_address = any(url.lower().startswith("https:") for url in self._transport.urls)
        return error.retryable or (error.code == TlsRequired.code and has_tls_address)


def _requested_wait(path: str) -> int:
    """Return for how many seconds a request asks the gateway to wait for a block."""
    found = re.search(r"[?&](?:wait_s|timeout_s)=(\d+)", path)
    return 0 if found is None else int(found[1])


def _refusal_of(
    url: str, response: aiohttp.ClientResponse, body: bytes, lookup: CredentialLookup
) -> GatewayError | GatewayUnreachable:
    """Build the error for an error response, and explain it if the client has withheld a token."""
    error = refusal(url, body, response.status, response.headers)
    if error.reason != "missing_token":
        return error
    append_token = f"append #token=TOKEN to {without_credentials(url)}"
    if response.history and response.url.origin() != response.history[0].url.origin():
        error.remedy = (
            f"{without_credentials(url)} redirects to {response.url.origin()}, and a token does not follow a redirect;"
            " if you trust that address, use it as the gateway, and set AGENTWORLD_TOKEN"
        )
    elif has_password(url):
        give_token = append_token if lookup.is_foreign(url) else "set AGENTWORLD_TOKEN"
        error.remedy = f"remove USER:PASSWORD from the URL, because it takes the token's place, and {give_token}"
    elif lookup.is_foreign(url) and has_token_variable():
        error.remedy = (
            f"the token of the environment is for another gateway, so it was not sent. If it is for"
            f" {without_credentials(url)}, set AGENTWORLD_GATEWAY to that address. Otherwise append #token=TOKEN to the"
            " address"
        )
    elif lookup.is_foreign(url) and (error.remedy or "").startswith("set AGENTWORLD_TOKEN"):  # others name the link
        error.remedy = append_token
    return error


def _with_token(headers: Mapping[str, str], credentials: Credentials) -> Mapping[str, str]:
    return {**headers, "Authorization": f"Bearer {credentials.token}"} if credentials.token else headers


@functools.cache
def _build_timeout(read_seconds: float | None = None) -> aiohttp.ClientTimeout:
    return aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_SECONDS, sock_read=read_seconds)


@functools.lru_cache(maxsize=64)  # aiohttp reuses a connection only for the same Fingerprint object
def _ssl_option(
    url: str, tls: ssl.SSLContext | aiohttp.Fingerprint | None
) -> ssl.SSLContext | aiohttp.Fingerprint | bool:
    """Return the ``ssl`` argument of aiohttp for a URL.

    An invitation link pins a certificate by its fingerprint. For any other URL the result is ``tls``, or else True,
    which selects the settings of the session.
    """
    match = re.search(r"/invite/[\w-]+\.([\w-]{43})$", url, re.ASCII)
    return PinnedCertificate(base64.urlsafe_b64decode(f"{match[1]}=")) if match else tls or True


def parse_object(path: str, body: bytes) -> dict[str, Any]:
    """Parse the body of the response to a request for ``path`` as a JSON object, or raise GatewayError."""
    try:
        return dict(json.loads(body))
    except (ValueError, TypeError) as error:
        raise nonsense(path, "expected a JSON object") from error


async def read_body(
    response: aiohttp.ClientResponse, limit: int, *, on_bytes: Callable[[int], None] = lambda _count: None
) -> bytes:
    """Return the body of a response. Raise GatewayError as soon as it exceeds ``limit`` bytes."""
    body = bytearray()
    async for chunk in response.content.iter_any():
        on_bytes(len(chunk))
        body += chunk
        if len(body) > limit:
            raise nonsense(response.url.path, f"the body exceeds {limit} bytes")
    return bytes(body)
