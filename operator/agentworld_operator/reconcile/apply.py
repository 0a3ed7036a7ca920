"""Server-side changes of objects: only what differs, never an object of another owner."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from agentworld_core.manifests.resources import Metadata
from agentworld_operator.errors import AlreadyExists, KubernetesError
from agentworld_operator.kube import KubernetesApi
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


class AppliedVersions:
    """Remembers what an object looked like right after we applied it.

    The API server may store a value in another form (a quantity, for one) than it was given; without this memory such
    an object would be applied again and again. Forgetting it costs one request.
    """

    def __init__(self) -> None:
        self._versions: dict[str, str] = {}

    def is_unchanged(self, live: Mapping[str, Any]) -> bool:
        """True when the object is exactly as it was after our last apply."""
        version = live["metadata"].get("resourceVersion")
        return version is not None and self._versions.get(uid_of(live)) == version

    def remember(self, live: Mapping[str, Any]) -> None:
        """Notes the object as the API server returned it."""
        self._versions[uid_of(live)] = str(live["metadata"].get("resourceVersion"))

    def forget_others(self, uids: Collection[str]) -> None:
        """Drops what is known of all but these objects."""
        self._versions = {uid: version for uid, version in self._versions.items() if uid in uids}


class Applier:
    """Makes the objects of one world during one reconcile, and goes on where one cannot be made.

    ``children`` is kept up to date with what was written. ``foreign`` names the objects of others that stand in the
    way, ``refused`` says what the API server refuses for good.
    """

    def __init__(
        self,
        kube: KubernetesApi,
        world: Metadata,
        children: Mapping[str, Mapping[str, Object]],
        applied_versions: AppliedVersions,
    ):
        self._kube = kube
        self._world = world
        self._applied_versions = applied_versions
        self._retain = False
        self.children = {kind: dict(objects) for kind, objects in children.items()}
        self.foreign: list[str] = []
        self.refused: list[str] = []

    def get(self, kind: str, name: str) -> Object | None:
        """Returns an object of ours as it is, None when there is none."""
        return self.children.get(kind, {}).get(name)

    def get_owned(self, kind: str, name: str) -> Object | None:
        """Returns an object that was made for this very World, None when there is none."""
        live = self.get(kind, name)
        return live if live is not None and self._is_owned(live) else None

    def owned(self, kind: str) -> dict[str, Object]:
        """Returns the objects of a kind that were made for this very World."""
        return {name: live for name, live in self.children.get(kind, {}).items() if self._is_owned(live)}

    def pods_of(self, component: str) -> list[Object]:
        """Returns the pods of the gateways or observers, which their Deployments have made."""
        return [pod for pod in self.children.get("Pod", {}).values() if label(pod, COMPONENT_LABEL) == component]

    async def ensure(self, desired: Object) -> Object | None:
        """Makes our fields of the object as desired; None when it is not ours or was refused."""
        desired = with_owner(desired, self._world, retain=self._retain)
        # By a digest of what we want, a field that we no longer want is noticed.
        noted = {**(desired["metadata"].get("annotations") or {}), APPLIED_HASH: digest_of(desired)}
        desired = {**desired, "metadata": {**desired["metadata"], "annotations": noted}}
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
                if covers(live, desired):
                    self._applied_versions.remember(live)
                    return live
                log.info("%s %s was changed by another client: put right", kind, name)
        return await self._write(desired, create=False)

    async def create(self, desired: Object) -> Object | None:
        """Makes the object unless it exists, and leaves it alone when it does; None when it is not ours."""
        kind, name = desired["kind"], name_of(desired)
        live = self.get(kind, name) or await self._kube.get(kind, self._world.namespace, name)
        if live is not None:
            if self._is_owned(live):
                return live
            self._record_foreign(live)
            return None
        return await self._write(with_owner(desired, self._world, retain=self._retain), create=True)

    async def is_taken(self, kind: str, name: str) -> bool:
        """True when an object that is not ours has the name; it is noted."""
        live = self.get(kind, name) or await self._kube.get(kind, self._world.namespace, name)
        if live is None or self._is_owned(live):
            return False
        self._record_foreign(live)
        return True

    async def set_owners(self, *, retain: bool) -> None:
        """Makes everything of ours go with the World, or with ``retain`` outlive it, also what a person has restored.

        What outlives it is what cannot be made again. It has no owner, so that nothing takes it when the World is
        deleted, also while no operator is there.
        """
        self._retain = retain
        for kind in self.children:
            for live in self.owned(kind).values():
                patch = owner_patch(live, self._world, retain=self._retain)
                if patch and not is_deleting(live):
                    await self.try_patch(live, {"metadata": patch})

    async def annotate(self, live: Object, changes: Mapping[str, str]) -> Object:
        """Sets annotations of an object of ours where they differ."""
        if all(annotation(live, key) == value for key, value in changes.items()):
            return live
        return await self.patch(live, {"metadata": {"annotations": dict(changes)}})

    async def patch(self, live: Object, patch: Mapping[str, Any]) -> Object:
        """Merges a patch into an object of ours."""
        kind, name = live["kind"], name_of(live)
        return self._cache(kind, name, await self._kube.patch(kind, self._world.namespace, name, patch))

    async def try_patch(self, live: Object, patch: Mapping[str, Any]) -> None:
        """Merges a patch that the API server may refuse for good; a refusal is noted."""
        try:
            await self.patch(live, patch)
        except KubernetesError as error:
            self._record_refusal(live["kind"], name_of(live), error)

    async def delete(self, live: Object) -> None:
        """Deletes an object of ours, once."""
        if is_deleting(live):
            return
        kind, name = live["kind"], name_of(live)
        log.info("delete %s %s/%s", kind, self._world.namespace, name)
        await self._kube.delete(kind, self._world.namespace, name, uid=uid_of(live))
        self.children.get(kind, {}).pop(name, None)

    async def prune(self, kind: str, keep: Iterable[str]) -> None:
        """Deletes the world's objects of a kind that are not among those to keep."""
        names = frozenset(keep)
        for name, live in self.owned(kind).items():
            if name not in names:
                await self.delete(live)

    async def remove_annotation(self, asked: Object, key: str) -> None:
        """Takes away an annotation by which an object asked for something, unless it asks for something else by now."""
        kind, namespace, name = asked["kind"], asked["metadata"]["namespace"], name_of(asked)
        now = await self._kube.get(kind, namespace, name)
        if now is not None and annotation(now, key) == annotation(asked, key):
            version = now["metadata"].get("resourceVersion")
            patch = {"metadata": {"resourceVersion": version, "annotations": {key: None}}}
            await self._kube.patch(kind, namespace, name, patch)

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
        """Notes a verdict on one object and goes on; raises what may pass by itself."""
        if not error.is_rejection:
            raise error
        log.warning("%s %s was refused: %s", kind, name, error)
        self.refused.append(f"{kind} {name}: {error.message}")

    def _cache(self, kind: str, name: str, stored: Object) -> Object:
        self.children.setdefault(kind, {})[name] = stored
        return stored

    def _is_owned(self, live: Mapping[str, Any]) -> bool:
        return belongs_to(live, self._world.uid)

    def _record_foreign(self, live: Object) -> None:
        uid = annotated_world_uid(live)
        former = (
            f" (made for a former World: agentworld.dev/adopt={uid} takes it up)" if not self._is_owned(live) else ""
        )
        self.foreign.append(f"{live['kind']} {name_of(live)}{former if uid else ''}")


def covers(live: Any, desired: Any) -> bool:
    """True when every field that we want has the wanted value; fields of others do not matter."""
    if live == desired:  # as most parts are, and this is quickly seen
        return True
    if isinstance(desired, Mapping) and isinstance(live, Mapping):
        # An empty field need not be there.
        wanted = {key: value for key, value in desired.items() if value not in (None, {}, []) or live.get(key)}
        return all(covers(live.get(key), value) for key, value in wanted.items())
    if isinstance(desired, list) and isinstance(live, list) and len(live) == len(desired):
        return all(covers(have, want) for have, want in zip(live, desired, strict=True))
    return False
