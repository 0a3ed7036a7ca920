"""Build the Validators and MembershipKeys that a World implies, for example through ``spec.validators.replicas``.

A Validator is applied in every reconcile, so its manifest omits the fields that a user may edit, such as ``suspend``.
A MembershipKey is applied only when it is missing, with the edits that ``plan.edits`` has kept.
"""

from __future__ import annotations

from typing import Any

from agentworld_core.manifests.fields import as_manifest
from agentworld_core.manifests.pod_template import ValidatorTemplate
from agentworld_core.manifests.resources import API_VERSION, MembershipKey, Metadata, Validator
from agentworld_core.planning.topology import IMPLIED_LABEL
from agentworld_operator.plan.edits import edited_fields
from agentworld_operator.resources.objects import Object, metadata


def implied_manifest(world: Metadata, resource: Validator | MembershipKey) -> Object:
    """Build the manifest of a Validator or MembershipKey that the operator creates for a World."""
    if isinstance(resource, Validator):
        kind, component = "Validator", "validator"
        spec: dict[str, Any] = {"world": world.name, **as_manifest(resource.spec, ValidatorTemplate)}
        validator = resource.name
    else:
        kind, component = "MembershipKey", "membership-key"
        spec = {"world": world.name, "purpose": resource.spec.purpose, **edited_fields(resource)}
        validator = resource.spec.validator
        if validator:
            spec["validator"] = validator
    meta = metadata(world, resource.name, component=component, validator=validator)
    meta["labels"][IMPLIED_LABEL] = "true"
    return {"apiVersion": API_VERSION, "kind": kind, "metadata": meta, "spec": spec}
