"""The checks that the manifests of a World must pass before they come into force."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.member_specs import KeyReference
from agentworld_core.manifests.pod_template import PodTemplate
from agentworld_core.manifests.resources import MembershipKey, Resource, Validator, World, parse_manifest
from agentworld_core.planning.topology import IMPLIED_LABEL, reserved_name_error
from agentworld_operator.plan.edits import Records, plan_with_records
from agentworld_operator.plan.keys import read_private_key
from agentworld_operator.plan.pod_inputs import missing_template_inputs
from agentworld_operator.plan.sinks import Reference
from agentworld_operator.plan.tls import with_default_tls
from agentworld_operator.resources.objects import Object, key_dir_secret


class MissingInput(InvalidField):
    """A validator refers to a ConfigMap or Secret without which no pod can start."""


def parse_resource(raw: Object, *, secret_names: Collection[str]) -> Resource:
    """Parse a World, Validator or MembershipKey, or raise InvalidManifest."""
    resource = parse_manifest(with_default_tls(raw) if raw["kind"] == "World" else raw)
    # A Validator that already has a key directory was created by an earlier release, and keeps its name.
    is_new = key_dir_secret(resource.name) not in secret_names
    if isinstance(resource, Validator) and is_new and (problem := reserved_name_error(resource)):
        raise InvalidManifest(f"Validator {resource.name}", [problem])
    return resource


def find_contradictions(resources: Collection[Resource], *, records: Records) -> tuple[InvalidField, ...]:
    """Return the contradictions among one World and its Validators and MembershipKeys."""
    world = next(item for item in resources if isinstance(item, World))
    validators = [item for item in resources if isinstance(item, Validator)]
    keys = [item for item in resources if isinstance(item, MembershipKey)]
    return plan_with_records(world, validators, keys, records=records).problems


def validator_templates(resources: Iterable[Resource]) -> list[PodTemplate]:
    """Return the pod templates of a World's validators. Generated Validators only repeat that of the World."""
    templates: list[PodTemplate] = []
    for item in resources:
        if isinstance(item, World):
            templates.append(item.spec.validators.template)
        elif isinstance(item, Validator) and item.metadata.labels.get(IMPLIED_LABEL) != "true":
            templates.append(item.spec)
    return templates


def find_new_missing_inputs(
    resources: Iterable[Resource],
    referenced: Mapping[Reference, Object | None],
    *,
    namespace: str,
    last_valid: Iterable[Resource],
) -> list[InvalidField]:
    """Return the missing objects that only the edited templates need. A lost pod could not return with such an edit."""
    before, after = (
        missing_template_inputs(validator_templates(items), referenced, namespace=namespace)
        for items in (last_valid, resources)
    )
    return [MissingInput(message) for message in after if message not in before]


def new_identities(resources: Iterable[Resource], *, last_valid: Iterable[Resource]) -> list[KeyReference]:
    """Return the references to network identities that edits give to existing Validators."""
    before = {item.name: item.spec.identity.secret_ref for item in last_valid if isinstance(item, Validator)}
    after = {item.name: item.spec.identity.secret_ref for item in resources if isinstance(item, Validator)}
    return [reference for name, reference in after.items() if reference and before.get(name, reference) != reference]


def find_unusable_identities(
    identities: Iterable[KeyReference], referenced: Mapping[Reference, Object | None], *, namespace: str
) -> Iterator[InvalidField]:
    """Yield an error for each identity whose Secret is missing or malformed."""
    field = "spec.identity.secretRef"
    for reference in identities:
        secret = referenced.get(("Secret", namespace, reference.name))
        if secret is None:
            message = "refers to a Secret that does not exist"
            yield MissingInput(message, field=field, value=reference.name, remedy="create the Secret")
            continue
        try:
            read_private_key(secret, reference.key, where=f"Secret {reference.name}")
        except InvalidField as error:
            yield MissingInput(str(error), field=field)
