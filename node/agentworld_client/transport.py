"""HTTP transport to the gateways of a world, with retries and failover."""

from __future__ import annotations

import asyncio
import base64
import functools
import io
import logging
import math
import random
import re
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager

import aiohttp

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
_PLAIN_BODY_BYTES = 512 * 1024
SHORTEST_PAUSE = 0.1
LONGEST_PAUSE = 2.0
_SAID_AT = 0.5
"""A pause from which on people are told why they wait."""
_NEW_PAUSE_SECONDS = 60.0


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
    ):
        self.url, *self._others = checked_addresses(url)
        self.patience = patience
        self._timeout = aiohttp.ClientTimeout(total=request_timeout, sock_connect=5)
        self._session = session
        self._owns_session = session is None
        self.max_answer_bytes = max_answer_bytes
        self._follow_redirects = follow_redirects
        self._connections = connections
        self._jitter = random.Random()  # noqa: S311 - spreads retries, protects nothing
        self.retries = 0  # requests that were sent again, whose first attempt may have arrived
        self._paused_at = -math.inf  # when the gateway has last said so
        self._is_silent = False  # and that has been said

    @property
    def urls(self) -> tuple[str, ...]:
        """All gateway addresses, the current one first."""
        return (self.url, *self._others)

    def open(self) -> None:
        """Create the connection pool, unless the caller has provided a session."""
        if self._owns_session:
            self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=self._connections))

    async def close(self) -> None:
        """Closes the connections; calling it again does nothing."""
        if self._session is not None and self._owns_session:
            await self._session.close()
            self._session = None

    def fail_over(self) -> None:
        """Asks the next of several gateways from now on."""
        self._others.append(self.url)
        self.url = self._others.pop(0)

    async def request(
        self, method: str, path: str, *, data: bytes | None = None, headers: Mapping[str, str] = ACCEPT_CBOR
    ) -> bytes:
        deadline = asyncio.get_running_loop().time() + self.patience
        failures = 0
        while True:
            try:
                answer = await self.request_once(self.url, method, path, data=data, headers=headers)
            except (GatewayError, GatewayUnreachable) as error:
                failures += 1
                now = asyncio.get_running_loop().time()
                if error.code == Paused.code and self.patience:  # a pause uses up no patience, however long it is
                    if now > self._paused_at + _NEW_PAUSE_SECONDS:
                        log.warning("the world is paused; actions wait until it goes on")
                    self._paused_at = now
                    failures = 1
                delay = backoff_delay(failures, initial=SHORTEST_PAUSE, maximum=LONGEST_PAUSE)
                pause = max(delay * self._jitter.uniform(0.5, 1.0), error.retry_after_ms / 1000)
                if not error.retryable or now + pause > max(deadline, self._paused_at + self.patience):
                    raise
                if isinstance(error, GatewayUnreachable) and delay >= _SAID_AT and not self._is_silent:
                    self._is_silent = True
                    log.warning("%s; trying again for %g s", error.message, self.patience)
            else:
                self._is_silent = False
                return answer
            self.retries += 1
            await asyncio.sleep(pause)
            self.fail_over()

    async def request_once(
        self, url: str, method: str, path: str, *, data: bytes | None = None, headers: Mapping[str, str] = ACCEPT_CBOR
    ) -> bytes:
        if data is not None:
            headers = {**headers, "Content-Type": CBOR}
        session = self._open_session()
        # A large body is handed over in pieces, so that it does not hold up everything else.
        stream = io.BytesIO(data) if data is not None and len(data) > _PLAIN_BODY_BYTES else data
        try:
            async with session.request(
                method,
                url + path,
                data=stream,
                headers=headers,
                timeout=self._timeout,
                ssl=_trusted(url),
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
        return self._open_session().get(
            url + path,
            headers={"Accept-Encoding": "identity"},  # agents are near, and many
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=5, sock_read=60),
            ssl=_trusted(url),
            allow_redirects=self._follow_redirects,
        )

    def _open_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            raise RuntimeError("use GatewayClient as an async context manager")
        return self._session


@functools.lru_cache(maxsize=64)  # connections are used again only for the same object
def _trusted(url: str) -> aiohttp.Fingerprint | bool:
    """Returns the certificate that the link of an invitation names; True for those that the system trusts."""
    found = re.search(r"/invite/[\w-]+\.([\w-]{43})$", url, re.ASCII)
    return aiohttp.Fingerprint(base64.urlsafe_b64decode(f"{found[1]}=")) if found else True


async def read_body(response: aiohttp.ClientResponse, limit: int) -> bytes:
    """Returns the body of an answer; a node that sends more than an answer can have is not believed."""
    body = bytearray()
    async for piece in response.content.iter_any():
        body += piece
        if len(body) > limit:
            raise nonsense(response.url.path, f"more than {limit} bytes")
    return bytes(body)
