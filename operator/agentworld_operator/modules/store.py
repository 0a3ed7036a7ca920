"""The Kubernetes objects that the operator creates for a World's modules.

They are owned by the World, but do not have its label. The World's own reconcile therefore never reads them, and the
World's Services and NetworkPolicies do not take a build pod for a node.

Each module has a record, which outlives the WorldModule: a record without a resource means that the module must be
deactivated. Unlike a finalizer, it cannot block a deletion. The record is a Secret, because the operator signs what it
says. Permission to create ConfigMaps must not be enough to deactivate a module.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Mapping

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.resources import Metadata
from agentworld_operator.kube import KubernetesApi
from agentworld_operator.resources import objects
from agentworld_operator.resources.given_metadata import GivenMetadata
from agentworld_operator.resources.module_records import MODULE_LABEL, MODULE_WORLD_LABEL, record_name, recorded_ids
from agentworld_operator.resources.objects import Object, data_of, is_deleting, label, name_of, to_base64, uid_of

log = logging.getLogger(__name__)

_TEMPORARY_KINDS = ("Pod", "ConfigMap")


@dataclass(frozen=True, kw_only=True)
class ModuleRecord:
    """The operator's persistent state for one module. Each field is an entry of the Secret."""

    resource: str = ""
    """The name of the WorldModule that has deployed the module last, if it differs from the module's id."""
    source_hash: str = ""
    build: str = ""
    """The encoded result of the last successful build, which is that of ``source_hash``."""
    revision: str = ""
    """The revision for which ``build`` was made or is being replaced. Releases up to 0.3.0 did not store it."""
    rebuild: str = ""
    """Not empty from a request to build the same source again until the build succeeds."""
    failed_build: str = ""
    """The name of the last build pod if it failed. The name covers all inputs of the build."""
    failure: str = ""
    retry_time: str = ""
    """When to repeat the failed build. It is empty if the source is at fault, so that a retry cannot help."""
    genesis_hash: str = ""
    """The world that ``checkpoint`` belongs to. It is empty until a deployment starts."""
    checkpoint: str = ""
    notice: str = ""
    """The last Event about a pending deactivation, which has no status to compare with."""


def module_metadata(world: Metadata, name: str, module_id: str = "") -> Object:
    """Build the ``metadata`` of an object for one module of a World, or for all of them."""
    labels = {
        "app.kubernetes.io/name": "agent-world-module",
        "app.kubernetes.io/part-of": "agent-world",
        "app.kubernetes.io/managed-by": objects.MANAGER,
        MODULE_WORLD_LABEL: world.name,
    }
    if module_id:
        labels[MODULE_LABEL] = module_id
    owners = [objects.owner_reference(world)]
    return {"name": name, "namespace": world.namespace, "labels": labels, "ownerReferences": owners}


def files_config_map(metadata: Object, files: Mapping[str, bytes]) -> Object:
    """Build an immutable ConfigMap with these files."""
    data = {name: to_base64(content) for name, content in files.items()}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "immutable": True, "binaryData": data}


class ModuleStore:
    """A write-through cache of the module objects of one World, for one reconcile.

    Pods and ConfigMaps are temporary: ``delete_unused`` deletes the ones that this reconcile has not asked for.
    """

    def __init__(self, kube: KubernetesApi, world: Metadata, *, given: GivenMetadata):
        self._kube = kube
        self._world = world
        self.given = given
        self._objects: dict[str, dict[str, Object]] = {}
        self._used_names: set[str] = set()

    async def load(self, *, has_resources: bool) -> None:
        """List the objects from the API server.

        The records are listed even for a World without WorldModules, because they may belong to deleted ones.
        """
        self._objects = {"Secret": await self._list("Secret")}
        # A record is created before the other objects of its module, and deleted after them.
        is_used = has_resources or bool(self._objects["Secret"])
        for kind in _TEMPORARY_KINDS:
            self._objects[kind] = await self._list(kind) if is_used else {}

    async def _list(self, kind: str) -> dict[str, Object]:
        labels = {MODULE_WORLD_LABEL: self._world.name}
        return objects.by_name(await self._kube.find(kind, self._world.namespace, labels=labels))

    @property
    def pods(self) -> Mapping[str, Object]:
        """The build pods by name."""
        return self._objects["Pod"]

    @property
    def recorded_ids(self) -> list[str]:
        """The ids of the modules that have a record."""
        return recorded_ids(self._world.name, self._objects["Secret"].values())

    def deployed_by(self, resource: str) -> list[str]:
        """Return the ids of the modules whose deployment a WorldModule of this name has started."""
        records = {module_id: self.record(module_id) for module_id in self.recorded_ids}
        owners = {module_id: item.resource or module_id for module_id, item in records.items() if item.genesis_hash}
        return [module_id for module_id, owner in owners.items() if owner == resource]

    def record_name(self, module_id: str) -> str:
        """Return the name of a module's record."""
        return record_name(self._world.name, module_id)

    def record(self, module_id: str) -> ModuleRecord:
        """Return a module's record, which is empty if none is stored."""
        data = data_of(self._objects["Secret"].get(self.record_name(module_id), {}))
        names = [field.name for field in dataclasses.fields(ModuleRecord)]
        return ModuleRecord(**{name: data.get(name, b"").decode(errors="replace") for name in names})

    async def update_record(self, module_id: str, **changes: str) -> None:
        """Store the fields of a record that have changed. Raise Conflict if the record was modified in the meantime."""
        name, record = self.record_name(module_id), self.record(module_id)
        data = {key: to_base64(value.encode()) for key, value in changes.items() if getattr(record, key) != value}
        metadata, secrets = module_metadata(self._world, name, module_id), self._objects["Secret"]
        if name not in secrets:
            secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}
            secrets[name] = await self._kube.create(self.given.stamp(secret))
        elif data or objects.owner_of(secrets[name]) != self._world.uid:  # an adopted World has a new uid
            metadata["resourceVersion"] = secrets[name]["metadata"]["resourceVersion"]
            patch = {"metadata": metadata, "data": data}
            secrets[name] = await self._kube.patch("Secret", self._world.namespace, name, patch)

    async def adopt_record(self, module_id: str, *, resource: str) -> None:
        """Assign a record to a WorldModule and to this World. It may have outlived an earlier World of that name."""
        await self.update_record(module_id, resource="" if resource == module_id else resource)

    async def delete_record(self, module_id: str) -> None:
        """Delete a module's pods and ConfigMaps, and then its record."""
        for live in self._temporary_objects():
            if label(live, MODULE_LABEL) == module_id:
                await self._delete(self._objects[live["kind"]].pop(name_of(live)))
        await self._delete(self._objects["Secret"].pop(self.record_name(module_id)))

    async def ensure(self, desired: Object) -> None:
        """Create a pod or ConfigMap unless it exists, and keep it. Its name must identify its content."""
        name, existing = name_of(desired), self._objects[desired["kind"]]
        self.keep(name)
        if name not in existing:
            existing[name] = await self._kube.create(desired)
            log.info("create %s %s/%s", desired["kind"], self._world.namespace, name)

    def keep(self, name: str) -> None:
        """Exempt the pod and the ConfigMap of this name from ``delete_unused``."""
        self._used_names.add(name)

    async def delete_unused(self) -> None:
        """Delete the pods and ConfigMaps of finished and superseded builds."""
        for live in self._temporary_objects():
            if name_of(live) not in self._used_names:
                await self._delete(live)

    def _temporary_objects(self) -> list[Object]:
        """Return the pods and ConfigMaps that are not already being deleted."""
        return [live for kind in _TEMPORARY_KINDS for live in self._objects[kind].values() if not is_deleting(live)]

    async def _delete(self, live: Object) -> None:
        await self._kube.delete(live["kind"], self._world.namespace, name_of(live), uid=uid_of(live))
        log.info("delete %s %s/%s", live["kind"], self._world.namespace, name_of(live))
