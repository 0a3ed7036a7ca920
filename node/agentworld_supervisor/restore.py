"""Restore a world from its bucket, either into a local world directory or as manifests for Kubernetes.

The bucket is untrusted, so all blocks are verified from the genesis on, like those of any other source. A local restore
also executes them. On Kubernetes, the nodes fetch and execute the blocks themselves once the manifests are applied.
"""

from __future__ import annotations

import dataclasses
import shutil
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from agentworld_client.audit.verifier import VerificationReport
from agentworld_client.bucket.source import BucketSource
from agentworld_client.util.clock import timestamp, unix_ms
from agentworld_control.backend import SignedDocuments
from agentworld_control.restore.handoff import RestoreHandoff
from agentworld_control.restore.key_backup import KeyBackup
from agentworld_control.restore.rekey import prepare_restore_keys, rekey_validators
from agentworld_control.restore.restore_point import (
    RestorePoint,
    check_voters,
    find_restore_point,
    identity_secrets,
    last_directory,
)
from agentworld_control.restore.unsigned_backup import build_missing_manifests, build_world_manifest
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.resources import World
from agentworld_core.manifests.world_spec import ObjectStoreSpec, RestoreSpec
from agentworld_core.membership.directory import missing_voters
from agentworld_core.messages import Revocations
from agentworld_core.planning.topology import Topology
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_node.ledger.archive_import import import_world
from agentworld_node.storage.errors import typed_errors
from agentworld_supervisor.atomic_dir import create_dir_atomically
from agentworld_supervisor.desired import DesiredState
from agentworld_supervisor.manifests import ManifestSet, parse_documents, to_documents
from agentworld_supervisor.resumable_verification import verify_resumably
from agentworld_supervisor.world_dir import WorldDir

_REPLAY_DIR = "replayed"
"""The subdirectory with the blocks replayed so far.

It survives a failed restore; everything else is quick to recreate.
"""


@dataclass(frozen=True, kw_only=True)
class RestorePlan:
    """The input of a restore from a bucket.

    ``restore_point`` has the height to restore to, with its verified membership and keys. ``manifest_set`` has the
    manifests with which the world resumes.
    """

    restore_point: RestorePoint
    manifest_set: ManifestSet

    @property
    def world(self) -> World:
        """The World resource among the manifests."""
        return DesiredState(self.manifest_set.manifests).world


async def plan_restore(
    source: BucketSource,
    documents: Sequence[tuple[str, object]],
    *,
    height: int | None,
    identity: str | None,
) -> RestorePlan:
    """Find the restore point at ``height`` (None for the newest), and choose the manifests to resume with.

    The user's ``documents``, given as (source, manifest) pairs, override the bucket's manifests of the same kind and
    name. ``identity`` is the age key that decrypts the key backups. Raise an AgentWorldError that explains what is
    missing.
    """
    restore_point = await find_restore_point(source, height=height, identity=identity)
    overridden = {_kind_and_name(document) for _, document in documents}
    backed_up = (
        restore_point.kept.manifests if restore_point.kept else _manifests_from_membership(restore_point, documents)
    )
    from_bucket = [("the bucket", document) for document in backed_up if _kind_and_name(document) not in overridden]
    manifest_set = parse_documents([*from_bucket, *documents])
    if not any(isinstance(item.resource, World) for item in manifest_set.manifests):
        remedy = "pass the manifest with -f. If the bucket has a key backup, you can decrypt it with --identity instead"
        raise InvalidField("no World manifest was found", field="--file", remedy=remedy)
    return RestorePlan(restore_point=restore_point, manifest_set=_adapt_for_resume(manifest_set, restore_point))


def _manifests_from_membership(
    restore_point: RestorePoint, documents: Sequence[tuple[str, object]]
) -> Sequence[Mapping[str, Any]]:
    """Reconstruct a world's manifests from its membership directory, when the bucket has no trusted copy.

    Manifests normally come from the bucket's key backup, but only if governance has signed that backup. Only the
    manifests that are missing from the user's ``documents`` are built. Return nothing if no key backup could be
    decrypted.
    """
    if not restore_point.opened:
        return ()
    manifests, built = parse_documents(documents).manifests, []
    if not any(isinstance(item.resource, World) for item in manifests):
        built = [build_world_manifest(restore_point.opened, restore_point.directory)]
        manifests = parse_documents([("the bucket", built[0]), *documents]).manifests
    return [
        *built,
        *build_missing_manifests(restore_point.opened, restore_point.directory, DesiredState(manifests).topology()),
    ]


def _kind_and_name(document: object) -> tuple[object, object]:
    """Return the kind and name of an unvalidated manifest."""
    values = document if isinstance(document, Mapping) else {}
    return values.get("kind"), (values.get("metadata") or {}).get("name")


def _without_restore_spec(manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a manifest without ``spec.restore``, which only the operator acts on."""
    if manifest["kind"] != "World":
        return dict(manifest)
    spec = {name: value for name, value in (manifest.get("spec") or {}).items() if name != "restore"}
    return {**manifest, "spec": spec}


def _adapt_for_resume(manifest_set: ManifestSet, restore_point: RestorePoint) -> ManifestSet:
    """Adapt the manifests so that the restored world does not overwrite later blocks in the bucket.

    Any old ``spec.restore`` is removed. If the bucket has later blocks, the world gets a new prefix to write to, and a
    ``spec.restore`` that names the old location.
    """

    def adapt(manifest: Mapping[str, Any]) -> dict[str, Any]:
        if manifest["kind"] != "World":
            return dict(manifest)
        spec = _without_restore_spec(manifest)["spec"]
        store = (spec.get("storage") or {}).get("objectStore")
        if store and restore_point.is_past:
            # The prefix includes the time, because the world may have been restored to this height before, and the
            # blocks of that attempt must be preserved too.
            folder = f"since-{restore_point.height}-{timestamp(unix_ms()).replace(':', '')}"
            prefix = "/".join(filter(None, [store.get("prefix", "").strip("/"), folder]))
            spec["storage"] = {**spec["storage"], "objectStore": {**store, "prefix": prefix}}
            spec["restore"] = {"from": store, "height": restore_point.height}
        return {**manifest, "spec": spec}

    adapted = parse_documents([(source, adapt(item)) for source, item in to_documents(manifest_set.manifests)])
    return dataclasses.replace(manifest_set, manifests=adapted.manifests)


async def restore_world(
    source: BucketSource,
    restore_plan: RestorePlan,
    folder: Path,
    *,
    keys: Path | None,
    new_keys: bool,
    secrets: Mapping[str, bytes],
    trusted_genesis: str | None,
    sandbox: Sandbox,
    progress: Callable[[int, int], None],
) -> VerificationReport:
    """Restore a world from its bucket into a new world directory, and return the verification report of its blocks.

    ``agentworld up`` can then resume the world. ``keys`` is the user's own copy of the world's key directory, if there
    is one. With ``new_keys``, validators whose keys are lost get new ones, which governance must sign before the world
    starts. On any error, ``folder`` is not created.
    """
    with create_dir_atomically(folder, keep=_REPLAY_DIR) as temporary:
        world_dir = WorldDir(temporary)
        if keys is not None:
            with typed_errors("copying the keys", keys):
                shutil.copytree(keys, temporary / "keys")
        declared = DesiredState(restore_plan.manifest_set.manifests)
        topology = declared.topology()
        if (backup := restore_plan.restore_point.keys(topology)) is not None:
            world_dir.import_key_backup(backup)
        held_key_ids = {signer.key_id for signer in world_dir.all_signers()}
        if not new_keys or topology.party:
            check_voters(restore_plan.restore_point.directory, held_key_ids, topology.party)
        world_dir.save_genesis(await source.genesis())
        world_dir.save_signed(
            SignedDocuments(revocations={item.key_id: item for item in restore_plan.restore_point.revocations})
        )
        world_dir.save_reached(restore_plan.restore_point.height)
        world_dir.save_secrets(secrets, restore_plan.world.spec.node_entries)
        world_dir.save_manifests([_without_restore_spec(manifest) for manifest in declared.manifests()])
        if missing_voters(restore_plan.restore_point.directory, held_key_ids):
            latest_directory = await last_directory(source, restore_plan.restore_point)
            backup, rekey_draft = rekey_validators(
                world_dir.build_key_backup((), topology), topology, latest_directory, now_ms=unix_ms()
            )
            world_dir.import_key_backup(backup)
            world_dir.save_rekey_draft(rekey_draft)
        # Import the blocks into one node only. The other nodes sync from it.
        nodes = topology.staying
        import_node = next((node for node in nodes if "storage" in node.roles), nodes[0])
        return await import_world(
            source,
            world_dir.node_folder(import_node.node_id) / "data",
            work_dir=temporary / _REPLAY_DIR,
            origin="the bucket",
            up_to=restore_plan.restore_point.height,
            trusted_genesis=trusted_genesis,
            sandbox=sandbox,
            progress=progress,
        )


def _read_key_dir(keys: Path, topology: Topology) -> KeyBackup:
    """Read the user's own copy of a key directory as a key backup, without modifying that directory."""
    with typed_errors("reading the keys", keys), tempfile.TemporaryDirectory() as folder:
        shutil.copytree(keys, Path(folder) / "keys")
        return WorldDir(Path(folder)).build_key_backup((), topology)


async def build_restore_manifests(
    source: BucketSource,
    restore_plan: RestorePlan,
    *,
    location: ObjectStoreSpec,
    keys: Path | None,
    new_keys: bool,
    trusted_genesis: str | None,
    progress: Callable[[int, int], None],
) -> list[dict[str, Any]]:
    """Verify the bucket's blocks without executing them, and return the manifests that restore the world on Kubernetes.

    ``location`` is the address of the bucket. A World that has no bucket of its own only reads from there, and never
    writes to it. ``keys`` and ``new_keys`` are as for ``restore_world``.
    """
    restore_point, world = restore_plan.restore_point, restore_plan.world
    restore_spec = None if world.spec.storage.object_store else RestoreSpec(from_=location, height=restore_point.height)
    resources = [item.resource for item in restore_plan.manifest_set.manifests]
    declared = DesiredState(restore_plan.manifest_set.manifests)
    topology = declared.topology()
    if restore_point.kept is None and keys is not None:
        restore_point = dataclasses.replace(restore_point, kept=_read_key_dir(keys, topology))
    backup, rekey_draft = await prepare_restore_keys(
        source, restore_point, topology, new_keys=new_keys, now_ms=unix_ms()
    )
    genesis = await source.genesis()
    await verify_resumably(source, up_to=restore_point.height, trusted_genesis=trusted_genesis, progress=progress)
    revocations = Revocations(genesis.world_id, restore_point.revocations)
    handoff = RestoreHandoff(
        genesis=genesis,
        kept=backup,
        revocations=revocations,
        height=restore_point.height,
        past=restore_spec,
        renewal=rekey_draft,
    )
    # The World comes last. If it were applied before the Secret with the restored data, it would start as a new world.
    manifests = sorted(declared.manifests(), key=lambda item: item["kind"] == "World")
    return [handoff.manifest(world.name), *identity_secrets(resources, backup), *manifests]
