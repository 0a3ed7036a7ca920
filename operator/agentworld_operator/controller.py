"""The controller, which turns watch events and timers into reconciles.

A World is queued for a reconcile when a watch reports a relevant change, when a poll shows that its nodes' status has
changed, when its previous reconcile asked to be repeated, and on every periodic relist, which covers lost watch events.
Only the operator that holds a namespace's Lease reconciles the Worlds in that namespace.

One tenant's failure must not affect another. Each watched namespace is therefore listed and watched separately, each
World is polled separately, and no failure of a namespace or a World fails the probes.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import os
import platform
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from agentworld_control import conditions as reasons
from agentworld_core.errors import AgentWorldError
from agentworld_core.planning.topology import WORLD_LABEL
from agentworld_operator.agent_keys.controller import AgentKeyController
from agentworld_operator.errors import KubernetesError, NotLeading, ReconcileTimeout, describe_error
from agentworld_operator.fence import fenced
from agentworld_operator.kube import OWN_KINDS, PROPOSAL_KINDS, REQUIRED_KINDS
from agentworld_operator.leadership import LEASE, Leadership
from agentworld_operator.modules.controller import ModuleController
from agentworld_operator.plan.pod_state import is_status_current, phase_of
from agentworld_operator.queue import WorkQueue
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.events import WARNING, EventRecord, post_event
from agentworld_operator.reconcile.ledger_access import LedgerAccess
from agentworld_operator.reconcile.report import report_failure
from agentworld_operator.reconcile.world import Outcome, needs_reconcile, reconcile_world
from agentworld_operator.resources.objects import Object, digest_of, label, uid_of

log = logging.getLogger(__name__)

BLOCK_STATUS_INTERVAL_SECONDS = 10.0
"""The minimum time between reconciles of a World whose only change is new blocks. Each one writes the status."""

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

LIST_RETRY_SECONDS = 5.0


def monotonic() -> float:
    """Return ``time.monotonic()``, looked up on every call so that tests can replace the clock."""
    return time.monotonic()


class _LastReconcile(NamedTuple):
    """The outcome of a World's last successful reconcile, and the monotonic time in seconds at which it finished."""

    outcome: Outcome
    finished_at: float


class Scope:
    """One watched namespace, or the whole cluster, with the state of its lists and watches."""

    def __init__(self, namespace: str | None):
        self.namespace = namespace
        self.watches = WatchMemory()
        self.readable = asyncio.Event()
        """Set by a successful list, and cleared when access is denied. The watches start only while it is set."""
        self.restart_watches = asyncio.Event()
        self.kinds: tuple[str, ...] = OWN_KINDS
        """The custom resources to watch. An optional kind is left out while its CRD or its permission is missing."""
        self.error = ""
        """Why the last list failed; empty if it succeeded."""
        self.checked_at: float | None = None
        """The time at which the watches were last checked for missed events, by comparing them with a fresh list."""

    def __str__(self) -> str:
        return f"namespace {self.namespace}" if self.namespace else "all namespaces"


class Controller:
    """Schedules the reconciles of all Worlds in the watched namespaces, and provides data for probes and metrics."""

    def __init__(self, context: Context, *, clock: Callable[[], float] = monotonic):
        self._context = context
        self._settings = settings = context.settings
        self.queue: WorkQueue[WorldKey] = WorkQueue(clock=clock, group_of=lambda key: key.namespace)
        self.scopes = {namespace: Scope(namespace) for namespace in settings.namespaces or (None,)}
        self._clock = clock
        self._last_reconciles: dict[WorldKey, _LastReconcile] = {}
        """The last successful reconcile of each World that this operator manages."""
        self._contexts: dict[WorldKey, Context] = {}
        self._known_keys: set[WorldKey] = set()
        """The Worlds that have been queued and are not known to be deleted, even if another operator manages them."""
        self._name = f"{settings.own_namespace}/{settings.own_name or f'{platform.node()}-{os.getpid()}'}"
        self.leadership = Leadership(context.kube, self._name, self, clock=clock)
        self._modules = ModuleController(context, self.leadership, access_to=self._ledger_access, clock=clock)
        self._agent_keys = AgentKeyController(context, self.leadership, access_to=self._ledger_access, clock=clock)
        self._failing_since: dict[WorldKey, float] = {}
        self._polling: set[WorldKey] = set()
        self._has_listed = False
        self.polls = 0
        self.watch_events = 0

    def on_event(self, kind: str, event: str, obj: Mapping[str, Any]) -> None:
        """Handle a watch event: queue a reconcile of the object's World if the change is relevant.

        If a World with ``deletionPolicy: Delete`` was deleted, also record that its remaining objects must be deleted.
        """
        self.watch_events += 1
        scope = self.scopes.get(None) or self.scopes.get(obj["metadata"].get("namespace"))
        if scope is None:
            return
        key = scope.watches.on_event(kind, event, obj)
        deletes_data = (
            kind == "World" and event == "DELETED" and (obj.get("spec") or {}).get("deletionPolicy") == "Delete"
        )
        # With ``kubectl delete --cascade=orphan`` the user keeps all objects, regardless of the policy.
        if deletes_data and "orphan" not in (obj["metadata"].get("finalizers") or []):
            self._context.pending_cleanups.add((str(obj["metadata"]["namespace"]), uid_of(obj)))
        if key is not None:
            self.queue.add(key)
            if kind in ("World", "AgentKey"):
                self._agent_keys.request_check(key, is_urgent=kind == "AgentKey")

    async def run(self) -> None:
        """Run leader election, the workers, the relists and the polls until cancelled, then release the Leases."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self.leadership.run())
                workers, detach_seconds = self._settings.workers, self._settings.detach_seconds
                group.create_task(self.queue.run(self._reconcile, workers=workers, detach_seconds=detach_seconds))
                group.create_task(self._modules.run())
                group.create_task(self._agent_keys.run())
                for scope in self.scopes.values():
                    group.create_task(self._relist_forever(scope))
                group.create_task(self._poll_forever())
        finally:
            await self.leadership.release()

    def has_worlds(self, namespace: str) -> bool:
        """Return whether a World of this namespace has been queued and is not known to be deleted.

        Leader election uses this to decide whether the namespace needs a Lease.
        """
        return any(key.namespace == namespace for key in self._known_keys)

    def on_lease_acquired(self, namespace: str) -> None:
        """Queue all known Worlds of a namespace whose Lease this operator has just acquired."""
        for key in self._known_keys:
            if key.namespace == namespace:
                self.queue.add(key)
                self._agent_keys.request_check(key)

    async def report_other_operator(self, namespace: str, other: str) -> None:
        """Warn, in the log and in an Event on each World, that the operator ``other`` manages the namespace."""
        message = (
            f"operator {other} manages namespace {namespace} and holds its Lease {LEASE}. Operator {self._name} also"
            " watches this namespace, but makes no changes in it. Uninstall one of the operators, or give them"
            " different watchNamespaces"
        )
        log.warning("%s", message)
        await self._warn_worlds(namespace, reasons.OTHER_OPERATOR, message)

    async def report_lease_failure(self, namespace: str, error: KubernetesError) -> None:
        """Post a warning Event on each World of a namespace for which the Lease requests keep failing."""
        message = (
            f"operator {self._name} failed to acquire Lease {LEASE}, so changes are not applied and the status is"
            f" outdated: {error}. Check the namespace's quota, its admission policies and the operator's RoleBinding"
        )
        await self._warn_worlds(namespace, reasons.RECONCILE_FAILED, message)

    async def _warn_worlds(self, namespace: str, reason: str, message: str) -> None:
        for world in await self._context.kube.find("World", namespace):
            await post_event(self._context, world, EventRecord(reason, message, type=WARNING))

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
        if self._has_listed:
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
        return {kind for scope in self.scopes.values() for kind in scope.watches.deaf}

    @property
    def worlds(self) -> int:
        """The number of existing Worlds that this operator manages and has reconciled."""
        return len(self._last_reconciles)

    @property
    def degraded_reasons(self) -> dict[str, str]:
        """The condition reason of each World that is invalid, degraded or fails to reconcile, by ``namespace/name``."""
        reason_by_key = {key: last.outcome.degraded_reason for key, last in self._last_reconciles.items()}
        reason_by_key |= {key: reasons.RECONCILE_FAILED for key in self._failing_since if self._keeps_failing(key)}
        return {f"{key.namespace}/{key.name}": reason for key, reason in reason_by_key.items() if reason}

    @property
    def unconfirmed(self) -> int:
        """The number of revoked keys, across all Worlds, whose revocation some node has not confirmed."""
        return sum(last.outcome.unconfirmed for last in self._last_reconciles.values())

    @property
    def outdated(self) -> dict[str, int]:
        """The number of validators and Deployments that still await a rollout, by ``namespace/name`` of their World.

        Worlds that have none are omitted.
        """
        counts = {f"{key.namespace}/{key.name}": last.outcome.outdated for key, last in self._last_reconciles.items()}
        return {world: count for world, count in counts.items() if count}

    @property
    def event_counts(self) -> Mapping[str, int]:
        """The number of Kubernetes Events that reconciles have emitted for Worlds, by reason."""
        return self._context.event_counts

    async def relist(self, namespace: str | None = None) -> None:
        """List the custom resources of a watched namespace (None for the whole cluster) and queue every World.

        This covers lost watch events. A failure is logged and recorded in the scope, but not raised.
        """
        scope = self.scopes[namespace]
        try:
            listed = {kind: await self._list(scope, kind) for kind in REQUIRED_KINDS}
            listed |= await self._list_optional(scope)
        except Exception as error:
            message = f"failed to list resources in {scope}: {describe_error(error)}"
            if message != scope.error:
                remedy = "check that the namespace exists, and that the chart's CRDs and RoleBinding are installed"
                is_internal = not isinstance(error, AgentWorldError)
                log.warning("%s. Retrying; if this persists, %s", message, remedy, exc_info=is_internal)
            scope.error = message
            return
        if scope.error:
            log.info("listing resources in %s succeeded again", scope)
        scope.error = ""
        self._has_listed = True
        scope.readable.set()
        self._check_watches(scope, listed)
        # Also queue the Worlds that were not listed. They may have been deleted without a watch event.
        for key in self._known_worlds(scope):
            self.queue.add(key)

    async def _list(self, scope: Scope, kind: str) -> list[Object]:
        """List the objects of one kind in a scope, queue their Worlds, and return the objects."""
        try:
            resources = await self._context.kube.find(kind, scope.namespace)
        except KubernetesError as error:
            # Deleting a namespace deletes our RoleBinding in it, so the API server answers 403.
            if kind == "World" and error.status in (403, 404):
                self._abandon(scope)
            raise
        for obj in resources:
            if (key := world_of(kind, obj)) is not None:
                self.queue.add(key)
                if kind == "AgentKey":
                    self._agent_keys.request_check(key)
        return resources

    async def _list_optional(self, scope: Scope) -> dict[str, list[Object]]:
        """List the WorldModules and AgentKeys of a scope, by kind, and watch each kind only while that works.

        The CRDs and roles may be managed apart from the chart, and be older. Worlds must be served all the same.
        """
        listed, watched = {}, []
        for kind in PROPOSAL_KINDS:
            try:
                listed[kind] = await self._list(scope, kind)
            except KubernetesError as error:
                remedy = "if this persists, install the CRDs and roles of this version of the chart"
                log.warning("failed to list the %ss in %s: %s; %s", kind, scope, error, remedy)
                if error.is_rejection:
                    scope.watches.check(kind, [])
                elif kind in scope.kinds:
                    watched.append(kind)
            else:
                watched.append(kind)
        kinds = (*REQUIRED_KINDS, *watched)
        if kinds != scope.kinds:
            scope.kinds = kinds
            scope.restart_watches.set()
        return listed

    def _abandon(self, scope: Scope) -> None:
        """Stop the watches, polls and Lease renewals of a scope until it can be listed again."""
        scope.readable.clear()
        scope.restart_watches.set()
        scope.watches = WatchMemory()
        for key in self._known_worlds(scope):
            self._forget(key)
            self._known_keys.discard(key)

    def _known_worlds(self, scope: Scope) -> list[WorldKey]:
        return [key for key in self._known_keys if scope.namespace in (None, key.namespace)]

    def _check_watches(self, scope: Scope, listed: Mapping[str, list[Object]]) -> None:
        """Restart the watches of a namespace (or of the whole cluster) if a fresh list shows that they missed changes.

        ``listed`` has the listed objects by kind. The check runs at most once per relist interval.
        """
        now = self._clock()
        if scope.checked_at is not None and now - scope.checked_at < self._settings.relist_seconds:
            return  # A retry follows within seconds, when the events may still be in flight.
        scope.checked_at = now
        for kind, objects in listed.items():
            scope.watches.check(kind, objects)
        if scope.watches.deaf:
            log.warning("the watch of %s in %s has missed changes, restarting it", ", ".join(scope.watches.deaf), scope)
            scope.restart_watches.set()

    async def poll(self) -> None:
        """Poll the nodes of every managed World once, and queue the Worlds whose observed state has changed."""
        self.polls += 1
        for key in [key for key in self._last_reconciles if self.leadership.term(key.namespace) is None]:
            del self._last_reconciles[key]  # the new leader of the namespace polls these nodes
        await asyncio.gather(*(self._poll_world(key, last) for key, last in list(self._last_reconciles.items())))

    async def _reconcile(self, key: WorldKey) -> float | None:
        """Reconcile a World if this operator holds its namespace's Lease, and otherwise try to acquire the Lease.

        Return the delay in seconds until the next reconcile, or None if none needs to be scheduled.
        """
        self._known_keys.add(key)
        term = self.leadership.term(key.namespace)
        if term is None:
            # The World is queued again when we acquire the Lease.
            self._forget(key)
            self.leadership.join(key.namespace)
            return None
        context = self._contexts.setdefault(key, self._context.with_empty_caches())
        try:
            with fenced(functools.partial(self.leadership.check, key.namespace, term)):
                outcome = await self._reconcile_or_report(context, key)
        except NotLeading as error:
            log.warning("%s: aborting the reconcile: %s", key, error)
            return 0.0
        except Exception:
            if self._keeps_failing(key):
                self._modules.queue.add(key)  # their statuses must show the failure too
                self._agent_keys.on_world_reconciled(key)
            raise
        self._modules.queue.add(key)
        self._agent_keys.on_world_reconciled(key)
        if outcome.exists:
            self._last_reconciles[key] = _LastReconcile(outcome, self._clock())
        else:
            self._forget(key)
            self._known_keys.discard(key)
        return outcome.requeue_seconds

    async def _reconcile_or_report(self, context: Context, key: WorldKey) -> Outcome:
        """Reconcile a World. If that keeps failing, report it in the status, which would otherwise still show Ready."""
        started = self._clock()
        try:
            outcome = await self._reconcile_in_time(context, key)
        except NotLeading:
            raise
        except Exception as error:
            self._failing_since.setdefault(key, started)
            if self._keeps_failing(key):
                try:
                    async with asyncio.timeout(REPORT_TIMEOUT_SECONDS):
                        await report_failure(context, key.namespace, key.name, describe_error(error))
                except (KubernetesError, TimeoutError) as report_error:
                    log.warning("%s: failed to record the reconcile error in the status: %r", key, report_error)
            raise
        self._failing_since.pop(key, None)
        return outcome

    async def _reconcile_in_time(self, context: Context, key: WorldKey) -> Outcome:
        """Reconcile a World, and raise ReconcileTimeout if that takes longer than the configured timeout."""
        seconds = self._settings.reconcile_timeout_seconds
        limit = asyncio.timeout(seconds)
        try:
            async with limit:
                return await reconcile_world(context, key.namespace, key.name)
        except TimeoutError:
            if not limit.expired():
                raise  # the timeout of one step, whose traceback the log must show
            remedy = "check the API server, its admission webhooks, and the World's nodes and bucket"
            raise ReconcileTimeout(f"the reconcile did not finish within {seconds:g} s", remedy=remedy) from None

    def _keeps_failing(self, key: WorldKey) -> bool:
        return key in self._failing_since and self._clock() - self._failing_since[key] >= FAILING_SECONDS

    def _ledger_access(self, namespace: str, name: str) -> LedgerAccess | None:
        last = self._last_reconciles.get(WorldKey(namespace, name))
        return None if last is None else last.outcome.ledger

    def _forget(self, key: WorldKey) -> None:
        self._failing_since.pop(key, None)
        self._last_reconciles.pop(key, None)
        self._contexts.pop(key, None)
        self._agent_keys.forget(key)

    async def _poll_world(self, key: WorldKey, last: _LastReconcile) -> None:
        """Poll one World, and queue it if its observed state differs from that of its last reconcile."""
        context = self._contexts.get(key)
        new_blocks_count = self._clock() >= last.finished_at + BLOCK_STATUS_INTERVAL_SECONDS
        if context is None or key in self._polling:  # the World was just deleted, or its last poll is running
            return
        self._polling.add(key)
        try:
            if (
                await needs_reconcile(context, last.outcome, blocks=new_blocks_count)
                and self._last_reconciles.get(key) is last
            ):
                self.queue.add(key)
        except Exception as error:
            log.warning("%s: failed to poll the nodes: %s", key, error, exc_info=not isinstance(error, AgentWorldError))
            # A reconcile reads the same sources, and reports a persistent failure in the World's status.
            self.queue.add(key, delay=FAILING_SECONDS)
        finally:
            self._polling.remove(key)

    async def _relist_forever(self, scope: Scope) -> None:
        interval = self._settings.relist_seconds
        while True:
            await self.relist(scope.namespace)
            await asyncio.sleep(min(LIST_RETRY_SECONDS, interval) if scope.error else interval)

    async def _poll_forever(self) -> None:
        # Rounds may overlap. If each waited for the previous one, the slowest World would delay all the others.
        async with asyncio.TaskGroup() as rounds:
            while True:
                await asyncio.sleep(self._settings.poll_seconds)
                rounds.create_task(self.poll())
                rounds.create_task(self._modules.poll())


# Filtering of watch events, and detection of watches that have stopped delivering them.
#
# An event is only a trigger: the reconcile reads the current state itself. Irrelevant events, such as our own status
# patches and Lease renewals, are recognized by comparing a digest of the object's relevant fields.


class WorldKey(NamedTuple):
    """The namespace and name of a World resource, used as its key in the work queue."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"world {self.namespace}/{self.name}"


class WatchMemory:
    """Tracks the watch events of a scope, to filter out irrelevant events and to detect missed ones.

    It stores a digest and the resourceVersion of each object. ``deaf`` lists the kinds whose watch has missed an event.
    """

    def __init__(self) -> None:
        self._digests: dict[tuple[str, str], tuple[object, ...]] = {}
        self._versions: dict[tuple[str, str], str] = {}
        self._suspects: dict[tuple[str, str], str] = {}
        self.deaf: tuple[str, ...] = ()

    def on_event(self, kind: str, event: str, obj: Mapping[str, Any]) -> WorldKey | None:
        """Record a watch event, and return the World to reconcile.

        Return None if no relevant field of the object has changed, or if the object belongs to no World.
        """
        key = (kind, uid_of(obj))
        digest = _digest(kind, obj)
        has_changed = event == "DELETED" or self._digests.get(key) != digest
        if event == "DELETED":
            self._digests.pop(key, None)
            self._versions.pop(key, None)
        else:
            self._digests[key] = digest
            self._versions[key] = str(obj["metadata"].get("resourceVersion", ""))
        return world_of(kind, obj) if has_changed else None

    def check(self, kind: str, listed: Iterable[Mapping[str, Any]]) -> None:
        """Compare a fresh list of one kind with the events seen so far, and update ``deaf``.

        The event for a listed resourceVersion may still be in flight. It counts as missed only if the next check lists
        the same version and the watch has still not delivered it.
        """
        has_missed_event = False
        for obj in listed:
            key, version = (kind, uid_of(obj)), str(obj["metadata"].get("resourceVersion", ""))
            if self._versions.get(key) == version:
                self._suspects.pop(key, None)
            elif self._suspects.get(key) == version:
                has_missed_event = True
            else:
                self._suspects[key] = version
        other_kinds = tuple(name for name in self.deaf if name != kind)
        self.deaf = (*other_kinds, kind) if has_missed_event else other_kinds


def world_of(kind: str, obj: Mapping[str, Any]) -> WorldKey | None:
    """Return the key of the World that an object belongs to, or None if the object does not refer to a World."""
    namespace = str(obj["metadata"].get("namespace", ""))
    if kind == "World":
        return WorldKey(namespace, str(obj["metadata"]["name"]))
    spec_world = str((obj.get("spec") or {}).get("world") or "")
    name = spec_world if kind in OWN_KINDS else label(obj, WORLD_LABEL)
    return WorldKey(namespace, name) if name else None


def _digest(kind: str, obj: Mapping[str, Any]) -> tuple[object, ...]:
    """Return the fields of an object whose change should trigger a reconcile, as a comparable tuple.

    The resourceVersion, the status that the operator writes itself, and the renewal time of a Lease are left out.
    """
    metadata, status = obj["metadata"], obj.get("status") or {}
    common = (
        metadata.get("generation"),
        metadata.get("deletionTimestamp"),
        str(metadata.get("labels")),
        str(metadata.get("annotations")),
        str(metadata.get("finalizers")),
    )
    if kind == "Lease":
        spec = obj.get("spec") or {}
        return (spec.get("holderIdentity"), spec.get("leaseTransitions"), metadata.get("deletionTimestamp"))
    if kind == "Pod":
        containers = [*(status.get("initContainerStatuses") or []), *(status.get("containerStatuses") or [])]
        waiting = [(item.get("state") or {}).get("waiting") for item in containers]
        conditions = [(item.get("type"), item.get("status")) for item in status.get("conditions") or []]
        return (*common, phase_of(obj), status.get("podIP"), str(conditions), str(waiting))
    if kind == "Deployment":
        # The conditions show whether the Deployment can create its pods.
        conditions = [(item.get("type"), item.get("status")) for item in status.get("conditions") or []]
        is_updating = not is_status_current(obj) or status.get("replicas", 0) > status.get("updatedReplicas", 0)
        return (*common, str(conditions), is_updating)
    if kind == "Service":
        # The load balancer status holds the Service's external address.
        return (*common, str(status.get("loadBalancer")))
    if kind in ("Secret", "ConfigMap"):
        return (*common, digest_of([obj.get("data"), obj.get("binaryData")]))
    if kind in OWN_KINDS:
        # If a user removes the status, it must be written again. The API server leaves its default in its place.
        return (*common, bool(status.keys() - {"observedGeneration"}))
    return common
