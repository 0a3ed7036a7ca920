"""The cached Secrets, ConfigMaps and Services that reconciles read by name, and that lack a World's label.

No selector can pick out these objects, and a cache of all Secrets would be as large as the cluster. The operator
therefore watches only the metadata of these kinds, and discards each event unless a reconcile has read that name. Such
an event drops the cached object, and queues the Worlds that have read it. The absence of an object is cached too.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, NamedTuple

from agentworld_core.dataclass import dataclass
from agentworld_operator.cache.changes import OnChange, WorldKey
from agentworld_operator.cache.objects import pack, unpack
from agentworld_operator.plan.sinks import Reference
from agentworld_operator.queue import Priority
from agentworld_operator.resources.objects import Object, name_of, version_of

REFERENCED_KINDS = ("Secret", "ConfigMap", "Service")

MAX_CACHED_BYTES = 64 * 1024
"""A larger object is watched, but each reconcile reads it again."""


class Reader(NamedTuple):
    """One of the reconciles of a World: that of the kind ``World``, ``WorldModule``, ``AgentKey`` or ``limit``."""

    world: WorldKey
    kind: str


@dataclass
class _Entry:
    readers: set[Reader] = dataclasses.field(default_factory=set)
    data: bytes | None = None
    """The packed object. It is empty if the object does not exist, and None if it must be read again."""
    version: int = 0
    changes: int = 0
    """The number of reported changes, which tells a read in progress that its response may be outdated."""


class ReferenceCache:
    """The objects that Worlds refer to, for as long as a reconcile depends on them."""

    def __init__(self, on_change: OnChange):
        self._on_change = on_change
        self._entries: dict[Reference, _Entry] = {}
        self._references: dict[Reader, set[Reference]] = {}

    async def read(
        self, reader: Reader, reference: Reference, fetch: Callable[[], Awaitable[Object | None]], *, fresh: bool
    ) -> Object | None:
        """Return an object, and report its future changes. Call ``fetch`` if it is not cached, or must be ``fresh``."""
        entry = self._entries.setdefault(reference, _Entry())
        entry.readers.add(reader)
        self._references.setdefault(reader, set()).add(reference)
        if entry.data is not None and not fresh:
            return unpack(entry.data) if entry.data else None
        changes = entry.changes
        obj = await fetch()
        if entry.changes == changes:
            data, version = (b"", 0) if obj is None else (pack(obj), version_of(obj))
            if version != entry.version:
                # The event for this version will be ignored, so the other readers must learn of the change now.
                self._invalidate(entry, Priority.CHANGE, spared=reader)
            entry.data, entry.version = data if len(data) <= MAX_CACHED_BYTES else None, version
        return obj

    def keep_only(self, reader: Reader, references: Collection[Reference]) -> None:
        """Stop reporting to a reader the changes of all objects but these, and drop those that nothing else reads."""
        previous = self._references.pop(reader, set())
        if kept := previous.intersection(references):
            self._references[reader] = kept
        for reference in previous - kept:
            self._entries[reference].readers.remove(reader)
            if not self._entries[reference].readers:
                del self._entries[reference]

    def on_event(self, kind: str, event: str, obj: Mapping[str, Any], *, priority: Priority) -> None:
        """Handle the change of any object of a referenced kind. Only its metadata is needed."""
        entry = self._entries.get((kind, obj["metadata"]["namespace"], name_of(obj)))
        if entry is not None and (event == "DELETED" or entry.version != version_of(obj)):
            self._invalidate(entry, priority)

    def invalidate_all(self, kind: str, namespace: str | None) -> None:
        """Drop the objects of a kind in a namespace or in the cluster, because their watch may have missed events."""
        for (entry_kind, entry_namespace, _), entry in self._entries.items():
            if entry_kind == kind and namespace in (None, entry_namespace):
                self._invalidate(entry, Priority.CHANGE)

    def _invalidate(self, entry: _Entry, priority: Priority, *, spared: Reader | None = None) -> None:
        entry.data = None
        entry.changes += 1
        for reader in entry.readers - {spared}:
            self._on_change(reader.world, priority)
