"""Run one reconcile: from the cache if that is enough, and under the Lease of its namespace if it writes."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Awaitable, Callable

from agentworld_core.dataclass import dataclass
from agentworld_operator.cache.changes import WorldKey
from agentworld_operator.cache.references import Reader
from agentworld_operator.cache.scope import Caches, Scope
from agentworld_operator.cache.view import CachedView, FreshView, refuse_write
from agentworld_operator.errors import NeedsFreshRead
from agentworld_operator.fence import fenced
from agentworld_operator.leadership import Leadership, Term
from agentworld_operator.reconcile.context import Context

type Work[T] = Callable[[Context], Awaitable[T]]


@dataclass(frozen=True, kw_only=True)
class Runner:
    """Gives a reconcile its view of the API server and its fence. Each method raises NotLeading if the term ends."""

    caches: Caches
    leadership: Leadership
    scope_of: Callable[[str], Scope | None]

    async def run[T](self, work: Work[T], context: Context, *, reader: Reader, term: Term, fresh: bool = False) -> T:
        """Run a reconcile from the cache. If it wants to change anything but a status, run it again without the cache.

        With ``fresh``, the first run is skipped. Afterwards, a change of any object that the reconcile has read by name
        queues its World.
        """
        namespace = reader.world.namespace
        check = functools.partial(self.leadership.check_held, namespace, term)
        async with contextlib.AsyncExitStack() as renewals:
            is_holding = False

            async def hold_lease() -> Callable[[], None]:
                nonlocal is_holding
                if not is_holding:
                    await renewals.enter_async_context(self.leadership.holding(namespace, term))
                    is_holding = True
                return check

            if not fresh:
                view = CachedView(self.caches, reader, self.scope_of, allow_status=hold_lease)
                with contextlib.suppress(NeedsFreshRead), fenced(refuse_write):
                    return await self._run_in_view(work, context, view, reader)
            # The Lease is renewed before the first read. Another operator may have changed the World until then.
            with fenced(await hold_lease()):
                return await self._run_in_view(work, context, FreshView(self.caches, reader, self.scope_of), reader)

    async def run_progress[T](self, work: Work[T], context: Context, *, world: WorldKey, term: Term) -> T:
        """Run work that publishes block heights, without renewing the Lease. Raise NeedsFreshRead if it cannot.

        A renewal for each height would double the writes of a living World. If another operator has just taken over,
        one such write may follow. It changes only the heights, and fails if that operator has written the status.
        """

        async def allow_status() -> Callable[[], None]:
            return functools.partial(self.leadership.check_claimed, world.namespace, term)

        view = CachedView(self.caches, Reader(world, "World"), self.scope_of, allow_status=allow_status)
        with fenced(refuse_write):
            return await work(dataclasses.replace(context, kube=view))

    async def _run_in_view[T](self, work: Work[T], context: Context, view: FreshView, reader: Reader) -> T:
        result = await work(dataclasses.replace(context, kube=view, find_named=self.caches.objects.named))
        self.caches.references.keep_only(reader, view.references)
        return result
