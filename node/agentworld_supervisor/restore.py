"""Restore a world from its bucket, either into a local world directory or as manifests for Kubernetes.

The bucket is untrusted, so all blocks are verified from the genesis on, like those of any other source. A local restore
also executes them. On Kubernetes, the nodes fetch and execute the blocks themselves once the manifests are applied.

A restore from a snapshot verifies only the last snapshot and the blocks after it, and imports nothing. Local nodes then
fetch the blocks as those on Kubernetes do.
"""

from __future__ import annotations

import dataclasses
import shutil
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from agentworld_client import keys as key_files
from agentworld_client.audit.checkpoint import chain_before
from agentworld_client.audit.verifier import VerificationReport, Verifier
from agentworld_client.bucket.source import BucketSource
from agentworld_control.backend import SignedDocuments
from agentworld_control.restore.key_backup import BackedUpKey, KeyBackup
from agentworld_control.restore.manifests import is_generated
from agentworld_control.restore.plan import RestorePlan
from agentworld_control.restore.restore_point import (
    identity_secrets,
)
from agentworld_core.ids import ID_PATTERN
from agentworld_core.manifests.crd_rules import crd_violations
from agentworld_core.manifests.delivery_spec import SecretName
from agentworld_core.manifests.fields import as_manifest
from agentworld_core.manifests.world_spec import ObjectStoreSpec, RestoreSpec
from agentworld_core.membership.addresses import is_loopback
from agentworld_core.membership.revocation import select_recent
from agentworld_core.planning.topology import build_node_config
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_node.ledger.archive_import import import_world
from agentworld_node.storage.errors import typed_errors
from agentworld_supervisor.atomic_dir import create_dir_atomically
from agentworld_supervisor.desired import DesiredState, merge_manifests
from agentworld_supervisor.layout import RESTORE_SECRET
from agentworld_supervisor.manifests import Complaint, ManifestSet, RefusedManifests, parse_documents, to_documents
from agentworld_supervisor.resumable_verification import verify_resumably
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.clock import timestamp, unix_ms
from agentworld_util.own_files import list_own

_REPLAY_DIR = "replayed"
"""The subdirectory with the blocks replayed so far.

It survives a failed restore; everything else is quick to recreate.
"""


def read_key_dir(keys: Path) -> KeyBackup:
    """Read the user's own copy of a key directory as a key backup, without modifying that directory."""
    with typed_errors("reading the keys", keys), tempfile.TemporaryDirectory() as folder:
        world_dir, copy = WorldDir(Path(folder)), shutil.copytree(keys, Path(folder) / "keys")
        rings = {path.name: world_dir.ring(path.name) for path in list_own(copy, ID_PATTERN) if path.is_dir()}
        return KeyBackup(
            manifests=(),
            keys={name: BackedUpKey(ring, world_dir.signers(name)) for name, ring in rings.items() if ring.generations},
            identities={
                path.stem: key_files.load(path) for path in list_own(copy / "identities", rf"{ID_PATTERN}\.copy")
            },
        )


def is_same_bucket(location: ObjectStoreSpec, own: ObjectStoreSpec) -> bool:
    """Return whether the bucket that a command has read is the World's ``own``, as opposed to a replica."""
    if (location.bucket, location.prefix.strip("/")) != (own.bucket, own.prefix.strip("/")):
        return False
    read, declared = (urlsplit(dataclasses.replace(item, path_style=True).url) for item in (location, own))
    # A forwarded port leads to the same store, at an address that the nodes of a cluster cannot use.
    is_forwarded = is_loopback(read.netloc) and not is_loopback(declared.netloc)
    return is_forwarded or read.netloc == declared.netloc


def locate_blocks(location: ObjectStoreSpec, own: ObjectStoreSpec | None) -> ObjectStoreSpec:
    """Return the settings with which the nodes of a cluster read the bucket that a command has read at ``location``."""
    if own is None:
        return location
    if is_same_bucket(location, own):
        if own.uses_workload_identity or location.secret_ref is None:
            return own
        return dataclasses.replace(own, secret_ref=location.secret_ref)
    if location.secret_ref is None:
        return dataclasses.replace(location, credentials=own.credentials, secret_ref=own.secret_ref)
    return location


def _without_restore_spec(manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a manifest without ``spec.restore``, which only the operator acts on."""
    if manifest["kind"] != "World":
        return dict(manifest)
    spec = {name: value for name, value in (manifest.get("spec") or {}).items() if name != "restore"}
    return {**manifest, "spec": spec}


def build_resumed_manifests(
    plan: RestorePlan, documents: Sequence[tuple[str, object]], *, location: ObjectStoreSpec, has_height: bool
) -> ManifestSet:
    """Return the plan's manifests and the user's ``documents``, adapted so that no later blocks are overwritten.

    Any old ``spec.restore`` is removed. If the World's bucket may have blocks after a requested height, the world gets
    a new prefix to write to, and a ``spec.restore`` that names the old location.
    """
    manifest_set = parse_documents([*(("the bucket", item) for item in plan.manifests), *documents])
    restore_point, own = plan.point, plan.topology.world.spec.storage.object_store
    # A replica may end at the requested height although the World's own bucket does not.
    is_replica = own is not None and not is_same_bucket(location, own)
    is_rollback = restore_point.is_past or (has_height and is_replica and not plan.topology.party)

    def adapt(manifest: Mapping[str, Any]) -> dict[str, Any]:
        if manifest["kind"] != "World":
            return dict(manifest)
        spec = _without_restore_spec(manifest)["spec"]
        store = (spec.get("storage") or {}).get("objectStore")
        if store and is_rollback:
            # The prefix includes the time, because the world may have been restored to this height before, and the
            # blocks of that attempt must be preserved too.
            folder = f"since-{restore_point.height}-{timestamp(unix_ms()).replace(':', '')}"
            prefix = "/".join(filter(None, [store.get("prefix", "").strip("/"), folder]))
            spec["storage"] = {**spec["storage"], "objectStore": {**store, "prefix": prefix}}
            spec["restore"] = {"from": as_manifest(locate_blocks(location, own)), "height": restore_point.height}
        return {**manifest, "spec": spec}

    adapted = parse_documents([(source, adapt(item)) for source, item in to_documents(manifest_set.manifests)])
    return dataclasses.replace(manifest_set, manifests=adapted.manifests)


async def restore_world(
    source: BucketSource,
    plan: RestorePlan,
    folder: Path,
    *,
    manifest_set: ManifestSet,
    secrets: Mapping[str, bytes],
    trusted_genesis: str | None,
    sandbox: Sandbox,
    progress: Callable[[int, int], None],
) -> VerificationReport:
    """Restore a world from its bucket into a new world directory, and return the verification report of its blocks.

    ``agentworld up`` can then resume the world. On any error, ``folder`` is not created.
    """
    with create_dir_atomically(folder, keep=_REPLAY_DIR) as temporary:
        world_dir = WorldDir(temporary)
        _write_plan(world_dir, plan, manifest_set=manifest_set, secrets=secrets)
        # Import the blocks into one node only. The other nodes sync from it.
        nodes = plan.topology.staying
        import_node = next((node for node in nodes if "storage" in node.roles), nodes[0])
        return await import_world(
            source,
            world_dir.node_folder(import_node.node_id) / "data",
            work_dir=temporary / _REPLAY_DIR,
            origin="the bucket",
            up_to=plan.point.height,
            trusted_genesis=trusted_genesis,
            sandbox=sandbox,
            progress=progress,
        )


async def restore_from_snapshot(
    source: BucketSource,
    plan: RestorePlan,
    folder: Path,
    *,
    manifest_set: ManifestSet,
    secrets: Mapping[str, bytes],
    location: ObjectStoreSpec,
    credentials: Mapping[str, bytes],
    progress: Callable[[int, int], None],
) -> VerificationReport:
    """Create a world directory without blocks, whose nodes fetch them from ``location`` with these ``credentials``."""
    plan.check_storage_role()
    location = dataclasses.replace(location, secret_ref=SecretName(name=RESTORE_SECRET) if credentials else None)
    secrets = {**secrets, **{entry.file_name: credentials[entry.key] for entry in location.secrets}}
    with create_dir_atomically(folder) as temporary:
        report = await _verify_from_snapshot(source, plan, progress=progress)
        world_dir = WorldDir(temporary)
        _write_plan(world_dir, plan, manifest_set=manifest_set, secrets=secrets)
        world_dir.save_restore_source(RestoreSpec(from_=location, height=plan.point.height))
    return report


def _write_plan(
    world_dir: WorldDir, plan: RestorePlan, *, manifest_set: ManifestSet, secrets: Mapping[str, bytes]
) -> None:
    declared, _ = merge_manifests(None, manifest_set.manifests, has_genesis=True, signing_keys={})
    world_dir.import_key_backup(plan.keys)
    world_dir.save_genesis(plan.genesis)
    world_dir.save_signed(SignedDocuments(revocations=select_recent(plan.point.revocations, plan.point.omitted)))
    world_dir.save_reached(plan.point.height)
    world_dir.save_secrets(secrets, declared.world.spec.node_entries)
    world_dir.save_manifests([_without_restore_spec(manifest) for manifest in declared.manifests()])
    # A validator without a manifest is planned as leaving while it has a configuration. Each start sets the paths.
    leaving = [build_node_config(plan.topology, node) for node in plan.members if node.leaving]
    world_dir.save_node_configs(
        dataclasses.replace(
            config, data_folder="data", key_folder="keys", genesis_file="genesis", identity_file="identity"
        )
        for config in leaving
    )
    if plan.topology.party:
        world_dir.save_last_directory(plan.point.directory)
    if plan.rekey is not None:
        world_dir.save_rekey_draft(plan.rekey)


async def _verify_from_snapshot(
    source: BucketSource, plan: RestorePlan, *, progress: Callable[[int, int], None]
) -> VerificationReport:
    """Verify the last snapshot and the later blocks without executing them, so that the nodes will be able to start."""
    verifier = Verifier(plan.genesis, trusted_genesis=source.genesis_hash)
    chain = await chain_before(source, plan.genesis, plan.point.height)
    if chain.height:
        verifier.resume(chain, actions=0, certificate=(await source.block(chain.height)).certificate)
    report = await verifier.verify(source, up_to=plan.point.height, progress=progress)
    return dataclasses.replace(report, from_height=max(1, chain.height), stored_blocks=0)


async def build_restore_manifests(
    source: BucketSource,
    plan: RestorePlan,
    *,
    manifest_set: ManifestSet,
    location: ObjectStoreSpec,
    trusted_genesis: str | None,
    progress: Callable[[int, int], None],
    from_snapshot: bool = False,
) -> list[dict[str, Any]]:
    """Verify the bucket's blocks without executing them, and return the manifests that restore the world on Kubernetes.

    ``location`` is the address of the bucket. Unless it is the World's own bucket, the nodes only read from there.
    """
    declared, height = DesiredState(manifest_set.manifests), plan.point.height
    complaints = [
        Complaint(item.source, str(item), problem)
        for item in declared.items
        for problem in crd_violations(item.resource, item.manifest)
    ]
    if complaints:
        raise RefusedManifests(complaints)
    blocks = locate_blocks(location, plan.topology.world.spec.storage.object_store)
    is_own = blocks == declared.world.spec.storage.object_store
    handoff = plan.build_handoff(None if is_own else RestoreSpec(from_=blocks, height=height))
    if from_snapshot:
        await _verify_from_snapshot(source, plan, progress=progress)
    else:
        await verify_resumably(source, up_to=height, trusted_genesis=trusted_genesis, progress=progress)
    # The World comes last. If it were applied before the Secret with the restored data, it would start as a new world.
    # The operator generates the resources that a user has only edited, and finds their edits in that Secret.
    saved = [(item["kind"], item["metadata"]["name"]) for item in plan.manifests if is_generated(item)]
    manifests = [item for item in declared.manifests() if (item["kind"], item["metadata"]["name"]) not in saved]
    manifests.sort(key=lambda item: item["kind"] == "World")
    return [handoff.manifest(declared.world.name), *identity_secrets(declared.validators, plan.keys), *manifests]
