"""Detect edits to immutable fields, and fields whose values have no effect.

On Kubernetes, the API server rejects forbidden edits through the transition rules of the CRDs. The local supervisor has
no API server, and calls ``check_change`` to enforce the same rules.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import Immutable, changed_fields, marked_fields, parse_quantity
from agentworld_core.manifests.genesis_spec import GenesisSpec
from agentworld_core.manifests.resources import MembershipKey, Resource, Validator, World
from agentworld_core.messages import GenesisModule, Parameters, manifest_of, split_modules
from agentworld_core.planning.topology import EFFECTIVE_ROLES, GENESIS_FIELDS

GOVERNED_FIELDS = {f"spec.genesis.{name}": f"spec.governance.{name}" for name in ("fuelLimit", "maxStateBytes")}
"""The initial limits of a world, each with the field that changes the limit later."""
_JOINTLY_DECIDED_FIELDS = ("spec.consensus.faultModel", "spec.governance.threshold")
"""The fields that the parties of a shared world decide jointly. They have no effect in the manifest of one party."""


def check_change(
    old: Resource, new: Resource, *, settled: bool = True, unknown_key_ids: Collection[str] = ()
) -> list[InvalidField]:
    """Return the errors that forbid replacing the resource ``old`` with ``new``. An empty list allows the edit.

    ``settled`` is true once the resource has taken effect: a World has its genesis, or a MembershipKey has the key of
    its generation. Until then, a few more fields may be corrected. ``unknown_key_ids`` are the entries of
    ``spec.revoked`` that match no key. Raises ValueError if the two resources differ in kind or name.
    """
    if type(old) is not type(new) or old.name != new.name:
        raise ValueError("the old and the new manifest describe different objects")
    old_values, new_values = changed_fields(old.spec, new.spec), changed_fields(new.spec, old.spec)
    violations = []
    for path, immutable in marked_fields(type(old.spec), Immutable):
        if path in new_values:
            revert = f"keep the value {old_values[path]}" if old_values[path] else "remove it"
            remedy = f"{revert}, or {immutable.remedy}"
            violations.append(InvalidField(immutable.reason, field=path, value=new_values[path] or None, remedy=remedy))
    for path in ("spec.validators.template.storage.size", "spec.storage.size"):
        if path in new_values and (parse_quantity(new_values[path]) or 0) < (parse_quantity(old_values[path]) or 0):
            remedy = f"keep {old_values[path]} or increase it"
            violations.append(InvalidField("a volume cannot shrink", field=path, value=new_values[path], remedy=remedy))
    if settled and any(path.startswith("spec.genesis") for path in new_values):
        alternative = "change modules through proposals (`agentworld module publish`), or create a new World"
        if limits := [current for initial, current in GOVERNED_FIELDS.items() if initial in new_values]:
            alternative = f"set {' and '.join(limits)}"
        violations.append(
            InvalidField(
                "genesis cannot be changed once the world is initialized, because every block depends on it",
                field="spec.genesis",
                remedy=f"revert the edit and {alternative} instead",
            )
        )
    if (
        settled
        and isinstance(old, World)
        and isinstance(new, World)
        and _joined_genesis_hash(old) != _joined_genesis_hash(new)
    ):
        message = (
            "join cannot be added or removed, and its genesisHash cannot be changed, once the world is initialized"
        )
        violations.append(InvalidField(message, field="spec.join", remedy="revert the edit, or create a new World"))
    if isinstance(old, Validator) and isinstance(new, Validator):
        violations += new.spec.edit_violations(old.spec)
    if isinstance(old, MembershipKey) and isinstance(new, MembershipKey):
        violations += new.spec.edit_violations(old.spec, settled=settled, unknown_key_ids=unknown_key_ids)
    return violations


def _joined_genesis_hash(world: World) -> str | None:
    """Return ``spec.join.genesisHash``, which may be empty, or None if the World does not join a shared world."""
    return None if world.spec.join is None else world.spec.join.genesis_hash


def fields_overridden_by_genesis(world: World, parameters: Parameters) -> list[str]:
    """Return the paths of the World's fields that are set to a different value than the genesis ``parameters`` have.

    The genesis cannot change, so these values have no effect.
    """
    configured = changed_fields(world.spec)
    return [
        path
        for path in configured
        if path in GENESIS_FIELDS and configured[path] != getattr(parameters, GENESIS_FIELDS[path])
    ]


def modules_differ_from_genesis(spec: GenesisSpec, genesis: Sequence[GenesisModule]) -> bool:
    """Return whether the spec lists different module ids or versions than the existing genesis contains."""
    documents = [manifest_of(module, "modules") for module in split_modules(genesis)[0]]
    existing = [(document["module_id"], document["version"]) for document in documents]
    return sorted(existing, key=str) != sorted([(item.module_id, item.version) for item in spec.modules], key=str)


def ineffective_fields(resource: Resource) -> list[str]:
    """Return the paths of the resource's fields that are set to a non-default value but have no effect."""
    if isinstance(resource, Validator):
        return ["spec.roles"] if any(role not in EFFECTIVE_ROLES for role in resource.spec.roles) else []
    if not isinstance(resource, World):
        return []
    configured = changed_fields(resource.spec)
    paths = []
    if any(path.startswith("spec.backup.") for path in configured) and resource.spec.storage.object_store is None:
        paths.append("spec.backup")  # The backup is stored in the bucket, so it needs one.
    if resource.spec.join is not None:
        paths += [path for path in _JOINTLY_DECIDED_FIELDS if path in configured]
    return paths
