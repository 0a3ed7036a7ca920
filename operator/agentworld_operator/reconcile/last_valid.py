"""Read and write the record of a World's last valid manifests. ``plan.last_valid`` describes it."""

from __future__ import annotations

from collections.abc import Mapping

from agentworld_operator.plan.active_manifests import Key
from agentworld_operator.plan.last_valid import (
    MANIFESTS_ENTRY,
    LastValid,
    decode_manifests,
    encode_manifests,
    record_name,
    record_secret,
)
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import (
    Object,
    belongs_to,
    data_of,
    name_of,
    uid_of,
)


def remembered_record(context: Context, raw_world: Object) -> LastValid | None:
    """Return the record that this operator has last written for a World."""
    known = context.last_valid.get(name_of(raw_world))
    return known if known is not None and known.world_uid == uid_of(raw_world) else None


def read_last_valid(context: Context, raw_world: Object, secrets: Mapping[str, Object]) -> dict[Key, Object]:
    """Return the last valid manifests of a World. The result is empty if it has no record."""
    name = name_of(raw_world)
    if known := remembered_record(context, raw_world):
        return decode_manifests(known.data, world=name)
    secret = secrets.get(record_name(name))
    if secret is None or not belongs_to(secret, uid_of(raw_world)):
        return {}
    return decode_manifests(data_of(secret).get(MANIFESTS_ENTRY, b""), world=name)


async def read_active_world(context: Context, namespace: str, name: str) -> Object | None:
    """Return a stored World, with the active spec if the last reconcile has refused its edit."""
    raw_world = await context.kube.get("World", namespace, name)
    known = raw_world and remembered_record(context, raw_world)
    if not raw_world or not known or known.refused_generation != raw_world["metadata"].get("generation", 0):
        return raw_world
    return {**raw_world, "spec": decode_manifests(known.data, world=name)["World", name]["spec"]}


async def store_last_valid(scope: WorldScope) -> None:
    """Record the active manifests. If the API server rejects that, they are kept in memory.

    A World without a genesis gets no record. Its genesis cannot be changed later, so it must not be created from
    manifests that the user has since replaced.
    """
    snapshot, world = scope.snapshot, scope.world.metadata
    if scope.topology.problems or scope.genesis_config_map is None:
        return
    record = remembered_record(scope.context, snapshot.raw_world)
    if record is None or not snapshot.revision or record.revision != snapshot.revision:
        is_refused = any(edit.key == ("World", world.name) for edit in snapshot.refused)
        record = LastValid(
            world_uid=world.uid,
            data=encode_manifests(snapshot.manifests.values()),
            revision=snapshot.revision,
            refused_generation=world.generation if is_refused else None,
        )
    await scope.applier.ensure(record_secret(world, record.data))
    # This follows the write, which ends a reconcile that has read from a cache.
    scope.context.last_valid[world.name] = record
