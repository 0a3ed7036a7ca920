"""HTTP transport to the gateways of a world, with retries and failover.

A request that fails with a retryable error is repeated with exponential backoff and jitter. If the client has several
gateway addresses, each retry goes to the next one. Every request can be repeated safely: reads have no effect, and
submissions are idempotent by action id.
"""

from __future__ import annotations

import asyncio
import base64
import functools
import io
import logging
import math
import random
import re
import ssl
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager

import aiohttp

from agentworld_client.credentials import Credentials, find_credentials
from agentworld_client.errors import (
    GatewayError,
    GatewayUnreachable,
    checked_addresses,
    no_gateway,
    nonsense,
    refusal,
    unreachable,
)
from agentworld_core.backoff import backoff_delay
from agentworld_core.errors import Paused

# Programs configure this logger by the name of the public module.
log = logging.getLogger("agentworld_client.gateway")

CBOR = "application/cbor"
ACCEPT_CBOR = {"Accept": CBOR}
MAX_ANSWER_BYTES = 32 * 1024 * 1024
_MAX_UNSTREAMED_BODY_BYTES = 512 * 1024
MIN_BACKOFF_SECONDS = 0.1
MAX_BACKOFF_SECONDS = 2.0
_WARN_AT_BACKOFF_SECONDS = 0.5
"""The user is warned of an unreachable gateway once the backoff has grown to this many seconds."""
# The warning that the world is paused is repeated only after this many seconds without a "paused" response.
_PAUSE_WARNING_GAP_SECONDS = 60.0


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
    ):
        self.url, *self._other_urls = checked_addresses(url)
        self.patience = patience
        self._timeout = aiohttp.ClientTimeout(total=request_timeout, sock_connect=5)
        self._session = session
        self._owns_session = session is None
        self.max_answer_bytes = max_answer_bytes
        self._follow_redirects = follow_redirects
        self._connections = connections
        self._credentials = credentials
        self._jitter = random.Random()  # noqa: S311 - jitter for retries, not cryptography
        self.retries = 0  # counts repeated requests; the failed attempt may have reached the gateway
        self._paused_at = -math.inf  # when a gateway last reported that the world is paused
        self._outage_logged = False  # whether the current outage has been logged

    @property
    def urls(self) -> tuple[str, ...]:
        """All gateway addresses, the current one first."""
        return (self.url, *self._other_urls)

    def open(self) -> None:
        """Create the connection pool, unless the caller has provided a session."""
        if self._owns_session:
            self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=self._connections))

    async def close(self) -> None:
        """Close the connection pool, unless the caller has provided the session. This is idempotent."""
        if self._session is not None and self._owns_session:
            await self._session.close()
            self._session = None

    def fail_over(self) -> None:
        """Switch to the next gateway address, in round-robin order."""
        self._other_urls.append(self.url)
        self.url = self._other_urls.pop(0)

    async def request(
        self, method: str, path: str, *, data: bytes | None = None, headers: Mapping[str, str] = ACCEPT_CBOR
    ) -> bytes:
        """Send a request and return the response body, retrying for up to ``patience`` seconds.

        Raises GatewayError or GatewayUnreachable if the error is not retryable or the time is up. While the world is
        paused, the request is retried indefinitely, unless ``patience`` is zero.
        """
        deadline = asyncio.get_running_loop().time() + self.patience
        failures = 0
        while True:
            try:
                body = await self.request_once(self.url, method, path, data=data, headers=headers)
            except (GatewayError, GatewayUnreachable) as error:
                failures += 1
                now = asyncio.get_running_loop().time()
                if error.code == Paused.code and self.patience:  # time spent paused does not count toward the timeout
                    if now > self._paused_at + _PAUSE_WARNING_GAP_SECONDS:
                        log.warning("the world is paused; actions will wait until it resumes")
                    self._paused_at = now
                    failures = 1
                delay = backoff_delay(failures, initial=MIN_BACKOFF_SECONDS, maximum=MAX_BACKOFF_SECONDS)
                wait_seconds = max(delay * self._jitter.uniform(0.5, 1.0), error.retry_after_ms / 1000)
                if not error.retryable or now + wait_seconds > max(deadline, self._paused_at + self.patience):
                    raise
                if (
                    isinstance(error, GatewayUnreachable)
                    and delay >= _WARN_AT_BACKOFF_SECONDS
                    and not self._outage_logged
                ):
                    self._outage_logged = True
                    log.warning("%s; retrying for up to %g s", error.message, self.patience)
            else:
                self._outage_logged = False
                return body
            self.retries += 1
            await asyncio.sleep(wait_seconds)
            self.fail_over()

    async def request_once(
        self, url: str, method: str, path: str, *, data: bytes | None = None, headers: Mapping[str, str] = ACCEPT_CBOR
    ) -> bytes:
        """Send a request to one gateway without retries, and return the response body.

        Raises GatewayError for an error response, and GatewayUnreachable if there is no response.
        """
        if data is not None:
            headers = {**headers, "Content-Type": CBOR}
        session, credentials = self._require_session(), self._credentials or find_credentials(url)
        # A large body is streamed in chunks, so that writing it does not block the event loop.
        stream = io.BytesIO(data) if data is not None and len(data) > _MAX_UNSTREAMED_BODY_BYTES else data
        try:
            async with session.request(
                method,
                url + path,
                data=stream,
                headers=_with_token(headers, credentials),
                timeout=self._timeout,
                ssl=_ssl_option(url, credentials.tls),
                allow_redirects=self._follow_redirects,
            ) as response:
                body = await read_body(response, self.max_answer_bytes)
                if response.content_type == "text/html":
                    raise no_gateway(url, response.status, response.headers)
                if response.status >= 300:
                    raise refusal(url, body, response.status, response.headers)
                return body
        except (aiohttp.ClientError, TimeoutError) as error:
            raise unreachable(url, error) from error

    def open_stream(self, url: str, path: str) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Start a GET request whose response may last indefinitely. It times out after a minute without data."""
        credentials = self._credentials or find_credentials(url)
        headers = {"Accept-Encoding": "identity"}  # agents are many and nearby: not worth compressing
        return self._require_session().get(
            url + path,
            headers=_with_token(headers, credentials),
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=5, sock_read=60),
            ssl=_ssl_option(url, credentials.tls),
            allow_redirects=self._follow_redirects,
        )

    def _require_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            raise RuntimeError("use GatewayClient as an async context manager")
        return self._session


def _with_token(headers: Mapping[str, str], credentials: Credentials) -> Mapping[str, str]:
    return {**headers, "Authorization": f"Bearer {credentials.token}"} if credentials.token else headers


@functools.lru_cache(maxsize=64)  # aiohttp reuses a connection only for the same Fingerprint object
def _ssl_option(
    url: str, tls: ssl.SSLContext | aiohttp.Fingerprint | None
) -> ssl.SSLContext | aiohttp.Fingerprint | bool:
    """Return the ``ssl`` argument of aiohttp for a URL.

    An invitation link pins a certificate by its fingerprint. For any other URL the result is ``tls``, or else True,
    which selects the system's trust store.
    """
    match = re.search(r"/invite/[\w-]+\.([\w-]{43})$", url, re.ASCII)
    return aiohttp.Fingerprint(base64.urlsafe_b64decode(f"{match[1]}=")) if match else tls or True


async def read_body(response: aiohttp.ClientResponse, limit: int) -> bytes:
    """Return the body of a response. Raise GatewayError as soon as it exceeds ``limit`` bytes."""
    body = bytearray()
    async for chunk in response.content.iter_any():
        body += chunk
        if len(body) > limit:
            raise nonsense(response.url.path, f"the body exceeds {limit} bytes")
    return bytes(body)
