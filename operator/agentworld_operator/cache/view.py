"""The API server as one reconcile of one World sees it: through the cache, or directly.

A cache may be stale, and these decisions of a reconcile cannot be undone:

- Creating a genesis, and adopting or restoring a former world.
- Creating a key, a network identity, a token or an agent seed, and destroying one.
- Signing a membership directory, a revocation, a transfer or a proposal, and sending it to a node.
- Deleting a volume, and deleting the next pod of a rolling update.
- Deactivating the module of a deleted WorldModule.

One rule covers them and any future one: a reconcile that reads from the cache may write nothing but statuses and their
Events. Any other request to the API server or to a node raises NeedsFreshRead before it is sent. The reconcile then
starts again with a ``FreshView``, and makes its decision from what the API server has now.

A status is written on condition that its resource is still the cached version. It therefore never lands on a World that
was edited, or deleted and created again, in the meantime.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NoReturn

from agentworld_core.planning.topology import WORLD_LABEL
from agentworld_operator.cache.changes import world_of
from agentworld_operator.cache.references import REFERENCED_KINDS, Reader
from agentworld_operator.cache.scope import Caches, Scope
from agentworld_operator.errors import Conflict, KubernetesError, NeedsFreshRead
from agentworld_operator.fence import fenced
from agentworld_operator.kube import CHILD_KINDS, OWN_KINDS
from agentworld_operator.plan.routes import asks_for_route
from agentworld_operator.plan.sinks import Reference
from agentworld_operator.queue import Priority
from agentworld_operator.resources.objects import Object, name_of


def refuse_write() -> NoReturn:
    """Block a write of a reconcile that has read from the cache. Use it as the check of a fence."""
    raise NeedsFreshRead("this write needs a fresh read")


class FreshView:
    """A ``KubernetesApi`` that sends every request, and stores the responses in the caches.

    A list of custom resources has only the resources of the reader's World. ``references`` collects the objects that
    were read by name, whose changes the reader depends on.
    """

    def __init__(self, caches: Caches, reader: Reader, scope_of: Callable[[str], Scope | None]):
        self._caches = caches
        self._kube = caches.kube
        self._reader = reader
        self._scope_of = scope_of
        self.references: set[Reference] = set()

    async def get(self, kind: str, namespace: str, name: str) -> Object | None:
        """Fetch an object, or return None if it does not exist."""
        if kind in REFERENCED_KINDS:
            return await self._read_reference((kind, namespace, name), fresh=True)
        mark = self._caches.objects.mark
        obj = await self._kube.get(kind, namespace, name)
        if kind == "World" and (namespace, name) == self._reader.world:
            self._store_listed(kind, [] if obj is None else [obj], mark=mark)
        return obj

    async def find(self, kind: str, namespace: str, *, labels: Mapping[str, str] | None = None) -> list[Object]:
        """List the objects of a kind that have the given labels."""
        mark = self._caches.objects.mark
        listed = await self._kube.find(kind, namespace, labels=labels)
        if self._is_cached_list(kind, namespace, labels):
            listed = [obj for obj in listed if world_of(kind, obj) == self._reader.world]
            self._store_listed(kind, listed, mark=mark)
        return listed

    async def create(self, obj: Object) -> Object:
        """Create an object and return it as stored."""
        return self._store_written(await self._kube.create(obj))

    async def apply(self, obj: Object) -> Object:
        """Apply an object and return it as stored."""
        return self._store_written(await self._kube.apply(obj))

    async def patch(self, kind: str, namespace: str, name: str, patch: Mapping[str, Any]) -> Object:
        """Patch an object and return it as stored."""
        return self._store_written(await self._kube.patch(kind, namespace, name, patch))

    async def patch_status(self, kind: str, namespace: str, name: str, patch: Mapping[str, Any]) -> Object:
        """Patch the status of a resource and return the resource as stored."""
        return self._store_written(await self._kube.patch_status(kind, namespace, name, patch))

    async def delete(self, kind: str, namespace: str, name: str, *, uid: str) -> None:
        """Delete an object. The cache keeps it until its event arrives, because a finalizer may delay the deletion."""
        await self._kube.delete(kind, namespace, name, uid=uid)

    async def read_log(self, namespace: str, pod: str, *, container: str, limit: int) -> bytes:
        """Return the first ``limit`` bytes of a container's log."""
        return await self._kube.read_log(namespace, pod, container=container, limit=limit)

    async def read_path(self, path: str) -> bytes:
        """Return the content at a path that is not a resource."""
        return await self._kube.read_path(path)

    def _is_cached_list(self, kind: str, namespace: str, labels: Mapping[str, str] | None) -> bool:
        """Return whether a list asks for exactly the objects that the cache holds for the reader's World."""
        world = self._reader.world
        if kind in OWN_KINDS:
            return namespace == world.namespace and not labels
        return kind in CHILD_KINDS and namespace == world.namespace and labels == {WORLD_LABEL: world.name}

    async def _read_reference(self, reference: Reference, *, fresh: bool) -> Object | None:
        self.references.add(reference)
        fetch = functools.partial(self._kube.get, *reference)
        return await self._caches.references.read(self._reader, reference, fetch, fresh=fresh)

    def _store_listed(self, kind: str, listed: list[Object], *, mark: int) -> None:
        keys = {(obj["metadata"]["namespace"], name_of(obj)) for obj in listed}
        self._caches.objects.put_listed(kind, listed, mark=mark)
        self._caches.objects.drop_unlisted(kind, self._reader.world, keys, mark=mark)

    def _store_written(self, stored: Object) -> Object:
        kind = stored["kind"]
        if kind in (*OWN_KINDS, *CHILD_KINDS):
            self._caches.objects.put(kind, stored)
            self._caches.references.on_event(kind, "MODIFIED", stored, priority=Priority.CHANGE)
        return stored


class CachedView(FreshView):
    """A ``KubernetesApi`` that reads from the caches where they are complete, and writes only statuses.

    Use it under a fence with the check ``refuse_write``, which also covers the requests to nodes. ``allow_status``
    prepares the write of a status, and returns the check for the fence of that write.
    """

    def __init__(
        self,
        caches: Caches,
        reader: Reader,
        scope_of: Callable[[str], Scope | None],
        *,
        allow_status: Callable[[], Awaitable[Callable[[], None]]],
    ):
        super().__init__(caches, reader, scope_of)
        self._allow_status = allow_status
        self._versions: dict[tuple[str, str], str] = {}
        self.has_written = False

    async def get(self, kind: str, namespace: str, name: str) -> Object | None:
        """Return an object from a cache if one covers it, and otherwise fetch it."""
        scope = self._scope_of(namespace)
        if scope is not None and scope.covers(kind):
            obj = self._caches.objects.get(kind, namespace, name)
            if kind in OWN_KINDS:
                return obj and self._remember_version(obj)
            if obj is not None and world_of(kind, obj) == self._reader.world:
                return obj
        if scope is not None and scope.follows_references(kind):
            return await self._read_reference((kind, namespace, name), fresh=False)
        obj = await super().get(kind, namespace, name)
        return obj and self._remember_version(obj)

    async def find(self, kind: str, namespace: str, *, labels: Mapping[str, str] | None = None) -> list[Object]:
        """Return the objects from the cache if it covers them, and otherwise list them."""
        scope, world = self._scope_of(namespace), self._reader.world
        if scope is not None and self._is_cached_list(kind, namespace, labels):
            if scope.covers(kind):
                return [self._remember_version(obj) for obj in self._caches.objects.of_world(kind, world)]
            # The scope retries an unavailable kind rarely. A World that waits for a route must notice it sooner.
            error = scope.rejection_of(kind)
            if error is not None and not asks_for_route(self._caches.objects.get("World", *world) or {}, kind):
                raise KubernetesError(error.message, status=error.status)
        return [self._remember_version(obj) for obj in await super().find(kind, namespace, labels=labels)]

    async def create(self, obj: Object) -> Object:
        """Create an Event about a status that this view has written."""
        if obj["kind"] != "Event" or not self.has_written:
            refuse_write()
        with fenced(await self._allow_status()):
            return await super().create(obj)

    async def apply(self, obj: Object) -> Object:  # noqa: ARG002 - part of the protocol
        """Raise NeedsFreshRead."""
        refuse_write()

    async def patch(self, kind: str, namespace: str, name: str, patch: Mapping[str, Any]) -> Object:  # noqa: ARG002
        """Raise NeedsFreshRead."""
        refuse_write()

    async def delete(self, kind: str, namespace: str, name: str, *, uid: str) -> None:  # noqa: ARG002
        """Raise NeedsFreshRead."""
        refuse_write()

    async def patch_status(self, kind: str, namespace: str, name: str, patch: Mapping[str, Any]) -> Object:
        """Patch the status of a resource. Raise NeedsFreshRead if it has changed since this view read it."""
        try:
            with fenced(await self._allow_status()):
                stored = await self._kube.patch_status(kind, namespace, name, patch, self._versions[kind, name])
        except Conflict:
            refuse_write()
        self.has_written = True
        return self._remember_version(self._store_written(stored))

    def _remember_version(self, obj: Object) -> Object:
        self._versions[obj["kind"], name_of(obj)] = obj["metadata"]["resourceVersion"]
        return obj
