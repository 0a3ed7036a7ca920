"""Detect edits to immutable fields, and fields whose values have no effect.

On Kubernetes, the API server rejects forbidden edits through the transition rules of the CRDs. The local supervisor has
no API server, and calls ``check_change`` to enforce the same rules.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import Immutable, Unused, changed_fields, marked_fields, parse_quantity
from agentworld_core.manifests.resources import MembershipKey, Resource, Validator, World
from agentworld_core.manifests.world_spec import GenesisSpec, WorldSpec
from agentworld_core.messages import GenesisModule, Parameters, manifest_of, split_modules
from agentworld_core.planning.topology import EFFECTIVE_ROLES, GENESIS_FIELDS

_UP_TO_ALL = ("spec.consensus.faultModel", "spec.governance.threshold", "spec.governance.rules")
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
        raise ValueError("the old and the new manifest are of different objects")
    before, after = changed_fields(old.spec, new.spec), changed_fields(new.spec, old.spec)
    violations = []
    for path, fixed in marked_fields(type(old.spec), Immutable):
        if path in after:
            remedy = f"leave {before[path]}, or {fixed.remedy}" if before[path] else f"remove it, or {fixed.remedy}"
            violations.append(InvalidField(fixed.reason, field=path, value=after[path] or None, remedy=remedy))
    for path in ("spec.validators.template.storage.size", "spec.storage.size"):
        if path in after and (parse_quantity(after[path]) or 0) < (parse_quantity(before[path]) or 0):
            remedy = f"keep {before[path]} or make it larger"
            violations.append(InvalidField("a volume cannot shrink", field=path, value=after[path], remedy=remedy))
    if settled and any(path.startswith("spec.genesis") for path in after):
        violations.append(
            InvalidField(
                "genesis cannot be changed once the world is initialized: every block hangs on it",
                field="spec.genesis",
                remedy="leave it as it was and change modules by proposals (agentworld module publish), or make another"
                " World instead",
            )
        )
    if settled and isinstance(old, World) and isinstance(new, World) and _pinned(old) != _pinned(new):
        says = "join cannot be added, removed or given another genesisHash once the world is initialized"
        violations.append(InvalidField(says, field="spec.join", remedy="leave it as it was, or make another World"))
    if isinstance(old, Validator) and isinstance(new, Validator):
        violations += new.spec.edit_violations(old.spec)
    if isinstance(old, MembershipKey) and isinstance(new, MembershipKey):
        violations += new.spec.edit_violations(old.spec, settled=settled, unknown_key_ids=unknown_key_ids)
    return violations


def _pinned(world: World) -> str | None:
    """Return ``spec.join.genesisHash``, which may be empty, or None if the World does not join a shared world."""
    return None if world.spec.join is None else world.spec.join.genesis_hash


def without_effect(world: World, parameters: Parameters) -> list[str]:
    """Return the paths of the World's fields that are set to a different value than the genesis ``parameters`` have.

    The genesis cannot change, so these values have no effect.
    """
    given = changed_fields(world.spec)
    return [
        path for path in given if path in GENESIS_FIELDS and given[path] != getattr(parameters, GENESIS_FIELDS[path])
    ]


def fixed_modules(wanted: GenesisSpec, genesis: Sequence[GenesisModule]) -> bool:
    """Return whether the spec lists different module ids or versions than the existing genesis contains."""
    documents = [manifest_of(module, "modules") for module in split_modules(genesis)[0]]
    has = [(document["module_id"], document["version"]) for document in documents]
    return sorted(has, key=str) != sorted([(item.module_id, item.version) for item in wanted.modules], key=str)


def not_effective(resource: Resource) -> list[str]:
    """Return the paths of the resource's fields that are set to a non-default value but have no effect."""
    if isinstance(resource, Validator):
        return ["spec.roles"] if any(role not in EFFECTIVE_ROLES for role in resource.spec.roles) else []
    if not isinstance(resource, World):
        return []
    given = changed_fields(resource.spec)
    # The key backup is stored in the bucket, so recipients have no effect without one.
    lonely = ["spec.backup"] if resource.spec.backup.recipients and resource.spec.storage.object_store is None else []
    lonely += [path for path in _UP_TO_ALL if path in given and resource.spec.join is not None]
    return lonely + [
        idle for idle, _ in marked_fields(WorldSpec, Unused) if any(path.startswith(idle) for path in given)
    ]
