"""Restore a World from its backup in a bucket.

The operator restores only the genesis, the keys and the manifests. The nodes then download the blocks. There are two
sources: the operator reads the bucket itself if ``spec.restore`` is set, or ``agentworld restore`` has read it and left
the result in a handoff Secret.
"""

from __future__ import annotations

import dataclasses
import json
import logging
from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.restore.handoff import RestoreHandoff, handoff_secret_name
from agentworld_control.restore.manifests import is_generated
from agentworld_control.restore.restore_point import identity_secrets
from agentworld_core.codec import encode
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.fields import as_manifest
from agentworld_core.manifests.resources import MembershipKey, Validator, parse_manifest
from agentworld_core.manifests.world_spec import RestoreSpec
from agentworld_core.planning.replicas import build_replica
from agentworld_core.planning.topology import IMPLIED_LABEL, plan_world
from agentworld_operator.errors import KubernetesError
from agentworld_operator.plan import files
from agentworld_operator.plan.edits import EditRecord, edited_fields, read_records, record_secret
from agentworld_operator.plan.implied import implied_manifest
from agentworld_operator.plan.keys import SPEC_GENERATION
from agentworld_operator.plan.sinks import Reference
from agentworld_operator.reconcile.adoption import BUCKET_RETRY_SECONDS, AdoptionResult
from agentworld_operator.reconcile.agent_seeds import KNOWN_SEEDS, restore_agent_seeds
from agentworld_operator.reconcile.backend import key_id_in
from agentworld_operator.reconcile.bucket import describe_bucket_error, read_restore_point
from agentworld_operator.reconcile.declaration import LATEST, declared_hash
from agentworld_operator.reconcile.events import WARNING, post_world_event
from agentworld_operator.reconcile.former_worlds import check_before_genesis, has_passed_check
from agentworld_operator.reconcile.implied import restore_edits
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import (
    INSTANCE,
    REACHED_HEIGHT,
    RESTORE_HEIGHT,
    RESTORED,
    RESTORED_FROM,
    Object,
    data_of,
    genesis_config,
    membership_config,
    metadata_of,
    name_of,
)
from agentworld_util.text import listing

log = logging.getLogger(__name__)

_MAX_WARNING_EVENTS = 10


async def restore_world(scope: WorldScope) -> AdoptionResult:
    """Restore a World from its handoff Secret, or a new World from ``spec.restore``.

    The result is empty if there is nothing to restore. It has a blocker while the restore has failed or is incomplete,
    and while a World without ``spec.restore`` would replace a former world in its bucket.
    """
    world = scope.world
    handoff_secret = scope.applier.get("Secret", handoff_secret_name(world.name))
    if handoff_secret is not None:
        return await _restore_from_handoff(scope, handoff_secret)
    if scope.was_initialized or world.spec.paused:
        return AdoptionResult()
    if world.spec.restore is None:
        return await check_before_genesis(scope)
    if world.spec.restore.may_create and has_passed_check(scope):
        return AdoptionResult()
    return await _restore_from_bucket(scope)


def restore_references(scope: WorldScope) -> list[Reference]:
    """Return the Secrets of a pending restore, so that their arrival ends the delay between two attempts."""
    restore = scope.world.spec.restore
    if restore is None or scope.was_initialized:
        return []
    secrets = [restore.identity_ref, restore.from_.secret_ref if restore.from_ else None]
    return [("Secret", scope.world.metadata.namespace, secret.name) for secret in secrets if secret is not None]


async def _restore_from_bucket(scope: WorldScope) -> AdoptionResult:
    world, kube = scope.world, scope.context.kube
    grants, warnings = scope.context.settings.identity_grants, list[str]()
    try:
        handoff = await read_restore_point(
            kube, scope.topology, now_ms=scope.now_ms, grants=grants, warn=warnings.append
        )
        if handoff is None:
            return AdoptionResult()
        created = await _create_missing_resources(scope, handoff)
    except KubernetesError:
        raise
    except AgentWorldError as error:
        message = (
            f"no resources are created until the backup can be restored: {await describe_bucket_error(scope, error)}"
        )
        return AdoptionResult(blocker=(reasons.NOT_RESTORED, message), retry_seconds=BUCKET_RETRY_SECONDS)
    if created:
        return AdoptionResult(
            blocker=(reasons.STARTING, f"recreated from the backup in the bucket: {', '.join(created)}")
        )
    for warning in warnings:
        log.warning("%s/%s: %s", world.metadata.namespace, world.name, warning)
    # Forged objects in the bucket can cause many warnings. Those about the manifests come last.
    for warning in warnings[-_MAX_WARNING_EVENTS:]:
        await post_world_event(scope, reasons.RESTORE_WARNING, warning, kind=WARNING)
    if handoff.renewal is not None:
        # The search has generated new validator keys. Store them in a handoff Secret first: if the operator were killed
        # before the genesis exists, it would generate different ones.
        await _create_unowned(scope, handoff.manifest(world.name))
        return AdoptionResult(blocker=(reasons.STARTING, "generating new keys for the validators"))
    return await _initialize(scope, handoff)


async def _restore_from_handoff(scope: WorldScope, secret: Object) -> AdoptionResult:
    """Restore a World from its handoff Secret, and then delete the Secret, because it contains private keys.

    If the World already has a different genesis, the Secret is kept and reported as ignored.
    """
    world, initialized = scope.world, scope.was_initialized
    try:
        handoff = RestoreHandoff.read(data_of(secret))
    except AgentWorldError as error:
        return AdoptionResult() if initialized else _reject_handoff(world.name, str(error))
    if initialized:
        config_map = scope.genesis_config_map
        if config_map is None:
            return AdoptionResult()
        if data_of(config_map, "binaryData").get(files.GENESIS_FILE) == encode(handoff.genesis):
            await scope.applier.delete(secret)
            return AdoptionResult()
        message = (
            "is ignored, because this World had already started a new world before the Secret was created. To resume"
            " the restored world, apply the output of `agentworld restore --manifests` in another namespace"
        )
        return AdoptionResult(ignored=f"Secret {name_of(secret)} {message}")
    if declared_hash(world) not in ("", handoff_hash := genesis_hash(handoff.genesis)):
        cause = f"it belongs to the world {handoff_hash}; correct the genesisHash in the World's spec"
        return _reject_handoff(world.name, cause)
    if handoff.genesis.world_id != world.spec.world_id:
        return _reject_handoff(
            world.name, f"it belongs to the world {handoff.genesis.world_id}; set spec.worldId of the World to this ID"
        )
    if handoff.past is None and world.spec.restore and world.spec.restore.from_:
        past = RestoreSpec(from_=world.spec.restore.from_, height=handoff.height)
        handoff = dataclasses.replace(handoff, past=past)
    if handoff.past is None and world.spec.storage.object_store is None:
        return _reject_handoff(
            world.name, "spec.storage.objectStore of the World must specify the bucket that contains the blocks"
        )
    result = await _initialize(scope, handoff)
    if result.adopted:
        await scope.applier.delete(secret)
    return result


async def _initialize(scope: WorldScope, handoff: RestoreHandoff) -> AdoptionResult:
    """Create the keys, the records of edited resources, the members' Validators and the genesis of a restored world.

    The genesis comes last, because it marks the restore as complete. If the operator is killed earlier, the next
    reconcile repeats the restore.
    """
    world, applier = scope.world, scope.applier
    await applier.set_owners(retain=world.spec.deletion_policy == "Retain")
    replicas = _plan_replicas(scope, handoff)
    if conflicting := await _create_keys(scope, handoff, replicas):
        message = (
            f"different keys, created before the restore was requested, already exist in {listing(conflicting)}; keep"
            " a copy of these Secrets elsewhere, then delete them"
        )
        return AdoptionResult(blocker=(reasons.NOT_RESTORED, message))
    for resource in map(parse_manifest, filter(is_generated, handoff.kept.manifests)):
        if isinstance(resource, Validator | MembershipKey) and (fields := edited_fields(resource)):
            record = EditRecord(kind=type(resource).__name__, name=resource.name, fields=fields)
            await applier.create(record_secret(world.metadata, record))
    await _create_replicas(scope, replicas)
    if applier.refused:  # the restore is not repeated after the genesis, so the refused objects would be lost
        return AdoptionResult(blocker=(reasons.NOT_RESTORED, f"the API server rejected {applier.refused[0]}"))
    genesis = files.genesis_config_map(world.metadata, encode(handoff.genesis))
    genesis["metadata"]["annotations"][REACHED_HEIGHT] = str(handoff.height)
    genesis["metadata"]["annotations"][INSTANCE] = RESTORED
    declared_height = world.spec.restore.height if world.spec.restore else None
    genesis["metadata"]["annotations"][RESTORE_HEIGHT] = str(declared_height or LATEST)
    if world.spec.agent_key_secrets:
        # The restored world already has its agents, so a seed that the backup lacks must be reported as missing.
        genesis["metadata"]["annotations"][KNOWN_SEEDS] = ",".join(sorted(world.spec.agent_key_secrets))
    if handoff.past is not None:
        genesis["metadata"]["annotations"][RESTORED_FROM] = json.dumps(as_manifest(handoff.past))
    if handoff.renewal is not None:
        await applier.create(files.rekey_config_map(world.metadata, handoff.renewal, after=handoff.height))
    if await applier.create(genesis) is None:
        return AdoptionResult(
            blocker=(reasons.NOT_RESTORED, f"failed to create ConfigMap {genesis_config(world.name)}")
        )
    log.info("restored World %s/%s at block %d", world.metadata.namespace, world.name, handoff.height)
    message = f"restored from the bucket at block {handoff.height}. The genesis hash is {genesis_hash(handoff.genesis)}"
    if not declared_hash(world):
        message += ". Verify that this is the hash you expect, because spec.restore.genesisHash is not set"
    return AdoptionResult(adopted=message)


def _plan_replicas(scope: WorldScope, handoff: RestoreHandoff) -> list[Validator]:
    """Return the generated Validators of the restored members. Those beyond the number of replicas leave as usual."""
    world = scope.snapshot.world
    assert world is not None
    declared = [item.name for item in scope.topology.validators if item.metadata.labels.get(IMPLIED_LABEL) != "true"]
    return [build_replica(world, name) for name in handoff.members if name not in declared]


async def _create_replicas(scope: WorldScope, replicas: Sequence[Validator]) -> None:
    """Create the members' Validators with their recorded edits, so that no later edit of the World loses a member."""
    records = read_records(scope.applier.owned("Secret").values())
    for replica in replicas:
        stored = await scope.applier.ensure(implied_manifest(scope.world.metadata, replica))
        record = records.get(("Validator", replica.name))
        if stored is not None and record is not None and record.is_missing_from(metadata_of(stored)):
            await restore_edits(scope, stored, record.fields)


def _reject_handoff(world: str, cause: str) -> AdoptionResult:
    message = f"Secret {handoff_secret_name(world)} cannot be used: {cause}"
    return AdoptionResult(blocker=(reasons.FORMER_WORLD, message))


async def _create_missing_resources(scope: WorldScope, handoff: RestoreHandoff) -> list[str]:
    """Create the user's Validators and MembershipKeys that are in the backup but not in the cluster.

    The Secrets with the Validators' network identities are created first. Return ``Kind name`` for each created object.
    """
    topology, kube, namespace = scope.topology, scope.context.kube, scope.world.metadata.namespace
    members = handoff.kept.manifests
    secrets = identity_secrets([*topology.validators, *map(parse_manifest, members)], handoff.kept)
    members = [manifest for manifest in members if not is_generated(manifest)]
    created = []
    for manifest in (*secrets, *members):
        if await kube.get(manifest["kind"], namespace, name_of(manifest)) is None:
            await _create_unowned(scope, manifest)
            created.append(f"{manifest['kind']} {name_of(manifest)}")
    return created


async def _create_unowned(scope: WorldScope, manifest: Mapping[str, Any]) -> None:
    """Create an object that the World does not own. An admission policy may still require the default labels."""
    metadata = {**manifest["metadata"], "namespace": scope.world.metadata.namespace}
    await scope.context.kube.create(scope.applier.given.stamp({**manifest, "metadata": metadata}))


async def _create_keys(scope: WorldScope, handoff: RestoreHandoff, replicas: Sequence[Validator]) -> list[str]:
    """Create the Secrets with the restored keys and identities, and the ConfigMap with the signed revocations.

    Return the names of the Secrets that already hold a different key. They are not overwritten.
    """
    world, applier, conflicting = scope.world, scope.applier, []
    for name, key in handoff.kept.keys.items():
        for entry in key.ring.generations:
            signer = key.signers.get(entry.generation, entry.public_key)
            secret = files.key_secret(world.metadata, name, entry.generation, signer)
            secret["metadata"]["annotations"][SPEC_GENERATION] = str(key.ring.asked[entry.generation])
            stored = await applier.create(secret)
            if stored is not None and key_id_in(stored, "key-id") != entry.key_id:
                conflicting.append(name_of(secret))
    active_key_ids = {name: key.ring.active_key_id for name, key in handoff.kept.keys.items()}
    for node in plan_world(world, [*replicas, *scope.topology.validators], scope.topology.keys).nodes:
        if (identity := handoff.kept.identities.get(node.node_id)) is not None:
            await applier.create(files.identity_secret(world.metadata, node.name, identity))
        if (backed_up := handoff.kept.keys.get(node.key)) is not None:
            key_dir = files.key_dir_secret(world.metadata, node.name, backed_up.signers, active_key_ids[node.key])
            await applier.create(key_dir)
    statements = {
        f"revocation-{statement.key_id}.cbor": encode(statement) for statement in handoff.revocations.statements
    }
    governance = {name: active_key_ids[name] for name in scope.topology.governance_keys if name in active_key_ids}
    config_map = files.documents_config_map(world.metadata, membership_config(world.name), statements)
    await applier.create({**config_map, "data": governance})
    return conflicting + await restore_agent_seeds(scope, handoff.kept.agent_seeds)
