"""Objects that a deleted World of the same name left, and their adoption on request.

    kubectl annotate aw/aurora agentworld.dev/adopt=UID

A World that was deleted and applied again, restored from a backup, or deleted with ``--cascade=orphan`` has a new uid;
everything that was made for it still names the old one. The annotation may stay: it is a wish that is fulfilled, and
what is restored later is taken up too.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable

from agentworld_client.util.text import listing
from agentworld_control import conditions as reasons
from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.manifests.resources import World
from agentworld_core.membership.directory import missing_voters
from agentworld_core.messages import Directory, Genesis
from agentworld_core.planning.topology import VALIDATOR_LABEL
from agentworld_operator.plan.files import DIRECTORY_FILE, read_genesis
from agentworld_operator.reconcile.apply import Applier
from agentworld_operator.reconcile.backend import key_id_in
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources import objects as names
from agentworld_operator.resources.objects import (
    WORLD_UID,
    Object,
    annotated_world_uid,
    data_of,
    is_deleting,
    is_irreplaceable,
    label,
    name_of,
    owner_of,
    owner_patch,
)
from agentworld_operator.resources.status import milliseconds_of

log = logging.getLogger(__name__)

ADOPT = "agentworld.dev/adopt"

RESTORE_GRACE_MS = 10_000
"""What was restored so short a time ago is hardly all; a key that is still to come would be replaced by a new one."""

_WITHOUT_OWNERS = "without their ownerReferences, for which Kubernetes would delete them again"

_KIND_DESCRIPTIONS = {
    "Secret": "Secrets with its keys",
    "PersistentVolumeClaim": "volumes",
    "ConfigMap": "ConfigMaps with its genesis and what governance has signed",
}


@dataclass(frozen=True, kw_only=True)
class AdoptionResult:
    """What came of it: ``adopted`` says what was taken up, ``obstacle`` (reason, message) why the World waits.

    ``ignored`` says what is not taken up, while the World runs on.
    """

    adopted: str = ""
    ignored: str = ""
    blocker: tuple[str, str] | None = None

    @property
    def is_empty(self) -> bool:
        """Whether nothing was adopted or ignored, and nothing blocks the World."""
        return not self.adopted and not self.ignored and self.blocker is None


async def adopt_orphaned_objects(scope: WorldScope) -> AdoptionResult:
    """Takes up what the World asks for; one that has not begun waits for a decision while anything is left.

    Once the World has, or must have had, a genesis, what else lies there is no matter of its.
    """
    world, begun, left = scope.world, scope.was_initialized, _find_orphaned_objects(scope.applier)
    wanted = world.metadata.annotations.get(ADOPT, "").strip()
    # What is deleted, or will be because its owner was.
    lying = [obj for objects in left.values() for obj in objects]
    going = [f"{obj['kind']} {name_of(obj)}" for obj in lying if is_deleting(obj) or owner_of(obj)]
    if going and not begun:
        says = f"what was made for a former World {world.name} is still being deleted: {listing(going)}"
        return AdoptionResult(blocker=(reasons.STARTING, says))
    if wanted in left:
        problem = "" if begun else _explain_blocker(left[wanted], world)
        if problem:
            return AdoptionResult(blocker=(reasons.FORMER_WORLD, problem))
        newest = max(milliseconds_of(obj["metadata"].get("creationTimestamp")) for obj in left[wanted])
        if not begun and 0 <= scope.now_ms - newest < RESTORE_GRACE_MS:
            return AdoptionResult(blocker=(reasons.STARTING, "what the former World has left is still being restored"))
        return AdoptionResult(adopted=await _adopt(scope, left[wanted]))
    if begun or not (left or wanted):
        return AdoptionResult()
    if left:
        return AdoptionResult(blocker=(reasons.FORMER_WORLD, _describe_options(left, world)))
    says = (
        f"nothing of the World with uid {wanted}, which the annotation {ADOPT} names, is here. Restore its Secrets,"
        " ConfigMaps and volumes from a backup, or remove the annotation to begin a new world"
    )
    return AdoptionResult(blocker=(reasons.FORMER_WORLD, says))


def _find_orphaned_objects(applier: Applier) -> dict[str, list[Object]]:
    """Returns what was made for former Worlds of this name, by their uids."""
    left: dict[str, list[Object]] = {}
    for kind, objects in applier.children.items():
        ours = applier.owned(kind)
        for name, obj in objects.items():
            if annotated_world_uid(obj) and name not in ours:
                left.setdefault(annotated_world_uid(obj), []).append(obj)
    return left


def _find_config_map(objects: Iterable[Object], name: str) -> Object | None:
    return next((obj for obj in objects if obj["kind"] == "ConfigMap" and name_of(obj) == name), None)


def _explain_blocker(objects: list[Object], world: World) -> str:
    """Returns what is missing or does not fit, empty when the World can go on with the objects."""
    name = names.genesis_config(world.name)
    stored = _find_config_map(objects, name)
    if world.spec.join is not None:
        return ""  # Genesis and blocks come from the other parties, and they are the quorum.
    if stored is None:
        return (
            f"the world cannot go on yet: of what the annotation {ADOPT} names, ConfigMap {name} is not here. Restore"
            f" it from a backup, with all Secrets, {_WITHOUT_OWNERS}"
        )
    try:
        genesis = read_genesis(stored)
    except AgentWorldError as error:
        return f"ConfigMap {name} does not hold a genesis: {error}; restore it from a backup"
    if genesis.world_id != world.spec.world_id:
        return (
            f"the world that lies here has the id {genesis.world_id}, and this World says {world.spec.world_id}: it is"
            f" continued by a World with spec.worldId {genesis.world_id}"
        )
    claims = [obj for obj in objects if obj["kind"] == "PersistentVolumeClaim"]
    # A claim that came back without its volume is Lost.
    if all((claim.get("status") or {}).get("phase") == "Lost" for claim in claims):
        return (
            "none of the volumes of the former World is here, and without them it would begin again at height 0."
            " Restore them from a backup, with their labels and annotations"
        )
    return _explain_missing_keys(objects, genesis, world)


def _explain_missing_keys(objects: list[Object], genesis: Genesis, world: World) -> str:
    """Returns whose keys are missing while those that are here are no quorum: new ones could never be brought in."""
    if any(obj["kind"] == "Pod" for obj in objects):
        return ""  # A running node has its keys, also when their Secrets are lost.
    key_ids = {key_id_in(obj, entry) for obj in objects if obj["kind"] == "Secret" for entry in ("key-id", "active")}
    directory = _newest_directory(objects, world) or genesis.directory
    missing = missing_voters(directory, key_ids)
    if not missing:
        return ""
    return (
        f"the world cannot go on yet: the Secrets with the keys of {listing(missing)} are not here, and without them no"
        f" block can be decided. Restore them from a backup, {_WITHOUT_OWNERS}; nothing is made in their place"
    )


def _newest_directory(objects: list[Object], world: World) -> Directory | None:
    """Returns the directory that governance signed last, None when that is not here."""
    signed = _find_config_map(objects, names.membership_config(world.name))
    data = data_of(signed, "binaryData").get(DIRECTORY_FILE) if signed else None
    try:
        return decode(Directory, data) if data else None
    except AgentWorldError:
        return None


def _describe_options(left: dict[str, list[Object]], world: World) -> str:
    """Returns what lies there, and both ways on; no command in it destroys anything."""
    genesis = {uid: _find_config_map(objects, names.genesis_config(world.name)) for uid, objects in left.items()}
    uid = max(left, key=lambda uid: (genesis[uid] is not None, len(left[uid]), uid))
    says = f"a former World {world.name} lies here, and nothing is made beside it"
    # Also a shell that is given the rest of the sentence with the command takes it for what it is.
    rest = (
        f"{_summarize(left[uid])}. To begin a new world, give it another name; docs/kubernetes.md says how to delete"
        " the former one for good"
    )
    if genesis[uid] is None and world.spec.join is None:
        return (
            f"{says}. To go on with it, restore its Secrets and ConfigMaps from a backup, {_WITHOUT_OWNERS}. It has"
            f" left {rest}"
        )
    command = f"kubectl -n {world.metadata.namespace} annotate --overwrite aw/{world.name} {ADOPT}={uid}"
    return f"{says}. To go on with it: {command} # it has left {rest}"


def _summarize(objects: list[Object]) -> str:
    counts = Counter(_KIND_DESCRIPTIONS.get(obj["kind"], "") if is_irreplaceable(obj) else "" for obj in objects)
    parts = [f"{counts[noun]} {noun}" for noun in _KIND_DESCRIPTIONS.values() if counts[noun]]
    parts += [f"{counts['']} other objects"] if counts[""] else []
    return ", ".join(parts)


async def _adopt(scope: WorldScope, objects: list[Object]) -> str:
    """Makes the objects this World's own, with the owners that its deletionPolicy asks for; what runs runs on."""
    world, applier = scope.world, scope.applier
    retain = world.spec.deletion_policy == "Retain"
    housed = [label(claim, VALIDATOR_LABEL) for claim in applier.owned("PersistentVolumeClaim").values()]
    taken = [
        # A validator that has a volume keeps it: an older one may have forgotten what it has voted.
        obj
        for obj in objects
        if obj["kind"] != "PersistentVolumeClaim" or label(obj, VALIDATOR_LABEL) not in housed
    ]
    for obj in taken:
        patch = owner_patch(obj, world.metadata, retain=retain)
        await applier.patch(obj, {"metadata": {**patch, "annotations": {WORLD_UID: world.metadata.uid}}})
    await applier.set_owners(retain=retain)
    log.info("World %s/%s takes up %d objects of a former one", world.metadata.namespace, world.name, len(taken))
    return f"goes on with what the former World {world.name} has left: {_summarize(taken)}" if taken else ""
