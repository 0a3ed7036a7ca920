"""Names, labels and ownership of a World's Kubernetes objects, and typed access to their fields."""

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

# A Kubernetes object as parsed JSON.
Object = dict[str, Any]

# The field manager of all writes, and the value of the managed-by label.
MANAGER = "agentworld-operator"
APP = "agent-world-node"
COMPONENT_LABEL = "app.kubernetes.io/component"
INSTANCE_LABEL = "app.kubernetes.io/instance"
# Annotation with a hash of the object as it was last applied, so that an unchanged object is not applied again.
APPLIED_HASH = "agentworld.dev/applied"
# Annotation with the UID of the World that the object was created for. Retained objects have no owner reference.
WORLD_UID = "agentworld.dev/world-uid"
# Annotation on pods and Deployments with a hash of their template. A different hash means that they are outdated.
TEMPLATE_HASH = "agentworld.dev/template-hash"
# Annotations with what the operator asked for, which admission may have changed in the spec: the image of a pod, the
# resource requests of a validator's pod, and the class and size with which a claim was created.
REQUESTED_IMAGE = "agentworld.dev/requested-image"
REQUESTED_RESOURCES = "agentworld.dev/requested-resources"
REQUESTED_STORAGE = "agentworld.dev/requested-storage"
UNSUPPORTED_RELEASE = "agentworld.dev/unsupported-release"
"""Annotation on a pod with the release that its node has reported, if the operator cannot work with that release."""
REACHED_HEIGHT = "agentworld.dev/reached"
"""Annotation on the genesis ConfigMap with a block height that the world is known to have reached.

It is written once and lasts as long as the genesis.
"""
ACTIVE_MEMBERS = "agentworld.dev/active-members"
"""Annotation on the membership ConfigMap: the active directory in base64, without its revocations and signatures.

After the World is deleted, nothing else says which keys its validators need.
"""
RESTORED_FROM = "agentworld.dev/restored"
"""Annotation on the genesis ConfigMap of a world that was restored from a bucket other than its own.

It holds the location of that bucket and the height of the last restored block.
"""
RESTORE_HEIGHT = "agentworld.dev/restore-height"
"""Annotation on the genesis ConfigMap of a restored world, with ``spec.restore.height`` at the time of the restore."""
FORMER_WORLDS, UNCHECKED = "agentworld.dev/former-worlds", "unchecked"
"""Annotation on the genesis ConfigMap with the other worlds in the bucket, and its value until they are listed."""
INSTANCE, RESTORED = "agentworld.dev/instance", "restored"
"""Annotation with the record of ``reconcile.instance``, and its value until a restored genesis gets that record."""
# Annotation of releases up to 0.4.0 on a volume claim, with the storage class that the user chose.
CHOSEN_CLASS = "agentworld.dev/storage-class"
# Annotation on pods that changes with their mounted files, which makes the kubelet refresh the files immediately.
MOUNTS_REVISION = "agentworld.dev/mounts-revision"
# Annotation on the pods of a World that makes the kubelet refresh their access file.
ACCESS_REVISION = "agentworld.dev/access-revision"
# The component of the Secrets with the access file and the internal key.
ACCESS_COMPONENT = "access"
# The component of the Secret with the last valid manifests.
MANIFESTS_COMPONENT = "manifests"
# Annotation on a validator's pod with the validator's member ID.
NODE_ID = "agentworld.dev/node-id"
SELECTED_NODE = "volume.kubernetes.io/selected-node"
"""Annotation that the scheduler sets on a volume claim, with the Kubernetes node that the volume is provisioned for."""

_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?")


def name_of(obj: Mapping[str, Any]) -> str:
    """Return the ``metadata.name`` of a Kubernetes object."""
    return str(obj["metadata"]["name"])


def uid_of(obj: Mapping[str, Any]) -> str:
    """Return the object's UID, or an empty string if the object has not been created yet."""
    return str(obj["metadata"].get("uid", ""))


def version_of(obj: Mapping[str, Any]) -> int:
    """Return the object's resourceVersion as a number. Of two objects of one kind, the newer has the greater one."""
    return int(obj["metadata"]["resourceVersion"])


def is_name(text: str) -> bool:
    """Return whether the text is a valid Kubernetes object name or UID.

    Only such text is safe to include in a shell command that is suggested to the user.
    """
    return len(text) <= 253 and _NAME.fullmatch(text) is not None


def annotation(obj: Mapping[str, Any], key: str) -> str:
    """Return the value of an object's annotation, or an empty string if it is not set."""
    return str((obj["metadata"].get("annotations") or {}).get(key, ""))


def label(obj: Mapping[str, Any], key: str) -> str:
    """Return the value of an object's label, or an empty string if it is not set."""
    return str((obj["metadata"].get("labels") or {}).get(key, ""))


def annotated_world_uid(obj: Mapping[str, Any]) -> str:
    """Return the UID of the World that an object was created for, according to the object's annotation.

    Return an empty string if the annotation is missing or malformed. The UID appears in a command that the user is told
    to run to adopt the objects, and anyone who can write the object can put arbitrary text into its annotations.
    """
    uid = annotation(obj, WORLD_UID)
    return uid if is_name(uid) else ""


def is_deleting(obj: Mapping[str, Any]) -> bool:
    """Return whether the object is being deleted, that is, whether it has a deletion timestamp."""
    return bool(obj["metadata"].get("deletionTimestamp"))


def by_name(objects: Iterable[Object]) -> dict[str, Object]:
    """Return a dict of the objects keyed by name, sorted by name."""
    return {name_of(obj): obj for obj in sorted(objects, key=name_of)}


def owner_of(obj: Mapping[str, Any]) -> str:
    """Return the UID of the object's controlling owner, or an empty string if it has none."""
    for reference in obj["metadata"].get("ownerReferences") or []:
        if reference.get("controller"):
            return str(reference.get("uid", ""))
    return ""


def belongs_to(obj: Mapping[str, Any], world_uid: str) -> bool:
    """Return whether the object belongs to the World with this UID, and not to a deleted World of the same name."""
    return owner_of(obj) == world_uid or annotation(obj, WORLD_UID) == world_uid


def metadata_of(obj: Mapping[str, Any]) -> Metadata:
    """Return the name, namespace and UID of a Kubernetes object."""
    return Metadata(name=name_of(obj), namespace=str(obj["metadata"]["namespace"]), uid=uid_of(obj))


def labels(world: str, component: str, validator: str = "") -> dict[str, str]:
    """Return the standard labels for an object of a World, including the validator label if a name is given."""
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
    """Return the label selector for a World's pods, limited to one component (such as ``validator``) if given."""
    result = {"app.kubernetes.io/name": APP, WORLD_LABEL: world}
    if component:
        result[COMPONENT_LABEL] = component
    return result


def metadata(world: Metadata, name: str, *, component: str, validator: str = "") -> dict[str, Any]:
    """Build the ``metadata`` for an object of a World, without the owner reference, which ``with_owner`` adds."""
    return {
        "name": name,
        "namespace": world.namespace,
        "labels": labels(world.name, component, validator),
        "annotations": {WORLD_UID: world.uid},
    }


def owner_reference(world: Metadata) -> dict[str, Any]:
    """Build the owner reference that makes a World the controlling owner of an object."""
    return {
        "apiVersion": API_VERSION,
        "kind": "World",
        "name": world.name,
        "uid": world.uid,
        "controller": True,
        "blockOwnerDeletion": True,
    }


def is_irreplaceable(obj: Mapping[str, Any]) -> bool:
    """Return whether an object holds data that the operator cannot recreate.

    That is true of keys, network identities, generated tokens, the records of a user's edits, volumes, the genesis, and
    the documents that governance has signed.
    """
    world = label(obj, WORLD_LABEL)
    if obj["kind"] == "ConfigMap":
        return name_of(obj) in (genesis_config(world), membership_config(world))
    if label(obj, COMPONENT_LABEL) in (ACCESS_COMPONENT, MANIFESTS_COMPONENT):
        return False
    return obj["kind"] in ("Secret", "PersistentVolumeClaim") and name_of(obj) != sinks_secret(world)


def with_owner(desired: Object, world: Metadata, *, retain: bool) -> Object:
    """Return a copy of the object with the World as its owner, so that it is deleted together with the World.

    If ``retain`` is set, an irreplaceable object gets no owner and outlives the World. Irreplaceable objects also lose
    the instance label, because tools that track objects by that label, as Argo CD may, delete the ones without an
    owner.
    """
    meta = dict(desired["metadata"])
    if is_irreplaceable(desired):
        meta["labels"] = {key: value for key, value in meta["labels"].items() if key != INSTANCE_LABEL}
    if not (retain and is_irreplaceable(desired)):
        meta["ownerReferences"] = [owner_reference(world)]
    return {**desired, "metadata": meta}


def owner_patch(live: Object, world: Metadata, *, retain: bool) -> dict[str, Any]:
    """Return the metadata patch that gives an existing object the owner and labels that ``with_owner`` would set.

    The patch is empty if nothing has to change. References to owners other than a World are preserved.
    """
    current = live["metadata"].get("ownerReferences") or []
    desired = [reference for reference in current if reference.get("kind") != "World"]
    if not (retain and is_irreplaceable(live)):
        desired.append(owner_reference(world))
    patch: dict[str, Any] = {}
    if [reference.get("uid") for reference in current] != [reference.get("uid") for reference in desired]:
        patch["ownerReferences"] = desired or None
    if is_irreplaceable(live) and label(live, INSTANCE_LABEL) == world.name:
        patch["labels"] = {INSTANCE_LABEL: None}
    return patch


def digest_of(value: Any) -> str:
    """Return a 16-character hash of JSON-serializable data, which does not depend on the order of dict keys."""
    return content_id(json.dumps(value, sort_keys=True, separators=(",", ":")).encode())[:16]


def bytes_of(quantity: str) -> int:
    """Convert a storage quantity such as ``10Gi`` to bytes, rounded down. Return 0 if it is not a valid quantity.

    Rounding is needed because the API server stores ``1.3Gi`` in thousandths of a byte, as ``1395864371200m``.
    """
    return int(parse_quantity(quantity) or 0)


def requested_storage(claim: Mapping[str, Any]) -> str:
    """Return the storage quantity that a PersistentVolumeClaim requests, or an empty string if it has none."""
    return str(((claim["spec"].get("resources") or {}).get("requests") or {}).get("storage", ""))


def to_base64(data: bytes) -> str:
    """Encode bytes as base64 text, for a Secret's ``data`` or a ConfigMap's ``binaryData``."""
    return base64.b64encode(data).decode()


def data_of(obj: Mapping[str, Any], field: str = "data") -> dict[str, bytes]:
    """Return the base64-decoded entries of a Secret's ``data``, or of another ``field`` such as ``binaryData``.

    Entries that are not valid base64 are skipped.
    """
    result = {}
    for key, value in (obj.get(field) or {}).items():
        try:
            result[key] = base64.b64decode(value, validate=True)
        except ValueError, TypeError:
            continue
    return result


def files_of(config_map: Mapping[str, Any]) -> dict[str, bytes]:
    """Return all entries of a ConfigMap as bytes by key, from both ``data`` and ``binaryData``."""
    texts = {key: str(value).encode() for key, value in (config_map.get("data") or {}).items()}
    return {**texts, **data_of(config_map, "binaryData")}


# Names of the objects that the operator creates for a World.


def peers_service(world: str) -> str:
    """Return the name of the headless Service through which a World's nodes find each other."""
    return f"{world}-peers"


def follower_name(world: str, kind: str) -> str:
    """Return the name of the Deployment, Service and node configuration of a World's gateways or observers.

    ``kind`` is ``gateway`` or ``observer``. Both are followers: nodes that execute blocks but do not vote.
    """
    return f"{world}-{kind}"


def genesis_config(world: str) -> str:
    """Return the name of the ConfigMap that holds a World's genesis document."""
    return f"{world}-genesis"


def genesis_pod(world: str) -> str:
    """Return the name of the pod that fetches the genesis of a shared world from the other parties.

    The dot prevents a collision with a validator's pod, because validator names cannot contain dots.
    """
    return f"{world}.genesis"


def validator_service(validator: str) -> str:
    """Return the name of the Service through which the other parties of a shared world reach a validator."""
    return f"{validator}-p2p"


def node_config(world: str) -> str:
    """Return the name of the ConfigMap that holds the configuration and peer list of a World's nodes."""
    return f"{world}-config"


def membership_config(world: str) -> str:
    """Return the name of the ConfigMap that holds the membership documents that governance has signed."""
    return f"{world}-membership"


def unsigned_config(world: str) -> str:
    """Return the name of the ConfigMap that holds the membership documents that still need signatures."""
    return f"{world}-unsigned"


def rekey_config(world: str) -> str:
    """Return the name of the ConfigMap with the membership directory that replaces lost validator keys in a restore."""
    return f"{world}-renewal"


def leader_lease(world: str) -> str:
    """Return the name of the Lease that elects a World's leader, the validator that orders actions."""
    return f"{world}-sequencer"


def reconcile_lease(world: str) -> str:
    """Return the name of the Lease that elects the validator that compares the revoked keys of all members."""
    return f"{world}-reconcile"


def sinks_secret(world: str) -> str:
    """Return the name of the Secret that holds the credentials of a World's alert sinks."""
    return f"{world}-sinks"


def access_secret(world: str) -> str:
    """Return the name of the Secret that holds the access file of a World."""
    return f"{world}-access"


def internal_secret(world: str) -> str:
    """Return the name of the Secret that holds the key of a World's internal port."""
    return f"{world}-internal"


def redelivery_lease(world: str, *validator: str) -> str:
    """Return the name of the Lease that guards the redelivery of a validator's undelivered alerts (dead letters).

    Without ``validator``, return the prefix that the names of all these Leases share.
    """
    return "-".join([f"{world}-replay", *validator])


def key_secret(key: str, generation: int) -> str:
    """Return the name of the Secret that holds one generation of a MembershipKey."""
    return f"{key}-g{generation}"


def key_dir_secret(validator: str) -> str:
    """Return the name of the Secret that a validator's pod mounts as its key directory."""
    return f"{validator}-keys"


def identity_secret(validator: str) -> str:
    """Return the name of the Secret that holds a validator's network identity key."""
    return f"{validator}-identity"
