"""Read the objects of a World."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.resources import MembershipKey, Resource, Validator, World, parse_manifest
from agentworld_core.planning.topology import WORLD_LABEL, reserved_name_error
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import CHILD_KINDS, OPTIONAL_KINDS, KubernetesApi
from agentworld_operator.plan.sinks import UNREADABLE, Reference
from agentworld_operator.plan.tls import with_default_tls
from agentworld_operator.reconcile.context import ApiSnapshot
from agentworld_operator.resources.objects import Object, by_name, key_dir_secret, name_of


async def read_world(kube: KubernetesApi, raw_world: Object) -> ApiSnapshot:
    """List a World's Validators, MembershipKeys and labeled objects, and return them with the parsed manifests."""
    namespace, name = raw_world["metadata"]["namespace"], name_of(raw_world)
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
    invalid: dict[str, InvalidManifest] = {}
    world = _parse(with_default_tls(raw_world), invalid)
    own_validators, own_keys = resources_of(name, raw_validators), resources_of(name, raw_keys)
    validators = [_parse(raw, invalid) for raw in own_validators]
    keys = [_parse(raw, invalid) for raw in own_keys]
    labeled = {kind: by_name(listed) for kind, listed in zip(CHILD_KINDS, children, strict=True)}
    # A Validator whose name collides with another object of the World is invalid. One that already has a key directory
    # was created by an earlier release, and keeps running.
    for item in validators:
        if isinstance(world, World) and isinstance(item, Validator):
            problem = reserved_name_error(world, item)
            if problem is not None and key_dir_secret(item.name) not in labeled["Secret"]:
                invalid[f"Validator {item.name}"] = InvalidManifest(f"Validator {item.name}", [problem])
    return ApiSnapshot(
        raw_world=raw_world,
        raw_validators=by_name(own_validators),
        raw_keys=by_name(own_keys),
        world=world if isinstance(world, World) else None,
        validators=tuple(item for item in validators if isinstance(item, Validator)),
        keys=tuple(item for item in keys if isinstance(item, MembershipKey)),
        invalid=invalid,
        unlisted=unlisted,
        children={
            "Validator": by_name(own_validators),
            "MembershipKey": by_name(own_keys),
            **labeled,
        },
    )


def resources_of(world: str, resources: Iterable[Object]) -> list[Object]:
    """Return the resources whose ``spec.world`` names this World."""
    return [raw for raw in resources if (raw.get("spec") or {}).get("world") == world]


def _parse(raw: Object, invalid: dict[str, InvalidManifest]) -> Resource | None:
    """Parse a resource. If it is invalid, add its error to ``invalid`` and return None."""
    try:
        return parse_manifest(raw)
    except InvalidManifest as error:
        invalid[f"{raw['kind']} {name_of(raw)}"] = error
        return None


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
