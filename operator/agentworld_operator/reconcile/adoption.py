"""Adopt the objects that a deleted World of the same name has left behind.

A World gets a new uid if it is deleted (with or without ``--cascade=orphan``) and applied again, or restored from a
cluster backup. Its keys, volumes and genesis still carry the old uid. The operator never deletes or replaces such
orphaned objects. The new World waits until the user deletes them, declares their world in the spec, or asks for their
adoption:

    kubectl annotate aw/aurora agentworld.dev/adopt=UID

The annotation may stay afterwards. Objects with that uid that are restored later are then adopted too.

A world for which no block was ever recorded is adopted without a request, so that a tool can retry a failed first
installation. Its objects are not deleted instead, because its nodes may have signed blocks while no operator ran.
"""

from __future__ import annotations

import base64
import logging
from collections import Counter
from collections.abc import Iterable

from agentworld_control import conditions as reasons
from agentworld_control.restore.handoff import handoff_secret_name
from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.resources import World
from agentworld_core.membership.directory import missing_voters
from agentworld_core.messages import Directory, Genesis
from agentworld_core.planning.immutable_fields import fields_overridden_by_genesis, modules_differ_from_genesis
from agentworld_core.planning.topology import VALIDATOR_LABEL, Topology
from agentworld_operator.plan.files import DIRECTORY_FILE, read_genesis
from agentworld_operator.reconcile.apply import Applier
from agentworld_operator.reconcile.backend import key_id_in
from agentworld_operator.reconcile.bucket import read_bucket_height
from agentworld_operator.reconcile.declaration import declared_hash, lacks_declared_rollback
from agentworld_operator.reconcile.instance import may_be_unrecorded_copy
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources import objects as names
from agentworld_operator.resources.objects import (
    FORMER_WORLDS,
    INSTANCE,
    REACHED_HEIGHT,
    RESTORED,
    UNCHECKED,
    WORLD_UID,
    Object,
    annotated_world_uid,
    annotation,
    data_of,
    is_deleting,
    is_irreplaceable,
    label,
    name_of,
    owner_of,
    owner_patch,
)
from agentworld_operator.resources.status import milliseconds_of
from agentworld_util.text import listing

log = logging.getLogger(__name__)

ADOPT = "agentworld.dev/adopt"

RESTORE_GRACE_MS = 10_000
"""Adoption waits until the newest object is this old, because a backup tool may still be restoring others.

Otherwise the operator would replace a key that is about to arrive with a new one.
"""

BUCKET_RETRY_SECONDS = 30.0
"""The delay before a World that waits for its bucket reads it again. An edit of the World ends the delay."""

_WITHOUT_OWNERS = "without their ownerReferences (otherwise Kubernetes would delete them again)"

_NO_VOLUMES = (
    "all volumes of the deleted World are missing, and without them the world would restart at height 0. Restore them"
    " from a backup, including their labels and annotations. If the world's bucket has its blocks, set spec.restore"
    " instead, and let the operator read that bucket"
)

_DELETION_GUIDE = "See docs/operations/managing-worlds.md for how to delete the old world permanently"

_KIND_DESCRIPTIONS = {
    "Secret": "Secrets with keys",
    "PersistentVolumeClaim": "volumes",
    "ConfigMap": "ConfigMaps with the genesis and signed governance documents",
}


@dataclass(frozen=True, kw_only=True)
class AdoptionResult:
    """The result of adopting orphaned objects, or of restoring a World from a bucket.

    ``adopted`` is the message for the event if data was adopted. ``ignored`` is a message about data that is not used,
    although the World keeps running. ``blocker`` is the reason and message if the World must wait, and
    ``retry_seconds`` is the delay until the next attempt if that reads the bucket.
    """

    adopted: str = ""
    ignored: str = ""
    blocker: tuple[str, str] | None = None
    retry_seconds: float | None = None

    @property
    def is_empty(self) -> bool:
        """Whether nothing was adopted or ignored, and nothing blocks the World."""
        return not self.adopted and not self.ignored and self.blocker is None


async def adopt_orphaned_objects(scope: WorldScope) -> AdoptionResult:
    """Adopt the orphaned objects that the World's annotation or spec selects, or return why the World must wait.

    A new World is blocked while any orphaned objects exist and have not been adopted. A World that has had a genesis is
    never blocked, and ignores the objects that its annotation does not name.
    """
    world, orphans_by_uid = scope.world, _find_orphaned_objects(scope.applier)
    requested_uid = world.metadata.annotations.get(ADOPT, "").strip()
    if scope.was_initialized:
        # The annotation on the genesis completes an adoption without a request, if the operator was killed during it.
        begun_uid = annotation(scope.genesis_config_map, ADOPT) if scope.genesis_config_map else ""
        objects = orphans_by_uid.get(requested_uid) or orphans_by_uid.get(begun_uid, [])
        return AdoptionResult(adopted=await _adopt(scope, objects))
    # An object that still has its old owner is about to be deleted by the garbage collector.
    orphans = [obj for objects in orphans_by_uid.values() for obj in objects]
    being_deleted = [f"{obj['kind']} {name_of(obj)}" for obj in orphans if is_deleting(obj) or owner_of(obj)]
    if being_deleted:
        message = f"the objects of a deleted World {world.name} are still being deleted: {listing(being_deleted)}"
        return AdoptionResult(blocker=(reasons.STARTING, message))
    if requested_uid in orphans_by_uid:
        return await _adopt_if_usable(scope, orphans_by_uid[requested_uid], is_requested=True)
    for objects in orphans_by_uid.values():
        if _is_selected(scope, objects, is_only=len(orphans_by_uid) == 1):
            return await _adopt_if_usable(scope, objects, is_requested=False)
    if orphans_by_uid:
        return _blocked(_describe_options(orphans_by_uid, world))
    if requested_uid:
        return _blocked(
            f"the annotation {ADOPT} refers to the World with UID {requested_uid}, but none of its objects exist"
            " in this namespace. Restore its Secrets, ConfigMaps and volumes from a backup, or remove the"
            " annotation to start a new world"
        )
    return AdoptionResult()


def _blocked(message: str) -> AdoptionResult:
    return AdoptionResult(blocker=(reasons.FORMER_WORLD, message))


def _is_selected(scope: WorldScope, objects: list[Object], *, is_only: bool) -> bool:
    """Return whether the World is meant to resume from the objects of one deleted World without an annotation."""
    world, restore = scope.world, scope.world.spec.restore
    config_map = _find_config_map(objects, names.genesis_config(world.name))
    if config_map is None:
        # A party has keys before it has a genesis, and the other parties may already have received them in its card.
        has_volumes = any(obj["kind"] == "PersistentVolumeClaim" for obj in objects)
        return world.spec.join is not None and (restore is None or restore.may_create) and is_only and not has_volumes
    if declared_hash(world) or (restore is not None and restore.may_create):
        return True
    is_restore = restore is not None or scope.applier.get("Secret", handoff_secret_name(world.name)) is not None
    return not is_restore and not annotation(config_map, REACHED_HEIGHT)


async def _adopt_if_usable(scope: WorldScope, objects: list[Object], *, is_requested: bool) -> AdoptionResult:
    """Let a new World adopt the objects of a deleted one if it can resume from them. Otherwise return the reason."""
    world = scope.world
    config_map = _find_config_map(objects, names.genesis_config(world.name))
    if problem := _explain_blocker(scope, objects, is_requested=is_requested):
        return _blocked(problem)
    newest_ms = max(milliseconds_of(obj["metadata"].get("creationTimestamp")) for obj in objects)
    if 0 <= scope.now_ms - newest_ms < RESTORE_GRACE_MS:
        return AdoptionResult(blocker=(reasons.STARTING, "the objects of the deleted World are still being restored"))
    if config_map is None:
        return AdoptionResult(adopted=await _adopt(scope, objects))
    notes = {} if is_requested else {ADOPT: annotated_world_uid(config_map)}
    if not is_requested and not declared_hash(world):
        notes[FORMER_WORLDS] = UNCHECKED
    reached = annotation(config_map, REACHED_HEIGHT)
    if world.spec.join is None and not _has_volumes(objects) and (reached or is_requested):
        if world.spec.restore is None:
            return _blocked(_NO_VOLUMES)
        height = await read_bucket_height(scope, genesis_hash(read_genesis(config_map)))
        if not height:
            return AdoptionResult(blocker=(reasons.FORMER_WORLD, _NO_VOLUMES), retry_seconds=BUCKET_RETRY_SECONDS)
        # The recorded height makes the nodes download the blocks from the bucket instead of committing new ones.
        notes[REACHED_HEIGHT] = str(max(height, int(reached) if reached.isdecimal() else 0))
        notes[INSTANCE] = RESTORED
    await scope.applier.annotate(config_map, notes)
    # The genesis comes first, because a World that owns it adopts the rest without these checks after a crash.
    return AdoptionResult(adopted=await _adopt(scope, sorted(objects, key=lambda obj: obj is not config_map)))


def _has_volumes(objects: list[Object]) -> bool:
    claims = [obj for obj in objects if obj["kind"] == "PersistentVolumeClaim"]
    # Kubernetes marks a claim as Lost if it was restored without its volume.
    return any((claim.get("status") or {}).get("phase") != "Lost" for claim in claims)


def _find_orphaned_objects(applier: Applier) -> dict[str, list[Object]]:
    """Return the objects that were created for earlier Worlds of this name, grouped by the uid of their World."""
    orphans_by_uid: dict[str, list[Object]] = {}
    for kind, objects in applier.children.items():
        owned = applier.owned(kind)
        for name, obj in objects.items():
            if annotated_world_uid(obj) and name not in owned:
                orphans_by_uid.setdefault(annotated_world_uid(obj), []).append(obj)
    return orphans_by_uid


def _find_config_map(objects: Iterable[Object], name: str) -> Object | None:
    return next((obj for obj in objects if obj["kind"] == "ConfigMap" and name_of(obj) == name), None)


def _explain_blocker(scope: WorldScope, objects: list[Object], *, is_requested: bool) -> str:
    """Return why a World cannot resume from the genesis and keys that a deleted World has left, or ``""`` if it can.

    It needs a genesis that matches its spec, and enough keys for a quorum. A party of a shared world may lack both,
    because the other parties keep the world running.
    """
    world = scope.world
    name = names.genesis_config(world.name)
    config_map = _find_config_map(objects, name)
    if config_map is None:
        if world.spec.join is not None:
            return ""
        return (
            f"the world cannot resume yet: ConfigMap {name} of the World that the annotation {ADOPT} refers to is"
            f" missing. Restore this ConfigMap and all Secrets from a backup, {_WITHOUT_OWNERS}"
        )
    try:
        genesis = read_genesis(config_map)
    except AgentWorldError as error:
        return f"ConfigMap {name} does not contain a valid genesis: {error}; restore it from a backup"
    if problem := _explain_contradiction(scope, config_map, genesis, is_requested=is_requested):
        return problem
    return "" if world.spec.join is not None else _explain_missing_keys(objects, genesis, world)


def _explain_contradiction(scope: WorldScope, config_map: Object, genesis: Genesis, *, is_requested: bool) -> str:
    """Return a message if the World's spec describes another world than the retained genesis, or else ``""``."""
    world = scope.world
    retained = f"the objects of a deleted World {world.name} still exist"
    retained_hash = genesis_hash(genesis)
    if declared_hash(world) not in ("", retained_hash):
        is_restore = world.spec.restore is not None and world.spec.restore.genesis_hash
        field = "spec.restore.genesisHash" if is_restore else "spec.join.genesisHash"
        return (
            f"{retained}, and belong to the world {retained_hash} instead of the declared one. To resume that world,"
            f" correct {field}. Otherwise, use another namespace. {_DELETION_GUIDE}"
        )
    if not is_requested and lacks_declared_rollback(world, config_map):
        return (
            f"{retained}, and were not restored at spec.restore.height. To resume from them, remove that field. To roll"
            f" the world back, use another namespace. {_DELETION_GUIDE}"
        )
    if world.spec.join is not None:
        return ""
    is_retry = not is_requested and not declared_hash(world) and not annotation(config_map, REACHED_HEIGHT)
    if is_retry and (fields := _find_genesis_changes(scope.topology, genesis)):
        return (
            f"{retained}. No block of it is known, but this World does not match its genesis: {listing(fields)}. Revert"
            f" these changes, or give the World another name. {_DELETION_GUIDE}"
        )
    if genesis.world_id != world.spec.world_id:
        return (
            f"the deleted World had the world ID {genesis.world_id}, but this World has {world.spec.world_id}. To"
            f" adopt its data, create a World with spec.worldId {genesis.world_id}"
        )
    return ""


def _find_genesis_changes(topology: Topology, genesis: Genesis) -> list[str]:
    """Return the settings of a World that would need another genesis than this one."""
    world, planned_ids = topology.world, [node.node_id for node in topology.members]
    changes = fields_overridden_by_genesis(world, genesis.parameters)
    if genesis.world_id != world.spec.world_id:
        changes.append("spec.worldId")
    if modules_differ_from_genesis(world.spec.genesis, genesis.modules):
        changes.append("spec.genesis.modules")
    missing_ids = [member.member_id for member in genesis.directory.members if member.member_id not in planned_ids]
    return [*changes, *(f"validator {member_id} is missing" for member_id in missing_ids)]


def _explain_missing_keys(objects: list[Object], genesis: Genesis, world: World) -> str:
    """Return a message that names the missing keys if the restored keys do not form a quorum, or else an empty string.

    Without a quorum, the validators could never vote to accept replacement keys.
    """
    if any(obj["kind"] == "Pod" for obj in objects):
        return ""  # a running node has its keys in memory, even if their Secrets are lost
    key_ids = {key_id_in(obj, entry) for obj in objects if obj["kind"] == "Secret" for entry in ("key-id", "active")}
    directory = _newest_directory(objects, world) or genesis.directory
    missing = missing_voters(directory, key_ids)
    if not missing:
        return ""
    return (
        f"the world cannot resume yet: the Secrets with the keys of {listing(missing)} are missing, and no block can"
        f" be committed without them. Restore them from a backup, {_WITHOUT_OWNERS}. The operator does not generate"
        " replacement keys"
    )


def _newest_directory(objects: list[Object], world: World) -> Directory | None:
    """Return the pending membership directory, or else the active one. Return None if it is missing or damaged."""
    config_map = _find_config_map(objects, names.membership_config(world.name))
    if config_map is None:
        return None
    try:
        data = data_of(config_map, "binaryData").get(DIRECTORY_FILE)
        data = data or base64.b64decode(annotation(config_map, names.ACTIVE_MEMBERS))
        return decode(Directory, data) if data else None
    except AgentWorldError, ValueError:
        return None


def _describe_options(orphans_by_uid: dict[str, list[Object]], world: World) -> str:
    """Return a message that lists the orphaned objects, and explains how to adopt them or to start a new world.

    The message never contains a command that deletes data.
    """
    genesis_by_uid = {
        uid: _find_config_map(objects, names.genesis_config(world.name)) for uid, objects in orphans_by_uid.items()
    }
    uid = max(orphans_by_uid, key=lambda uid: (genesis_by_uid[uid] is not None, len(orphans_by_uid[uid]), uid))
    summary = f"objects of a deleted World {world.name} still exist, so no resources were created"
    # This text follows the command after a "#", so that a shell ignores it if the user copies the whole line.
    details = f"{_summarize(orphans_by_uid[uid])}. To start a new world, give it another name. {_DELETION_GUIDE}"
    if genesis_by_uid[uid] is None and world.spec.join is None:
        return (
            f"{summary}. To resume that world, restore its Secrets and ConfigMaps from a backup, {_WITHOUT_OWNERS}."
            f" Remaining objects: {details}"
        )
    command = f"kubectl -n {world.metadata.namespace} annotate --overwrite aw/{world.name} {ADOPT}={uid}"
    return f"{summary}. To adopt them and resume that world, run: {command} # remaining objects: {details}"


def _summarize(objects: list[Object]) -> str:
    """Return the number of objects in words, with separate counts for the kinds that cannot be created again."""
    counts = Counter(obj["kind"] for obj in objects if is_irreplaceable(obj))
    parts = [f"{counts[kind]} {description}" for kind, description in _KIND_DESCRIPTIONS.items() if counts[kind]]
    if others := len(objects) - counts.total():
        parts.append(f"{others} other objects")
    return ", ".join(parts)


async def _adopt(scope: WorldScope, objects: list[Object]) -> str:
    """Transfer orphaned objects to this World, and return the message for the event, which is empty if there are none.

    The owner references follow ``spec.deletionPolicy``. Running pods are not restarted.
    """
    if not objects:
        return ""
    world, applier = scope.world, scope.applier
    retain = world.spec.deletion_policy == "Retain"
    validators_with_volume = [
        label(claim, VALIDATOR_LABEL) for claim in applier.owned("PersistentVolumeClaim").values()
    ]
    # A validator that already has a volume keeps it. With an older volume, it could forget its votes and vote twice.
    adopted = [
        obj
        for obj in objects
        if obj["kind"] != "PersistentVolumeClaim" or label(obj, VALIDATOR_LABEL) not in validators_with_volume
    ]
    config_map = _find_config_map(objects, names.genesis_config(world.name))
    if config_map is not None and may_be_unrecorded_copy(config_map):
        await applier.annotate(config_map, {INSTANCE: RESTORED})
    # The policy comes last. After a crash, a World that owns it without the tokens' Secrets would revoke these tokens.
    policy = ("Secret", names.access_secret(world.name))
    for obj in sorted(adopted, key=lambda obj: (obj["kind"], name_of(obj)) == policy):
        patch = owner_patch(obj, world.metadata, retain=retain)
        await applier.patch(obj, {"metadata": {**patch, "annotations": {WORLD_UID: world.metadata.uid}}})
    await applier.set_owners(retain=retain)
    log.info("World %s/%s adopted %d objects of a deleted World", world.metadata.namespace, world.name, len(adopted))
    return f"adopted the objects of the deleted World {world.name}: {_summarize(adopted)}" if adopted else ""
