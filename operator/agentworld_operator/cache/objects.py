"""The cached custom resources, and the cached objects that have a World's label.

An object arrives by three routes, in any order: a watch event, a list, or the response to one of our writes. The cache
keeps the newest version, so that a reconcile always sees the writes of the previous one. Objects are stored serialized
and with only the ``managedFields`` that a reconcile reads, which takes a tenth of the memory and gives each reader its
own copy.
"""

from __future__ import annotations

import marshal
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from agentworld_core.bounded_dict import BoundedDict
from agentworld_operator.cache.changes import OnChange, WorldKey, priority_of, relevant_part, world_of
from agentworld_operator.kube import OWN_KINDS
from agentworld_operator.plan.ownership import relevant_managers
from agentworld_operator.queue import Priority
from agentworld_operator.resources.objects import Object, name_of, uid_of, version_of

MAX_TOMBSTONES = 10_000
"""The number of deletions that are remembered, so that an older response does not bring an object back."""


class _Entry(NamedTuple):
    data: bytes
    world: WorldKey
    uid: str
    version: int
    digest: int
    """A hash of the part whose change needs a reconcile."""
    mark: int
    """The cache's ``mark`` when the entry was stored."""


class _Tombstone(NamedTuple):
    version: int
    mark: int


def pack(obj: Mapping[str, Any]) -> bytes:
    """Serialize an object for a cache."""
    metadata = {field: value for field, value in obj["metadata"].items() if field != "managedFields"}
    if managers := relevant_managers(obj):
        metadata["managedFields"] = managers
    return marshal.dumps({**obj, "metadata": metadata})


def unpack(data: bytes) -> Object:
    """Return a new copy of an object that ``pack`` has serialized."""
    obj: Object = marshal.loads(data)  # noqa: S302 - the data never leaves this process
    return obj


class ObjectCache:
    """The objects of all Worlds by kind, namespace and name. Each relevant change is reported to ``on_change``."""

    def __init__(self, on_change: OnChange):
        self._on_change = on_change
        self._entries: dict[str, dict[str, dict[str, _Entry]]] = {}
        self._names: dict[tuple[str, WorldKey], set[str]] = {}
        self._tombstones: BoundedDict[str, _Tombstone] = BoundedDict(max_size=MAX_TOMBSTONES)
        self.mark = 0
        """A counter of the updates. Read it before a list, to tell later which entries may be newer than that list."""

    def get(self, kind: str, namespace: str, name: str) -> Object | None:
        """Return a cached object, or None."""
        entry = self._entry(kind, namespace, name)
        return None if entry is None else unpack(entry.data)

    def of_world(self, kind: str, world: WorldKey) -> list[Object]:
        """Return the cached objects of one kind that belong to a World, sorted by name."""
        names = sorted(self._names.get((kind, world), ()))
        return [unpack(self._entries[kind][world.namespace][name].data) for name in names]

    def named(self, kind: str, name: str) -> list[Object]:
        """Return the cached objects of one kind and name in all namespaces."""
        return [unpack(entries[name].data) for entries in self._entries.get(kind, {}).values() if name in entries]

    def has(self, kind: str, world: WorldKey) -> bool:
        """Return whether a World has a cached object of this kind."""
        return (kind, world) in self._names

    def put(self, kind: str, obj: Mapping[str, Any], *, is_listed: bool = False) -> None:
        """Store an object, unless the cache knows a newer version or a later deletion."""
        entry = self._entry(kind, obj["metadata"]["namespace"], name_of(obj))
        known = entry or self._tombstones.get(uid_of(obj))
        if known is None or known.version < version_of(obj):
            self._store(kind, obj, entry, is_listed=is_listed)

    def remove(self, kind: str, obj: Mapping[str, Any]) -> None:
        """Record that an object was deleted or has lost its World's label, unless the cache has a newer one."""
        namespace, name = obj["metadata"]["namespace"], name_of(obj)
        entry = self._entry(kind, namespace, name)
        if entry is not None and entry.version <= version_of(obj):
            self._drop(kind, namespace, name)
        self.mark += 1
        self._tombstones[uid_of(obj)] = _Tombstone(version_of(obj), self.mark)

    def put_listed(self, kind: str, listed: Iterable[Mapping[str, Any]], *, mark: int) -> None:
        """Store the objects of a list that was requested at ``mark``.

        The list overrules the entries from before that time even if their versions are higher, as they are after the
        cluster's database was restored from a backup.
        """
        for obj in listed:
            entry = self._entry(kind, obj["metadata"]["namespace"], name_of(obj))
            known = entry or self._tombstones.get(uid_of(obj))
            if known is None or known.mark > mark:
                self.put(kind, obj, is_listed=True)
            elif entry is None or entry.version != version_of(obj):
                self._store(kind, obj, entry, is_listed=True)

    def drop_unlisted(
        self, kind: str, scope: str | WorldKey | None, listed: Collection[tuple[str, str]], *, mark: int
    ) -> None:
        """Drop the objects of a namespace, a World or the cluster (None) that a complete list did not contain.

        ``listed`` has the namespace and name of each listed object. Entries that arrived after ``mark`` stay.
        """
        for namespace, name in self._keys(kind, scope):
            if (namespace, name) not in listed and self._entries[kind][namespace][name].mark <= mark:
                self._drop(kind, namespace, name)

    def clear(self, namespace: str | None) -> None:
        """Drop all objects of a namespace or of the cluster, without reporting a change."""
        for kind in self._entries:
            for key in self._keys(kind, namespace):
                self._pop(kind, *key)

    def _entry(self, kind: str, namespace: str, name: str) -> _Entry | None:
        return self._entries.get(kind, {}).get(namespace, {}).get(name)

    def _keys(self, kind: str, scope: str | WorldKey | None) -> list[tuple[str, str]]:
        if isinstance(scope, WorldKey):
            return [(scope.namespace, name) for name in self._names.get((kind, scope), ())]
        by_namespace = self._entries.get(kind, {})
        namespaces = by_namespace if scope is None else [scope]
        return [(namespace, name) for namespace in namespaces for name in by_namespace.get(namespace, ())]

    def _store(self, kind: str, obj: Mapping[str, Any], previous: _Entry | None, *, is_listed: bool) -> None:
        world, name = world_of(kind, obj), name_of(obj)
        if previous is not None and previous.world != world:
            self._drop(kind, previous.world.namespace, name)
            previous = None
        if world is None:
            return
        self.mark += 1
        digest = hash(repr(relevant_part(kind, obj)))
        entry = _Entry(pack(obj), world, uid_of(obj), version_of(obj), digest, self.mark)
        self._entries.setdefault(kind, {}).setdefault(world.namespace, {})[name] = entry
        self._names.setdefault((kind, world), set()).add(name)
        if previous is None or previous.digest != digest:
            self._on_change(world, priority_of(kind, obj, is_discovered=is_listed and previous is None))

    def _drop(self, kind: str, namespace: str, name: str) -> None:
        entry = self._pop(kind, namespace, name)
        self.mark += 1
        self._tombstones[entry.uid] = _Tombstone(entry.version, self.mark)
        self._on_change(entry.world, Priority.EDIT if kind in OWN_KINDS else Priority.CHANGE)

    def _pop(self, kind: str, namespace: str, name: str) -> _Entry:
        entries = self._entries[kind][namespace]
        entry = entries.pop(name)
        if not entries:
            del self._entries[kind][namespace]
        names = self._names[kind, entry.world]
        names.remove(name)
        if not names:
            del self._names[kind, entry.world]
        return entry
