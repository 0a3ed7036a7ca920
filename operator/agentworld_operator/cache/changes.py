"""Decide whether the change of an object needs a reconcile, of which World, and how urgently."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from agentworld_control import conditions as reasons
from agentworld_core.manifests.access_spec import DEFAULT_ACCESS
from agentworld_core.planning.topology import WORLD_LABEL
from agentworld_operator.kube import OWN_KINDS
from agentworld_operator.plan.ownership import relevant_managers
from agentworld_operator.queue import Priority
from agentworld_operator.resources.objects import label
from agentworld_operator.resources.status import conditions_of

_METADATA_FIELDS = ("uid", "deletionTimestamp", "labels", "annotations", "finalizers", "ownerReferences")


class WorldKey(NamedTuple):
    """The namespace and name of a World resource, used as its key in the work queues."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"world {self.namespace}/{self.name}"


OnChange = Callable[[WorldKey, Priority], None]
"""A callback that queues the reconcile of a World."""


def world_of(kind: str, obj: Mapping[str, Any]) -> WorldKey | None:
    """Return the key of the World that an object belongs to, or None if the object does not refer to a World."""
    namespace = str(obj["metadata"].get("namespace", ""))
    if kind == "World":
        return WorldKey(namespace, str(obj["metadata"]["name"]))
    name = str((obj.get("spec") or {}).get("world") or "") if kind in OWN_KINDS else label(obj, WORLD_LABEL)
    return WorldKey(namespace, name) if name else None


def relevant_part(kind: str, obj: Mapping[str, Any]) -> object:
    """Return the part of an object whose change needs a reconcile.

    That is everything, except the renewal of a Lease and the statuses that no reconcile acts on.
    """
    metadata = obj["metadata"]
    if kind not in (*OWN_KINDS, "Lease", "PodDisruptionBudget"):
        return metadata["resourceVersion"]
    common = [metadata.get(field) for field in _METADATA_FIELDS]
    if kind == "Lease":
        spec = obj.get("spec") or {}
        return common, spec.get("holderIdentity"), spec.get("leaseTransitions")
    # A manifest that repeats the value of a patch changes nothing but its manager.
    common.append(relevant_managers(obj))
    # If a user removes the status, it must be written again. The API server leaves its default in its place.
    return common, metadata.get("generation"), bool((obj.get("status") or {}).keys() - {"observedGeneration"})


def priority_of(kind: str, obj: Mapping[str, Any], *, is_discovered: bool) -> Priority:
    """Return how urgent the change of an object is.

    ``is_discovered`` means that a list has found an object that the cache lacked, as it finds all of them after a
    start. Such a resource was edited while no operator ran if its status is behind its generation.
    """
    if kind not in OWN_KINDS:
        return Priority.RESYNC if is_discovered else Priority.CHANGE
    spec, status = obj.get("spec") or {}, obj.get("status") or {}
    is_unobserved = status.get("observedGeneration") != obj["metadata"].get("generation")
    if kind == "MembershipKey" and spec.get("revoked"):
        is_converged = conditions_of(obj).get(reasons.REVOCATIONS_CONVERGED, {}).get("status") == reasons.TRUE
        if is_unobserved or not is_converged:
            return Priority.REVOCATION
    may_revoke_token = kind == "World" and obj["metadata"].get("generation") != 1 and has_tokens(obj)
    if is_unobserved and (kind == "AgentKey" or may_revoke_token):
        return Priority.REVOCATION
    return Priority.RESYNC if is_discovered and not is_unobserved else Priority.EDIT


def has_tokens(world: Mapping[str, Any]) -> bool:
    """Return whether an edit of a World may revoke a token: it sets ``access``, or has just removed its own tokens."""
    if ((world.get("spec") or {}).get("gateway") or {}).get("access"):
        return True
    applied = (world.get("status") or {}).get("access") or {}
    names = {token["name"] for token in applied.get("tokens") or ()}
    return bool(applied.get("players") or names - {token.name for token in DEFAULT_ACCESS.tokens})
