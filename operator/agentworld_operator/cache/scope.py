"""Fill the caches for one watched namespace, or for the whole cluster.

The custom resources are listed here, and kopf watches them from the version of such a list (see ``watches``). The list
is repeated every few minutes, which finds a watch that has missed events and a namespace that has become forbidden.

All other kinds have an informer. The informers start once a custom resource is known, so that an empty namespace costs
no connections for them.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, Protocol

from agentworld_control.operator_lease import LEASE
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.planning.topology import WORLD_LABEL
from agentworld_operator.cache.informer import Informer
from agentworld_operator.cache.missed_events import MissedEvents
from agentworld_operator.cache.objects import ObjectCache
from agentworld_operator.cache.references import REFERENCED_KINDS, ReferenceCache
from agentworld_operator.errors import KubernetesError, choose_remedy, describe_error
from agentworld_operator.kube import (
    CHILD_KINDS,
    OPTIONAL_KINDS,
    OWN_KINDS,
    PROPOSAL_KINDS,
    REQUIRED_KINDS,
    ApiClient,
    Query,
    describe_scope,
)
from agentworld_operator.queue import Priority
from agentworld_operator.resources.objects import Object, label, name_of, uid_of, version_of

log = logging.getLogger(__name__)

LIST_RETRY_SECONDS = 5.0

YIELD_PAUSES, YIELD_PAUSE_SECONDS = 40, 0.05
"""While an edit is in progress, a list waits for up to this many pauses before it requests its next page."""

RESOURCES_PER_INTERVAL = 1_000
"""A scope with more custom resources is listed less often, in proportion.

Listing the resources of 500 Worlds keeps the API server and the event loop busy for about 15 seconds, and delays edits.
"""

MAX_LISTS = 4
"""The number of lists in progress across all scopes. It limits the memory and the API load at a start."""


class ScopeListener(Protocol):
    """The callbacks through which a scope reports its state."""

    def on_synced(self, scope: Scope) -> None:
        """Start the reconciles that have waited for the first lists."""
        ...

    def on_abandoned(self, scope: Scope) -> None:
        """Forget the Worlds of a scope that the operator may not read any more."""
        ...

    def on_user_secret(self, namespace: str) -> None:
        """Handle the change of any Secret without a World's label."""
        ...

    def on_lease_event(self, lease: Object) -> None:
        """Handle a change of the operator's Lease in a namespace."""
        ...


@dataclass(frozen=True, kw_only=True)
class Caches:
    """The caches, and the other state that all scopes share."""

    kube: ApiClient
    objects: ObjectCache
    references: ReferenceCache
    lists: asyncio.Semaphore
    """Limits the number of lists in progress."""
    is_editing: Callable[[], bool]
    """Returns whether the reconcile of an edit is in progress."""
    has_listed: asyncio.Event
    """Set once any scope has listed the custom resources."""
    restart_watches: asyncio.Event
    """Set when kopf must start again, because it has missed events or the set of available kinds has changed."""


class _Listing(NamedTuple):
    """The resourceVersion of a complete list, and those of its objects by uid."""

    version: str
    versions: dict[str, int]


class Scope:
    """One watched namespace, or the whole cluster, with the state of its lists and watches."""

    def __init__(self, namespace: str | None, caches: Caches, listener: ScopeListener):
        self.namespace = namespace
        self._caches = caches
        self._listener = listener
        self.kinds: tuple[str, ...] = ()
        """The custom resources that the cache has. An optional kind is left out while its CRD or role is missing."""
        self.error = ""
        """Why the last list failed; empty if it succeeded."""
        self.missed = MissedEvents()
        self.watch_events = 0
        self._rejections: dict[str, KubernetesError] = {}
        self._counts: dict[str, int] = {}  # of the custom resources in the last list, by kind
        self._listings: dict[str, _Listing] = {}  # the last list of each kind, until a watch has started from it
        self._list_locks = {kind: asyncio.Lock() for kind in OWN_KINDS}
        self._children: dict[str, Informer] = {}
        self._referenced: dict[str, Informer] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._is_used = False

    def __str__(self) -> str:
        return describe_scope(self.namespace)

    @property
    def is_synced(self) -> bool:
        """Whether each kind has been listed, or has failed to be."""
        informers = [*self._children.values(), *self._referenced.values()]
        return bool(self.kinds and informers) and all(informer.was_attempted for informer in informers)

    def covers(self, kind: str) -> bool:
        """Return whether the cache has all objects of a kind that belong to a World."""
        return kind in self.kinds or (kind in self._children and self._children[kind].is_synced)

    def follows_references(self, kind: str) -> bool:
        """Return whether changes to any object of a kind are reported, whatever its labels."""
        return kind in self._referenced and self._referenced[kind].is_synced

    def rejection_of(self, kind: str) -> KubernetesError | None:
        """Return the API server's refusal to list an optional kind, which the cluster or the operator's role lacks."""
        if kind in OPTIONAL_KINDS and kind in self._children:
            return self._children[kind].rejection
        return self._rejections.get(kind)

    async def run(self, interval: float) -> None:
        """List the custom resources about every ``interval`` seconds, or less often if there are many."""
        try:
            while True:
                await self.relist()
                jitter = random.uniform(0.8, 1.0)  # noqa: S311 - spreads the lists of the namespaces over time
                stretch = max(1.0, sum(self._counts.values()) / RESOURCES_PER_INTERVAL)
                await asyncio.sleep(min(LIST_RETRY_SECONDS, interval) if self.error else interval * stretch * jitter)
        finally:
            await self.stop_informers()

    async def relist(self) -> None:
        """List the custom resources. A failure is logged and recorded in ``error``, but not raised."""
        # A retry follows within seconds, when the events may still be in flight.
        checks_watches = not self.error
        try:
            for kind in REQUIRED_KINDS:
                await self._list_resources(kind, checks_watch=checks_watches)
            optional = [kind for kind in PROPOSAL_KINDS if await self._list_optional(kind, checks_watch=checks_watches)]
        except Exception as error:
            message = f"failed to list resources in {self}: {describe_error(error)}"
            if message != self.error:
                advice = "check that the namespace exists, and that the chart's CRDs and RoleBinding are installed"
                remedy = choose_remedy(error, if_rejected=advice)
                is_internal = not isinstance(error, AgentWorldError)
                log.warning("%s. Retrying; if this persists, %s", message, remedy, exc_info=is_internal)
            self.error = message
            return
        if self.error:
            log.info("listing resources in %s succeeded again", self)
        self.error = ""
        if self.missed.deaf:
            log.warning("the watch of %s in %s has missed changes, restarting it", ", ".join(self.missed.deaf), self)
            self._caches.restart_watches.set()
        self.kinds = (*REQUIRED_KINDS, *optional)
        self._caches.has_listed.set()
        if self._is_used:
            self.start_informers()
        self._report_if_synced()

    async def prepare_watch(self, kind: str) -> str:
        """Return the resourceVersion after which a new watch of a custom resource must deliver all events.

        A list serves only one watch. The next watch may be starting because the API server has discarded that version.
        """
        async with self._list_locks[kind]:
            if kind not in self._listings:
                await self._record_listing(kind)
            listing = self._listings.pop(kind)
        self.missed.on_watch_started(kind, listing.versions)
        return listing.version

    def on_event(self, kind: str, event: str, obj: Object) -> None:
        """Handle a watch event of a custom resource or of an object with a World's label."""
        self.watch_events += 1
        if kind in OWN_KINDS:
            self.missed.on_event(kind, event, obj)
        if event == "DELETED":
            self._caches.objects.remove(kind, obj)
        else:
            self._caches.objects.put(kind, obj)

    def start_informers(self) -> None:
        """Start listing and watching the kinds that Worlds use, unless that has begun.

        The first list of the custom resources goes before, because it finds the edits that are waiting.
        """
        self._is_used = True
        if self._children or not self.kinds:
            return
        kube, namespace = self._caches.kube, self.namespace

        def create(query: Query, relist: Callable[[Query], Awaitable[str]], on_event: Any) -> Informer:
            return Informer(kube, query, relist=relist, on_event=on_event, on_attempt=self._report_if_synced)

        leases = create(Query("Lease", namespace, fields=f"metadata.name={LEASE}"), self._list_leases, self._on_lease)
        self._referenced = {
            kind: create(Query(kind, namespace, metadata_only=True), self._skip_list, self._on_reference)
            for kind in REFERENCED_KINDS
        }
        self._children = {
            kind: create(Query(kind, namespace, WORLD_LABEL), self._list, self.on_event) for kind in CHILD_KINDS
        }
        groups = {"leases": [leases], "references": self._referenced.values(), "children": self._children.values()}
        for group, informers in groups.items():
            self._tasks += [asyncio.create_task(informer.run(), name=f"watch-{group}") for informer in informers]

    async def stop_informers(self) -> None:
        """Stop the informers, and wait until their connections are closed."""
        tasks, self._tasks, self._children, self._referenced = self._tasks, [], {}, {}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _report_if_synced(self) -> None:
        if self.is_synced:
            self._listener.on_synced(self)

    async def _list(self, query: Query, versions: dict[str, int] | None = None) -> str:
        """Replace the cached objects of a kind with a list, and return its version. Add those of the objects by uid."""
        cache, listed, version = self._caches.objects, set(), ""
        async with self._caches.lists:
            mark = cache.mark
            async for page in self._caches.kube.pages(query):
                cache.put_listed(query.kind, page.items, mark=mark)
                listed |= {(obj["metadata"]["namespace"], name_of(obj)) for obj in page.items}
                if versions is not None:
                    versions |= {uid_of(obj): version_of(obj) for obj in page.items}
                version = page.version
                await self._yield_to_edits()
        cache.drop_unlisted(query.kind, self.namespace, listed, mark=mark)
        return version

    async def _yield_to_edits(self) -> None:
        """Leave the event loop to an edit for a moment. Parsing a page would delay each of its requests."""
        for _ in range(YIELD_PAUSES):
            if not (self.kinds and self._caches.is_editing()):
                return
            await asyncio.sleep(YIELD_PAUSE_SECONDS)

    async def _record_listing(self, kind: str) -> dict[str, int]:
        """List a custom resource, keep the result for the next watch, and return the versions by uid."""
        versions: dict[str, int] = {}
        self._listings[kind] = _Listing(await self._list(Query(kind, self.namespace), versions), versions)
        return versions

    async def _list_resources(self, kind: str, *, checks_watch: bool) -> None:
        try:
            async with self._list_locks[kind]:
                versions = await self._record_listing(kind)
        except KubernetesError as error:
            # Deleting a namespace deletes our RoleBinding in it, so the API server answers 403.
            if kind == "World" and error.status in (403, 404):
                await self._abandon()
            raise
        self._counts[kind] = len(versions)
        if checks_watch:
            self.missed.check(kind, versions)

    async def _list_optional(self, kind: str, *, checks_watch: bool) -> bool:
        """List the WorldModules or AgentKeys, and return whether the cache has them.

        The CRDs and roles may be managed apart from the chart, and be older. Worlds must be served all the same.
        """
        try:
            await self._list_resources(kind, checks_watch=checks_watch)
        except Exception as error:
            remedy = choose_remedy(error, if_rejected="install the CRDs and roles of this version of the chart")
            message = f"failed to list the {kind}s in {self}: {describe_error(error)}"
            log.warning("%s; if this persists, %s", message, remedy, exc_info=not isinstance(error, AgentWorldError))
            if not isinstance(error, KubernetesError) or error.status not in (403, 404):
                return kind in self.kinds
            if kind not in self._rejections:
                self._caches.restart_watches.set()  # kopf may have started already, and would repeat its requests
            self._rejections[kind] = error
            self.missed.check(kind, {})
            return False
        if self._rejections.pop(kind, None) is not None:
            self._caches.restart_watches.set()  # kopf looks for the CRDs only when it starts
        return True

    async def _abandon(self) -> None:
        """Drop the objects and stop the informers of this scope, until it can be listed again."""
        self.kinds, self._is_used, self._listings = (), False, {}
        for kind in OWN_KINDS:
            self.missed.check(kind, {})
        await self.stop_informers()
        self._caches.objects.clear(self.namespace)
        self._listener.on_abandoned(self)

    async def _skip_list(self, query: Query) -> str:
        """Start the watch of a referenced kind at the present. The objects are read when a reconcile needs them."""
        version = await self._caches.kube.current_version(query)
        self._caches.references.invalidate_all(query.kind, self.namespace)
        return version

    def _on_reference(self, kind: str, event: str, obj: Object) -> None:
        # A user's Secret may hold a token that the edit revokes. The operator reads its own Secrets by name only to
        # check that the name is free.
        may_revoke = kind == "Secret" and not label(obj, WORLD_LABEL)
        if may_revoke:
            self._listener.on_user_secret(obj["metadata"]["namespace"])
        self._caches.references.on_event(
            kind, event, obj, priority=Priority.REVOCATION if may_revoke else Priority.EDIT
        )

    async def _list_leases(self, query: Query) -> str:
        version = ""
        async for page in self._caches.kube.pages(query):
            for lease in page.items:
                self._listener.on_lease_event(lease)
            version = page.version
        return version

    def _on_lease(self, _kind: str, _event: str, lease: Object) -> None:
        self._listener.on_lease_event(lease)
