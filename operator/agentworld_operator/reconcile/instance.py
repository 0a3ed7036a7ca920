"""Give the nodes of a World the instance ID and the place that tell them from a copy.

The ID is recorded in an annotation, together with the UID of the annotated object. A backup tool copies the annotation,
but the API server gives the copy another UID. One record that matches its object thus proves that this is still the
same instance, and records of which none matches prove a copy.

The genesis and the volume claims have a record. They outlive a deleted World, and Kubernetes deletes no claim while its
validator runs. A party can be restored from its Secrets alone, so its network identities have a record too.
"""

from __future__ import annotations

import re

from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.planning.node_config import Instance, NodeSettings, Place
from agentworld_core.planning.topology import FOLLOWERS
from agentworld_operator.plan import files
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import (
    COMPONENT_LABEL,
    INSTANCE,
    RESTORED,
    Object,
    annotation,
    is_deleting,
    label,
    uid_of,
)
from agentworld_operator.resources.status import milliseconds_of

MAX_FORMER_ACCOUNTS = 64
STORE_GENESIS_MS = 10_000
"""The time that may pass between signing a new genesis and the creation of its ConfigMap."""

_ORIGINAL = "original"
_RECORD = re.compile(rf"(?P<id>[0-9a-f]{{32}}) (?P<origin>{_ORIGINAL}|{RESTORED}) (?P<uid>\S+)")


def find_instance(scope: WorldScope) -> Instance:
    """Return the recorded instance of a World that has a genesis, or else the new one that it is about to get."""
    holders, party = _list_holders(scope), scope.topology.party
    for holder in holders:
        record = _RECORD.fullmatch(annotation(holder, INSTANCE))
        if record and record["uid"] == uid_of(holder):
            return Instance(id=record["id"], party=party, is_restored=record["origin"] == RESTORED)
    # The ID is not random, so that it stays the same if a policy rejects the record, or a tool overwrites it.
    uids = [scope.world.metadata.uid, *map(uid_of, holders[:1])]
    is_restored = any(annotation(holder, INSTANCE) for holder in holders)
    return Instance(id=content_id(" ".join(uids).encode())[:32], party=party, is_restored=is_restored)


async def record_instance(scope: WorldScope) -> Instance:
    """Write the records that are missing or were copied, and return the instance."""
    instance = find_instance(scope)
    for holder in _list_holders(scope):
        record = f"{instance.id} {RESTORED if instance.is_restored else _ORIGINAL} {uid_of(holder)}"
        if annotation(holder, INSTANCE) != record and not is_deleting(holder):
            await scope.applier.try_patch(holder, {"metadata": {"annotations": {INSTANCE: record}}})
    return instance


def _list_holders(scope: WorldScope) -> list[Object]:
    holders = [scope.genesis_config_map] if scope.genesis_config_map else []
    holders += scope.applier.owned("PersistentVolumeClaim").values()
    if scope.topology.party:
        holders += [
            item for item in scope.applier.owned("Secret").values() if label(item, COMPONENT_LABEL) == "identity"
        ]
    return holders


def may_be_unrecorded_copy(genesis_config_map: Object) -> bool:
    """Return whether the genesis of an operator before 0.5.0 is older than its ConfigMap, as that of a copy is.

    This is also true after a wait for signatures or an earlier restore. Such a mistake only delays the next backup.
    """
    if annotation(genesis_config_map, INSTANCE):
        return False
    try:
        signed_ms = files.read_genesis(genesis_config_map).created_at_ms
    except AgentWorldError:  # ensure_genesis reports the damage
        return True
    return milliseconds_of(genesis_config_map["metadata"].get("creationTimestamp")) > signed_ms + STORE_GENESIS_MS


def build_place(scope: WorldScope, instance: Instance, *, previous: NodeSettings) -> Place:
    """List the ServiceAccounts of the World's nodes, given the settings that the nodes have now.

    Former accounts of this instance stay listed, because a pod keeps its token when its account is created again.
    """
    current = sorted(
        uid_of(account)
        for account in scope.applier.owned("ServiceAccount").values()
        if label(account, COMPONENT_LABEL) in ("validator", *FOLLOWERS)
    )
    listed = previous.place.accounts if previous.instance.id == instance.id else ()
    former = [uid for uid in listed if uid not in current][:MAX_FORMER_ACCOUNTS]
    return Place(token_file=f"{files.PLACE_DIR}/{files.TOKEN_FILE}", accounts=(*current, *former))
