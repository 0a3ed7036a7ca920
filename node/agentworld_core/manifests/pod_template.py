"""Image, pod and volume settings of manifests. The operator applies them, and the local supervisor ignores them."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import (
    Immutable,
    NoServerDefault,
    Rule,
    choice,
    items,
    labels,
    matching,
    object_annotations,
    parse_quantity,
    passthrough,
    quantity,
    section,
    text,
)
from agentworld_core.manifests.kubernetes import Affinity, EnvVar, Resources, SpreadConstraint, Toleration
from agentworld_core.manifests.pod_volumes import ExtraMount, ExtraVolume

_custom_labels = labels("agentworld.dev/", "app.kubernetes.io/")
_custom_annotations = object_annotations("agentworld.dev/")
_repository = text(
    512,
    maxLength=255,
    pattern="^[a-zA-Z0-9][a-zA-Z0-9._:/-]*$",
    mismatch="is not an image repository: use letters, digits and . _ : / -, such as registry.example.com/node",
)
_tag = text(
    128,
    pattern="^[A-Za-z0-9_][A-Za-z0-9._-]*$",
    mismatch="is not an image tag: use letters, digits and . _ -, and do not start with . or -",
)


@dataclass(frozen=True, kw_only=True)
class PullSecret:
    """A reference to an image pull Secret in the namespace of this resource."""

    name: Annotated[str, text(253, minLength=1)]  #: Name of the Secret.


@dataclass(frozen=True, kw_only=True)
class ImageSpec:
    """The container image of the nodes. An empty repository selects the one of the operator's default image."""

    #: Image repository, including the registry unless it is the default registry. Defaults to the repository of the
    #: node image that the operator was installed with.
    repository: Annotated[str, _repository] = ""
    #: Image tag. Ignored if digest is set. If repository is set without a tag or a digest, the tag is latest.
    tag: Annotated[str, _tag] = ""
    #: Image digest, in the form sha256: followed by 64 hex digits. Takes precedence over tag.
    digest: Annotated[
        str,
        matching(
            ".*:.*",
            "is not a digest",
            "use sha256: followed by 64 lower-case hex digits",
            maxLength=71,
            pattern="^sha256:[0-9a-f]{64}$",
        ),
    ] = ""
    #: Image pull policy of the node containers.
    pull_policy: Annotated[str, choice("Always", "IfNotPresent", "Never")] = ""
    #: Secrets that hold the credentials for pulling the image.
    pull_secrets: Annotated[tuple[PullSecret, ...], items(section(PullSecret), 16, unique_by=["name"])] = ()

    def reference(self, default: str) -> str:
        """Return the full image reference, or ``default`` if this spec sets no repository, tag or digest.

        A digest takes precedence over a tag. A missing repository is taken from ``default``, and a repository without a
        tag or digest gets the tag ``latest``.
        """
        repository, tag = self.repository, self.tag
        if not repository:
            if not tag and not self.digest:
                return default
            repository = default.split("@", 1)[0]
            if ":" in repository.rsplit("/", 1)[-1]:
                repository = repository.rsplit(":", 1)[0]
        if self.digest:
            return f"{repository}@{self.digest}"
        return f"{repository}:{tag or 'latest'}"


def _default_resources(cpu_limit: str, memory_limit: str) -> dict[str, Any]:
    return {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"cpu": cpu_limit, "memory": memory_limit}}


@dataclass(frozen=True, kw_only=True)
class PodTemplate:
    """The resources, environment, scheduling and metadata of a node's pod."""

    RULES: ClassVar = (
        Rule(
            "!has(self.volumeMounts)"
            " || self.volumeMounts.all(m, has(self.volumes) && self.volumes.exists(v, v.name == m.name))",
            "each mount must name an item of volumes: add the volume, or remove the mount",
            ".volumeMounts",
        ),
    )

    #: Resource requests and limits of the validator's container. Unless the chart has other defaults, it requests 100m
    #: CPU and 256Mi memory, with limits of 2 and 1Gi.
    resources: Annotated[Mapping[str, Any], passthrough(Resources), NoServerDefault()] = dataclasses.field(
        default_factory=lambda: _default_resources("2", "1Gi")
    )
    #: Additional environment variables for the node's container, such as HTTPS_PROXY.
    env: Annotated[tuple[Mapping[str, Any], ...], items(passthrough(EnvVar), 32, unique_by=["name"])] = ()
    #: Labels that a Kubernetes node must have for the pod to be scheduled on it.
    node_selector: Annotated[Mapping[str, str], labels()] = dataclasses.field(default_factory=dict)
    #: Tolerations that allow the pod to run on tainted Kubernetes nodes.
    tolerations: Annotated[tuple[Mapping[str, Any], ...], items(passthrough(Toleration), 32)] = ()
    #: Node affinity, pod affinity and pod anti-affinity rules for scheduling the pod.
    affinity: Annotated[Mapping[str, Any], passthrough(Affinity)] = dataclasses.field(default_factory=dict)
    #: Constraints on how the pods are spread across zones or Kubernetes nodes. By default, the scheduler spreads them
    #: across nodes where possible.
    topology_spread_constraints: Annotated[
        tuple[Mapping[str, Any], ...],
        items(passthrough(SpreadConstraint), 8, unique_by=["topologyKey", "whenUnsatisfiable"]),
    ] = ()
    priority_class_name: Annotated[str, text(253)] = ""  #: Name of the PriorityClass of the pod.
    #: Additional labels for the pod and its helper pods. The prefixes agentworld.dev/ and app.kubernetes.io/ are
    #: reserved.
    pod_labels: Annotated[Mapping[str, str], _custom_labels] = dataclasses.field(default_factory=dict)
    #: Additional annotations for the pod and its helper pods. The prefix agentworld.dev/ is reserved.
    pod_annotations: Annotated[Mapping[str, str], _custom_annotations] = dataclasses.field(default_factory=dict)
    #: Annotations for the pod's ServiceAccount, such as eks.amazonaws.com/role-arn. A change replaces the pod.
    service_account_annotations: Annotated[Mapping[str, str], _custom_annotations] = dataclasses.field(
        default_factory=dict
    )
    #: Additional volumes for the pod: ConfigMaps, Secrets, temporary directories and ServiceAccount tokens.
    volumes: Annotated[tuple[ExtraVolume, ...], items(section(ExtraVolume), 16, unique_by=["name"])] = ()
    #: Mounts of the additional volumes in the node's container.
    volume_mounts: Annotated[tuple[ExtraMount, ...], items(section(ExtraMount), 16, unique_by=["mountPath"])] = ()

    def __post_init__(self) -> None:
        for mount in self.volume_mounts:
            if not any(volume.name == mount.name for volume in self.volumes):
                remedy = "add the volume, or remove the mount"
                raise InvalidField(
                    "must name an item of volumes", field="volumeMounts", value=mount.name, remedy=remedy
                )


@dataclass(frozen=True, kw_only=True)
class FollowerTemplate(PodTemplate):
    """The pod template of gateways and observers. The default CPU limit is one core, to fit small namespaces."""

    #: Resource requests and limits of the node's container. Unless the chart has other defaults, it requests 100m CPU
    #: and 256Mi memory, with limits of 1 and 2Gi. That fits a full state, a full mempool and the maximum number of
    #: clients, if the World has the default limits.
    resources: Annotated[Mapping[str, Any], passthrough(Resources), NoServerDefault()] = dataclasses.field(
        default_factory=lambda: _default_resources("1", "2Gi")
    )


# A CEL prefix that waives a transition rule while the resource is Degraded. If the cluster rejects a new volume size or
# storage class, the resource becomes Degraded, and the user must be able to revert the edit.
_UNLESS_DEGRADED = (
    "(has(oldSelf.status) && has(oldSelf.status.conditions)"
    " && oldSelf.status.conditions.exists(c, c.type == 'Degraded' && c.status == 'True')) || "
)


@dataclass(frozen=True, kw_only=True)
class VolumeSpec:
    """The size, storage class and metadata of a validator's persistent volume."""

    RULES: ClassVar = (
        Rule(
            "!has(self.maxSize) || quantity(self.maxSize).compareTo(quantity(self.size)) >= 0",
            "maxSize must not be less than size: increase maxSize or remove it",
            ".maxSize",
        ),
    )

    #: Size of the volume. It can be increased if the storage class allows volume expansion. It cannot be decreased,
    #: except while the resource is Degraded, so that you can revert an increase that the cluster rejected.
    size: Annotated[
        str,
        quantity,
        Rule(
            f"{_UNLESS_DEGRADED}quantity(self.{{path}}).compareTo(quantity(oldSelf.{{path}})) >= 0",
            "a volume cannot shrink: keep the current size or increase it",
        ),
    ] = "10Gi"
    #: Size up to which the operator expands the volume automatically, by 50% each time it is 80% full. The storage
    #: class must allow volume expansion. If omitted, the volume is not expanded automatically.
    max_size: Annotated[str, quantity] = ""
    #: Name of the StorageClass of the volume. Defaults to the chart's or the cluster's. It cannot be changed, except
    #: while the resource is Degraded, and a change never affects an existing volume.
    storage_class_name: Annotated[
        str,
        text(253, minLength=1),
        Immutable(
            "the storage class of a volume cannot be changed",
            "create a new Validator instead",
            f"{_UNLESS_DEGRADED}(has(self.{{path}}) ? self.{{path}} : '')"
            " == (has(oldSelf.{path}) ? oldSelf.{path} : '')",
        ),
    ] = ""
    #: Additional labels for the PersistentVolumeClaim, for example for backup or cost tools.
    labels: Annotated[Mapping[str, str], _custom_labels] = dataclasses.field(default_factory=dict)
    #: Additional annotations for the PersistentVolumeClaim.
    annotations: Annotated[Mapping[str, str], _custom_annotations] = dataclasses.field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.max_size and (parse_quantity(self.max_size) or 0) < (parse_quantity(self.size) or 0):
            message, remedy = f"must not be less than size, which is {self.size}", "increase maxSize or remove it"
            raise InvalidField(message, field="maxSize", value=self.max_size, remedy=remedy)


@dataclass(frozen=True, kw_only=True)
class ValidatorTemplate(PodTemplate):
    """The pod template of a validator, including its persistent volume."""

    storage: VolumeSpec = VolumeSpec()  #: Persistent volume that holds the validator's data.
