"""The controller, which turns changes and timers into reconciles.

A World is queued when the cache reports a relevant change, when a poll shows that its nodes have changed, when its
previous reconcile asked to be repeated, and every few minutes without a reason. Only the operator that has claimed a
namespace reconciles its Worlds.

One tenant's failure must not affect another. Each watched namespace is therefore listed separately, each World is
polled separately, and no failure of a namespace or a World fails the probes. Overload must not create more work either.
A World is queued at most once, the polls slow down with the event loop, and a late renewal of a Lease only postpones
the reconciles that are due.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import random
import time
from collections.abc import Callable, Mapping

from agentworld_control import conditions as reasons
from agentworld_control.agent_keys.assign import KeyAssigner
from agentworld_control.operator_lease import LEASE
from agentworld_operator.agent_keys.reconcile import reconcile_agent_keys
from agentworld_operator.cache.changes import WorldKey, has_tokens, priority_of
from agentworld_operator.cache.objects import ObjectCache
from agentworld_operator.cache.references import Reader, ReferenceCache
from agentworld_operator.cache.scope import MAX_LISTS, Caches, Scope
from agentworld_operator.errors import KubernetesError, NotLeading, ReconcileTimeout, describe_error
from agentworld_operator.governed_queue import GovernedQueue
from agentworld_operator.kube import OWN_KINDS, ApiClient
from agentworld_operator.leadership import Leadership
from agentworld_operator.managed_world import ManagedWorld
from agentworld_operator.modules.reconcile import reconcile_modules
from agentworld_operator.poller import Poller
from agentworld_operator.queue import Priority, WorkQueue
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.events import WARNING, EventRecord, post_event
from agentworld_operator.reconcile.governed import RETRY_SECONDS
from agentworld_operator.reconcile.ledger_access import LedgerAccess
from agentworld_operator.reconcile.limits import reconcile_limits
from agentworld_operator.reconcile.outcome import Outcome
from agentworld_operator.reconcile.report import report_failure
from agentworld_operator.reconcile.world import FOLLOW_UP_SECONDS, reconcile_world
from agentworld_operator.resources.objects import Object, uid_of
from agentworld_operator.runner import Runner

log = logging.getLogger(__name__)

STUCK_SECONDS = 180.0
"""The liveness probe fails if a World is overdue and no reconcile at all has finished for this long.

A long wait alone is not a failure, because it is normal when many Worlds are queued.
"""

FAILING_SECONDS = 60.0
"""A World whose reconciles have failed for this long gets the reason ReconcileFailed."""

REPORT_TIMEOUT_SECONDS = 20.0
"""The timeout for writing ReconcileFailed to the status.

Added to the reconcile timeout, it stays below STUCK_SECONDS.
"""

MIN_WAIT_SECONDS, MAX_WAIT_SECONDS = 5.0, 60.0
"""The limits of the interval at which a waiting World is reconciled. It grows with the time since the last change."""

MODULE_RESYNC_SECONDS = 900.0
"""The interval at which unchanged modules are reconciled. Each run lists their records, which are not cached."""


def monotonic() -> float:
    """Return ``time.monotonic()``, looked up on every call so that tests can replace the clock."""
    return time.monotonic()


class Controller:
    """Schedules the reconciles of all Worlds in the watched namespaces, and provides data for probes and metrics."""

    def __init__(self, kube: ApiClient, context: Context, *, clock: Callable[[], float] = monotonic):
        self._context = context
        self._settings = settings = context.settings
        self._clock = clock
        self.queue: WorkQueue[WorldKey] = WorkQueue(clock=clock, group_of=lambda key: key.namespace)
        self.caches = Caches(
            kube=kube,
            objects=ObjectCache(self._on_change),
            references=ReferenceCache(self._on_change),
            lists=asyncio.Semaphore(MAX_LISTS),
            is_editing=lambda: self.queue.is_editing,
            has_listed=asyncio.Event(),
            restart_watches=asyncio.Event(),
        )
        self.scopes = {namespace: Scope(namespace, self.caches, self) for namespace in settings.namespaces or (None,)}
        self.leadership = Leadership(kube, settings, self, clock=clock)
        self._runner = runner = Runner(caches=self.caches, leadership=self.leadership, scope_of=self._scope_of)
        self.modules = GovernedQueue(
            "WorldModule", self._reconcile_modules, runner=runner, context=context, clock=clock
        )
        self.agent_keys = GovernedQueue("AgentKey", self._reconcile_keys, runner=runner, context=context, clock=clock)
        self.limits = GovernedQueue("limit", self._reconcile_limits, runner=runner, context=context, clock=clock)
        self._known: dict[str, set[str]] = {}
        """The names of the queued Worlds that are not known to be deleted, by namespace, even on a standby."""
        self._postponed: dict[WorldKey, Priority] = {}
        """The Worlds whose reconcile waits for a Lease or for the cache."""
        self._managed: dict[WorldKey, ManagedWorld] = {}
        self.poller = Poller(self._managed, self.queue, runner=runner, settings=settings, clock=clock)

    async def run(self) -> None:
        """Run leader election, the workers, the lists and the polls until cancelled, then release the Lease."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self.leadership.run(), name="leadership")
                workers, detach_seconds = self._settings.workers, self._settings.detach_seconds
                group.create_task(
                    self.queue.run(self.reconcile, workers=workers, detach_seconds=detach_seconds), name="worlds"
                )
                group.create_task(self.modules.run(), name="modules")
                group.create_task(self.agent_keys.run(), name="agent-keys")
                group.create_task(self.limits.run(), name="limits")
                for scope in self.scopes.values():
                    group.create_task(scope.run(self._settings.relist_seconds), name="lists")
                group.create_task(self.poller.run(), name="polls")
        finally:
            await self.leadership.release()

    # Callbacks of the watches, the caches and leader election

    def on_event(self, kind: str, event: str, obj: Object) -> None:
        """Handle a watch event of a custom resource.

        If a World with ``deletionPolicy: Delete`` was deleted, also record that its remaining objects must be deleted.
        Only the event has the World's final policy. The cached one may be outdated.
        """
        scope = self._scope_of(obj["metadata"]["namespace"])
        if scope is None:
            return
        deletes_data = (
            kind == "World" and event == "DELETED" and (obj.get("spec") or {}).get("deletionPolicy") == "Delete"
        )
        # With ``kubectl delete --cascade=orphan`` the user keeps all objects, regardless of the policy.
        if deletes_data and "orphan" not in (obj["metadata"].get("finalizers") or []):
            key = WorldKey(obj["metadata"]["namespace"], obj["metadata"]["name"])
            self._context.pending_cleanups.add((key.namespace, uid_of(obj)))
            # A read may have shown the deletion before this event, and then the World has been forgotten.
            self._known.setdefault(key.namespace, set()).add(key.name)
            self._on_change(key, Priority.EDIT)
        scope.on_event(kind, event, obj)

    def on_user_secret(self, namespace: str) -> None:
        """Hurry the first reconcile of a namespace's Worlds, before which the Secrets of their tokens are unknown."""
        for name in self._known.get(namespace, ()):
            key = WorldKey(namespace, name)
            if key not in self._managed and has_tokens(self.caches.objects.get("World", *key) or {}):
                self.queue.add(key, priority=Priority.REVOCATION)

    def on_lease_event(self, lease: Object) -> None:
        """Pass the change of a namespace's Lease to leader election."""
        self.leadership.on_lease_event(lease)

    def on_synced(self, scope: Scope) -> None:
        """Queue the Worlds of a scope that have waited for its caches."""
        self._resume(scope.namespace)

    def on_abandoned(self, scope: Scope) -> None:
        """Stop the polls and give up the Leases of a scope until it can be listed again."""
        for namespace in [namespace for namespace in self._known if scope.namespace in (None, namespace)]:
            for name in [*self._known[namespace]]:
                self._forget(WorldKey(namespace, name))

    def has_worlds(self, namespace: str) -> bool:
        """Return whether a World of this namespace has been queued and is not known to be deleted."""
        return namespace in self._known

    def on_leading(self, namespace: str | None) -> None:
        """Queue the Worlds that have waited for a Lease, and those that another operator may have changed."""
        self._resume(namespace)
        for key, world in self._managed.items():
            if namespace in (None, key.namespace) and world.term != self.leadership.term(key.namespace):
                self.queue.add(key, priority=Priority.RESYNC)

    async def report_other_operator(self, namespace: str, other: str) -> None:
        """Warn, in the log and in an Event on each World, that the operator ``other`` manages the namespace."""
        message = (
            f"operator {other} manages namespace {namespace} and holds its Lease {LEASE}. Operator"
            f" {self._settings.identity} also watches this namespace, but makes no changes in it. Uninstall one of the"
            " operators, or give them different watchNamespaces"
        )
        log.warning("%s", message)
        await self._warn_worlds(namespace, reasons.OTHER_OPERATOR, message)

    async def report_lease_failure(self, namespace: str, error: KubernetesError) -> None:
        """Post a warning Event on each World of a namespace for which the Lease requests keep failing."""
        message = (
            f"operator {self._settings.identity} failed to acquire Lease {LEASE}, so changes are not applied and the"
            f" status is outdated: {error}. Check the namespace's quota, its admission policies and the operator's"
            " RoleBinding"
        )
        await self._warn_worlds(namespace, reasons.RECONCILE_FAILED, message)

    async def _warn_worlds(self, namespace: str, reason: str, message: str) -> None:
        for name in sorted(self._known.get(namespace, ())):
            if (world := self.caches.objects.get("World", namespace, name)) is not None:
                await post_event(self._context, world, EventRecord(reason, message, type=WARNING))

    def _scope_of(self, namespace: str) -> Scope | None:
        return self.scopes.get(None) or self.scopes.get(namespace)

    def _on_change(self, key: WorldKey, priority: Priority) -> None:
        if key.name not in self._known.get(key.namespace, ()):
            if not self._has_resources(key):
                return  # a retained Secret of a deleted World, for example
            self._known.setdefault(key.namespace, set()).add(key.name)
        if (scope := self._scope_of(key.namespace)) is not None:
            scope.start_informers()
        self.queue.add(key, priority=priority)
        if priority == Priority.REVOCATION and self._ledger_of(key) and self.caches.objects.has("AgentKey", key):
            self.agent_keys.queue.add(key, priority=priority)  # a ban does not wait for the World's reconcile

    def _has_resources(self, key: WorldKey) -> bool:
        return any(self.caches.objects.has(kind, key) for kind in OWN_KINDS)

    def _resume(self, namespace: str | None) -> None:
        for key in [key for key in self._postponed if namespace in (None, key.namespace)]:
            priority = self._postponed.pop(key)
            self.queue.add(key, priority=priority if key in self._managed else self._priority_at_start(key))

    def _priority_at_start(self, key: WorldKey) -> Priority:
        """Return how urgent a World is according to its statuses.

        A standby sees every edit, but the leader has applied most of them. After a failover, they must not delay the
        few that it has not.
        """
        cached = [(kind, obj) for kind in OWN_KINDS for obj in self.caches.objects.of_world(kind, key)]
        return max((priority_of(kind, obj, is_discovered=True) for kind, obj in cached), default=Priority.RESYNC)

    def _forget(self, key: WorldKey) -> None:
        """Drop all memory of a World that is gone."""
        self._managed.pop(key, None)
        self._postponed.pop(key, None)
        for kind in OWN_KINDS:
            self.caches.references.keep_only(Reader(key, kind), ())
        self._known.get(key.namespace, set()).discard(key.name)
        if not self._known.get(key.namespace):
            self._known.pop(key.namespace, None)
            self.leadership.review(key.namespace)

    # Reconciles

    async def reconcile(self, key: WorldKey) -> None:
        """Reconcile a World and schedule its next reconcile, or postpone it until the Lease and the cache are ready."""
        priority, scope = self.queue.priority_of(key), self._scope_of(key.namespace)
        if scope is None or key.name not in self._known.get(key.namespace, ()):
            return
        # An edit will be written, which needs a fresh read anyway. It therefore need not wait for the caches.
        is_edit = priority >= Priority.EDIT
        term = await self.leadership.claim(key.namespace) if is_edit or scope.is_synced else None
        if term is None:
            self._postponed[key] = max(priority, self._postponed.get(key, priority))
            return
        self._postponed.pop(key, None)
        world = self._managed.get(key)
        if world is None or world.term != term:
            world = self._managed[key] = ManagedWorld(self._context.with_empty_caches(), term)
        try:
            outcome = await self._reconcile_or_report(key, world, fresh=is_edit or world.is_slow)
        except NotLeading as error:
            log.warning("%s: aborting the reconcile: %s", key, error)
            self.queue.add(key, delay=FOLLOW_UP_SECONDS, priority=priority)
            return
        except Exception:
            if self._keeps_failing(world):
                self.modules.queue.add(key)  # their statuses must show the failure too
                self.agent_keys.queue.add(key)
                world.modules_at = 0.0  # and its end
            raise
        previous, world.outcome = world.outcome, outcome
        has_changed = priority >= Priority.CHANGE or (previous is not None and _differs(previous, outcome))
        if has_changed:
            world.changed_at = self._clock()
        self.poller.schedule(world)
        self._queue_governed(key, world, priority, has_changed=has_changed)
        if outcome.exists or self._has_resources(key):
            self._schedule_next(key, world, outcome, priority)
        else:
            self._forget(key)

    async def _reconcile_or_report(self, key: WorldKey, world: ManagedWorld, *, fresh: bool) -> Outcome:
        """Reconcile a World. If that keeps failing, report it in the status, which would otherwise still show Ready."""
        started = self._clock()
        try:
            outcome = await self._reconcile_in_time(key, world, fresh=fresh)
        except NotLeading:
            raise
        except Exception as error:
            world.is_slow = isinstance(error, ReconcileTimeout)
            if world.failing_since is None:
                world.failing_since = started
            if self._keeps_failing(world):
                await self._report_failure(key, world, describe_error(error))
            raise
        world.failing_since, world.is_slow = None, False
        return outcome

    async def _reconcile_in_time(self, key: WorldKey, world: ManagedWorld, *, fresh: bool) -> Outcome:
        """Reconcile a World, and raise ReconcileTimeout if that takes longer than the configured timeout."""
        seconds = self._settings.reconcile_timeout_seconds
        limit = asyncio.timeout(seconds)
        try:
            async with limit:
                return await self._runner.run(
                    lambda context: reconcile_world(context, *key),
                    world.context,
                    reader=Reader(key, "World"),
                    term=world.term,
                    fresh=fresh,
                )
        except TimeoutError:
            if not limit.expired():
                raise  # the timeout of one step, whose traceback the log must show
            remedy = "check the API server, its admission webhooks, and the World's nodes and bucket"
            raise ReconcileTimeout(f"the reconcile did not finish within {seconds:g} s", remedy=remedy) from None

    async def _report_failure(self, key: WorldKey, world: ManagedWorld, cause: str) -> None:
        try:
            async with asyncio.timeout(REPORT_TIMEOUT_SECONDS):
                await self._runner.run(
                    lambda context: report_failure(context, *key, cause),
                    world.context,
                    reader=Reader(key, "Validator"),
                    term=world.term,
                )
        except (KubernetesError, TimeoutError, NotLeading) as error:
            log.warning("%s: failed to record the reconcile error in the status: %r", key, error)

    def _keeps_failing(self, world: ManagedWorld) -> bool:
        return world.failing_since is not None and self._clock() - world.failing_since >= FAILING_SECONDS

    def _schedule_next(self, key: WorldKey, world: ManagedWorld, outcome: Outcome, priority: Priority) -> None:
        """Queue a World for the time at which it has asked to be reconciled, or else for its resync."""
        delays = [] if outcome.requeue_seconds is None else [outcome.requeue_seconds]
        if outcome.is_waiting:
            delays.append(min(max((self._clock() - world.changed_at) / 4, MIN_WAIT_SECONDS), MAX_WAIT_SECONDS))
        resync_seconds = self._settings.relist_seconds * random.uniform(1, 2)  # noqa: S311 - spreads the Worlds
        if not delays or min(delays) > resync_seconds:
            self.queue.add(key, delay=resync_seconds, priority=Priority.RESYNC)
            return
        # A revocation takes several reconciles, and the later ones are as urgent as the first.
        is_follow_up = outcome.requeue_seconds == FOLLOW_UP_SECONDS and priority >= Priority.EDIT
        self.queue.add(key, delay=min(delays), priority=priority if is_follow_up else Priority.TIMER)

    def _queue_governed(self, key: WorldKey, world: ManagedWorld, priority: Priority, *, has_changed: bool) -> None:
        """Queue the WorldModules, AgentKeys and limits of a World after its reconcile, unless nothing concerns them."""
        if has_changed or self._clock() >= world.modules_at:
            world.modules_at = self._clock() + MODULE_RESYNC_SECONDS
            self.modules.queue.add(key, priority=priority)
        if world.has_unsettled_keys or priority >= Priority.EDIT or self.caches.objects.has("AgentKey", key):
            self.agent_keys.queue.add(key, priority=priority)
        if world.outcome is not None and world.outcome.has_limits:
            self.limits.queue.add(key, priority=priority)

    def _ledger_of(self, key: WorldKey) -> LedgerAccess | None:
        world = self._managed.get(key)
        return None if world is None or world.outcome is None else world.outcome.ledger

    async def _reconcile_modules(self, context: Context, key: WorldKey) -> float | None:
        return await reconcile_modules(context, key.namespace, world_name=key.name, access=self._ledger_of(key))

    async def _reconcile_keys(self, context: Context, key: WorldKey) -> float | None:
        world = self._managed.get(key)
        if world is None:
            return None
        outcome = await reconcile_agent_keys(
            context, key.namespace, world_name=key.name, access=self._ledger_of(key), assigner=world.assigner
        )
        world.has_unsettled_keys = not outcome.is_settled
        if outcome.is_settled:
            world.assigner = KeyAssigner()  # a later request may repeat a refused action
        return outcome.requeue_seconds

    async def _reconcile_limits(self, context: Context, key: WorldKey) -> float | None:
        world = self._managed.get(key)
        if world is None:
            return None
        before, context = dict(world.context.limits), dataclasses.replace(context, limits=world.context.limits)
        status = await reconcile_limits(context, key.namespace, world_name=key.name, access=self._ledger_of(key))
        if context.limits != before:
            # The delay prevents a busy loop if an error has another text each time.
            self.queue.add(key, delay=FOLLOW_UP_SECONDS, priority=Priority.TIMER)
        return None if status is None or status.is_settled else RETRY_SECONDS

    # Probes and metrics

    def liveness_error(self) -> str | None:
        """Return why the operator needs a restart (its workers are stuck), or None if it is healthy."""
        if self.queue.stalled() > STUCK_SECONDS:
            return (
                f"no reconcile has finished for {self.queue.stalled():.0f} s, although a World is waiting to be"
                " reconciled"
            )
        return None

    def readiness_error(self) -> str | None:
        """Return why the operator is not ready, or None once it has listed the resources of at least one scope."""
        if self.caches.has_listed.is_set():
            return None
        errors = [scope.error for scope in self.scopes.values() if scope.error]
        return "; ".join(["the resources have not been listed yet", *errors])

    @property
    def unavailable_namespaces(self) -> list[str]:
        """The watched namespaces whose last list failed, or whose Lease cannot be taken."""
        unlisted = [scope.namespace for scope in self.scopes.values() if scope.namespace and scope.error]
        return sorted({*unlisted, *self.leadership.unavailable})

    @property
    def deaf_kinds(self) -> set[str]:
        """The resource kinds whose Kubernetes watch has failed to deliver a change in at least one namespace."""
        return {kind for scope in self.scopes.values() for kind in scope.missed.deaf}

    @property
    def watch_events(self) -> int:
        """The number of watch events that have arrived."""
        return sum(scope.watch_events for scope in self.scopes.values())

    @property
    def cached_worlds(self) -> dict[str, Object]:
        """All Worlds in the cache, by ``namespace/name``, whether or not this operator manages them."""
        return {
            f"{namespace}/{name}": world
            for namespace, names in self._known.items()
            for name in names
            if (world := self.caches.objects.get("World", namespace, name)) is not None
        }

    @property
    def outcomes(self) -> dict[str, Outcome]:
        """The last successful reconcile of each existing World that this operator manages, by ``namespace/name``."""
        return {name: world.outcome for name, world in self._led.items() if world.outcome and world.outcome.exists}

    @property
    def degraded_reasons(self) -> dict[str, str]:
        """The condition reason of each World that is invalid, degraded or fails to reconcile, by ``namespace/name``."""
        by_name = {name: outcome.degraded_reason for name, outcome in self.outcomes.items()}
        by_name |= {name: reasons.RECONCILE_FAILED for name, world in self._led.items() if self._keeps_failing(world)}
        return {name: reason for name, reason in by_name.items() if reason}

    @property
    def event_counts(self) -> Mapping[str, int]:
        """The number of Kubernetes Events that reconciles have emitted for Worlds, by reason."""
        return self._context.event_counts

    @property
    def _led(self) -> dict[str, ManagedWorld]:
        return {
            f"{key.namespace}/{key.name}": world
            for key, world in self._managed.items()
            if self.leadership.term(key.namespace) == world.term
        }


def _differs(previous: Outcome, outcome: Outcome) -> bool:
    return (previous.fingerprint.facts, previous.degraded_reason) != (
        outcome.fingerprint.facts,
        outcome.degraded_reason,
    )
