"""Read the objects of a World."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Collection, Iterable, Mapping

from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.resources import MembershipKey, Resource, Validator, World
from agentworld_core.planning.topology import WORLD_LABEL
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import CHILD_KINDS, OPTIONAL_KINDS, KubernetesApi
from agentworld_operator.plan.active_manifests import ActiveManifests, Key, choose_manifests, key_of
from agentworld_operator.plan.edits import read_records
from agentworld_operator.plan.last_valid import revision_of
from agentworld_operator.plan.manifest_checks import (
    find_contradictions,
    find_new_missing_inputs,
    find_unusable_identities,
    new_identities,
    parse_resource,
    validator_templates,
)
from agentworld_operator.plan.pod_inputs import template_references
from agentworld_operator.plan.sinks import UNREADABLE, Reference
from agentworld_operator.reconcile.context import ApiSnapshot, Context
from agentworld_operator.reconcile.last_valid import read_last_valid, remembered_record
from agentworld_operator.resources.objects import Object, belongs_to, by_name, name_of, uid_of


async def read_world(context: Context, raw_world: Object) -> ApiSnapshot:
    """List a World's Validators, MembershipKeys and labeled objects, and return them with the active manifests."""
    kube, namespace, name = context.kube, raw_world["metadata"]["namespace"], name_of(raw_world)
    unlisted: dict[str, KubernetesError] = {}

    async def find_children(kind: str) -> list[Object]:
        try:
            return await kube.find(kind, namespace, labels={WORLD_LABEL: name})
        except KubernetesError as error:
            if kind not in OPTIONAL_KINDS:
                raise
            unlisted[kind] = error
            return []

    raw_validators, raw_keys, *children = await asyncio.gather(
        kube.find("Validator", namespace),
        kube.find("MembershipKey", namespace),
        *(find_children(kind) for kind in CHILD_KINDS),
    )
    own_validators, own_keys = resources_of(name, raw_validators), resources_of(name, raw_keys)
    labeled = {kind: by_name(listed) for kind, listed in zip(CHILD_KINDS, children, strict=True)}
    live = {key_of(raw): raw for raw in (raw_world, *own_validators, *own_keys)}
    resources, invalid = _parse_all(live, functools.partial(parse_resource, secret_names=labeled["Secret"]))
    active = ActiveManifests(manifests=live, resources=resources)
    known, revision = remembered_record(context, raw_world), revision_of(live.values())
    is_checked = not invalid and known is not None and known.revision == revision
    if not is_checked and (chosen := await _check_edits(context, raw_world, active, secrets=labeled["Secret"])):
        active, invalid = chosen, {}
    stored = [raw for key, raw in active.manifests.items() if key in live]
    parsed = active.resources.values()
    return ApiSnapshot(
        raw_world=active.manifests["World", name],
        raw_validators=by_name(raw for raw in stored if raw["kind"] == "Validator"),
        raw_keys=by_name(raw for raw in stored if raw["kind"] == "MembershipKey"),
        world=next((item for item in parsed if isinstance(item, World)), None),
        validators=tuple(item for item in parsed if isinstance(item, Validator)),
        keys=tuple(item for item in parsed if isinstance(item, MembershipKey)),
        manifests=active.manifests,
        refused=active.refused,
        revision=() if active.refused else revision,
        invalid=invalid,
        unlisted=unlisted,
        children={
            "Validator": by_name(own_validators),
            "MembershipKey": by_name(own_keys),
            **labeled,
        },
    )


async def _check_edits(
    context: Context, raw_world: Object, live: ActiveManifests, *, secrets: Mapping[str, Object]
) -> ActiveManifests | None:
    """Return the last valid manifests with the acceptable edits, or None if the World has no usable record."""
    last_valid = read_last_valid(context, raw_world, secrets)
    if not last_valid:
        return None
    namespace, parse = raw_world["metadata"]["namespace"], functools.partial(parse_resource, secret_names=secrets)
    former = _parse_all(last_valid, parse)[0].values()
    records = read_records(secret for secret in secrets.values() if belongs_to(secret, uid_of(raw_world)))
    templates = validator_templates([*live.resources.values(), *former])
    references = template_references(templates, namespace=namespace)
    # The identity is an urgent edit, so it also counts in a manifest that does not parse.
    named = [(raw.get("spec") or {}).get("identity") or {} for raw in live.manifests.values()]
    names = {(identity.get("secretRef") or {}).get("name") for identity in named}
    references += [("Secret", namespace, name) for name in sorted(filter(None, names))]
    referenced = await read_referenced(context.kube, references)

    def find_problems(resources: Collection[Resource]) -> list[InvalidField]:
        missing = find_new_missing_inputs(resources, referenced, namespace=namespace, last_valid=former)
        identities = new_identities(resources, last_valid=former)
        missing += find_unusable_identities(identities, referenced, namespace=namespace)
        return [*find_contradictions(resources, records=records), *missing]

    return choose_manifests(live.manifests, last_valid, parse=parse, find_problems=find_problems)


def resources_of(world: str, resources: Iterable[Object]) -> list[Object]:
    """Return the resources whose ``spec.world`` names this World."""
    return [raw for raw in resources if (raw.get("spec") or {}).get("world") == world]


def _parse_all(
    manifests: Mapping[Key, Object], parse: Callable[[Object], Resource]
) -> tuple[dict[Key, Resource], dict[str, InvalidManifest]]:
    """Return the resources that are valid by themselves, and the errors of the others by ``Kind name``."""
    resources, invalid = {}, {}
    for key, raw in manifests.items():
        try:
            resources[key] = parse(raw)
        except InvalidManifest as error:
            invalid[" ".join(key)] = error
    return resources, invalid


async def read_referenced(kube: KubernetesApi, references: Iterable[Reference]) -> dict[Reference, Object | None]:
    """Read the user's objects that a World refers to.

    The value is None for an object that does not exist, and ``UNREADABLE`` for one that the operator may not read.
    """

    async def read(kind: str, namespace: str, name: str) -> Object | None:
        try:
            return await kube.get(kind, namespace, name)
        except KubernetesError as error:
            if error.status != 403:
                raise
            return UNREADABLE

    keys = list(references)
    return dict(zip(keys, await asyncio.gather(*(read(*key) for key in keys)), strict=True))
