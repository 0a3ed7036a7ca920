"""An in-memory Kubernetes API server.

It implements only what the operator relies on: resource versions, watches, server-side apply, merge patches, status,
finalizers and garbage collection. It is strict about these: a no-op write keeps the resource version, and changes to an
immutable ConfigMap or a pod spec are rejected. A test can make any write fail or kill the operator.

Validators and MembershipKeys have ``managedFields``. A write without a manager leaves them as they are.
"""

import asyncio
import base64
import copy
import json
import marshal
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

from agentworld_operator.errors import AlreadyExists, Conflict, KubernetesError
from agentworld_operator.fence import check_fence
from agentworld_operator.kube import Page, Query
from agentworld_operator.resources.objects import MANAGER
from tests.unit.operator.managed_fields import after_apply, after_update

Object = dict[str, Any]
Key = tuple[str, str, str]

MANAGED_KINDS = ("Validator", "MembershipKey")


class Killed(BaseException):
    """Simulates the death of the operator process. It is a BaseException so that the operator does not catch it."""


class FakeKube:
    """A fake of ``ApiClient``.

    ``writes`` records every requested write as "verb kind name", including no-op writes. Writes listed in ``forbidden``
    fail with status 403. Write number ``kill_at`` raises Killed, before or after it takes effect (``kill_before``).
    """

    def __init__(self) -> None:
        self.objects: dict[Key, Object] = {}
        self._applied: dict[Key, Object] = {}
        self.version = 0
        self._uid = 0
        self.writes: list[str] = []
        self.kill_at: int | None = None
        self.kill_before = True
        self.forbidden: list[str] = []
        self.why_forbidden = ""
        self.admit: Callable[[str, str, str], str] = lambda _verb, _kind, _name: ""
        """Returns why admission refuses a write, or "". Its verb is create, update, status or delete."""
        self.time = "2026-01-01T00:00:00Z"
        self.reads: Counter[str] = Counter()
        """The number of gets and lists by kind."""
        self.fetched: dict[Key, str | None] = {}
        """The resourceVersion that the last get of each object has returned."""
        self.paths: dict[str, Object] = {}
        """The content of the paths that ``read_path`` may read. All others are forbidden."""
        self.lagging = False
        """While this is true, the watches hold back their events."""
        self.watches: list[asyncio.Queue[None]] = []
        """A queue for each open watch, which wakes it."""
        self._history: list[tuple[int, str, Object]] = []

    def __deepcopy__(self, _memo: object) -> FakeKube:
        twin = copy.copy(self)
        twin.objects, twin.writes, twin.forbidden = _read(self.objects), list(self.writes), list(self.forbidden)
        twin._applied = dict(self._applied)  # its values are only ever replaced
        twin.reads, twin.fetched, twin.watches, twin._history = Counter(), {}, [], []
        twin.paths = dict(self.paths)
        return twin

    # The interface that the operator uses

    async def get(self, kind: str, namespace: str, name: str) -> Object | None:
        self.reads[kind] += 1
        live = self.objects.get((kind, namespace, name))
        self.fetched[kind, namespace, name] = live and live["metadata"]["resourceVersion"]
        return _read(live)

    async def find(self, kind: str, namespace: str | None, *, labels: Mapping[str, str] | None = None) -> list[Object]:
        self.reads[kind] += 1
        found = sorted(key for key in self.objects if key[0] == kind and namespace in (None, key[1]))
        return [_read(obj) for key in found if has_labels(obj := self.objects[key], labels or {})]

    async def pages(self, query: Query) -> AsyncIterator[Page]:
        listed = await self.find(query.kind, query.namespace)
        yield Page([obj for obj in listed if matches(query, obj)], str(self.version))

    async def current_version(self, query: Query) -> str:
        await self.find(query.kind, query.namespace)
        return str(self.version)

    async def watch(self, query: Query, version: str, *, seconds: int | None) -> AsyncIterator[tuple[str, Object]]:
        wakeups: asyncio.Queue[None] = asyncio.Queue()
        self.watches.append(wakeups)
        position, ends_at = 0, seconds and asyncio.get_running_loop().time() + seconds
        try:
            while True:
                while position < len(self._history) and not self.lagging:
                    changed_at, event, obj = self._history[position]
                    position += 1
                    if changed_at > int(version) and matches(query, obj):
                        yield event, _read({"metadata": obj["metadata"]} if query.metadata_only else obj)
                async with asyncio.timeout_at(ends_at):
                    await wakeups.get()
        except TimeoutError:
            return
        finally:
            self.watches.remove(wakeups)

    async def create(self, obj: Object) -> Object:
        with self._writing("create", obj["kind"], obj["metadata"]["name"]):
            return _read(self.put(obj, manager=MANAGER))

    async def apply(self, obj: Object) -> Object:
        key = _key(obj)
        live = self.objects.get(key)
        with self._writing("apply", obj["kind"], obj["metadata"]["name"], creates=live is None):
            obj = _copy(obj)
            merged = obj if live is None else _merge(_without(_read(live), self._applied.get(key, {})), obj)
            if obj["kind"] in MANAGED_KINDS:
                before = {**merged, "spec": _read(live["spec"]) if live else {}}
                merged = after_apply(before, obj["spec"], MANAGER, force=True)
            stored = self.put(merged) if live is None else self._store(key, merged)
            self._applied[key] = _read(obj)
            return _read(stored)

    async def patch(self, kind: str, namespace: str, name: str, patch: Mapping[str, Any]) -> Object:
        with self._writing("patch", kind, name):
            return _read(self.merge(kind, name, patch, namespace=namespace, manager=MANAGER))

    async def patch_status(
        self, kind: str, namespace: str, name: str, patch: Mapping[str, Any], version: str = ""
    ) -> Object:
        with self._writing("status", kind, name):
            condition = {"metadata": {"resourceVersion": version}} if version else {}
            return _read(self.merge(kind, name, {**condition, "status": patch}, namespace=namespace))

    async def delete(self, kind: str, namespace: str, name: str, *, uid: str) -> None:
        with self._writing("delete", kind, name):
            live = self.objects.get((kind, namespace, name))
            if live is not None and live["metadata"]["uid"] == uid:
                self.remove(kind, name, namespace=namespace)

    async def read_path(self, path: str) -> bytes:
        self.reads[path] += 1
        if path not in self.paths:
            raise KubernetesError(f"GET {path}: forbidden", status=403)
        return json.dumps(self.paths[path]).encode()

    # Direct access for tests and fake controllers, which is not recorded in ``writes``

    def put(self, obj: Object, *, manager: str = "") -> Object:
        """Store a new object. Raise AlreadyExists if the name is taken."""
        key = _key(obj)
        if key in self.objects:
            raise AlreadyExists(f"{key} exists", status=409)
        self._uid += 1
        stored = _with_defaults(_with_data(_copy(obj)))
        if manager and key[0] in MANAGED_KINDS:
            stored = after_update(None, stored, manager)
        stored["metadata"].update(uid=f"uid-{self._uid:08d}", creationTimestamp=self.time, generation=1)
        self.objects[key] = stored
        return self._bump(stored)

    def read(self, kind: str, name: str, *, namespace: str = "default") -> Object:
        """Return a stored object itself, not a copy. Raise KeyError if it does not exist."""
        return self.objects[(kind, namespace, name)]

    def names(self, kind: str) -> list[str]:
        """Return the sorted names of all objects of a kind."""
        return sorted(name for other, _, name in self.objects if other == kind)

    def merge(
        self, kind: str, name: str, patch: Mapping[str, Any], *, namespace: str = "default", manager: str = ""
    ) -> Object:
        """Apply a JSON merge patch to a stored object."""
        key = (kind, namespace, name)
        if key not in self.objects:
            raise KubernetesError(f"{key} not found", status=404)
        version = (patch.get("metadata") or {}).get("resourceVersion")
        if version is not None and version != self.objects[key]["metadata"]["resourceVersion"]:
            raise Conflict(f"{key} has changed", status=409)
        merged = _json_merge(_read(self.objects[key]), _copy(patch))
        if manager and kind in MANAGED_KINDS:
            merged = after_update(self.objects[key], merged, manager)
        stored = self._store(key, merged)
        if stored["metadata"].get("deletionTimestamp") and not stored["metadata"].get("finalizers"):
            self._drop(key)
        return stored

    def remove(self, kind: str, name: str, *, namespace: str = "default") -> None:
        """Delete an object like ``kubectl delete``: finalizers delay the deletion, and dependents are deleted too."""
        key = (kind, namespace, name)
        if self.objects[key]["metadata"].get("finalizers"):
            self.objects[key]["metadata"]["deletionTimestamp"] = self.time
            self._bump(self.objects[key])
        else:
            self._drop(key)

    def catch_up(self) -> None:
        """End ``lagging``, and let the watches deliver the events that they have held back."""
        self.lagging = False
        for wakeups in self.watches:
            wakeups.put_nowait(None)

    def _announce(self, event: str, obj: Object) -> None:
        self._history.append((self.version, event, obj))
        if not self.lagging:
            self.catch_up()

    def _drop(self, key: Key) -> None:
        gone = self.objects.pop(key)
        self.version += 1
        self._announce("DELETED", {**gone, "metadata": {**gone["metadata"], "resourceVersion": str(self.version)}})
        self._applied.pop(key, None)
        uid = gone["metadata"]["uid"]
        for other, obj in list(self.objects.items()):
            owners = obj["metadata"].get("ownerReferences") or []
            if any(owner["uid"] == uid for owner in owners) and other in self.objects:
                self.remove(other[0], other[2], namespace=other[1])

    def _store(self, key: Key, wanted: Object) -> Object:
        live = self.objects[key]
        _with_defaults(wanted)
        if wanted == live:
            return live
        if key[0] == "Pod" and wanted.get("spec") != live.get("spec"):
            raise KubernetesError("pod updates may not change fields", status=422)
        if live.get("immutable") and _content(wanted) != _content(live):
            raise KubernetesError("immutable", status=422)
        if wanted.get("spec") != live.get("spec"):
            wanted["metadata"]["generation"] = live["metadata"]["generation"] + 1
        self.objects[key] = wanted
        return self._bump(wanted)

    def _bump(self, obj: Object) -> Object:
        self.version += 1
        event = "MODIFIED" if "resourceVersion" in obj["metadata"] else "ADDED"
        obj["metadata"]["resourceVersion"] = str(self.version)
        self._announce(event, obj)
        return obj

    def _writing(self, verb: str, kind: str, name: str, *, creates: bool = False) -> _Write:
        operation = "create" if creates else {"apply": "update", "patch": "update"}.get(verb, verb)
        return _Write(self, f"{verb} {kind} {name}", refusal=self.admit(operation, kind, name))


class _Write:
    """A context manager around one write. It checks the fence, records the write and injects failures."""

    def __init__(self, kube: FakeKube, description: str, *, refusal: str):
        self._kube = kube
        self._refusal = refusal
        self._description = description

    def __enter__(self) -> None:
        check_fence()
        self._kube.writes.append(self._description)
        if self._description in self._kube.forbidden:
            raise KubernetesError(f"{self._description} is forbidden{self._kube.why_forbidden}", status=403)
        if self._refusal:
            raise KubernetesError(f"{self._description} is forbidden: {self._refusal}", status=403)
        if self._kube.kill_before:
            self._kill_if_due()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None and not self._kube.kill_before:
            self._kill_if_due()

    def _kill_if_due(self) -> None:
        if self._kube.kill_at is not None and len(self._kube.writes) >= self._kube.kill_at:
            self._kube.kill_at = None
            raise Killed(self._description)


def _copy(value: Any) -> Any:
    """Return a copy of the value after a JSON round trip."""
    return json.loads(json.dumps(value))


def _read(stored: Any) -> Any:
    """Return a fast deep copy of a stored value, which has already been through JSON."""
    return marshal.loads(marshal.dumps(stored))


def _with_data(obj: Object) -> Object:
    """Move a Secret's ``stringData`` into ``data``, as the API server does."""
    texts = {name: base64.b64encode(text.encode()).decode() for name, text in obj.pop("stringData", {}).items()}
    return {**obj, "data": {**obj.get("data", {}), **texts}} if texts else obj


def _with_defaults(obj: Object) -> Object:
    """Assign a node port to each port of a Service of type NodePort, and one replica to a Deployment without any."""
    if obj["kind"] == "Deployment":
        obj["spec"].setdefault("replicas", 1)
    if obj["kind"] == "Service" and obj["spec"].get("type") == "NodePort":
        for port in obj["spec"]["ports"]:
            port.setdefault("nodePort", 30_000 + port["port"] % 1_000)
    return obj


def _key(obj: Object) -> Key:
    return (obj["kind"], obj["metadata"]["namespace"], obj["metadata"]["name"])


def matches(query: Query, obj: Object) -> bool:
    """Return whether an object has the kind, the namespace, the labels and the name that a query asks for."""
    metadata = obj["metadata"]
    if obj["kind"] != query.kind or query.namespace not in (None, metadata["namespace"]):
        return False
    labels, terms = metadata.get("labels") or {}, [term.partition("=") for term in query.labels.split(",") if term]
    has_all_labels = all(labels.get(key) == value if equals else key in labels for key, equals, value in terms)
    return has_all_labels and query.fields in ("", f"metadata.name={metadata['name']}")


def has_labels(obj: Object, labels: Mapping[str, str]) -> bool:
    """Return whether the object has all of the labels."""
    have = obj["metadata"].get("labels") or {}
    return all(have.get(key) == value for key, value in labels.items())


def _content(obj: Object) -> tuple[Any, ...]:
    return (obj.get("data"), obj.get("binaryData"))


def _json_merge(target: Any, patch: Any) -> Any:
    if not isinstance(patch, dict):
        return patch
    result = target if isinstance(target, dict) else {}
    for key, value in patch.items():
        if value is None:
            result.pop(key, None)
        else:
            result[key] = _json_merge(result.get(key), value)
    return result


def _merge(target: Any, wanted: Any) -> Any:
    if not isinstance(wanted, dict) or not isinstance(target, dict):
        return wanted
    for key, value in wanted.items():
        target[key] = _merge(target[key], value) if key in target else value
    return target


def _without(live: Any, owned: Any) -> Any:
    """Remove the leaf fields that the previous apply owned. The caller merges those that are still desired back in."""
    if not isinstance(live, dict) or not isinstance(owned, dict):
        return live
    for key, value in owned.items():
        if key not in live:
            continue
        if isinstance(value, dict) and value and isinstance(live[key], dict):
            _without(live[key], value)
        else:
            del live[key]
    return live
