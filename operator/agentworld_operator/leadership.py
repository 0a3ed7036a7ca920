"""Leader election: one active operator for each namespace, by a Lease.

Two operators that watch one namespace would take turns in writing its objects, and might sign two directories for one
epoch. When the Lease may be taken is decided as for the writer of a world, by one's own clock alone. Whoever does not
hold it stands by: it watches, so that it knows all worlds at once when it leads, and asks no node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

from agentworld_client.util.clock import lease_time
from agentworld_core.dataclass import dataclass
from agentworld_core.ordering.lease import LeaseKeeper, LeaseTimings, LeaseWrite, lease_spec, record_of
from agentworld_operator.errors import AlreadyExists, Conflict, KubernetesError, NotLeading
from agentworld_operator.kube import KubernetesApi
from agentworld_operator.queue import WorkQueue
from agentworld_operator.resources.objects import MANAGER, Object

log = logging.getLogger(__name__)

LEASE = "operator.agentworld.dev"
"""Its name in every namespace; no Validator, whose Lease has its own name, can be called so."""

TIMINGS = LeaseTimings(duration_ms=20_000, renew_deadline_ms=14_000, retry_period_ms=4_000)
RETRY_SECONDS = TIMINGS.retry_period_ms / 1000
WORKERS = 32
"""Leases that are renewed at the same time. Requests that hang in a few namespaces must not delay the other Leases."""
UNAVAILABLE_MS = 60_000
"""A namespace whose Lease cannot be read or written for this long is reported."""
TELL_AGAIN_MS = 3_600_000
"""As long as the API server keeps an event."""


class Worlds(Protocol):
    """The worlds' side of leadership: where worlds are, and what follows when a namespace is won or lost."""

    def any_in(self, namespace: str) -> bool:
        """True while the namespace has to be looked after."""
        ...

    def lead(self, namespace: str) -> None:
        """Begins to look after the namespace."""
        ...

    async def leave_to(self, namespace: str, other: str) -> None:
        """Tells people that another operator looks after the namespace, for as long as it does."""
        ...

    async def report_lease_failure(self, namespace: str, error: KubernetesError) -> None:
        """Report that the namespace is not managed, because the requests for its Lease keep failing."""
        ...


@dataclass
class _Seat:
    """The Lease of one namespace; another installation's ``other`` has it since ``since_ms``, told at ``told_ms``."""

    keeper: LeaseKeeper
    live: Object | None = None
    ending: bool = False
    other: str = ""
    since_ms: int = 0
    told_ms: int | None = None
    failing_since_ms: int | None = None
    failure_reported_ms: int | None = None


class Leadership:
    """Keeps the Leases of all namespaces that have worlds."""

    def __init__(self, kube: KubernetesApi, identity: str, worlds: Worlds, *, clock: Callable[[], float]) -> None:
        self._kube = kube
        self._identity = identity
        self._worlds = worlds
        self._clock = clock
        self._seats: dict[str, _Seat] = {}
        self._queue: WorkQueue[str] = WorkQueue(clock=clock, max_delay=RETRY_SECONDS)

    def term(self, namespace: str) -> int | None:
        """Returns the term in which this operator looks after the namespace now, None when it does not."""
        seat = self._seats.get(namespace)
        if seat is None:
            return None
        if seat.ending:
            return 0
        now = self._now()
        return seat.keeper.view(now)[0] if seat.keeper.is_held(now) else None

    def check(self, namespace: str, term: int) -> None:
        """Raises NotLeading unless this operator still looks after the namespace in that term."""
        if self.term(namespace) != term:
            raise NotLeading(f"Lease {namespace}/{LEASE} is not held any more in term {term}")

    def join(self, namespace: str) -> None:
        """Asks for the Lease of a namespace, once."""
        if namespace not in self._seats:
            self._seats[namespace] = _Seat(LeaseKeeper(self._identity, TIMINGS))
            self._queue.add(namespace)

    @property
    def held(self) -> int:
        """The number of namespaces that this operator looks after."""
        return sum(1 for namespace in self._seats if self.term(namespace) is not None)

    @property
    def left(self) -> int:
        """The number of namespaces that are left to another installation."""
        return sum(1 for seat in self._seats.values() if seat.told_ms is not None)

    @property
    def unavailable(self) -> list[str]:
        """The namespaces whose Lease has been reported as failing, and still fails."""
        return [namespace for namespace, seat in self._seats.items() if seat.failure_reported_ms is not None]

    async def run(self) -> None:
        """Keeps the Leases until cancelled."""
        await self._queue.run(self.turn, workers=WORKERS, detach_seconds=RETRY_SECONDS / WORKERS)

    async def release(self) -> None:
        """Gives all Leases up, so that the next operator need not wait for them to expire."""
        held = [(namespace, seat) for namespace, seat in self._seats.items() if seat.keeper.is_held(self._now())]
        outcomes = await asyncio.gather(
            *(self._step(namespace, seat, wanted=False) for namespace, seat in held), return_exceptions=True
        )
        for (namespace, _), outcome in zip(held, outcomes, strict=True):
            if isinstance(outcome, Exception):
                log.warning("Lease %s/%s has to expire: %s", namespace, LEASE, outcome)

    async def turn(self, namespace: str) -> float | None:
        """Reads, decides and writes once; returns when to do it again, None when no world needs the Lease."""
        seat = self._seats[namespace]
        wanted = self._worlds.any_in(namespace)
        led = self.term(namespace) is not None
        try:
            await self._step(namespace, seat, wanted=wanted)
        except (AlreadyExists, Conflict):
            return 0.0  # Another operator was faster.
        except KubernetesError as error:
            if wanted:
                await self._report_failure(namespace, seat, error)
                raise
            # The namespace may have been deleted, and then retrying the release would never end.
            log.info("Lease %s/%s has to expire: %s", namespace, LEASE, error)
        seat.failing_since_ms = seat.failure_reported_ms = None
        if not wanted:
            del self._seats[namespace]
            if self._worlds.any_in(namespace):
                self.join(namespace)
            return None
        if not led and self.term(namespace) is not None:
            log.info("namespace %s is looked after from here, in term %s of its Lease", namespace, self.term(namespace))
            seat.other, seat.told_ms = "", None
            self._worlds.lead(namespace)
        await self._notice(namespace, seat)
        return RETRY_SECONDS

    async def _step(self, namespace: str, seat: _Seat, *, wanted: bool) -> None:
        """Reads the Lease and writes it if that is due, and takes no longer than until the next time."""
        try:
            async with asyncio.timeout(RETRY_SECONDS):
                seat.live = await self._kube.get("Lease", namespace, LEASE)
                seat.ending = seat.ending and seat.live is None
                seat.keeper.observe(self._now(), None if seat.live is None else record_of(seat.live))
                started = self._now()
                decision = seat.keeper.decide(started, wanted=wanted)
                if isinstance(decision, int):
                    return
                seat.live = await self._write(namespace, seat.live, decision)
        except TimeoutError:
            raise KubernetesError(f"Lease {LEASE}: no answer in {RETRY_SECONDS:.0f} s", status=0) from None
        except KubernetesError as error:
            # Nothing can be made in a namespace that goes. So no other operator is to be kept out, and the Lease is to
            # be let go.
            seat.ending = seat.live is None and (error.status == 404 or "being terminated" in error.message)
            if not seat.ending:
                raise
        else:
            seat.ending = False
            seat.keeper.written(started, record_of(seat.live))

    async def _write(self, namespace: str, live: Object | None, wanted: LeaseWrite) -> Object:
        spec = lease_spec((live or {}).get("spec") or {}, wanted, now=lease_time())
        if live is not None:
            patch = {"metadata": {"resourceVersion": wanted.expected_version}, "spec": spec}
            return await self._kube.patch("Lease", namespace, LEASE, patch)
        labels = {"app.kubernetes.io/part-of": "agent-world", "app.kubernetes.io/managed-by": MANAGER}
        metadata = {"name": LEASE, "namespace": namespace, "labels": labels}
        lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": spec}
        return await self._kube.create(lease)

    async def _notice(self, namespace: str, seat: _Seat) -> None:
        """Tells of another installation that has kept the Lease for longer than one that is gone could."""
        now = self._now()
        holder = seat.keeper.view(now)[1]
        if holder is None:
            return
        if _installation(holder) == _installation(self._identity):
            seat.other, seat.told_ms = "", None
            return
        if holder != seat.other:
            seat.other, seat.since_ms = str(holder), now
        due = seat.since_ms + TIMINGS.duration_ms if seat.told_ms is None else seat.told_ms + TELL_AGAIN_MS
        if now > due:
            seat.told_ms = now
            await self._worlds.leave_to(namespace, seat.other)

    async def _report_failure(self, namespace: str, seat: _Seat, error: KubernetesError) -> None:
        """Report a lasting failure. Without the Lease no status is written, so the Worlds would just stay Ready."""
        now = self._now()
        if seat.failing_since_ms is None:
            seat.failing_since_ms = now
        due_ms = seat.failing_since_ms + UNAVAILABLE_MS
        if seat.failure_reported_ms is not None:
            due_ms = seat.failure_reported_ms + TELL_AGAIN_MS
        if now >= due_ms:
            seat.failure_reported_ms = now
            await self._worlds.report_lease_failure(namespace, error)

    def _now(self) -> int:
        return int(self._clock() * 1000)


def _installation(operator: str) -> str:
    """Returns what the pods of one Deployment share, which stand by for each other: the name without its last parts."""
    return operator.rsplit("-", 2)[0]
