"""List objects, and then follow their changes with a watch, as the informers of controller-runtime do.

kopf watches the custom resources (see ``watches``). It cannot watch the other kinds for a cache: it cannot ask for
metadata only, cannot add a watch while it runs, and keeps memory for every object that it has seen.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable

from agentworld_core.backoff import Backoff
from agentworld_core.errors import AgentWorldError
from agentworld_operator.errors import LASTING_REJECTIONS, KubernetesError, describe_error
from agentworld_operator.kube import OPTIONAL_KINDS, ApiClient, Query
from agentworld_operator.resources.objects import Object

log = logging.getLogger(__name__)

RESYNC_SECONDS = 3_600
"""The mean interval between two lists of a kind. Each interval is random, which spreads the lists over time."""

OUTAGE_SECONDS = 60.0
"""A watch that has failed for this long is given up. Until then, the cache is used although it falls behind."""

UNAVAILABLE_RETRY_SECONDS = 180.0
"""The interval between lists of a kind that the cluster lacks, or that the operator may list but not watch."""


class Informer:
    """Keeps one query up to date, whatever fails.

    ``relist`` loads the current objects, and returns the resourceVersion from which to watch. ``on_event`` gets each
    later change. ``on_attempt`` is called after each list, even a failed one.
    """

    def __init__(
        self,
        kube: ApiClient,
        query: Query,
        *,
        relist: Callable[[Query], Awaitable[str]],
        on_event: Callable[[str, str, Object], None],
        on_attempt: Callable[[], None],
    ):
        self._kube = kube
        self._query = query
        self._relist = relist
        self._on_event = on_event
        self._on_attempt = on_attempt
        self._version = ""
        self._failing_since: float | None = None
        self._backoff = Backoff(initial=1.0, maximum=8.0)
        self._rejections = 0
        self.was_attempted = False
        self.is_synced = False
        """Whether the cache has all objects, and may be read in place of the API server."""
        self.rejection: KubernetesError | None = None
        """The API server's refusal of the last list, such as 404 for a kind that the cluster lacks."""

    async def run(self) -> None:
        """List and watch until cancelled."""
        while True:
            try:
                if not self._version:
                    await self._list()
                await self._watch()
            except Exception as error:  # noqa: BLE001 - an informer must continue after any error
                await asyncio.sleep(self._record_failure(error))
            else:
                self._record_success()
                await asyncio.sleep(self._backoff.delay)  # a proxy may end each watch at once

    async def _list(self) -> None:
        try:
            self._version = await self._relist(self._query)
        except KubernetesError as error:
            self.rejection = error if error.is_rejection and error.status != 410 else None
            raise
        else:
            self.is_synced, self.rejection = True, None
        finally:
            self.was_attempted = True
            self._on_attempt()

    async def _watch(self) -> None:
        """Deliver events until the watch ends. If it has lasted until the resync, make the next round list again."""
        clock = asyncio.get_running_loop().time
        seconds = random.randint(RESYNC_SECONDS // 2, RESYNC_SECONDS * 3 // 2)  # noqa: S311 - jitter
        resync_at = clock() + seconds
        async for event, obj in self._kube.watch(self._query, self._version, seconds=seconds):
            self._record_success()
            if event != "BOOKMARK":
                self._on_event(self._query.kind, event, obj)
            self._version = obj["metadata"]["resourceVersion"]
        if clock() >= resync_at - 1 and not self._query.metadata_only:
            self._version = ""

    def _record_success(self) -> None:
        self._failing_since, self._rejections = None, 0
        self._backoff.reset()

    def _record_failure(self, error: Exception) -> float:
        """Handle a failed list or watch, and return the delay in seconds until the next attempt."""
        status = error.status if isinstance(error, KubernetesError) else None
        if status == 410:
            # The API server has discarded the events since our version, as it does when it restarts.
            self._version = ""
            return random.uniform(0.1, 1.0)  # noqa: S311 - jitter
        now = asyncio.get_running_loop().time()
        is_rejection = isinstance(error, KubernetesError) and error.is_rejection
        is_optional = is_rejection and self._query.kind in OPTIONAL_KINDS
        self._rejections = self._rejections + 1 if is_rejection else 0
        if self._failing_since is None:
            self._failing_since = now
            level = logging.DEBUG if is_optional else logging.WARNING
            is_internal = not isinstance(error, AgentWorldError)
            log.log(level, "failed to watch %s, retrying: %s", self._query, describe_error(error), exc_info=is_internal)
        is_denied = self._rejections >= LASTING_REJECTIONS
        if is_denied and is_optional:
            self._version, self.is_synced = "", False
            return UNAVAILABLE_RETRY_SECONDS
        # Without the cache, each reconcile would send further requests to an API server that is asking for fewer.
        if is_denied or (now - self._failing_since >= OUTAGE_SECONDS and status != 429):
            self._version, self.is_synced = "", False
        delay = self._backoff.delay * random.uniform(0.75, 1.25)  # noqa: S311 - jitter
        self._backoff.increase()
        return delay
