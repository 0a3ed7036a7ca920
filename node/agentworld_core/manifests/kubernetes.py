"""Schemas of the standard Kubernetes types that our resources embed, such as tolerations and affinities.

These classes exist so that the CRDs can validate and describe the fields. The values are not parsed into them, and are
copied into pod specs unchanged.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import (
    Check,
    Rule,
    choice,
    integer,
    items,
    labels,
    mapping,
    matching,
    passthrough,
    section,
    text,
)

_resource_quantities = passthrough(
    Check(
        mapping,
        {
            "x-kubernetes-int-or-string": True,
            "anyOf": [{"type": "integer"}, {"type": "string"}],
            "maxLength": 32,
            "pattern": r"^[0-9]{1,15}(\.[0-9]{1,9})?(m|k|M|G|T|P|E|Ki|Mi|Gi|Ti|Pi|Ei)?$",
        },
        # Older API servers ignore the maxLength of an int-or-string when they estimate the cost of a rule, so a regular
        # expression would exceed the budget.
        format_rule=Rule(
            "type(self) == int || (isQuantity(self) && !self.startsWith('-'))",
            "is not a quantity: use a number with an optional unit, such as 500m for CPU or 1Gi for memory",
        ),
    ),
    maxProperties=16,
)
_variable_name = text(
    128,
    minLength=1,
    pattern="^[A-Za-z_][A-Za-z0-9_]*$",
    mismatch="is not a variable name: use letters, digits and '_', and do not start with a digit",
)
_SOURCES_REMEDY = "set either value, or one of configMapKeyRef, secretKeyRef and fieldRef in valueFrom"
_source_name = matching(
    "[a-z0-9]([-.a-z0-9]*[a-z0-9])?", "is not a Secret or ConfigMap name", "use lower-case letters, digits, '-' and '.'"
)
LabelKey = Annotated[str, text(316, minLength=1)]
ShortStrings = Annotated[tuple[str, ...], items(text(63), 32)]
LabelKeys = Annotated[tuple[str, ...], items(text(316), 16)]


@dataclass(frozen=True, kw_only=True)
class Resources:
    """The resource requests and limits of a container."""

    #: Compute resources that are reserved for the container, such as cpu: 250m and memory: 1Gi.
    requests: Annotated[Any, _resource_quantities] = None
    #: Maximum compute resources that the container may use, such as cpu: 2 and memory: 1Gi.
    limits: Annotated[Any, _resource_quantities] = None


@dataclass(frozen=True, kw_only=True)
class KeySelector:
    """An entry of a ConfigMap or Secret."""

    name: Annotated[str, _source_name]  #: Name of the object, in the namespace of this resource.
    key: Annotated[str, text(253, minLength=1)]  #: Key of the entry.
    optional: bool | None = None  #: Start the pod even if the object or the entry does not exist.


@dataclass(frozen=True, kw_only=True)
class PodFieldSelector:
    """A field of the pod."""

    field_path: Annotated[str, text(400, minLength=1)]  #: Path of the field, such as spec.nodeName.
    api_version: Annotated[str, choice("v1")] = ""  #: API version of the path.


@dataclass(frozen=True, kw_only=True)
class EnvVarSource:
    """The source of an environment variable's value."""

    config_map_key_ref: KeySelector | None = None  #: Entry of a ConfigMap.
    secret_key_ref: KeySelector | None = None  #: Entry of a Secret.
    field_ref: PodFieldSelector | None = None  #: Field of the pod.


@dataclass(frozen=True, kw_only=True)
class EnvVar:
    """An environment variable of the container."""

    RULES: ClassVar = (
        Rule(
            "!has(self.valueFrom) || [has(self.value) && self.value != '', has(self.valueFrom.configMapKeyRef),"
            " has(self.valueFrom.secretKeyRef), has(self.valueFrom.fieldRef)].filter(x, x).size() == 1",
            f"a variable must have exactly one source: {_SOURCES_REMEDY}",
        ),
    )

    name: Annotated[str, _variable_name]  #: Name of the environment variable.
    value: Annotated[str, text(4096)] = ""  #: Value of the environment variable.
    #: Source of the value. A change of the referenced entry starts a rolling update.
    value_from: EnvVarSource | None = None

    def __post_init__(self) -> None:
        if self.value_from is None:
            return
        sources = [source for source in (self.value, *vars(self.value_from).values()) if source]
        if len(sources) != 1:
            raise InvalidField("must have exactly one source", remedy=_SOURCES_REMEDY)


@dataclass(frozen=True, kw_only=True)
class Toleration:
    """A toleration, which allows the pod to run on Kubernetes nodes that have a matching taint."""

    #: Taint key to match. An empty key with the operator Exists matches all taints.
    key: Annotated[str, text(316)] = ""
    #: Equal matches taints with the given value, and Exists matches any value. Defaults to Equal.
    operator: Annotated[str, choice("Equal", "Exists")] = ""
    value: Annotated[str, text(63)] = ""  #: Taint value to match with the operator Equal.
    #: Taint effect to match. If omitted, all effects match.
    effect: Annotated[str, choice("NoSchedule", "PreferNoSchedule", "NoExecute")] = ""
    #: Number of seconds for which the pod stays on a node after a matching NoExecute taint is added. If omitted, the
    #: pod stays indefinitely.
    toleration_seconds: Annotated[int | None, integer(0, 2**53 - 1)] = None


@dataclass(frozen=True, kw_only=True)
class LabelSelectorRequirement:
    """A requirement on the value or the presence of one label."""

    key: LabelKey  #: Label key that the requirement applies to.
    #: Relationship between the label and the values.
    operator: Annotated[str, choice("In", "NotIn", "Exists", "DoesNotExist")]
    #: Values to compare with. Required for In and NotIn, and must be empty for Exists and DoesNotExist.
    values: ShortStrings = ()


@dataclass(frozen=True, kw_only=True)
class LabelSelector:
    """A label query. An object matches if it meets all requirements."""

    match_labels: Annotated[Any, labels()] = None  #: Labels that an object must have, with exactly these values.
    #: Label requirements, all of which must be met.
    match_expressions: Annotated[tuple[Any, ...], items(section(LabelSelectorRequirement), 16)] = ()


@dataclass(frozen=True, kw_only=True)
class NodeSelectorRequirement:
    """A requirement on one label or field of a Kubernetes node."""

    key: LabelKey  #: Label key or field path that the requirement applies to.
    #: Relationship between the label or field and the values.
    operator: Annotated[str, choice("In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt")]
    #: Values to compare with. Gt and Lt take exactly one, and Exists and DoesNotExist take none.
    values: ShortStrings = ()


@dataclass(frozen=True, kw_only=True)
class NodeSelectorTerm:
    """A set of requirements, all of which a Kubernetes node must meet."""

    #: Requirements on the labels of the node.
    match_expressions: Annotated[tuple[Any, ...], items(section(NodeSelectorRequirement), 16)] = ()
    #: Requirements on the fields of the node, such as metadata.name.
    match_fields: Annotated[tuple[Any, ...], items(section(NodeSelectorRequirement), 16)] = ()


@dataclass(frozen=True, kw_only=True)
class NodeSelector:
    """A query that selects the Kubernetes nodes that match at least one of its terms."""

    #: Node selector terms. A node must match at least one of them.
    node_selector_terms: Annotated[tuple[Any, ...], items(section(NodeSelectorTerm), 16, minItems=1)]


Weight = Annotated[int, integer(1, 100)]


@dataclass(frozen=True, kw_only=True)
class PreferredSchedulingTerm:
    """A weighted preference for the Kubernetes nodes that match a term."""

    weight: Weight  #: Weight of this preference, from 1 to 100.
    preference: NodeSelectorTerm  #: Requirements that a preferred node meets.


@dataclass(frozen=True, kw_only=True)
class NodeAffinity:
    """The rules that require or prefer certain Kubernetes nodes for a pod."""

    #: Requirements that a node must meet for the pod to be scheduled on it.
    required_during_scheduling_ignored_during_execution: NodeSelector | None = None
    #: Preferences that the scheduler tries to satisfy when it chooses a node.
    preferred_during_scheduling_ignored_during_execution: Annotated[
        Any, items(section(PreferredSchedulingTerm), 16)
    ] = ()


@dataclass(frozen=True, kw_only=True)
class PodAffinityTerm:
    """A set of pods whose topology domain this pod should share (affinity) or avoid (anti-affinity)."""

    #: Node label that defines the topology domain, such as kubernetes.io/hostname or topology.kubernetes.io/zone.
    topology_key: LabelKey
    label_selector: LabelSelector | None = None  #: Selects the pods that the term refers to. If omitted, no pods match.
    match_label_keys: LabelKeys = ()  #: Label keys for which the selected pods must have the same values as this pod.
    #: Label keys for which the selected pods must have different values than this pod.
    mismatch_label_keys: LabelKeys = ()
    #: Namespaces in which pods are selected. Defaults to the namespace of this resource, unless namespaceSelector is
    #: set.
    namespaces: ShortStrings = ()
    namespace_selector: LabelSelector | None = None  #: Selects, by label, the namespaces in which pods are selected.


@dataclass(frozen=True, kw_only=True)
class WeightedPodAffinityTerm:
    """A weighted preference for a pod affinity or anti-affinity term."""

    weight: Weight  #: Weight of this preference, from 1 to 100.
    pod_affinity_term: PodAffinityTerm  #: The pods and the topology domain that this preference refers to.


@dataclass(frozen=True, kw_only=True)
class PodAffinity:
    """The rules that place a pod relative to other pods, used for both affinity and anti-affinity."""

    #: Terms that must all be satisfied for the pod to be scheduled.
    required_during_scheduling_ignored_during_execution: Annotated[Any, items(section(PodAffinityTerm), 8)] = ()
    #: Terms that the scheduler tries to satisfy when it chooses a node.
    preferred_during_scheduling_ignored_during_execution: Annotated[
        Any, items(section(WeightedPodAffinityTerm), 8)
    ] = ()


@dataclass(frozen=True, kw_only=True)
class Affinity:
    """The scheduling constraints and preferences of a pod."""

    node_affinity: NodeAffinity | None = None  #: Rules that select Kubernetes nodes by their labels or fields.
    pod_affinity: PodAffinity | None = None  #: Rules that place the pod in the same topology domain as other pods.
    pod_anti_affinity: PodAffinity | None = None  #: Rules that keep the pod out of the topology domains of other pods.


@dataclass(frozen=True, kw_only=True)
class SpreadConstraint:
    """A constraint on how matching pods are spread across topology domains, such as nodes or zones."""

    topology_key: LabelKey  #: Node label that defines the topology domain, such as topology.kubernetes.io/zone.
    #: Action to take if the constraint cannot be satisfied: leave the pod pending (DoNotSchedule), or schedule it with
    #: the least skew (ScheduleAnyway).
    when_unsatisfiable: Annotated[str, choice("DoNotSchedule", "ScheduleAnyway")]
    #: Maximum difference in the number of matching pods between two domains.
    max_skew: Annotated[int, integer(1, 100)] = 1
    #: Minimum number of eligible domains. Allowed only with DoNotSchedule.
    min_domains: Annotated[int | None, integer(1, 1000)] = None
    #: Selects the pods that are counted in each domain. The operator adds no selector, so if this is omitted, no pods
    #: are counted and the constraint has no effect.
    label_selector: LabelSelector | None = None
    match_label_keys: LabelKeys = ()  #: Label keys for which the counted pods must have the same values as this pod.
    #: Whether nodes that the pod's node affinity or node selector excludes are left out of the calculation (Honor) or
    #: included (Ignore). Defaults to Honor.
    node_affinity_policy: Annotated[str, choice("Honor", "Ignore")] = ""
    #: Whether nodes with taints that the pod does not tolerate are left out of the calculation (Honor) or included
    #: (Ignore). Defaults to Ignore.
    node_taints_policy: Annotated[str, choice("Honor", "Ignore")] = ""
