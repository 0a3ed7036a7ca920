"""Write the objects of a World with server-side apply, skipping writes that would change nothing.

An object is "owned" if it carries the uid of the World that is being reconciled. Any other object with a name that the
World needs is "foreign", and is reported instead of overwritten.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Awaitable, Collection, Iterable, Iterator, Mapping
from typing import Any

from agentworld_core.manifests.resources import Metadata
from agentworld_operator.errors import AlreadyExists, KubernetesError
from agentworld_operator.kube import KubernetesApi
from agentworld_operator.resources.given_metadata import NOTHING_GIVEN, GivenMetadata
from agentworld_operator.resources.objects import (
    APPLIED_HASH,
    COMPONENT_LABEL,
    Object,
    annotated_world_uid,
    annotation,
    belongs_to,
    digest_of,
    is_deleting,
    label,
    name_of,
    owner_patch,
    uid_of,
    with_owner,
)

log = logging.getLogger(__name__)

_SHARED_LISTS = {
    "Ingress": ("rules", "paths", "tls"),
    "HTTPRoute": ("rules",),
    "Service": ("ports",),
    "Deployment": ("containers", "initContainers", "env", "volumes", "volumeMounts", "imagePullSecrets"),
}
"""The lists to which other controllers may add items, by kind. cert-manager, for example, adds a path to an Ingress.

An addition to any other list is reverted, because it would widen a Role or a NetworkPolicy, for example.
"""


class AppliedVersions:
    """A cache of the resourceVersion that each object had right after the operator applied it.

    The API server may normalize a value, such as a quantity. Without this cache, the object would then never match the
    desired one, and would be applied in every reconcile. Losing an entry costs one request.
    """

    def __init__(self) -> None:
        self._versions: dict[str, str] = {}

    def is_unchanged(self, live: Mapping[str, Any]) -> bool:
        """Return whether the object has not changed since the operator last applied it."""
        version = live["metadata"].get("resourceVersion")
        return version is not None and self._versions.get(uid_of(live)) == version

    def remember(self, live: Mapping[str, Any]) -> None:
        """Record the current version of an object as one that matches the desired state."""
        self._versions[uid_of(live)] = str(live["metadata"].get("resourceVersion"))

    def forget_others(self, uids: Collection[str]) -> None:
        """Drop the entries of all objects except the ones with these uids."""
        self._versions = {uid: version for uid, version in self._versions.items() if uid in uids}


class Applier:
    """A write-through cache of one World's objects, which creates, updates and deletes them during one reconcile.

    ``children`` holds the objects by kind and name. It starts as a copy of the API snapshot and reflects every write.

    One object that cannot be written does not end the reconcile. ``foreign`` lists the objects of other owners that are
    in the way, and ``refused`` has a message for each write that the API server has rejected. Transient errors are
    raised.

    Each written object gets the labels and annotations in ``given``.
    """

    TEMPLATED_KINDS = ("Pod", "PersistentVolumeClaim")
    """The kinds that get the given labels and annotations through a template of the World instead."""

    def __init__(
        self,
        kube: KubernetesApi,
        world: Metadata,
        children: Mapping[str, Mapping[str, Object]],
        applied_versions: AppliedVersions,
        *,
        given: GivenMetadata = NOTHING_GIVEN,
    ):
        self._kube = kube
        self._world = world
        self._applied_versions = applied_versions
        self._retain = False
        self.given = given
        self.children = {kind: dict(objects) for kind, objects in children.items()}
        self.foreign: list[str] = []
        self.refused: list[str] = []

    def get(self, kind: str, name: str) -> Object | None:
        """Return a cached object, or None. It has the World's name as a label, but may belong to an earlier World."""
        return self.children.get(kind, {}).get(name)

    def get_owned(self, kind: str, name: str) -> Object | None:
        """Return a cached object if this World owns it, or else None."""
        live = self.get(kind, name)
        return live if live is not None and self._is_owned(live) else None

    def owned(self, kind: str) -> dict[str, Object]:
        """Return the cached objects of a kind that this World owns, by name."""
        return {name: live for name, live in self.children.get(kind, {}).items() if self._is_owned(live)}

    def pods_of(self, component: str) -> list[Object]:
        """Return the pods of a component, such as ``gateway``, including pods that a Deployment owns."""
        return [pod for pod in self.children.get("Pod", {}).values() if label(pod, COMPONENT_LABEL) == component]

    async def ensure(self, desired: Object) -> Object | None:
        """Create or update an object so that it has the desired fields, and return it as stored.

        Return None if the object is foreign or being deleted, or if the API server rejects it.
        """
        desired = self._complete(desired)
        # Comparing fields cannot detect that we have dropped a field since the last apply, but comparing hashes can.
        annotations = {**(desired["metadata"].get("annotations") or {}), APPLIED_HASH: digest_of(desired)}
        desired = {**desired, "metadata": {**desired["metadata"], "annotations": annotations}}
        kind, name = desired["kind"], name_of(desired)
        live = self.get(kind, name) or await self._kube.get(kind, self._world.namespace, name)
        if live is not None:
            if not self._is_owned(live):
                self._record_foreign(live)
                return None
            if is_deleting(live):
                return None
            if annotation(live, APPLIED_HASH) == annotation(desired, APPLIED_HASH):
                if self._applied_versions.is_unchanged(live):
                    return live
                if covers(live, desired, shared_lists=_SHARED_LISTS.get(kind, ())):
                    self._applied_versions.remember(live)
                    return live
                log.info("%s %s was modified by another client, reverting the change", kind, name)
            # The apply replaces the record of the given keys, but does not remove a key that a patch has set.
            if patch := self.given.patch_for(live):
                await self.try_patch(live, {"metadata": patch})
        return await self._write(desired, create=False)

    async def create(self, desired: Object) -> Object | None:
        """Create an object unless it exists, and return it as stored. An existing object is not updated.

        Return None if the object is foreign, or if the API server rejects it.
        """
        kind, name = desired["kind"], name_of(desired)
        live = self.get(kind, name) or await self._kube.get(kind, self._world.namespace, name)
        if live is not None:
            if self._is_owned(live):
                return live
            self._record_foreign(live)
            return None
        return await self._write(self._complete(desired), create=True)

    async def is_taken(self, kind: str, name: str) -> bool:
        """Return whether an object that does not belong to this World already has this name.

        Such an object is added to ``foreign``, the list of name conflicts that the status reports.
        """
        live = self.get(kind, name) or await self._kube.get(kind, self._world.namespace, name)
        if live is None or self._is_owned(live):
            return False
        self._record_foreign(live)
        return True

    async def set_owners(self, *, retain: bool) -> None:
        """Set the owner references of all owned objects, including restored ones and ones that are created later.

        The garbage collector deletes objects together with the World that owns them. With ``retain``, the objects that
        cannot be created again (keys, volumes, genesis) get no owner. They then survive the World's deletion even while
        no operator runs.
        """
        self._retain = retain
        for kind in self.children:
            for live in self.owned(kind).values():
                patch = owner_patch(live, self._world, retain=self._retain)
                if patch and not is_deleting(live):
                    await self.try_patch(live, {"metadata": patch})

    async def annotate(self, live: Object, changes: Mapping[str, str]) -> Object:
        """Set annotations on an object unless it has them, and return it as stored. An empty value removes one."""
        if all(annotation(live, key) == value for key, value in changes.items()):
            return live
        annotations = {key: value or None for key, value in changes.items()}
        return await self.patch(live, {"metadata": {"annotations": annotations}})

    async def patch(self, live: Object, patch: Mapping[str, Any]) -> Object:
        """Apply a JSON merge patch to an object and return the result. Raise KubernetesError if that fails."""
        kind, name = live["kind"], name_of(live)
        return self._cache(kind, name, await self._kube.patch(kind, self._world.namespace, name, patch))

    async def try_patch(self, live: Object, patch: Mapping[str, Any]) -> bool:
        """Apply a JSON merge patch. If the API server rejects it, add that to ``refused`` and return False."""
        return await self._attempt(live, self.patch(live, patch))

    async def try_annotate(self, live: Object, changes: Mapping[str, str]) -> bool:
        """Set annotations. If the API server rejects that, add it to ``refused`` and return False."""
        return await self._attempt(live, self.annotate(live, changes))

    async def delete(self, live: Object) -> None:
        """Delete an object, unless it is already being deleted."""
        if is_deleting(live):
            return
        kind, name = live["kind"], name_of(live)
        await self._kube.delete(kind, self._world.namespace, name, uid=uid_of(live))
        log.info("delete %s %s/%s", kind, self._world.namespace, name)
        self.children.get(kind, {}).pop(name, None)

    async def try_delete(self, live: Object) -> bool:
        """Delete an object. If the API server rejects that, add it to ``refused`` and return False."""
        return await self._attempt(live, self.delete(live))

    @contextlib.contextmanager
    def noting_refusal(self, live: Object) -> Iterator[None]:
        """End only this block if the API server rejects a write of the object, and add that to ``refused``.

        An error would end the reconcile, so a policy that protects one object would stop the repair of all pods.
        """
        try:
            yield
        except KubernetesError as error:
            if error.status == 404:
                raise  # the object was deleted after it was read, so the reconcile must start again
            self._record_refusal(live["kind"], name_of(live), error)

    async def prune(self, kind: str, keep: Iterable[str]) -> None:
        """Delete the owned objects of a kind whose names are not in ``keep``."""
        names = frozenset(keep)
        for name, live in self.owned(kind).items():
            if name not in names:
                await self.try_delete(live)

    async def remove_annotation(self, resource: Object, key: str) -> None:
        """Remove an annotation whose request has been served, unless the user has changed its value in the meantime."""
        kind, namespace, name = resource["kind"], resource["metadata"]["namespace"], name_of(resource)
        current = await self._kube.get(kind, namespace, name)
        if current is not None and annotation(current, key) == annotation(resource, key):
            version = current["metadata"].get("resourceVersion")
            patch = {"metadata": {"resourceVersion": version, "annotations": {key: None}}}
            await self._kube.patch(kind, namespace, name, patch)

    async def _attempt(self, live: Object, write: Awaitable[object]) -> bool:
        known_refusals = len(self.refused)
        with self.noting_refusal(live):
            await write
        return len(self.refused) == known_refusals

    def _complete(self, desired: Object) -> Object:
        desired = with_owner(desired, self._world, retain=self._retain)
        return desired if desired["kind"] in self.TEMPLATED_KINDS else self.given.stamp(desired)

    async def _write(self, desired: Object, *, create: bool) -> Object | None:
        kind, name = desired["kind"], name_of(desired)
        try:
            stored = await (self._kube.create(desired) if create else self._kube.apply(desired))
        except AlreadyExists:
            self._record_foreign(desired)
            return None
        except KubernetesError as error:
            self._record_refusal(kind, name, error)
            return None
        log.info("%s %s %s/%s", "create" if create else "apply", kind, self._world.namespace, name)
        self._applied_versions.remember(stored)
        return self._cache(kind, name, stored)

    def _record_refusal(self, kind: str, name: str, error: KubernetesError) -> None:
        """Add a rejection by the API server to ``refused``. Raise any other error, because a retry may succeed."""
        if not error.is_rejection:
            raise error
        log.warning("the API server rejected %s %s: %s", kind, name, error)
        self.refused.append(f"{kind} {name}: {error.message}")

    def _cache(self, kind: str, name: str, stored: Object) -> Object:
        self.children.setdefault(kind, {})[name] = stored
        return stored

    def _is_owned(self, live: Mapping[str, Any]) -> bool:
        return belongs_to(live, self._world.uid)

    def _record_foreign(self, live: Object) -> None:
        """Add an object to ``foreign``, with a hint on adoption if it belongs to an earlier World of this name."""
        uid = annotated_world_uid(live)
        description = f"{live['kind']} {name_of(live)}"
        if uid and not self._is_owned(live):
            description += (
                f" (belongs to a deleted World; to adopt it, annotate this World with agentworld.dev/adopt={uid})"
            )
        self.foreign.append(description)


def covers(live: Any, desired: Any, *, shared_lists: Collection[str] = (), field: str = "") -> bool:
    """Return whether every field of ``desired`` has the same value in ``live``, which may have further fields.

    The lists named in ``shared_lists`` may also have further items. ``field`` is the name of the compared value.
    """
    if live == desired:  # the fast path, which most subtrees take
        return True
    is_covered = functools.partial(covers, shared_lists=shared_lists)
    if isinstance(desired, Mapping) and isinstance(live, Mapping):
        # The API server omits empty fields.
        required = {key: value for key, value in desired.items() if value not in (None, {}, []) or live.get(key)}
        return all(is_covered(live.get(key), value, field=key) for key, value in required.items())
    if not (isinstance(desired, list) and isinstance(live, list)):
        return False
    if field in shared_lists:
        return all(any(is_covered(live_item, desired_item) for live_item in live) for desired_item in desired)
    return len(live) == len(desired) and all(map(is_covered, live, desired, strict=True))
