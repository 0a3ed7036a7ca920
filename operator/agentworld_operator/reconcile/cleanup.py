"""What leaves a world, or is left by one: taken away once nobody needs it, and never held up by the operator."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Sequence

from agentworld_client.status import CONTINUE_AT
from agentworld_control import conditions as reasons
from agentworld_core.membership.directory import find_member
from agentworld_core.messages import Directory
from agentworld_core.planning.membership import FORCE_REMOVE, FORCE_REVOKE
from agentworld_core.planning.topology import IMPLIED_LABEL, VALIDATOR_LABEL, Topology, is_surplus
from agentworld_operator.errors import KubernetesError
from agentworld_operator.plan.keys import KEY_LABEL
from agentworld_operator.plan.observation import NodeObservation
from agentworld_operator.plan.status import orphaned_status
from agentworld_operator.reconcile.backend import key_id_in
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

log = logging.getLogger(__name__)

FINALIZER = "agentworld.dev/leave"
"""Set by older operators on Validators that people made. Nothing needs it: pod and keys of one that is deleted stay
until it has left the directory. With it they, or their namespace, could not be deleted once the operator is gone."""


def orphaned_pods(scope: WorldScope) -> list[str]:
    """Returns the validators whose resource was deleted while their pod is still there."""
    pods, validators = scope.applier.owned("Pod"), scope.validators
    return [name for name, pod in pods.items() if label(pod, COMPONENT_LABEL) == "validator" and name not in validators]


def with_forced_removal(scope: WorldScope) -> Topology:
    """Returns the plan with the removal forced where all who leave were deleted with that annotation on them."""
    topology, world = scope.topology, scope.world
    existing = [validator.name for validator in topology.validators]
    validators = [pod for pod in scope.applier.owned("Pod").values() if label(pod, VALIDATOR_LABEL)]
    deleted = [pod for pod in validators if name_of(pod) not in existing]
    forced = bool(deleted) and all(annotation(pod, FORCE_REMOVE) == "true" for pod in deleted)
    if not forced or any(node.leaving for node in topology.nodes):
        return topology
    annotations = {**world.metadata.annotations, FORCE_REMOVE: "true"}
    metadata = dataclasses.replace(world.metadata, annotations=annotations)
    return dataclasses.replace(topology, world=dataclasses.replace(world, metadata=metadata))


async def delete_departed_validators(scope: WorldScope, directory: Directory) -> list[str]:
    """Takes away the pods, keys and volumes of validators that left the directory; returns their names."""
    # A World that is applied again with fewer replicas must not lose what the others need to vote for that.
    trusted = [key.key_id for member in directory.members for key in member.keys]
    folders = [secret for secret in scope.applier.owned("Secret").values() if label(secret, VALIDATOR_LABEL)]
    seated = [label(secret, VALIDATOR_LABEL) for secret in folders if key_id_in(secret, "active") in trusted]
    staying, gone = [*scope.validators, *orphaned_pods(scope), *seated], []
    for name in orphaned_pods(scope):
        pod = scope.applier.children["Pod"][name]
        if find_member(directory, annotation(pod, NODE_ID)) is None:
            await scope.applier.delete(pod)
            gone.append(name)
    for kind in ("Secret", "PersistentVolumeClaim") if scope.world.spec.deletion_policy == "Delete" else ("Secret",):
        for obj in scope.applier.owned(kind).values():
            validator = label(obj, VALIDATOR_LABEL)
            if validator and validator not in staying:
                await scope.applier.delete(obj)
    for name in gone:
        await post_world_event(scope, reasons.VALIDATOR_LEFT, f"{name} has left the directory")
    return gone


async def clear_force_annotations(scope: WorldScope, nodes: NodeObservation, departed: Sequence[str]) -> None:
    """Takes away the annotations by which people had something forced that is done: they must not force the next."""
    applier, raw_world, directory = scope.applier, scope.snapshot.raw_world, nodes.membership.in_force
    highest = max((status.head.height for status in nodes.statuses.values()), default=0)
    if annotation(raw_world, CONTINUE_AT) and max(nodes.reached, scope.status_height) <= highest:
        await applier.remove_annotation(raw_world, CONTINUE_AT)
    leaving = [name for name, node in scope.validators.items() if node.leaving]
    staying = [node.node_id for node in scope.topology.members]
    staying += nodes.membership.elsewhere
    have_left = directory is not None and all(member.member_id in staying for member in directory.members)
    if have_left and (leaving or departed):
        raw_validators = scope.snapshot.raw_validators
        for raw in (raw_world, *(raw_validators[name] for name in leaving if name in raw_validators)):
            if annotation(raw, FORCE_REMOVE):
                await applier.remove_annotation(raw, FORCE_REMOVE)
    confirmed = {key_id for status in nodes.statuses.values() for key_id in status.revoked}
    for key in scope.topology.keys:
        asked = {entry.key_id for entry in key.spec.revoked}.difference(nodes.membership.revocations.unknown)
        if FORCE_REVOKE in key.metadata.annotations and asked and asked <= confirmed:
            await applier.remove_annotation(scope.snapshot.raw_keys[key.name], FORCE_REVOKE)


async def delete_unused_resources(scope: WorldScope, directory: Directory | None) -> None:
    """Deletes the implied resources of validators that have left the directory and whose pods are gone."""
    context, world, topology, pods = scope.context, scope.world, scope.topology, scope.applier.owned("Pod")
    for name, raw in scope.snapshot.raw_validators.items():
        node = scope.validators.get(name)
        if node is None:
            continue
        await _drop_finalizer(context, raw)
        member = directory is None or find_member(directory, node.node_id) is not None
        if member or name in pods or not node.leaving or is_deleting(raw):
            continue
        if label(raw, IMPLIED_LABEL) == "true" and is_surplus(world, topology.validator(name)):
            await _delete(context, raw)
    if directory is None:
        return
    # The implied MembershipKeys of validators that are gone, and the Secrets of keys that nothing trusts.
    validators = [validator.name for validator in topology.validators]
    for raw in scope.snapshot.raw_keys.values():
        implied = label(raw, IMPLIED_LABEL) == "true" and belongs_to(raw, world.metadata.uid)
        owner = str((raw.get("spec") or {}).get("validator", ""))
        if implied and owner and owner not in validators and not is_deleting(raw):
            await _delete(context, raw)
    trusted = [entry.key_id for member in directory.members for entry in member.keys]
    trusted += [entry.key_id for entry in directory.governance]
    existing = [key.name for key in topology.keys]
    for secret in scope.applier.owned("Secret").values():
        key = label(secret, KEY_LABEL)
        if key and key not in existing and key_id_in(secret, "key-id") not in trusted:
            await scope.applier.delete(secret)


# What Worlds have left that are gone themselves


async def release_orphaned_resources(context: Context, namespace: str, world: str) -> None:
    """Takes our finalizer from the Validators of a World that goes or is gone, and says so on what remains."""
    for kind in ("Validator", "MembershipKey"):
        for raw in resources_of(world, await context.kube.find(kind, namespace)):
            await _drop_finalizer(context, raw)
            if is_deleting(raw):
                continue
            patch = merge_patch(raw.get("status") or {}, orphaned_status(raw, world, now_ms=context.now_ms()))
            if patch:
                await context.kube.patch_status(kind, namespace, name_of(raw), patch)


async def delete_leftovers(context: Context, namespace: str) -> None:
    """Deletes what Worlds with deletionPolicy Delete have left: one that was just edited to say so had no time for it.

    Without the operator it stays, and the next World of the name tells of it.
    """
    for place, uid in [item for item in context.given_up if item[0] == namespace]:
        try:
            await _delete_children(context, namespace, uid)
        except KubernetesError as error:
            if not error.is_rejection:
                raise
            # A policy may protect such an object. The other Worlds of the namespace must still be reconciled.
            log.warning("the cleanup after a former World in namespace %s failed: %s", namespace, error)
        else:
            context.given_up.discard((place, uid))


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
