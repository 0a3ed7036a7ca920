"""Tell a patch from an applied manifest by a resource's ``managedFields``, and keep the operator from owning either.

A deployment tool deletes a resource when its manifest is pruned, and expects its settings to be gone. The operator
generates such a Validator or MembershipKey again, and must then bring back only the fields that were patched.

Bringing a field back makes the operator its manager, and the next server-side apply of another value would fail with a
conflict. The operator therefore gives up these fields afterwards.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_core.planning.topology import IMPLIED_LABEL
from agentworld_operator.decoding import decode_json
from agentworld_operator.resources.objects import MANAGER, Object, annotation, label
from agentworld_util.nested import value_at

EDITABLE_FIELDS = {
    "Validator": ("weight", "roles", "identity", "suspend", "drain"),
    "MembershipKey": ("generation", "rotation", "secretRef", "publicKey", "revoked"),
}
"""The fields of a generated resource that are the user's, by kind."""

_CLIENT_SIDE_TOOLS = ("kubectl-client-side-apply", "argocd-controller", "helm", "helm-controller")
"""The managers that apply a manifest by sending a patch, so that their operation is Update."""
_TOOL_MARKS = ("f:meta.helm.sh/release-name", "f:argocd.argoproj.io/tracking-id")
"""The annotations that identify such a manager under another name. A program that embeds Helm uses its own."""
_LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"

_Path = tuple[str, ...]


def relevant_managers(resource: Mapping[str, Any]) -> list[Object]:
    """Return the entries of ``managedFields`` that the functions below need. For most objects, there are none."""
    if resource.get("kind") not in EDITABLE_FIELDS:
        return []
    entries = [entry for entry in resource["metadata"].get("managedFields") or () if _spec_fields(entry)]
    is_generated = label(resource, IMPLIED_LABEL) == "true"
    is_relevant = any(_to_release(resource, entry) or (is_generated and _is_manifest(entry)) for entry in entries)
    return entries if is_relevant else []


def without_applied(fields: Mapping[str, Any], resource: Object) -> dict[str, Any]:
    """Return a part of a resource's spec without the values that a manifest has set."""
    entries, declared = relevant_managers(resource), _last_applied_spec(resource)

    def keep(section: Mapping[str, Any], path: _Path) -> dict[str, Any]:
        kept = {}
        for name, value in section.items():
            if isinstance(value, Mapping):
                if remaining := keep(value, (*path, name)):
                    kept[name] = remaining
            elif not is_applied((*path, name)):
                kept[name] = value
        return kept

    def is_applied(path: _Path) -> bool:
        # A client-side apply of the value that a field already has does not change its manager.
        if (value := value_at(declared, *path)) is not None and value == value_at(resource["spec"], *path):
            return True
        # The managers of the field itself come before those of a section around it.
        for length in range(len(path), 0, -1):
            keys = tuple(f"f:{name}" for name in path[:length])
            if managers := [entry for entry in entries if value_at(_spec_fields(entry), *keys) == {}]:
                return any(map(_is_manifest, managers))
        return False

    return keep(fields, ())


def release_patch(resource: Object) -> Object | None:
    """Return the patch that ends the operator's ownership of the user's fields, or None if it owns none of them."""
    entries = resource["metadata"].get("managedFields") or ()
    if not any(_to_release(resource, entry) for entry in entries):
        return None
    remaining = []
    for entry in entries:
        released = _to_release(resource, entry)
        spec = {name: value for name, value in _spec_fields(entry).items() if name not in released}
        remaining.append({**entry, "fieldsV1": {**entry["fieldsV1"], "f:spec": spec}} if released else entry)
    remaining = [entry for entry in remaining if entry.get("fieldsV1") != {"f:spec": {}}]
    return {"metadata": {"resourceVersion": resource["metadata"]["resourceVersion"], "managedFields": remaining}}


def _to_release(resource: Mapping[str, Any], entry: Object) -> Sequence[str]:
    if entry.get("manager") != MANAGER:
        return ()
    if entry.get("operation") == "Apply":
        return [name for name in _spec_fields(entry) if name[2:] in EDITABLE_FIELDS[resource["kind"]]]
    # A restore also creates the user's own resources. One field stays, because the API server gives all fields of an
    # object without managers to a manager of its own.
    return [name for name in _spec_fields(entry) if name not in (".", "f:world")]


def _is_manifest(entry: Object) -> bool:
    manager = entry.get("manager") or ""
    if manager == MANAGER:
        return False
    if entry.get("operation") == "Apply" or manager in _CLIENT_SIDE_TOOLS:
        return True
    # A user sets these annotations with kubectl to let a tool adopt the resource.
    annotations = value_at(entry, "fieldsV1", "f:metadata", "f:annotations") or {}
    return not manager.startswith("kubectl") and any(mark in annotations for mark in _TOOL_MARKS)


def _spec_fields(entry: Object) -> Mapping[str, Any]:
    return (entry.get("fieldsV1") or {}).get("f:spec") or {}


def _last_applied_spec(resource: Object) -> Any:
    try:
        return value_at(decode_json(annotation(resource, _LAST_APPLIED) or "{}"), "spec")
    except ValueError:
        return None  # kubectl cannot apply a manifest over a damaged annotation either
