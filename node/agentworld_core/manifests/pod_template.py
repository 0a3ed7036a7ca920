"""Pod and volume settings in manifests; passed on to Kubernetes, ignored on one machine."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import (
    Fixed,
    Rule,
    choice,
    items,
    labels,
    matching,
    object_annotations,
    parse_quantity,
    passed_on,
    quantity,
    section,
    text,
)
from agentworld_core.manifests.kubernetes import Affinity, Resources, SpreadConstraint, Toleration, Variable

_own_labels = labels("agentworld.dev/", "app.kubernetes.io/")
_own_annotations = object_annotations("agentworld.dev/")
_repository = text(
    512,
    maxLength=255,
    pattern="^[a-zA-Z0-9][a-zA-Z0-9._:/-]*$",
    mismatch="is not an image repository: use letters, digits and . _ : / -, such as registry.example.com/node",
)
_tag = text(
    128,
    pattern="^[A-Za-z0-9_][A-Za-z0-9._-]*$",
    mismatch="is not an image tag: use letters, digits and . _ -, and do not begin with . or -",
)


@dataclass(frozen=True, kw_only=True)
class PullSecret:
    """A Secret of this namespace."""

    name: Annotated[str, text(253, minLength=1)]  #: Name of the Secret.


@dataclass(frozen=True, kw_only=True)
class ImageSpec:
    """Which container image the nodes run; an empty repository means the one the operator was started with."""

    #: Repository, with registry when it is not the default one.
    repository: Annotated[str, _repository] = ""
    #: Tag; not used when a digest is given.
    tag: Annotated[str, _tag] = ""
    #: Digest; it wins over the tag.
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
    pull_policy: Annotated[str, choice("Always", "IfNotPresent", "Never")] = ""  #: When the image is pulled.
    #: Secrets with credentials for the registry.
    pull_secrets: Annotated[tuple[PullSecret, ...], items(section(PullSecret), 16, by=["name"])] = ()

    def reference(self, default: str) -> str:
        """Returns the full image reference; a digest wins over a tag, and what is not given comes from ``default``."""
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


def _resources(cpu: str) -> dict[str, Any]:
    return {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"cpu": cpu, "memory": "1Gi"}}


@dataclass(frozen=True, kw_only=True)
class PodTemplate:
    """Resources and scheduling of one node."""

    #: Requests and limits of a validator's container.
    resources: Annotated[Mapping[str, Any], passed_on(Resources)] = dataclasses.field(
        default_factory=lambda: _resources("2")
    )
    #: More environment variables of the node, such as HTTPS_PROXY.
    env: Annotated[tuple[Mapping[str, Any], ...], items(passed_on(Variable), 32, by=["name"])] = ()
    #: Labels that a cluster node must have to run the pod.
    node_selector: Annotated[Mapping[str, str], labels()] = dataclasses.field(default_factory=dict)
    #: Taints of cluster nodes that the pod tolerates.
    tolerations: Annotated[tuple[Mapping[str, Any], ...], items(passed_on(Toleration), 32)] = ()
    #: Where the pod must or should be placed.
    affinity: Annotated[Mapping[str, Any], passed_on(Affinity)] = dataclasses.field(default_factory=dict)
    #: How pods are spread over zones or nodes; spread over nodes where possible when absent.
    topology_spread_constraints: Annotated[
        tuple[Mapping[str, Any], ...],
        items(passed_on(SpreadConstraint), 8, by=["topologyKey", "whenUnsatisfiable"]),
    ] = ()
    priority_class_name: Annotated[str, text(253)] = ""  #: Priority class of the pod.
    #: More labels for the pod.
    pod_labels: Annotated[Mapping[str, str], _own_labels] = dataclasses.field(default_factory=dict)
    #: More annotations for the pod.
    pod_annotations: Annotated[Mapping[str, str], _own_annotations] = dataclasses.field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class FollowerTemplate(PodTemplate):
    """The same for a gateway or an observer, by default within what small namespaces allow a container."""

    #: Requests and limits of a container.
    resources: Annotated[Mapping[str, Any], passed_on(Resources)] = dataclasses.field(
        default_factory=lambda: _resources("1")
    )


# What the cluster refuses makes a resource Degraded, and can then be taken back.
_REFUSED = (
    "(has(oldSelf.status) && has(oldSelf.status.conditions)"
    " && oldSelf.status.conditions.exists(c, c.type == 'Degraded' && c.status == 'True')) || "
)


@dataclass(frozen=True, kw_only=True)
class VolumeSpec:
    """The volume of a validator."""

    RULES: ClassVar = (
        Rule(
            "!has(self.maxSize) || quantity(self.maxSize).compareTo(quantity(self.size)) >= 0",
            "maxSize is less than size: raise it, or leave it out",
            ".maxSize",
        ),
    )

    #: Size of the volume. It may grow where the storage class can, and never shrinks; what was refused can be taken
    #: back.
    size: Annotated[
        str,
        quantity,
        Rule(
            f"{_REFUSED}quantity(self.{{path}}).compareTo(quantity(oldSelf.{{path}})) >= 0",
            "a volume cannot shrink: keep the size or make it larger",
        ),
    ] = "10Gi"
    #: Size up to which the operator enlarges the volume by itself, by half each time that it is four fifths full. The
    #: storage class has to allow expansion. Never when absent.
    max_size: Annotated[str, quantity] = ""
    #: Storage class of the volume; the default class of the cluster when absent. Fixed once the volume is there.
    storage_class_name: Annotated[
        str,
        text(253, minLength=1),
        Fixed(
            "the storage class of a volume cannot be changed",
            "make another Validator instead",
            f"{_REFUSED}(has(self.{{path}}) ? self.{{path}} : '') == (has(oldSelf.{{path}}) ? oldSelf.{{path}} : '')",
        ),
    ] = ""
    #: More labels for the volume, for backup, cost and the like.
    labels: Annotated[Mapping[str, str], _own_labels] = dataclasses.field(default_factory=dict)
    #: More annotations for the volume.
    annotations: Annotated[Mapping[str, str], _own_annotations] = dataclasses.field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.max_size and (parse_quantity(self.max_size) or 0) < (parse_quantity(self.size) or 0):
            remedy = "raise it, or leave it out"
            raise InvalidField(f"is less than size, {self.size}", field="maxSize", value=self.max_size, remedy=remedy)


@dataclass(frozen=True, kw_only=True)
class ValidatorTemplate(PodTemplate):
    """The same for a validator, which has a volume."""

    storage: VolumeSpec = VolumeSpec()  #: The volume of a validator.
