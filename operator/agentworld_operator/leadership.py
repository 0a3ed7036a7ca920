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
from agentworld_core.ordering.lease import LeaseKeeper, LeaseTimings, LeaseWrite, lease_spec, parse_lease_record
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


class LeadershipListener(Protocol):
    """The worlds' side of leadership: where worlds are, and what follows when a namespace is won or lost."""

    def has_worlds(self, namespace: str) -> bool:
        """True while the namespace has to be looked after."""
        ...

    def on_lease_acquired(self, namespace: str) -> None:
        """Begins to look after the namespace."""
        ...

    async def report_other_operator(self, namespace: str, other: str) -> None:
        """Tells people that another operator looks after the namespace, for as long as it does."""
        ...

    async def report_lease_failure(self, namespace: str, error: KubernetesError) -> None:
        """Report that the namespace is not managed, because the requests for its Lease keep failing."""
        ...


@dataclass
class _LeaseState:
    """The Lease of one namespace; another installation's ``other`` has it since ``since_ms``, told at ``told_ms``."""

    keeper: LeaseKeeper
    live: Object | None = None
    namespace_deleted: bool = False
    other_holder: str = ""
    other_since_ms: int = 0
    other_reported_ms: int | None = None
    failing_since_ms: int | None = None
    failure_reported_ms: int | None = None


class Leadership:
    """Keeps the Leases of all namespaces that have worlds."""

    def __init__(
        self, kube: KubernetesApi, identity: str, listener: LeadershipListener, *, clock: Callable[[], float]
    ) -> None:
        self._kube = kube
        self._identity = identity
        self._listener = listener
        self._clock = clock
        self._leases: dict[str, _LeaseState] = {}
        self._queue: WorkQueue[str] = WorkQueue(clock=clock, max_delay=RETRY_SECONDS)

    def term(self, namespace: str) -> int | None:
        """Returns the term in which this operator looks after the namespace now, None when it does not."""
        state = self._leases.get(namespace)
        if state is None:
            return None
        if state.namespace_deleted:
            return 0
        now = self._now_ms()
        return state.keeper.view(now)[0] if state.keeper.is_held(now) else None

    def check(self, namespace: str, term: int) -> None:
        """Raises NotLeading unless this operator still looks after the namespace in that term."""
        if self.term(namespace) != term:
            raise NotLeading(f"Lease {namespace}/{LEASE} is not held any more in term {term}")

    def join(self, namespace: str) -> None:
        """Asks for the Lease of a namespace, once."""
        if namespace not in self._leases:
            self._leases[namespace] = _LeaseState(LeaseKeeper(self._identity, TIMINGS))
            self._queue.add(namespace)

    @property
    def held(self) -> int:
        """The number of namespaces that this operator looks after."""
        return sum(1 for namespace in self._leases if self.term(namespace) is not None)

    @property
    def held_by_others(self) -> int:
        """The number of namespaces that are left to another installation."""
        return sum(1 for state in self._leases.values() if state.other_reported_ms is not None)

    @property
    def unavailable(self) -> list[str]:
        """The namespaces whose Lease has been reported as failing, and still fails."""
        return [namespace for namespace, state in self._leases.items() if state.failure_reported_ms is not None]

    async def run(self) -> None:
        """Keeps the Leases until cancelled."""
        await self._queue.run(self.sync_lease, workers=WORKERS, detach_seconds=RETRY_SECONDS / WORKERS)

    async def release(self) -> None:
        """Gives all Leases up, so that the next operator need not wait for them to expire."""
        held = [(namespace, state) for namespace, state in self._leases.items() if state.keeper.is_held(self._now_ms())]
        outcomes = await asyncio.gather(
            *(self._read_and_update(namespace, state, wanted=False) for namespace, state in held),
            return_exceptions=True,
        )
        for (namespace, _), outcome in zip(held, outcomes, strict=True):
            if isinstance(outcome, Exception):
                log.warning("Lease %s/%s has to expire: %s", namespace, LEASE, outcome)

    async def sync_lease(self, namespace: str) -> float | None:
        """Reads, decides and writes once; returns when to do it again, None when no world needs the Lease."""
        state = self._leases[namespace]
        wanted = self._listener.has_worlds(namespace)
        led = self.term(namespace) is not None
        try:
            await self._read_and_update(namespace, state, wanted=wanted)
        except (AlreadyExists, Conflict):
            return 0.0  # Another operator was faster.
        except KubernetesError as error:
            if wanted:
                await self._report_failure(namespace, state, error)
                raise
            # The namespace may have been deleted, and then retrying the release would never end.
            log.info("Lease %s/%s has to expire: %s", namespace, LEASE, error)
        state.failing_since_ms = state.failure_reported_ms = None
        if not wanted:
            del self._leases[namespace]
            if self._listener.has_worlds(namespace):
                self.join(namespace)
            return None
        if not led and self.term(namespace) is not None:
            log.info("namespace %s is looked after from here, in term %s of its Lease", namespace, self.term(namespace))
            state.other_holder, state.other_reported_ms = "", None
            self._listener.on_lease_acquired(namespace)
        await self._check_other_operator(namespace, state)
        return RETRY_SECONDS

    async def _read_and_update(self, namespace: str, state: _LeaseState, *, wanted: bool) -> None:
        """Reads the Lease and writes it if that is due, and takes no longer than until the next time."""
        try:
            async with asyncio.timeout(RETRY_SECONDS):
                state.live = await self._kube.get("Lease", namespace, LEASE)
                state.namespace_deleted = state.namespace_deleted and state.live is None
                state.keeper.observe(self._now_ms(), None if state.live is None else parse_lease_record(state.live))
                started = self._now_ms()
                decision = state.keeper.decide(started, wanted=wanted)
                if isinstance(decision, int):
                    return
                state.live = await self._write(namespace, state.live, decision)
        except TimeoutError:
            raise KubernetesError(f"Lease {LEASE}: no answer in {RETRY_SECONDS:.0f} s", status=0) from None
        except KubernetesError as error:
            # Nothing can be made in a namespace that goes. So no other operator is to be kept out, and the Lease is to
            # be let go.
            state.namespace_deleted = state.live is None and (
                error.status == 404 or "being terminated" in error.message
            )
            if not state.namespace_deleted:
                raise
        else:
            state.namespace_deleted = False
            state.keeper.note_written(started, parse_lease_record(state.live))

    async def _write(self, namespace: str, live: Object | None, wanted: LeaseWrite) -> Object:
        spec = lease_spec((live or {}).get("spec") or {}, wanted, now=lease_time())
        if live is not None:
            patch = {"metadata": {"resourceVersion": wanted.expected_version}, "spec": spec}
            return await self._kube.patch("Lease", namespace, LEASE, patch)
        labels = {"app.kubernetes.io/part-of": "agent-world", "app.kubernetes.io/managed-by": MANAGER}
        metadata = {"name": LEASE, "namespace": namespace, "labels": labels}
        lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": spec}
        return await self._kube.create(lease)

    async def _check_other_operator(self, namespace: str, state: _LeaseState) -> None:
        """Tells of another installation that has kept the Lease for longer than one that is gone could."""
        now = self._now_ms()
        holder = state.keeper.view(now)[1]
        if holder is None:
            return
        if _installation(holder) == _installation(self._identity):
            state.other_holder, state.other_reported_ms = "", None
            return
        if holder != state.other_holder:
            state.other_holder, state.other_since_ms = str(holder), now
        due = (
            state.other_since_ms + TIMINGS.duration_ms
            if state.other_reported_ms is None
            else state.other_reported_ms + TELL_AGAIN_MS
        )
        if now > due:
            state.other_reported_ms = now
            await self._listener.report_other_operator(namespace, state.other_holder)

    async def _report_failure(self, namespace: str, state: _LeaseState, error: KubernetesError) -> None:
        """Report a lasting failure. Without the Lease no status is written, so the Worlds would just stay Ready."""
        now = self._now_ms()
        if state.failing_since_ms is None:
            state.failing_since_ms = now
        due_ms = state.failing_since_ms + UNAVAILABLE_MS
        if state.failure_reported_ms is not None:
            due_ms = state.failure_reported_ms + TELL_AGAIN_MS
        if now >= due_ms:
            state.failure_reported_ms = now
            await self._listener.report_lease_failure(namespace, error)

    def _now_ms(self) -> int:
        return int(self._clock() * 1000)


def _installation(operator: str) -> str:
    """Returns what the pods of one Deployment share, which stand by for each other: the name without its last parts."""
    return operator.rsplit("-", 2)[0]
