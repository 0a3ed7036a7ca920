"""Schedule the reconciles of WorldModules.

They have their own queue and workers, because a deployment waits for blocks, and must never delay a World's pods or
keys. A World's modules are queued after each reconcile of the World, and when a source ConfigMap changes.
"""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Callable, Mapping

from agentworld_operator.errors import NotLeading, describe_error
from agentworld_operator.fence import fenced
from agentworld_operator.leadership import Leadership
from agentworld_operator.modules.reconcile import have_sources_changed, reconcile_modules
from agentworld_operator.queue import WorkQueue
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.governed import RETRY_SECONDS
from agentworld_operator.reconcile.ledger_access import LedgerAccess

log = logging.getLogger(__name__)

_Key = tuple[str, str]
"""The namespace and name of a World."""


class ModuleController:
    """Runs the reconcile of each World's modules. ``access_to`` returns the result of the World's last reconcile."""

    def __init__(
        self,
        context: Context,
        leadership: Leadership,
        *,
        access_to: Callable[[str, str], LedgerAccess | None],
        clock: Callable[[], float],
    ):
        self._context = context
        self._leadership = leadership
        self._access_to = access_to
        self.queue: WorkQueue[_Key] = WorkQueue(clock=clock, group_of=lambda key: key[0])
        self._sources: dict[_Key, Mapping[str, str]] = {}
        """The source ConfigMaps to poll. A World has no entry while it is being reconciled."""
        self._polling: set[_Key] = set()

    async def run(self) -> None:
        """Run the workers until cancelled."""
        settings = self._context.settings
        await self.queue.run(self._reconcile, workers=settings.workers, detach_seconds=settings.detach_seconds)

    async def poll(self) -> None:
        """Read the source ConfigMaps once, and queue the Worlds for which one has changed."""
        await asyncio.gather(*(self._poll_sources(key, sources) for key, sources in self._sources.items()))

    async def _reconcile(self, key: _Key) -> float | None:
        namespace, name = key
        self._sources.pop(key, None)
        term = self._leadership.term(namespace)
        if term is None:
            return None  # the World is reconciled when we acquire the Lease, which queues its modules again
        try:
            with fenced(functools.partial(self._leadership.check, namespace, term)):
                access = self._access_to(namespace, name)
                outcome = await reconcile_modules(self._context, namespace, world_name=name, access=access)
        except NotLeading as error:
            log.warning("%s: aborting the reconcile of the modules: %s", key, error)
            return None
        if outcome.sources:
            self._sources[key] = outcome.sources
        return outcome.requeue_seconds

    async def _poll_sources(self, key: _Key, sources: Mapping[str, str]) -> None:
        namespace, _ = key
        if self._leadership.term(namespace) is None:
            self._sources.pop(key, None)
            return
        if key in self._polling:
            return
        self._polling.add(key)
        try:
            if await have_sources_changed(self._context, namespace, sources=sources):
                self.queue.add(key)
        except Exception as error:  # noqa: BLE001 - one World's failure must not stop the controller
            log.warning("%s: failed to poll the sources of the modules: %s", key, describe_error(error))
            self.queue.add(key, delay=RETRY_SECONDS)
        finally:
            self._polling.remove(key)
