"""Names of Kubernetes objects, and typed access to their fields."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable, Mapping
from typing import Any

from agentworld_core.hashing import content_id
from agentworld_core.manifests.fields import parse_quantity
from agentworld_core.manifests.resources import API_VERSION, Metadata
from agentworld_core.planning.topology import VALIDATOR_LABEL, WORLD_LABEL

Object = dict[str, Any]

MANAGER = "agentworld-operator"
APP = "agent-world-node"
COMPONENT_LABEL = "app.kubernetes.io/component"
INSTANCE_LABEL = "app.kubernetes.io/instance"
APPLIED_HASH = "agentworld.dev/applied"
WORLD_UID = "agentworld.dev/world-uid"
TEMPLATE_HASH = "agentworld.dev/template-hash"
REACHED_HEIGHT = "agentworld.dev/reached"
"""On the genesis: a height that the world is known to have had. It is written once and lives as long as the genesis."""
RESTORED_FROM = "agentworld.dev/restored"
"""On the genesis: the bucket from which the world came back, where that is not its own, and the last block there."""
TEMPLATE_KEYS = "agentworld.dev/given"
"""On volumes, with ``-labels`` and ``-annotations``: the names of those that came from the template."""
CHOSEN_CLASS = "agentworld.dev/storage-class"
MOUNTS_REVISION = "agentworld.dev/mounts-revision"
NODE_ID = "agentworld.dev/node-id"
SELECTED_NODE = "volume.kubernetes.io/selected-node"
"""On claims, by the scheduler: the Kubernetes node for which the volume was made."""

_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?")


def name_of(obj: Mapping[str, Any]) -> str:
    """Returns the object's name."""
    return str(obj["metadata"]["name"])


def uid_of(obj: Mapping[str, Any]) -> str:
    """Returns the object's uid, empty before it was stored."""
    return str(obj["metadata"].get("uid", ""))


def is_name(text: str) -> bool:
    """True for what Kubernetes takes as the name or uid of an object; nothing else may stand in a command."""
    return len(text) <= 253 and _NAME.fullmatch(text) is not None


def annotation(obj: Mapping[str, Any], key: str) -> str:
    """Returns an annotation, empty when absent."""
    return str((obj["metadata"].get("annotations") or {}).get(key, ""))


def label(obj: Mapping[str, Any], key: str) -> str:
    """Returns a label, empty when absent."""
    return str((obj["metadata"].get("labels") or {}).get(key, ""))


def annotated_world_uid(obj: Mapping[str, Any]) -> str:
    """Returns the uid of the World that an object was made for, by its annotation; empty when that is no uid.

    People are told to take up such a World, and whoever may write an object can write anything into its annotations.
    """
    uid = annotation(obj, WORLD_UID)
    return uid if is_name(uid) else ""


def is_deleting(obj: Mapping[str, Any]) -> bool:
    """True when the object is on its way out."""
    return bool(obj["metadata"].get("deletionTimestamp"))


def by_name(objects: Iterable[Object]) -> dict[str, Object]:
    """Returns the objects by name, in order of name."""
    return {name_of(obj): obj for obj in sorted(objects, key=name_of)}


def owner_of(obj: Mapping[str, Any]) -> str:
    """Returns the uid of the controlling owner, empty when there is none."""
    for reference in obj["metadata"].get("ownerReferences") or []:
        if reference.get("controller"):
            return str(reference.get("uid", ""))
    return ""


def belongs_to(obj: Mapping[str, Any], world_uid: str) -> bool:
    """True when the object was made for that very World, not for a former one of the same name."""
    return owner_of(obj) == world_uid or annotation(obj, WORLD_UID) == world_uid


def metadata_of(obj: Mapping[str, Any]) -> Metadata:
    """Returns who an object is."""
    return Metadata(name=name_of(obj), namespace=str(obj["metadata"]["namespace"]), uid=uid_of(obj))


def labels(world: str, component: str, validator: str = "") -> dict[str, str]:
    """Returns the labels of an object made for a world."""
    result = {
        "app.kubernetes.io/name": APP,
        INSTANCE_LABEL: world,
        "app.kubernetes.io/part-of": "agent-world",
        "app.kubernetes.io/managed-by": MANAGER,
        COMPONENT_LABEL: component,
        WORLD_LABEL: world,
    }
    if validator:
        result[VALIDATOR_LABEL] = validator
    return result


def selector(world: str, component: str = "") -> dict[str, str]:
    """Returns the labels that select a world's pods, of one component or all."""
    result = {"app.kubernetes.io/name": APP, WORLD_LABEL: world}
    if component:
        result[COMPONENT_LABEL] = component
    return result


def metadata(world: Metadata, name: str, *, component: str, validator: str = "") -> dict[str, Any]:
    """Returns the metadata of an object made for a world; ``with_owner`` adds whom it goes with."""
    return {
        "name": name,
        "namespace": world.namespace,
        "labels": labels(world.name, component, validator),
        "annotations": {WORLD_UID: world.uid},
    }


def owner_reference(world: Metadata) -> dict[str, Any]:
    """Returns the reference that makes an object the World's."""
    return {
        "apiVersion": API_VERSION,
        "kind": "World",
        "name": world.name,
        "uid": world.uid,
        "controller": True,
        "blockOwnerDeletion": True,
    }


def is_irreplaceable(obj: Mapping[str, Any]) -> bool:
    """True for what cannot be made again: keys, identities, volumes, the genesis, and what governance has signed."""
    world = label(obj, WORLD_LABEL)
    if obj["kind"] == "ConfigMap":
        return name_of(obj) in (genesis_config(world), membership_config(world))
    return obj["kind"] in ("Secret", "PersistentVolumeClaim") and name_of(obj) != sinks_secret(world)


def with_owner(desired: Object, world: Metadata, *, retain: bool) -> Object:
    """Returns the object as the World's own, which goes when the World goes; what is irreplaceable stays by ``retain``.

    Tools that track by the instance label, as Argo CD may, delete what carries theirs and has no owner.
    """
    meta = dict(desired["metadata"])
    if is_irreplaceable(desired):
        meta["labels"] = {key: value for key, value in meta["labels"].items() if key != INSTANCE_LABEL}
    if not (retain and is_irreplaceable(desired)):
        meta["ownerReferences"] = [owner_reference(world)]
    return {**desired, "metadata": meta}


def owner_patch(live: Object, world: Metadata, *, retain: bool) -> dict[str, Any]:
    """Returns the changes of metadata that give a live object the owner that ``with_owner`` would; empty for none."""
    before = live["metadata"].get("ownerReferences") or []
    wanted = [reference for reference in before if reference.get("kind") != "World"]
    if not (retain and is_irreplaceable(live)):
        wanted.append(owner_reference(world))
    patch: dict[str, Any] = {}
    if [reference.get("uid") for reference in before] != [reference.get("uid") for reference in wanted]:
        patch["ownerReferences"] = wanted or None
    if is_irreplaceable(live) and label(live, INSTANCE_LABEL) == world.name:
        patch["labels"] = {INSTANCE_LABEL: None}
    return patch


def digest_of(value: Any) -> str:
    """Returns a short hash of plain data, the same for equal data."""
    return content_id(json.dumps(value, sort_keys=True, separators=(",", ":")).encode())[:16]


def bytes_of(quantity: str) -> int:
    """Returns the bytes of a storage quantity such as ``10Gi``, rounded down; 0 when it is none.

    The API server writes ``1.3Gi`` as thousandths of a byte: ``1395864371200m``.
    """
    return int(parse_quantity(quantity) or 0)


def requested_storage(claim: Mapping[str, Any]) -> str:
    """Returns how much storage a claim asks for, empty when it does not say."""
    return str(((claim["spec"].get("resources") or {}).get("requests") or {}).get("storage", ""))


def to_base64(data: bytes) -> str:
    """Returns bytes as Secrets and ConfigMaps hold them."""
    return base64.b64encode(data).decode()


def data_of(obj: Mapping[str, Any], field: str = "data") -> dict[str, bytes]:
    """Returns the decoded ``data`` of a Secret, or ``binaryData`` of a ConfigMap; what is no base64 is left out."""
    result = {}
    for key, value in (obj.get(field) or {}).items():
        try:
            result[key] = base64.b64decode(value, validate=True)
        except (ValueError, TypeError):
            continue
    return result


def files_of(config_map: Mapping[str, Any]) -> dict[str, bytes]:
    """Returns all values of a ConfigMap as bytes: the text of ``data`` and what ``binaryData`` encodes."""
    texts = {key: str(value).encode() for key, value in (config_map.get("data") or {}).items()}
    return {**texts, **data_of(config_map, "binaryData")}


# Names of all objects that the operator makes for a world.


def peers_service(world: str) -> str:
    """Returns the name of the headless Service in which nodes find each other."""
    return f"{world}-peers"


def follower_name(world: str, kind: str) -> str:
    """Returns the name of the Deployment, the Service and the node configuration of the gateways or observers."""
    return f"{world}-{kind}"


def genesis_config(world: str) -> str:
    """Returns the name of the ConfigMap with the genesis document."""
    return f"{world}-genesis"


def genesis_pod(world: str) -> str:
    """Returns the name of the pod that fetches the genesis of a shared world; no validator has a dot in its name."""
    return f"{world}.genesis"


def validator_service(validator: str) -> str:
    """Returns the name of the Service by which other parties reach a validator."""
    return f"{validator}-p2p"


def node_config(world: str) -> str:
    """Returns the name of the ConfigMap with the nodes' configuration and their peers."""
    return f"{world}-config"


def membership_config(world: str) -> str:
    """Returns the name of the ConfigMap with the statements that governance has signed."""
    return f"{world}-membership"


def unsigned_config(world: str) -> str:
    """Returns the name of the ConfigMap with the documents that wait for signatures."""
    return f"{world}-unsigned"


def rekey_config(world: str) -> str:
    """Returns the name of the ConfigMap with the directory that brings in new validators."""
    return f"{world}-renewal"


def sequencer_lease(world: str) -> str:
    """Returns the name of the writer's Lease."""
    return f"{world}-sequencer"


def reconcile_lease(world: str) -> str:
    """Returns the name of the Lease of the node that compares the revocations of all."""
    return f"{world}-reconcile"


def sinks_secret(world: str) -> str:
    """Returns the name of the Secret with what the sinks of alerts need."""
    return f"{world}-sinks"


def redelivery_lease(world: str, *validator: str) -> str:
    """Returns the name of the Lease of whoever replays the dead letters of a validator, or how all of them begin."""
    return "-".join([f"{world}-replay", *validator])


def key_secret(key: str, generation: int) -> str:
    """Returns the name of the Secret with one generation of a MembershipKey."""
    return f"{key}-g{generation}"


def key_dir_secret(validator: str) -> str:
    """Returns the name of the Secret that a validator's pod mounts as its key folder."""
    return f"{validator}-keys"


def identity_secret(validator: str) -> str:
    """Returns the name of the Secret with a validator's network identity."""
    return f"{validator}-identity"
