"""Cache the signing keys of a World's issuers.

The keys are fetched periodically, so that a key that the issuer withdraws stops working. They are also fetched when no
cached key verifies a token, because many issuers use a new key as soon as they publish it. During an outage, the last
keys stay valid for KEY_LIFETIME_MS. They are kept only in memory. Each issuer has its own cache and its own fetch, so
that a slow issuer delays no other.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping

from agentworld_client.nodes.status import ISSUER_PENDING
from agentworld_core.access import PlayerRules
from agentworld_core.backoff import backoff_delay
from agentworld_core.errors import NotAvailable
from agentworld_node.players.discovery import FETCH_TIMEOUT_SECONDS, KeySource, load_keys
from agentworld_node.players.signatures import MIN_RSA_BITS, SigningKey
from agentworld_util.clock import monotonic_ms

log = logging.getLogger(__name__)

REFRESH_INTERVAL_MS = 300_000
MIN_FETCH_INTERVAL_MS = 5_000
"""The shortest time between two fetches. Anyone can cause one, by sending a token with an unknown key."""
MAX_RETRY_INTERVAL_MS = 60_000
KEY_LIFETIME_MS = 86_400_000
MAX_WAITING_REQUESTS = 1024
"""The number of requests that may wait for a fetch. Each issuer has an equal part."""
POLL_SECONDS = 1.0
"""The interval at which the policy is checked for another issuer."""
_NO_KEYS = f"its key set has no signing key of the type EC, Ed25519, or RSA with at least {MIN_RSA_BITS} bits"


class IssuerKeys:
    """The signing keys of the issuers in a node's current access policy. ``run`` keeps them up to date."""

    def __init__(self, rules: Callable[[], PlayerRules | None], *, clock_ms: Callable[[], int] = monotonic_ms):
        self._rules, self._clock_ms = rules, clock_ms
        self._applied_rules: PlayerRules | None = None
        self._caches: dict[str, _KeyCache] = {}
        self._key_sets: list[tuple[SigningKey, ...]] = []
        self._all_keys: tuple[SigningKey, ...] = ()
        self._is_wanted = asyncio.Event()

    @property
    def keys(self) -> tuple[SigningKey, ...]:
        """The valid keys of all issuers, for noticing a change. It stays the same object until there is one."""
        key_sets = [cache.keys for cache in self._current_caches().values()]
        if key_sets != self._key_sets:
            self._key_sets, self._all_keys = key_sets, tuple(key for keys in key_sets for key in keys)
        return self._all_keys

    def keys_of(self, issuer: str) -> tuple[SigningKey, ...]:
        """Return the valid keys of an issuer. There are none before the first fetch, and after a long outage."""
        cache = self._current_caches().get(issuer)
        return () if cache is None else cache.keys

    @property
    def problem(self) -> str:
        """Each failing issuer with its cause, or else ISSUER_PENDING before a first fetch, or else an empty string."""
        problems = {issuer: cache.problem for issuer, cache in self._current_caches().items() if cache.problem}
        if failures := [f"{issuer}: {problem}" for issuer, problem in problems.items() if problem != ISSUER_PENDING]:
            return "; ".join(failures)
        return ISSUER_PENDING if problems else ""

    async def refresh(self, issuer: str) -> bool:
        """Wait for a fetch from an issuer that starts after this call. Return whether it has given a key set."""
        caches = self._current_caches()
        cache = caches.get(issuer)
        if cache is None or len(cache.waiters) >= MAX_WAITING_REQUESTS // len(caches):
            return False
        waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        cache.waiters.add(waiter)
        self._is_wanted.set()
        try:
            # A fetch may be running already, and ours then follows it.
            async with asyncio.timeout(2 * FETCH_TIMEOUT_SECONDS + MIN_FETCH_INTERVAL_MS / 1000):
                return await waiter
        except TimeoutError:
            return False
        finally:
            cache.waiters.discard(waiter)

    async def run(self) -> None:
        """Fetch the keys of each issuer whenever that is due, until canceled."""
        async with asyncio.TaskGroup() as fetches:
            while True:
                self._is_wanted.clear()
                for cache in self._current_caches().values():
                    if cache.is_due:
                        cache.fetch = fetches.create_task(cache.update())
                        cache.fetch.add_done_callback(lambda _: self._is_wanted.set())
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(POLL_SECONDS):
                        await self._is_wanted.wait()

    def _current_caches(self) -> Mapping[str, _KeyCache]:
        """Return the cache of each issuer in the current policy. An issuer that stays in the policy keeps its keys."""
        rules = self._rules()
        if rules is self._applied_rules:
            return self._caches
        previous, self._caches, self._applied_rules = self._caches, {}, rules
        for source in () if rules is None else _key_sources(rules):
            cache = previous.pop(source.issuer) if source.issuer in previous else _KeyCache(source, self._clock_ms)
            cache.source = source
            self._caches[source.issuer] = cache
        for cache in previous.values():
            cache.close()
        return self._caches


def _key_sources(rules: PlayerRules) -> list[KeySource]:
    return [
        KeySource(issuer=entry.issuer, key_set=rules.key_set_of(entry.issuer), ca_bundle=rules.ca_bundle)
        for entry in rules.all_issuers
    ]


class _KeyCache:
    """The keys of one issuer, the outcome of its last fetch, and the requests that wait for the next one."""

    def __init__(self, source: KeySource, clock_ms: Callable[[], int]):
        self.source, self._clock_ms = source, clock_ms
        self.waiters: set[asyncio.Future[bool]] = set()
        self.fetch: asyncio.Task[None] | None = None
        self._keys: tuple[SigningKey, ...] = ()
        self._fetched_at_ms = 0
        self._attempted_source: KeySource | None = None
        self._attempted_at_ms = 0
        self._failures = 0
        self._failure = ""

    @property
    def keys(self) -> tuple[SigningKey, ...]:
        is_expired = not self.source.key_set and self._clock_ms() - self._fetched_at_ms >= KEY_LIFETIME_MS
        return () if is_expired else self._keys

    @property
    def problem(self) -> str:
        if self.source != self._attempted_source:
            return ISSUER_PENDING
        if not self._failure:
            return ""
        effect = "The keys of the last 24 hours stay in use" if self.keys else "None of its tokens is accepted"
        return f"{self._failure}. {effect}"

    @property
    def is_due(self) -> bool:
        if self.fetch is not None and not self.fetch.done():
            return False
        if self.source != self._attempted_source:
            return True
        if any(not waiter.done() for waiter in self.waiters):
            interval_ms = 0 if self.source.key_set else MIN_FETCH_INTERVAL_MS
        elif self._failures:
            interval_ms = backoff_delay(self._failures, initial=MIN_FETCH_INTERVAL_MS, maximum=MAX_RETRY_INTERVAL_MS)
        else:
            interval_ms = REFRESH_INTERVAL_MS
        return self._clock_ms() - self._attempted_at_ms >= interval_ms

    async def update(self) -> None:
        source, waiters = self.source, list(self.waiters)
        try:
            keys = await load_keys(source)
        except NotAvailable as error:
            failure, has_key_set = error.message, False
        else:
            if keys and (self._failure or [key.source for key in keys] != [key.source for key in self._keys]):
                log.info("loaded %d signing keys of the issuer %s", len(keys), source.issuer)
            # A set without a usable key is not an outage. The issuer has withdrawn all of its earlier keys.
            self._keys, self._fetched_at_ms = keys, self._clock_ms()
            failure, has_key_set = ("" if keys else _NO_KEYS), True
        if failure and failure != self._failure:
            log.warning("failed to fetch the signing keys of the issuer %s: %s", source.issuer, failure)
        self._failure = failure
        self._failures = self._failures + 1 if failure else 0
        self._attempted_source, self._attempted_at_ms = source, self._clock_ms()
        _release(waiters, has_key_set=has_key_set)

    def close(self) -> None:
        if self.fetch is not None:
            self.fetch.cancel()
        _release(list(self.waiters), has_key_set=False)


def _release(waiters: list[asyncio.Future[bool]], *, has_key_set: bool) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(has_key_set)
