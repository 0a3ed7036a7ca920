"""Fetch and cache the signing keys of an OpenID Connect issuer.

The keys are fetched periodically, so that a key that the issuer withdraws stops working. They are also fetched when no
cached key verifies a token, because many issuers use a new key as soon as they publish it. During an outage, the last
keys stay valid for KEY_LIFETIME_MS. They are kept only in memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Callable

import aiohttp

from agentworld_client.errors import unreachable
from agentworld_client.status import ISSUER_PENDING
from agentworld_client.util.ca_bundle import create_tls_context
from agentworld_client.util.clock import monotonic_ms
from agentworld_core.access import MAX_KEY_SET_BYTES, PlayerRules
from agentworld_core.backoff import backoff_delay
from agentworld_core.errors import InvalidField, NotAvailable
from agentworld_core.manifests.access_spec import DISCOVERY_PATH, is_secure_url
from agentworld_core.manifests.trust_spec import CA_BUNDLE_FIELD
from agentworld_node.players.signatures import SigningKey, parse_key_set
from agentworld_node.util.proxies import proxy_for

log = logging.getLogger(__name__)

REFRESH_INTERVAL_MS = 300_000
MIN_FETCH_INTERVAL_MS = 5_000
"""The shortest time between two fetches. Anyone can cause one, by sending a token with an unknown key."""
MAX_RETRY_INTERVAL_MS = 60_000
KEY_LIFETIME_MS = 86_400_000
FETCH_TIMEOUT_SECONDS = 10.0
MAX_WAITING_REQUESTS = 1024
POLL_SECONDS = 1.0
"""The interval at which the policy is checked for another issuer."""


class IssuerKeys:
    """The signing keys of the issuer in a node's current access policy. ``run`` keeps them up to date."""

    def __init__(self, rules: Callable[[], PlayerRules | None], *, clock_ms: Callable[[], int] = monotonic_ms):
        self._rules, self._clock_ms = rules, clock_ms
        self._keys: tuple[SigningKey, ...] = ()
        self._keys_issuer = ""
        self._fetched_at_ms = 0
        self._attempted_rules: PlayerRules | None = None
        self._attempted_at_ms = 0
        self._failures = 0
        self._failure = ""
        self._waiters: set[asyncio.Future[bool]] = set()
        self._is_wanted = asyncio.Event()

    @property
    def keys(self) -> tuple[SigningKey, ...]:
        """The valid keys. There are none before the first fetch from the current issuer, and after a long outage."""
        rules = self._rules()
        if rules is None or rules.issuer != self._keys_issuer:
            return ()
        is_expired = not rules.issuer_keys and self._clock_ms() - self._fetched_at_ms >= KEY_LIFETIME_MS
        return () if is_expired else self._keys

    @property
    def problem(self) -> str:
        """Why the last fetch has failed, ISSUER_PENDING before the first one, and otherwise an empty string."""
        rules = self._rules()
        if rules is None or not rules.issuer:
            return ""
        if rules != self._attempted_rules:
            return ISSUER_PENDING
        if not self._failure:
            return ""
        effect = "The keys of the last 24 hours stay in use" if self.keys else "None of its tokens is accepted"
        return f"{self._failure}. {effect}"

    async def refresh(self) -> bool:
        """Wait for a fetch that starts after this call. Return whether it has succeeded."""
        if len(self._waiters) >= MAX_WAITING_REQUESTS:
            return False
        waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiters.add(waiter)
        self._is_wanted.set()
        try:
            # A fetch may be running already, and ours then follows it.
            async with asyncio.timeout(2 * FETCH_TIMEOUT_SECONDS + MIN_FETCH_INTERVAL_MS / 1000):
                return await waiter
        except TimeoutError:
            return False
        finally:
            self._waiters.discard(waiter)

    async def run(self) -> None:
        """Fetch the keys whenever that is due, until canceled."""
        while True:
            self._is_wanted.clear()
            rules = self._rules()
            if rules is not None and rules.issuer and self._is_due(rules):
                await self._update(rules)
                continue
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_SECONDS):
                    await self._is_wanted.wait()

    def _is_due(self, rules: PlayerRules) -> bool:
        if rules != self._attempted_rules:
            return True
        if any(not waiter.done() for waiter in self._waiters):
            interval_ms = 0 if rules.issuer_keys else MIN_FETCH_INTERVAL_MS
        elif self._failures:
            interval_ms = backoff_delay(self._failures, initial=MIN_FETCH_INTERVAL_MS, maximum=MAX_RETRY_INTERVAL_MS)
        else:
            interval_ms = REFRESH_INTERVAL_MS
        return self._clock_ms() - self._attempted_at_ms >= interval_ms

    async def _update(self, rules: PlayerRules) -> None:
        waiters = list(self._waiters)
        try:
            keys = await _load_keys(rules)
        except NotAvailable as error:
            if error.message != self._failure:
                log.warning("failed to fetch the signing keys of the issuer %s: %s", rules.issuer, error.message)
            self._failure = error.message
            self._failures += 1
        else:
            sources = [key.source for key in keys]
            if self._failure or sources != [key.source for key in self._keys]:
                log.info("loaded %d signing keys of the issuer %s", len(keys), rules.issuer)
            self._keys, self._keys_issuer, self._fetched_at_ms = keys, rules.issuer, self._clock_ms()
            self._failure, self._failures = "", 0
        self._attempted_rules, self._attempted_at_ms = rules, self._clock_ms()
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(not self._failure)


async def _load_keys(rules: PlayerRules) -> tuple[SigningKey, ...]:
    """Return the keys in the policy, or else fetch them from the issuer. Raise NotAvailable with the cause."""
    try:
        return parse_key_set(rules.issuer_keys or await _fetch_key_set(rules))
    except InvalidField as error:
        raise NotAvailable(f"its key set {error.message}") from None


async def _fetch_key_set(rules: PlayerRules) -> bytes:
    url = rules.issuer.removesuffix("/") + DISCOVERY_PATH
    try:
        async with asyncio.timeout(FETCH_TIMEOUT_SECONDS), aiohttp.ClientSession() as session:
            url = _find_key_set_url(await _get(session, url, rules.ca_bundle), rules.issuer)
            return await _get(session, url, rules.ca_bundle)
    except aiohttp.ClientConnectorCertificateError as error:
        remedy = f"check its host name and expiry, and add a private CA to {CA_BUNDLE_FIELD}"
        raise NotAvailable(f"the TLS certificate of {url} is not trusted; {remedy}") from error
    except (aiohttp.ClientError, OSError, ValueError) as error:
        raise NotAvailable(unreachable(url, error).message) from error


def _find_key_set_url(document: bytes, issuer: str) -> str:
    """Return ``jwks_uri`` from a discovery document, which must be that of exactly this issuer."""
    try:
        fields = json.loads(document)
        named_issuer, url = fields["issuer"], fields["jwks_uri"]
    except (ValueError, LookupError, TypeError, RecursionError):
        raise NotAvailable(f"its {DISCOVERY_PATH} is not an OpenID Connect discovery document") from None
    if named_issuer != issuer:
        raise NotAvailable(f"it calls itself {named_issuer!r:.200}; use exactly that text as the issuer")
    if not isinstance(url, str) or not is_secure_url(url) or (issuer.startswith("https:") and url.startswith("http:")):
        raise NotAvailable(f"its jwks_uri {url!r:.200} is not an HTTPS URL")
    return url[:2048]


async def _get(session: aiohttp.ClientSession, url: str, ca_bundle: str) -> bytes:
    tls = await asyncio.to_thread(create_tls_context, ca_bundle)
    async with session.get(url, ssl=tls, proxy=await proxy_for(url), allow_redirects=False) as response:
        if response.status != 200:
            raise NotAvailable(f"{url} returned HTTP {response.status}")
        body = b""
        while chunk := await response.content.read(MAX_KEY_SET_BYTES):
            body += chunk
            if len(body) > MAX_KEY_SET_BYTES:
                raise NotAvailable(f"{url} returned more than {MAX_KEY_SET_BYTES} bytes")
        return body
