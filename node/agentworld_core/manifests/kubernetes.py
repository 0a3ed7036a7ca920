"""Types of Kubernetes in our resources, as far as an API server checks them; we pass them on as they are."""

from __future__ import annotations

from typing import Annotated, Any

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.fields import (
    Check,
    Rule,
    choice,
    integer,
    items,
    labels,
    mapping,
    passed_on,
    section,
    text,
)

_amounts = passed_on(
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
    mismatch="is not a variable name: use letters, digits and '_', and do not begin with a digit",
)
Label = Annotated[str, text(316, minLength=1)]
Texts = Annotated[tuple[str, ...], items(text(63), 32)]
Labels = Annotated[tuple[str, ...], items(text(316), 16)]


@dataclass(frozen=True, kw_only=True)
class Resources:
    """Requests and limits of a container."""

    requests: Annotated[Any, _amounts] = None  #: What is reserved, such as cpu: 250m and memory: 1Gi.
    limits: Annotated[Any, _amounts] = None  #: What may be used at most, such as cpu: 2 and memory: 1Gi.


@dataclass(frozen=True, kw_only=True)
class Variable:
    """An environment variable."""

    name: Annotated[str, _variable_name]  #: Name of the variable.
    value: Annotated[str, text(4096)] = ""  #: Its value.


@dataclass(frozen=True, kw_only=True)
class Toleration:
    """A taint that is tolerated."""

    key: Annotated[str, text(316)] = ""  #: Key of the taint; every key when empty, with operator Exists.
    #: Equal compares the value, Exists does not. Equal when absent.
    operator: Annotated[str, choice("Equal", "Exists")] = ""
    value: Annotated[str, text(63)] = ""  #: Value of the taint.
    #: Effect of the taint; every effect when absent.
    effect: Annotated[str, choice("NoSchedule", "PreferNoSchedule", "NoExecute")] = ""
    #: How long the pod stays on a node with a NoExecute taint; for ever when absent.
    toleration_seconds: Annotated[int | None, integer(0, 2**53 - 1)] = None


@dataclass(frozen=True, kw_only=True)
class LabelCondition:
    """One condition on a label."""

    key: Label  #: The label.
    operator: Annotated[str, choice("In", "NotIn", "Exists", "DoesNotExist")]  #: How the label is compared.
    values: Texts = ()  #: Values for In and NotIn; empty for the others.


@dataclass(frozen=True, kw_only=True)
class LabelSelector:
    """Labels that must all match."""

    match_labels: Annotated[Any, labels()] = None  #: Labels that must all have these values.
    #: Conditions on labels that must all hold.
    match_expressions: Annotated[tuple[Any, ...], items(section(LabelCondition), 16)] = ()


@dataclass(frozen=True, kw_only=True)
class NodeCondition:
    """One condition on a label or a field of a node."""

    key: Label  #: The label or the field.
    #: How it is compared.
    operator: Annotated[str, choice("In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt")]
    values: Texts = ()  #: Values to compare with; one for Gt and Lt, none for Exists and DoesNotExist.


@dataclass(frozen=True, kw_only=True)
class NodeTerm:
    """Conditions that must all hold."""

    #: Conditions on labels of the node.
    match_expressions: Annotated[tuple[Any, ...], items(section(NodeCondition), 16)] = ()
    #: Conditions on fields of the node, such as metadata.name.
    match_fields: Annotated[tuple[Any, ...], items(section(NodeCondition), 16)] = ()


@dataclass(frozen=True, kw_only=True)
class NodeSelector:
    """The nodes that are meant."""

    #: At least one of these must hold.
    node_selector_terms: Annotated[tuple[Any, ...], items(section(NodeTerm), 16, minItems=1)]


Weight = Annotated[int, integer(1, 100)]


@dataclass(frozen=True, kw_only=True)
class NodeWish:
    """A wish and its weight."""

    weight: Weight  #: How much the wish counts, 1 to 100.
    preference: NodeTerm  #: Conditions that should all hold.


@dataclass(frozen=True, kw_only=True)
class NodeAffinity:
    """Cluster nodes by their labels."""

    #: Must hold when the pod is placed.
    required_during_scheduling_ignored_during_execution: NodeSelector | None = None
    #: Should hold when the pod is placed.
    preferred_during_scheduling_ignored_during_execution: Annotated[Any, items(section(NodeWish), 16)] = ()


@dataclass(frozen=True, kw_only=True)
class PodTerm:
    """Pods that are meant, and what counts as one place."""

    #: Label of nodes that says what counts as one place, such as kubernetes.io/hostname or topology.kubernetes.io/zone.
    topology_key: Label
    label_selector: LabelSelector | None = None  #: The pods that are meant; none when absent.
    match_label_keys: Labels = ()  #: Labels of this pod whose values the other pods must have too.
    mismatch_label_keys: Labels = ()  #: Labels of this pod whose values the other pods must not have.
    namespaces: Texts = ()  #: Namespaces of the pods that are meant; that of this resource when absent.
    namespace_selector: LabelSelector | None = None  #: Namespaces of the pods that are meant, by label.


@dataclass(frozen=True, kw_only=True)
class PodWish:
    """A wish and its weight."""

    weight: Weight  #: How much the wish counts, 1 to 100.
    pod_affinity_term: PodTerm  #: Pods that are meant, and what counts as one place.


@dataclass(frozen=True, kw_only=True)
class PodAffinity:
    """Pods that match."""

    #: Must hold when the pod is placed.
    required_during_scheduling_ignored_during_execution: Annotated[Any, items(section(PodTerm), 8)] = ()
    #: Should hold when the pod is placed.
    preferred_during_scheduling_ignored_during_execution: Annotated[Any, items(section(PodWish), 8)] = ()


@dataclass(frozen=True, kw_only=True)
class Affinity:
    """Where a pod must or should be placed."""

    node_affinity: NodeAffinity | None = None  #: Cluster nodes by their labels.
    pod_affinity: PodAffinity | None = None  #: Near pods that match.
    pod_anti_affinity: PodAffinity | None = None  #: Away from pods that match.


@dataclass(frozen=True, kw_only=True)
class SpreadConstraint:
    """One rule of spreading."""

    topology_key: Label  #: Label of nodes that says what counts as one place.
    #: What happens when the rule cannot hold.
    when_unsatisfiable: Annotated[str, choice("DoNotSchedule", "ScheduleAnyway")]
    max_skew: Annotated[int, integer(1, 100)] = 1  #: By how many pods two places may differ.
    #: At least how many places must exist; only with DoNotSchedule.
    min_domains: Annotated[int | None, integer(1, 1000)] = None
    #: The pods that are counted; the validators of the world when absent.
    label_selector: LabelSelector | None = None
    match_label_keys: Labels = ()  #: Labels of this pod whose values the counted pods must have too.
    #: Whether nodes that the affinity excludes are counted. Honor when absent.
    node_affinity_policy: Annotated[str, choice("Honor", "Ignore")] = ""
    #: Whether tainted nodes are counted. Ignore when absent.
    node_taints_policy: Annotated[str, choice("Honor", "Ignore")] = ""
