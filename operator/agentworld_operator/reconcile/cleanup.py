"""Delete the objects of validators that have left, and clean up after deleted Worlds.

The operator uses no finalizers, so it never blocks a deletion. If a Validator resource is deleted, its pod and keys
belong to the World, and stay until the validator has left the membership directory.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Sequence

from agentworld_client.nodes.status import CONTINUE_AT
from agentworld_control import conditions as reasons
from agentworld_control.membership_result import MembershipResult
from agentworld_core.planning.membership import FORCE_REMOVE
from agentworld_core.planning.revocations import FORCE_REVOKE
from agentworld_core.planning.topology import IMPLIED_LABEL, VALIDATOR_LABEL, Topology, is_surplus
from agentworld_operator.errors import KubernetesError
from agentworld_operator.plan.keys import KEY_LABEL
from agentworld_operator.plan.observation import NodeObservation
from agentworld_operator.reconcile.backend import key_id_in, keys_in
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.events import post_world_event
from agentworld_operator.reconcile.read import resources_of
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import (
    COMPONENT_LABEL,
    MANAGER,
    NODE_ID,
    WORLD_UID,
    Object,
    annotation,
    belongs_to,
    is_deleting,
    label,
    name_of,
    uid_of,
)
from agentworld_operator.resources.status import merge_patch
from agentworld_operator.status.world import orphaned_status

log = logging.getLogger(__name__)

FINALIZER = "agentworld.dev/leave"
"""The finalizer that older operators set on user-created Validators, and that this operator removes.

It would block the deletion of a Validator, or of its namespace, once the operator is uninstalled.
"""


def orphaned_pods(scope: WorldScope) -> list[str]:
    """Return the names of the validator pods whose Validator resource has been deleted."""
    pods, validators = scope.applier.owned("Pod"), scope.validators
    return [name for name, pod in pods.items() if label(pod, COMPONENT_LABEL) == "validator" and name not in validators]


def with_forced_removal(scope: WorldScope) -> Topology:
    """Return the World's topology, with the force-remove annotation carried over from deleted Validators.

    That annotation lets validators leave even if this endangers the quorum. After a Validator is deleted, the
    annotation survives on its pod. It is added to the World in the result only if all leaving validators were deleted
    with it.
    """
    topology, world = scope.topology, scope.world
    existing = [validator.name for validator in topology.validators]
    validator_pods = [pod for pod in scope.applier.owned("Pod").values() if label(pod, VALIDATOR_LABEL)]
    deleted = [pod for pod in validator_pods if name_of(pod) not in existing]
    is_forced = bool(deleted) and all(annotation(pod, FORCE_REMOVE) == "true" for pod in deleted)
    if not is_forced or any(node.leaving for node in topology.nodes):
        return topology
    annotations = {**world.metadata.annotations, FORCE_REMOVE: "true"}
    metadata = dataclasses.replace(world.metadata, annotations=annotations)
    return dataclasses.replace(topology, world=dataclasses.replace(world, metadata=metadata))


async def delete_departed_validators(scope: WorldScope, membership: MembershipResult) -> list[str]:
    """Delete the pods and Secrets of validators that no membership directory needs. Return the pods' names.

    Their volumes are deleted only if ``spec.deletionPolicy`` is Delete.
    """
    orphans, departed = orphaned_pods(scope), []
    for name in orphans:
        pod = scope.applier.children["Pod"][name]
        if not membership.needs_node(annotation(pod, NODE_ID), is_running=True):
            if not await scope.applier.try_delete(pod):
                continue
            departed.append(name)
            if annotation(pod, NODE_ID) in membership.history.member_ids:
                await post_world_event(scope, reasons.VALIDATOR_LEFT, f"{name} has left the membership directory")
    if not membership.allows_deletions:
        return departed
    # A World that is applied again with fewer replicas has members with neither a Validator nor a pod. Their keys must
    # stay, because the quorum may need them to vote for the smaller membership.
    needed_ids = membership.needed_key_ids
    validator_secrets = [secret for secret in scope.applier.owned("Secret").values() if label(secret, VALIDATOR_LABEL)]
    staying = [*scope.validators, *orphans]
    for secret in validator_secrets:
        if label(secret, VALIDATOR_LABEL) not in staying and not needed_ids.isdisjoint(
            [key_id_in(secret, "active"), *keys_in(secret)]
        ):
            staying.append(label(secret, VALIDATOR_LABEL))
    kinds = ["Secret"]
    if scope.world.spec.deletion_policy == "Delete":
        kinds.append("PersistentVolumeClaim")
    for kind in kinds:
        for obj in scope.applier.owned(kind).values():
            validator = label(obj, VALIDATOR_LABEL)
            if validator and validator not in staying:
                await scope.applier.try_delete(obj)
    return departed


async def clear_force_annotations(scope: WorldScope, nodes: NodeObservation, departed: Sequence[str]) -> None:
    """Remove the annotations that override a safety check, once the operation that they allowed has finished.

    - continue-at accepts the loss of the latest blocks.
    - force-remove lets validators leave even if that endangers the quorum.
    - force-revoke revokes keys even if the world may halt.

    If an annotation stayed, it would also force the next operation of its kind. ``departed`` names the validator pods
    that were just deleted because they have left.
    """
    applier, raw_world, directory = scope.applier, scope.snapshot.raw_world, nodes.membership.in_force
    max_height = max((status.head.height for status in nodes.statuses.values()), default=0)
    if annotation(raw_world, CONTINUE_AT) and max(nodes.reached, scope.status_height) <= max_height:
        await applier.remove_annotation(raw_world, CONTINUE_AT)

    leaving = [name for name, node in scope.validators.items() if node.leaving]
    staying_ids = [node.node_id for node in scope.topology.members]
    staying_ids += nodes.membership.elsewhere
    directories = [item for item in (directory, nodes.membership.pending) if item is not None]
    listed_ids = {member.member_id for item in directories for member in item.members}
    have_left = directory is not None and listed_ids.issubset(staying_ids)
    if have_left and (leaving or departed):
        raw_validators = scope.snapshot.raw_validators
        for raw in (raw_world, *(raw_validators[name] for name in leaving if name in raw_validators)):
            if annotation(raw, FORCE_REMOVE):
                await applier.remove_annotation(raw, FORCE_REMOVE)

    confirmed_ids = {key_id for status in nodes.statuses.values() for key_id in status.revoked}
    for key in scope.topology.keys:
        requested_ids = {entry.key_id for entry in key.spec.revoked}.difference(nodes.membership.revocations.unknown)
        are_applied = all(key_id in nodes.membership.history.omitted for key_id in requested_ids - confirmed_ids)
        if FORCE_REVOKE in key.metadata.annotations and requested_ids and are_applied:
            await applier.remove_annotation(scope.snapshot.raw_keys[key.name], FORCE_REVOKE)


async def delete_unused_resources(scope: WorldScope, nodes: NodeObservation) -> None:
    """Delete the implied Validators and MembershipKeys of validators that have left, and the Secrets of unused keys.

    Nothing is deleted while an unknown membership directory could need it. The finalizer of older operators is removed
    in any case.
    """
    context, world, topology, membership = scope.context, scope.world, scope.topology, nodes.membership
    for name, raw in scope.snapshot.raw_validators.items():
        node = scope.validators.get(name)
        if node is None:
            continue
        await _drop_finalizer(context, raw)
        if not membership.allows_deletions or is_deleting(raw) or not is_surplus(world, topology.validator(name)):
            continue
        if not membership.needs_node(node.node_id, is_running=False) and name not in scope.applier.owned("Pod"):
            with scope.applier.noting_refusal(raw):
                await _delete_unused_volume(scope, nodes, raw)
                await _delete(context, raw)
    if not membership.allows_deletions:
        return
    # Delete the implied MembershipKeys of deleted validators, and the Secrets of deleted keys that are not trusted.
    validators = [validator.name for validator in topology.validators]
    for raw in scope.snapshot.raw_keys.values():
        is_implied = label(raw, IMPLIED_LABEL) == "true" and belongs_to(raw, world.metadata.uid)
        owner = str((raw.get("spec") or {}).get("validator", ""))
        if is_implied and owner and owner not in validators and not is_deleting(raw):
            with scope.applier.noting_refusal(raw):
                await _delete(context, raw)
    existing = [key.name for key in topology.keys if key.name not in topology.former_keys]
    # A MembershipKey that takes the place of another one has a copy of the key that signs.
    copied_ids = {signer.key_id for name in existing for signer in scope.backend.signers(name).values()}
    needed_ids = membership.needed_key_ids - copied_ids
    for secret in scope.applier.owned("Secret").values():
        key = label(secret, KEY_LABEL)
        if key and key not in existing and key_id_in(secret, "key-id") not in needed_ids:
            await scope.applier.try_delete(secret)


async def _delete_unused_volume(scope: WorldScope, nodes: NodeObservation, validator: Object) -> None:
    """Delete the volume that was created for a replica which never joined, as after a typo in the replica count."""
    name = name_of(validator)
    if not nodes.membership.has_never_joined(name) or not nodes.can_continue_with([*nodes.statuses.values()]):
        return
    for claim in scope.applier.owned("PersistentVolumeClaim").values():
        # An older claim comes from an earlier Validator of this name, which may have stored blocks without voting.
        is_older = claim["metadata"]["creationTimestamp"] < validator["metadata"]["creationTimestamp"]
        if label(claim, VALIDATOR_LABEL) == name and not is_older:
            await scope.applier.delete(claim)


# Cleanup after deleted Worlds


async def release_orphaned_resources(context: Context, namespace: str, world: str) -> None:
    """Set the reason WorldMissing in the status of the Validators and MembershipKeys of a deleted World.

    Also remove the finalizer that earlier releases of the operator set, which would block their deletion.
    """
    for kind in ("Validator", "MembershipKey"):
        for raw in resources_of(world, await context.kube.find(kind, namespace)):
            await _drop_finalizer(context, raw)
            if is_deleting(raw):
                continue
            patch = merge_patch(raw.get("status") or {}, orphaned_status(raw, world, now_ms=context.now_ms()))
            if patch:
                await context.kube.patch_status(kind, namespace, name_of(raw), patch)


async def delete_leftovers(context: Context, namespace: str) -> None:
    """Delete the Secrets, ConfigMaps and volumes that deleted Worlds with deletionPolicy Delete have left behind.

    The garbage collector misses them if the World was deleted right after its policy changed, before a reconcile could
    add the owner references. If no operator saw the deletion, they stay, and the next World of that name reports them.
    """
    for world_namespace, uid in [item for item in context.pending_cleanups if item[0] == namespace]:
        try:
            await _delete_children(context, namespace, uid)
        except KubernetesError as error:
            if not error.is_rejection:
                raise
            # A policy may protect such an object. The other Worlds of the namespace must still be reconciled.
            log.warning("failed to clean up after a deleted World in namespace %s: %s", namespace, error)
        else:
            context.pending_cleanups.discard((world_namespace, uid))


async def _delete_children(context: Context, namespace: str, world_uid: str) -> None:
    for kind in ("Secret", "ConfigMap", "PersistentVolumeClaim"):
        for obj in await context.kube.find(kind, namespace, labels={"app.kubernetes.io/managed-by": MANAGER}):
            if annotation(obj, WORLD_UID) == world_uid and not is_deleting(obj):
                await _delete(context, obj)


async def _drop_finalizer(context: Context, raw: Object) -> None:
    present = list(raw["metadata"].get("finalizers") or [])
    if FINALIZER not in present:
        return
    finalizers = [item for item in present if item != FINALIZER]
    patch = {"metadata": {"finalizers": finalizers or None, "resourceVersion": raw["metadata"]["resourceVersion"]}}
    await context.kube.patch(raw["kind"], raw["metadata"]["namespace"], name_of(raw), patch)


async def _delete(context: Context, raw: Object) -> None:
    await context.kube.delete(raw["kind"], raw["metadata"]["namespace"], name_of(raw), uid=uid_of(raw))
