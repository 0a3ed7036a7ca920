"""Leader election with one Kubernetes Lease per namespace, so that only one operator manages a namespace.

Two active operators would overwrite each other's objects, and could sign two membership directories for the same epoch.
The election uses the same algorithm as that of a world's sequencer: it measures expiry on the local clock only, and so
does not depend on synchronized clocks. An operator that does not hold the Lease is on standby. It keeps watching, so
that it already knows all Worlds when it takes over, but it does not poll their nodes.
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
"""The name of the Lease in every namespace.

It cannot collide with a Validator's Lease, which has the Validator's name, because such names contain no dots.
"""

TIMINGS = LeaseTimings(duration_ms=20_000, renew_deadline_ms=14_000, retry_period_ms=4_000)
RETRY_SECONDS = TIMINGS.retry_period_ms / 1000
WORKERS = 32
"""The number of Leases that are renewed concurrently.

Requests that hang in a few namespaces must not delay the rest.
"""
UNAVAILABLE_MS = 60_000
"""A namespace whose Lease cannot be read or written for this long is reported."""
REPEAT_WARNING_MS = 3_600_000
"""The interval at which a warning Event is repeated. It matches the time for which the API server retains Events."""


class LeadershipListener(Protocol):
    """The callbacks through which leader election learns which namespaces need a Lease, and reports its results."""

    def has_worlds(self, namespace: str) -> bool:
        """Return whether the namespace has Worlds, and therefore needs a leader."""
        ...

    def on_lease_acquired(self, namespace: str) -> None:
        """Start managing a namespace whose Lease this operator has just acquired."""
        ...

    async def report_other_operator(self, namespace: str, other: str) -> None:
        """Warn the user that the operator ``other`` manages the namespace. This is repeated for as long as it does."""
        ...

    async def report_lease_failure(self, namespace: str, error: KubernetesError) -> None:
        """Report that the namespace is not managed, because the requests for its Lease keep failing."""
        ...


@dataclass
class _LeaseState:
    """The state of the election in one namespace.

    ``live`` is the Lease object as last read or written. ``namespace_deleted`` is set if the Lease cannot be created
    because the namespace is terminating or gone. ``other_holder`` is an operator of another installation that has held
    the Lease since ``other_since_ms``; the last warning about it was at ``other_reported_ms``. The last two fields
    track failing Lease requests in the same way. All times are on the monotonic clock.
    """

    keeper: LeaseKeeper
    live: Object | None = None
    namespace_deleted: bool = False
    other_holder: str = ""
    other_since_ms: int = 0
    other_reported_ms: int | None = None
    failing_since_ms: int | None = None
    failure_reported_ms: int | None = None


class Leadership:
    """Acquires and renews the operator's Lease in every namespace that has Worlds."""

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
        """Return the term (the number of the leadership period) in which this operator holds a namespace's Lease.

        Return None if it does not hold the Lease. Return 0 for a namespace that is being deleted, where no Lease can be
        created and none is needed.
        """
        state = self._leases.get(namespace)
        if state is None:
            return None
        if state.namespace_deleted:
            return 0
        now = self._now_ms()
        return state.keeper.view(now)[0] if state.keeper.is_held(now) else None

    def check(self, namespace: str, term: int) -> None:
        """Raise NotLeading unless this operator still holds the namespace's Lease in the given term."""
        if self.term(namespace) != term:
            raise NotLeading(f"this operator no longer holds Lease {namespace}/{LEASE} in term {term}")

    def join(self, namespace: str) -> None:
        """Start competing for the Lease of a namespace. Do nothing if this operator already does."""
        if namespace not in self._leases:
            self._leases[namespace] = _LeaseState(LeaseKeeper(self._identity, TIMINGS))
            self._queue.add(namespace)

    @property
    def held(self) -> int:
        """The number of namespaces in which this operator is the leader."""
        return sum(1 for namespace in self._leases if self.term(namespace) is not None)

    @property
    def held_by_others(self) -> int:
        """The number of namespaces whose Lease has been reported as held by another installation of the operator."""
        return sum(1 for state in self._leases.values() if state.other_reported_ms is not None)

    @property
    def unavailable(self) -> list[str]:
        """The namespaces whose Lease has been reported as failing, and still fails."""
        return [namespace for namespace, state in self._leases.items() if state.failure_reported_ms is not None]

    async def run(self) -> None:
        """Acquire and renew the Leases until cancelled."""
        await self._queue.run(self.sync_lease, workers=WORKERS, detach_seconds=RETRY_SECONDS / WORKERS)

    async def release(self) -> None:
        """Release all held Leases, so that the next operator does not have to wait for them to expire."""
        held = [(namespace, state) for namespace, state in self._leases.items() if state.keeper.is_held(self._now_ms())]
        outcomes = await asyncio.gather(
            *(self._read_and_update(namespace, state, wanted=False) for namespace, state in held),
            return_exceptions=True,
        )
        for (namespace, _), outcome in zip(held, outcomes, strict=True):
            if isinstance(outcome, Exception):
                log.warning("failed to release Lease %s/%s, leaving it to expire: %s", namespace, LEASE, outcome)

    async def sync_lease(self, namespace: str) -> float | None:
        """Run one election round for a namespace: read its Lease, then acquire, renew or release it as needed.

        Return the delay in seconds until the next round, or None if the namespace has no Worlds left.
        """
        state = self._leases[namespace]
        wanted = self._listener.has_worlds(namespace)
        was_leader = self.term(namespace) is not None
        try:
            await self._read_and_update(namespace, state, wanted=wanted)
        except (AlreadyExists, Conflict):
            return 0.0  # Another operator was faster.
        except KubernetesError as error:
            if wanted:
                await self._report_failure(namespace, state, error)
                raise
            # The namespace may have been deleted, and then retrying the release would never end.
            log.info("failed to release Lease %s/%s, leaving it to expire: %s", namespace, LEASE, error)
        state.failing_since_ms = state.failure_reported_ms = None
        if not wanted:
            del self._leases[namespace]
            if self._listener.has_worlds(namespace):
                self.join(namespace)
            return None
        if not was_leader and self.term(namespace) is not None:
            log.info(
                "acquired the Lease of namespace %s in term %s, and now managing the namespace",
                namespace,
                self.term(namespace),
            )
            state.other_holder, state.other_reported_ms = "", None
            self._listener.on_lease_acquired(namespace)
        await self._check_other_operator(namespace, state)
        return RETRY_SECONDS

    async def _read_and_update(self, namespace: str, state: _LeaseState, *, wanted: bool) -> None:
        """Read a namespace's Lease, and write it if it is due to be acquired, renewed or released.

        Raise KubernetesError if a request fails, or if this takes longer than the interval between two rounds.
        """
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
            raise KubernetesError(
                f"the request for Lease {LEASE} timed out after {RETRY_SECONDS:.0f} s", status=0
            ) from None
        except KubernetesError as error:
            # Nothing can be created in a terminating namespace, not even the Lease. There is then no other operator to
            # keep out, so we continue without a Lease.
            state.namespace_deleted = state.live is None and (
                error.status == 404 or "being terminated" in error.message
            )
            if not state.namespace_deleted:
                raise
        else:
            state.namespace_deleted = False
            state.keeper.note_written(started, parse_lease_record(state.live))

    async def _write(self, namespace: str, live: Object | None, wanted: LeaseWrite) -> Object:
        """Create the Lease, or patch it on condition that its resourceVersion is unchanged, and return the result."""
        spec = lease_spec((live or {}).get("spec") or {}, wanted, now=lease_time())
        if live is not None:
            patch = {"metadata": {"resourceVersion": wanted.expected_version}, "spec": spec}
            return await self._kube.patch("Lease", namespace, LEASE, patch)
        labels = {"app.kubernetes.io/part-of": "agent-world", "app.kubernetes.io/managed-by": MANAGER}
        metadata = {"name": LEASE, "namespace": namespace, "labels": labels}
        lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": spec}
        return await self._kube.create(lease)

    async def _check_other_operator(self, namespace: str, state: _LeaseState) -> None:
        """Warn if an operator of another installation holds the Lease, and repeat the warning every hour.

        The first warning waits for one Lease duration, because the holder may have been uninstalled and its Lease may
        be about to expire.
        """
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
            else state.other_reported_ms + REPEAT_WARNING_MS
        )
        if now > due:
            state.other_reported_ms = now
            await self._listener.report_other_operator(namespace, state.other_holder)

    async def _report_failure(self, namespace: str, state: _LeaseState, error: KubernetesError) -> None:
        """Record a failed Lease request, and report it if the failure persists.

        Without the Lease no status is written, so the Worlds would otherwise just stay Ready.
        """
        now = self._now_ms()
        if state.failing_since_ms is None:
            state.failing_since_ms = now
        due_ms = state.failing_since_ms + UNAVAILABLE_MS
        if state.failure_reported_ms is not None:
            due_ms = state.failure_reported_ms + REPEAT_WARNING_MS
        if now >= due_ms:
            state.failure_reported_ms = now
            await self._listener.report_lease_failure(namespace, error)

    def _now_ms(self) -> int:
        return int(self._clock() * 1000)


def _installation(operator: str) -> str:
    """Return the Deployment part of an operator's identity, by removing the two suffixes of its pod name.

    Pods of one Deployment are standbys for each other, so they are not reported as competing operators.
    """
    return operator.rsplit("-", 2)[0]
