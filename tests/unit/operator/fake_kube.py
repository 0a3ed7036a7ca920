"""An in-memory Kubernetes API server.

It implements only what the operator relies on: resource versions, server-side apply, merge patches, status, finalizers
and garbage collection. It is strict about these: a no-op write keeps the resource version, and changes to an immutable
ConfigMap or a pod spec are rejected. A test can make any write fail or kill the operator.
"""

import base64
import copy
import json
import marshal
from collections.abc import Callable, Mapping
from typing import Any

from agentworld_operator.errors import AlreadyExists, Conflict, KubernetesError
from agentworld_operator.fence import check_fence

Object = dict[str, Any]
Key = tuple[str, str, str]


class Killed(BaseException):
    """Simulates the death of the operator process. It is a BaseException so that the operator does not catch it."""


class FakeKube:
    """A fake of ``KubernetesApi``.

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
        self.time = "2026-01-01T00:00:00Z"
        self.prune: Callable[[Object], None] = lambda _wanted: None
        """Called on each updated object, to drop the fields that the CRDs of an older release do not have."""
        self.on_change: Callable[[str, Object], None] = lambda _event, _obj: None
        """Called with the event type and the object after each change, like a watch."""

    def __deepcopy__(self, _memo: object) -> "FakeKube":
        twin = copy.copy(self)
        twin.objects, twin._applied, twin.writes, twin.forbidden = _read(
            (self.objects, self._applied, self.writes, self.forbidden)
        )
        return twin

    # The interface that the operator uses

    async def get(self, kind: str, namespace: str, name: str) -> Object | None:
        return _read(self.objects.get((kind, namespace, name)))

    async def find(self, kind: str, namespace: str | None, *, labels: Mapping[str, str] | None = None) -> list[Object]:
        found = sorted(key for key in self.objects if key[0] == kind and namespace in (None, key[1]))
        return [_read(obj) for key in found if has_labels(obj := self.objects[key], labels or {})]

    async def create(self, obj: Object) -> Object:
        with self._writing("create", obj["kind"], obj["metadata"]["name"]):
            return _read(self.put(obj))

    async def apply(self, obj: Object) -> Object:
        with self._writing("apply", obj["kind"], obj["metadata"]["name"]):
            obj = _copy(obj)
            key = _key(obj)
            live = self.objects.get(key)
            if live is None:
                stored = self.put(obj)
            else:
                merged = _merge(_without(_read(live), self._applied.get(key, {})), obj)
                stored = self._store(key, merged)
            self._applied[key] = _read(obj)
            return _read(stored)

    async def patch(self, kind: str, namespace: str, name: str, patch: Mapping[str, Any]) -> Object:
        with self._writing("patch", kind, name):
            return _read(self.merge(kind, name, patch, namespace=namespace))

    async def patch_status(self, kind: str, namespace: str, name: str, patch: Mapping[str, Any]) -> Object:
        with self._writing("status", kind, name):
            return _read(self.merge(kind, name, {"status": patch}, namespace=namespace))

    async def delete(self, kind: str, namespace: str, name: str, *, uid: str) -> None:
        with self._writing("delete", kind, name):
            live = self.objects.get((kind, namespace, name))
            if live is not None and live["metadata"]["uid"] == uid:
                self.remove(kind, name, namespace=namespace)

    # Direct access for tests and fake controllers, which is not recorded in ``writes``

    def put(self, obj: Object) -> Object:
        """Store a new object. Raise AlreadyExists if the name is taken."""
        key = _key(obj)
        if key in self.objects:
            raise AlreadyExists(f"{key} exists", status=409)
        self._uid += 1
        stored = _with_defaults(_with_data(_copy(obj)))
        stored["metadata"].update(uid=f"uid-{self._uid:08d}", creationTimestamp=self.time, generation=1)
        self.objects[key] = stored
        return self._bump(stored)

    def read(self, kind: str, name: str, *, namespace: str = "default") -> Object:
        """Return a stored object itself, not a copy. Raise KeyError if it does not exist."""
        return self.objects[(kind, namespace, name)]

    def names(self, kind: str) -> list[str]:
        """Return the sorted names of all objects of a kind."""
        return sorted(name for other, _, name in self.objects if other == kind)

    def merge(self, kind: str, name: str, patch: Mapping[str, Any], *, namespace: str = "default") -> Object:
        """Apply a JSON merge patch to a stored object."""
        key = (kind, namespace, name)
        if key not in self.objects:
            raise KubernetesError(f"{key} not found", status=404)
        version = (patch.get("metadata") or {}).get("resourceVersion")
        if version is not None and version != self.objects[key]["metadata"]["resourceVersion"]:
            raise Conflict(f"{key} has changed", status=409)
        stored = self._store(key, _json_merge(_read(self.objects[key]), _copy(patch)))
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

    def _drop(self, key: Key) -> None:
        gone = self.objects.pop(key)
        self.version += 1
        self.on_change("DELETED", {**gone, "metadata": {**gone["metadata"], "resourceVersion": str(self.version)}})
        self._applied.pop(key, None)
        uid = gone["metadata"]["uid"]
        for other, obj in list(self.objects.items()):
            owners = obj["metadata"].get("ownerReferences") or []
            if any(owner["uid"] == uid for owner in owners) and other in self.objects:
                self.remove(other[0], other[2], namespace=other[1])

    def _store(self, key: Key, wanted: Object) -> Object:
        live = self.objects[key]
        self.prune(_with_defaults(wanted))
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
        self.on_change(event, obj)
        return obj

    def _writing(self, verb: str, kind: str, name: str) -> "_Write":
        return _Write(self, f"{verb} {kind} {name}")


class _Write:
    """A context manager around one write. It checks the fence, records the write and injects failures."""

    def __init__(self, kube: FakeKube, description: str):
        self._kube = kube
        self._description = description

    def __enter__(self) -> None:
        check_fence()
        self._kube.writes.append(self._description)
        if self._description in self._kube.forbidden:
            raise KubernetesError(f"{self._description} is forbidden{self._kube.why_forbidden}", status=403)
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
            port["nodePort"] = 30_000 + port["port"] % 1_000
    return obj


def _key(obj: Object) -> Key:
    return (obj["kind"], obj["metadata"]["namespace"], obj["metadata"]["name"])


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
