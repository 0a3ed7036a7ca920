"""Claim each namespace with a Lease, so that only one operator manages it, even if several installations watch it.

Two active operators would overwrite each other's objects, and could sign two membership directories for the same epoch.
An operator therefore changes a namespace only while it holds the Lease there. It renews a Lease only while it has
something to change, so that a quiet namespace costs no requests. In between, the Lease expires but keeps its holder,
and the namespace stays *claimed*:

- The holder continues to poll the nodes and to publish their heights, until its watch shows another holder.
- Another installation first asks whether the holder is alive, by setting an annotation on the Lease. The holder answers
  with a renewal. Without this question, two installations would take turns, and undo each other's work.
- The next leader of the same installation takes over at once, because the ``election`` has stopped its predecessor.

An operator whose roles allow no election renews its Leases all the time.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import logging
from collections.abc import AsyncIterator, Callable
from typing import NamedTuple, Protocol

from agentworld_control.operator_lease import CONTENDER, ELECTION, LEASE, RENEWS_ON_DEMAND
from agentworld_core.dataclass import dataclass
from agentworld_core.ordering.lease import parse_lease_record
from agentworld_operator.election import UNELECTED, Election
from agentworld_operator.errors import AlreadyExists, Conflict, KubernetesError, NotLeading
from agentworld_operator.fence import fenced
from agentworld_operator.kept_lease import RETRY_SECONDS, TIMINGS, KeptLease
from agentworld_operator.kube import KubernetesApi
from agentworld_operator.queue import WorkQueue
from agentworld_operator.resources.given_metadata import GivenMetadata
from agentworld_operator.resources.objects import Object, version_of
from agentworld_operator.settings import Settings, installation_of

log = logging.getLogger(__name__)

WORKERS = 32
"""The number of Leases that are handled at once. Requests that hang in a few namespaces must not delay the rest."""
UNAVAILABLE_MS = 60_000
"""A namespace whose Lease cannot be read or written for this long is reported."""
REPEAT_WARNING_MS = 3_600_000
"""The interval at which a warning Event is repeated. It matches the time for which the API server retains Events."""


class LeadershipListener(Protocol):
    """The callbacks through which the claims learn which namespaces are needed, and report their results."""

    def has_worlds(self, namespace: str) -> bool:
        """Return whether the namespace has Worlds, and therefore needs a leader."""
        ...

    def on_leading(self, namespace: str | None) -> None:
        """Start or resume the work in a namespace that was claimed, or in all of them (None) after an election."""
        ...

    async def report_other_operator(self, namespace: str, other: str) -> None:
        """Warn the user that the operator ``other`` manages the namespace. This is repeated for as long as it does."""
        ...

    async def report_lease_failure(self, namespace: str, error: KubernetesError) -> None:
        """Report that the namespace is not managed, because the requests for its Lease keep failing."""
        ...


class Term(NamedTuple):
    """An unbroken period in which only this operator has managed a namespace: the terms of its two Leases."""

    election: int
    claim: int


@dataclass
class _Claim:
    """The state of the Lease in one namespace. All times are on the monotonic clock."""

    lease: KeptLease
    lock: asyncio.Lock = dataclasses.field(default_factory=asyncio.Lock)
    term: Term | None = None
    """The term in which this operator last wrote the Lease, unless another holder has been seen since."""
    was_attempted: bool = False
    writers: int = 0
    """The number of reconciles for which the Lease must be renewed."""
    announced_version: int = 0
    """The resourceVersion of the newest watch event that no round has handled."""
    namespace_deleted: bool = False
    """Whether the Lease cannot be created, because the namespace is terminating or gone."""
    asked_at_ms: int | None = None
    other_holder: str = ""
    """An operator of another installation that has held the Lease since ``other_since_ms``."""
    other_since_ms: int = 0
    other_reported_ms: int | None = None
    failing_since_ms: int | None = None
    failure_reported_ms: int | None = None


class Leadership:
    """Wins the election of its installation, and claims each namespace that has Worlds."""

    def __init__(
        self, kube: KubernetesApi, settings: Settings, listener: LeadershipListener, *, clock: Callable[[], float]
    ) -> None:
        self._identity = settings.identity
        self._listener = listener
        self._clock = clock
        given = GivenMetadata(labels=settings.world_defaults.labels, annotations=settings.world_defaults.annotations)
        self._create_lease = functools.partial(KeptLease, kube, identity=self._identity, clock=clock, given=given)
        self.election = Election(self._create_lease(settings.own_namespace, settings.election_lease), self._on_elected)
        self._claims: dict[str, _Claim] = {}
        self._queue: WorkQueue[str] = WorkQueue(clock=clock, max_delay=RETRY_SECONDS)

    def term(self, namespace: str) -> Term | None:
        """Return the term in which this operator has claimed a namespace, or None if it has not, or is not elected.

        A namespace that is being deleted counts as claimed. No Lease can be created there, and none is needed.
        """
        claim, election_term = self._claims.get(namespace), self.election.term
        if claim is None or election_term is None:
            return None
        if claim.namespace_deleted:
            return Term(election_term, 0)
        return claim.term if claim.term is not None and claim.term.election == election_term else None

    def check_claimed(self, namespace: str, term: Term) -> None:
        """Raise NotLeading unless the namespace is still claimed in the given term, as far as this operator knows."""
        if self.term(namespace) != term:
            raise NotLeading(f"this operator no longer holds Lease {namespace}/{LEASE} in term {term.claim}")

    def check_held(self, namespace: str, term: Term) -> None:
        """Raise NotLeading unless no other operator can have taken over the namespace since the term began."""
        self.check_claimed(namespace, term)
        claim = self._claims[namespace]
        if not (claim.namespace_deleted or claim.lease.is_held):
            raise NotLeading(f"this operator has not renewed Lease {claim.lease} in time")

    async def claim(self, namespace: str) -> Term | None:
        """Return the term of a namespace, after one attempt to claim it if none was made yet.

        If the result is None, the attempts continue in the background, and the listener learns of their success.
        """
        if self.election.term is None:
            return None
        if namespace not in self._claims:
            self._claims[namespace] = _Claim(self._create_lease(namespace, LEASE))
        claim = self._claims[namespace]
        if self.term(namespace) is None and not claim.was_attempted:
            claim.was_attempted = True
            try:
                delay = await self._sync(claim)
            except (KubernetesError, NotLeading) as error:
                log.warning("failed to acquire Lease %s, retrying: %s", claim.lease, error)
                delay = RETRY_SECONDS
            if delay is not None:
                self._queue.add(namespace, delay=delay)
        return self.term(namespace)

    @contextlib.asynccontextmanager
    async def holding(self, namespace: str, term: Term) -> AsyncIterator[None]:
        """Renew the Lease of a claimed namespace now, and for as long as the context lasts.

        Raise NotLeading if the term has ended, and KubernetesError if the Lease cannot be renewed.
        """
        self.check_claimed(namespace, term)
        claim = self._claims[namespace]
        claim.writers += 1
        self._queue.add(namespace, delay=RETRY_SECONDS)
        try:
            if await self._sync(claim) == 0:
                await self._sync(claim)  # the Lease had changed, perhaps only by a question
            self.check_held(namespace, term)
            yield
        finally:
            claim.writers -= 1

    def review(self, namespace: str) -> None:
        """Release the Lease of a namespace if its last World is gone."""
        if namespace in self._claims and not self._listener.has_worlds(namespace):
            self._queue.add(namespace)

    def on_lease_event(self, lease: Object) -> None:
        """Handle a change of the Lease in a namespace, which may be a question or a takeover."""
        claim = self._claims.get(lease["metadata"]["namespace"])
        if claim is not None and _is_newer(version_of(lease), claim.lease):
            claim.announced_version = max(claim.announced_version, version_of(lease))
            self._queue.add(claim.lease.namespace)

    @property
    def held(self) -> int:
        """The number of namespaces that this operator manages."""
        return sum(1 for namespace in self._claims if self.term(namespace) is not None)

    @property
    def held_by_others(self) -> int:
        """The number of namespaces whose Lease has been reported as held by another installation of the operator."""
        return sum(1 for claim in self._claims.values() if claim.other_reported_ms is not None)

    @property
    def unavailable(self) -> list[str]:
        """The namespaces whose Lease has been reported as failing, and still fails."""
        return [namespace for namespace, claim in self._claims.items() if claim.failure_reported_ms is not None]

    async def run(self) -> None:
        """Take part in the election and maintain the claims until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.election.run(), name="election")
            await self._queue.run(self.sync_lease, workers=WORKERS, detach_seconds=RETRY_SECONDS / WORKERS)

    async def release(self) -> None:
        """Release the Lease that the next operator would have to wait for: the election's, or else each namespace's."""
        if self.election.term == UNELECTED:
            await asyncio.gather(*map(self._release, [*self._claims.values()]))
        await self.election.release()

    async def sync_lease(self, namespace: str) -> float | None:
        """Run one round for a namespace. Return the delay in seconds until the next one, or None if none is needed."""
        claim = self._claims.get(namespace)
        if claim is None:
            return None
        try:
            return await self._sync(claim)
        except NotLeading:
            return None  # the next election resumes the rounds

    def _on_elected(self) -> None:
        for namespace, claim in self._claims.items():
            claim.was_attempted = False
            self._queue.add(namespace)  # a question or a takeover may have arrived in the meantime
        self._listener.on_leading(None)

    async def _sync(self, claim: _Claim) -> float | None:
        """Acquire, renew or release a Lease as needed, and return the delay until the next round."""
        namespace = claim.lease.namespace
        async with claim.lock:
            if self._claims.get(namespace) is not claim:
                return None
            if not self._listener.has_worlds(namespace):
                await self._release(claim)
                return None
            if (election_term := self.election.term) is None:
                raise NotLeading(f"this operator does not hold Lease {self.election.lease}")
            previous_term = self.term(namespace)
            # A reconcile may have called this round. Its fence would block the renewal that it waits for.
            with fenced(lambda: self._check_elected(election_term)):
                try:
                    await self._advance(claim, election_term)
                except AlreadyExists, Conflict:
                    return 0.0  # Another operator was faster.
                except KubernetesError as error:
                    await self._report_failure(claim, error)
                    self._queue.add(namespace, delay=RETRY_SECONDS)
                    raise
                claim.failing_since_ms = claim.failure_reported_ms = None
                if self.term(namespace) not in (None, previous_term):
                    self._listener.on_leading(namespace)
                await self._check_other_operator(claim)
        is_settled = self.term(namespace) is not None and not claim.namespace_deleted
        return None if is_settled and not _needs_renewal(claim, election_term) else RETRY_SECONDS

    def _check_elected(self, term: int) -> None:
        if self.election.term != term:
            raise NotLeading(f"this operator no longer holds Lease {self.election.lease} in term {term}")

    async def _advance(self, claim: _Claim, election_term: int) -> None:
        lease, announced_version = claim.lease, claim.announced_version
        if not lease.is_known or lease.holder != self._identity or _is_newer(announced_version, lease):
            await lease.read()
        if claim.announced_version == announced_version:
            claim.announced_version = 0
        if lease.holder != self._identity and claim.term is not None:
            log.warning("lost the Lease %s, which now has the holder %s", lease, lease.holder or "none")
            claim.term = None
        claim.namespace_deleted = claim.namespace_deleted and lease.live is None
        is_claimed = claim.term is not None and claim.term.election == election_term
        if is_claimed and not _needs_renewal(claim, election_term):
            return
        election = None if election_term == UNELECTED else str(self.election.lease)
        if lease.holder not in ("", self._identity) and lease.annotation(RENEWS_ON_DEMAND) == lease.holder:
            if lease.annotation(ELECTION) == election:
                lease.regard_as_released()
            elif not lease.annotation(CONTENDER):
                await self._ask_holder(claim)
                return
        await self._acquire(claim, election_term, {RENEWS_ON_DEMAND: election and self._identity, ELECTION: election})

    async def _ask_holder(self, claim: _Claim) -> None:
        """Ask the holder of another installation to renew its Lease, at most once in each Lease duration."""
        now_ms = claim.lease.now_ms()
        if claim.asked_at_ms is None or now_ms >= claim.asked_at_ms + TIMINGS.duration_ms:
            await claim.lease.annotate({CONTENDER: self._identity})
            claim.asked_at_ms = now_ms

    async def _acquire(self, claim: _Claim, election_term: int, annotations: dict[str, str | None]) -> None:
        lease = claim.lease
        try:
            await lease.advance(wanted=True, annotations={**annotations, CONTENDER: None})
        except KubernetesError as error:
            # Nothing can be created in a terminating namespace, not even the Lease. There is then no other operator to
            # keep out, so we continue without a Lease.
            claim.namespace_deleted = lease.live is None and (
                error.status == 404 or "being terminated" in error.message
            )
            if not claim.namespace_deleted:
                raise
            return
        if lease.live is not None and lease.holder == self._identity:
            term = Term(election_term, parse_lease_record(lease.live).term)
            if term != claim.term:
                log.info("acquired the Lease %s in term %d, and now managing the namespace", lease, term.claim)
            claim.term, claim.namespace_deleted = term, False

    async def _release(self, claim: _Claim) -> None:
        """Give up a namespace."""
        lease, namespace = claim.lease, claim.lease.namespace
        was_claimed, claim.term = claim.term is not None, None
        if was_claimed:
            try:
                await lease.release()
            except KubernetesError as error:
                # The namespace may have been deleted, and then retrying the release would never end.
                log.info("failed to release Lease %s, leaving it to expire: %s", lease, error)
        del self._claims[namespace]
        if self._listener.has_worlds(namespace):
            self._listener.on_leading(namespace)  # a World has appeared in the meantime

    async def _check_other_operator(self, claim: _Claim) -> None:
        """Warn if an operator of another installation holds the Lease, and repeat the warning every hour.

        The first warning waits until the Lease could have been taken, because the holder may have been uninstalled.
        """
        now, holder = claim.lease.now_ms(), claim.lease.holder
        if not holder or installation_of(holder) == installation_of(self._identity):
            claim.other_holder, claim.other_reported_ms = "", None
            return
        if holder != claim.other_holder:
            claim.other_holder, claim.other_since_ms = holder, now
        due = claim.other_since_ms + TIMINGS.duration_ms
        if claim.other_reported_ms is not None:
            due = claim.other_reported_ms + REPEAT_WARNING_MS
        if now > due:
            claim.other_reported_ms = now
            await self._listener.report_other_operator(claim.lease.namespace, holder)

    async def _report_failure(self, claim: _Claim, error: KubernetesError) -> None:
        """Record a failed Lease request, and report it if the failure persists.

        Without the Lease no condition is written, so the Worlds would otherwise just stay Ready.
        """
        now = claim.lease.now_ms()
        if claim.failing_since_ms is None:
            claim.failing_since_ms = now
        due_ms = claim.failing_since_ms + UNAVAILABLE_MS
        if claim.failure_reported_ms is not None:
            due_ms = claim.failure_reported_ms + REPEAT_WARNING_MS
        if now >= due_ms:
            claim.failure_reported_ms = now
            await self._listener.report_lease_failure(claim.lease.namespace, error)


def _needs_renewal(claim: _Claim, election_term: int) -> bool:
    # After a failure, only a renewal shows that the Lease works again. A policy may allow reads and refuse writes.
    has_failed = claim.failing_since_ms is not None
    return bool(claim.writers or claim.lease.annotation(CONTENDER) or has_failed or election_term == UNELECTED)


def _is_newer(version: int, lease: KeptLease) -> bool:
    return version > (0 if lease.live is None else version_of(lease.live))
