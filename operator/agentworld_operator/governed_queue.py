"""Schedule the reconciles of WorldModules, of AgentKeys or of a World's limits, which take effect through proposals.

Each kind has its own queue and workers. A deployment waits for blocks, and must never delay a World's pods or keys, or
the ban of an agent.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from agentworld_operator.cache.changes import WorldKey
from agentworld_operator.cache.references import Reader
from agentworld_operator.errors import NotLeading
from agentworld_operator.queue import WorkQueue
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.governed import RETRY_SECONDS
from agentworld_operator.runner import Runner

log = logging.getLogger(__name__)


class GovernedQueue:
    """Runs ``reconcile`` for the resources of one kind of each queued World. It returns its requeue delay."""

    def __init__(
        self,
        kind: str,
        reconcile: Callable[[Context, WorldKey], Awaitable[float | None]],
        *,
        context: Context,
        runner: Runner,
        clock: Callable[[], float],
    ):
        self._kind = kind
        self._reconcile = reconcile
        self._context = context
        self._runner = runner
        self.queue: WorkQueue[WorldKey] = WorkQueue(clock=clock, group_of=lambda key: key.namespace)

    async def run(self) -> None:
        """Run the workers until cancelled."""
        settings = self._context.settings
        await self.queue.run(self.reconcile, workers=settings.workers, detach_seconds=settings.detach_seconds)

    async def reconcile(self, key: WorldKey) -> float | None:
        """Reconcile the resources of one World, and return the delay in seconds until the next run."""
        term, reader = self._runner.leadership.term(key.namespace), Reader(key, self._kind)
        if term is None:
            # If a late renewal resumes the same term, no reconcile of the World queues these resources again.
            return RETRY_SECONDS if self._runner.caches.objects.has("World", key) else None
        try:
            return await self._runner.run(
                lambda context: self._reconcile(context, key), self._context, reader=reader, term=term
            )
        except NotLeading as error:
            log.warning("%s: aborting the reconcile of the %ss: %s", key, self._kind, error)
            return RETRY_SECONDS
