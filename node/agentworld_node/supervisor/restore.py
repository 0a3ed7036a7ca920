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
from agentworld_node.supervisor.atomic_dir import new_folder
from agentworld_node.supervisor.desired import DesiredState
from agentworld_node.supervisor.manifests import Reading, parse_documents
from agentworld_node.supervisor.resumable_verification import verify_resumably
from agentworld_node.supervisor.world_dir import WorldFolder

_REPLAYED = "replayed"
"""The subdirectory with the blocks replayed so far.

It survives a failed restore; everything else is quick to recreate.
"""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The input of a restore: the verified restore point in the bucket, and the manifests that the world resumes
    with.
    """

    copy: RestorePoint
    reading: Reading

    @property
    def world(self) -> World:
        """The World resource among the manifests."""
        return DesiredState(self.reading.given).world


async def plan(
    source: BucketSource,
    documents: Sequence[tuple[str, object]],
    *,
    height: int | None,
    identity: str | None,
) -> Plan:
    """Find the restore point at ``height`` (None for the newest), and choose the manifests to resume with.

    The user's ``documents``, given as (source, manifest) pairs, override the bucket's manifests of the same kind and
    name. ``identity`` is the age key that decrypts the key backups. Raise an AgentWorldError that explains what is
    missing.
    """
    copy = await find_restore_point(source, height=height, identity=identity)
    given = {_identity(document) for _, document in documents}
    kept = copy.kept.manifests if copy.kept else _named_manifests(copy, documents)
    own = [("the bucket", document) for document in kept if _identity(document) not in given]
    reading = parse_documents([*own, *documents])
    if not any(isinstance(item.resource, World) for item in reading.given):
        remedy = "give it with -f; or open the copy in the bucket with --identity, if there is one"
        raise InvalidField("there is no manifest of the World", field="--file", remedy=remedy)
    return Plan(copy=copy, reading=_going_on(reading, copy))


def _named_manifests(copy: RestorePoint, documents: Sequence[tuple[str, object]]) -> Sequence[Mapping[str, Any]]:
    """Build manifests from the membership directory, for a bucket in which governance has signed no key backup.

    Only the manifests that are missing from the user's ``documents`` are built. Return nothing if no backup could be
    decrypted.
    """
    if not copy.opened:
        return ()
    given, own = parse_documents(documents).given, []
    if not any(isinstance(item.resource, World) for item in given):
        own = [build_world_manifest(copy.opened, copy.directory)]
        given = parse_documents([("the bucket", own[0]), *documents]).given
    return [*own, *build_missing_manifests(copy.opened, copy.directory, DesiredState(given).topology())]


def _identity(document: object) -> tuple[object, object]:
    """Return the kind and name of an unvalidated manifest."""
    values = document if isinstance(document, Mapping) else {}
    return values.get("kind"), (values.get("metadata") or {}).get("name")


def _without_wish(manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a manifest without ``spec.restore``, which only the operator acts on."""
    spec = {name: value for name, value in (manifest.get("spec") or {}).items() if name != "restore"}
    return {**manifest, "spec": spec}


def _going_on(reading: Reading, copy: RestorePoint) -> Reading:
    """Adapt the manifests so that the world resumes from the restore point without overwriting later blocks in the
    bucket.

    Any old ``spec.restore`` is removed. If the bucket has later blocks, the world gets a new prefix to write to, and a
    ``spec.restore`` that names the old location.
    """

    def changed(manifest: Mapping[str, Any]) -> dict[str, Any]:
        spec = _without_wish(manifest)["spec"]
        store = (spec.get("storage") or {}).get("objectStore")
        if store and copy.is_past:
            # The prefix includes the time, because the world may have been restored to this height before, and the
            # blocks of that attempt must be preserved too.
            folder = f"since-{copy.height}-{timestamp(unix_ms()).replace(':', '')}"
            prefix = "/".join(filter(None, [store.get("prefix", "").strip("/"), folder]))
            spec["storage"] = {**spec["storage"], "objectStore": {**store, "prefix": prefix}}
            spec["restore"] = {"from": store, "height": copy.height}
        return {**manifest, "spec": spec}

    again = parse_documents([(item.source, changed(item.manifest)) for item in reading.given])
    return dataclasses.replace(reading, given=again.given)


async def restore_world(
    source: BucketSource,
    found: Plan,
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
    with new_folder(folder, keep=_REPLAYED) as temporary:
        home = WorldFolder(temporary)
        if keys is not None:
            with typed_errors("copying the keys", keys):
                shutil.copytree(keys, temporary / "keys")
        topology = DesiredState(found.reading.given).topology()
        if (kept := found.copy.keys(topology)) is not None:
            home.take_up(kept)
        held = {signer.key_id for signer in home.all_signers()}
        if not new_keys or topology.party:
            check_voters(found.copy.directory, held, topology.party)
        home.save_genesis(await source.genesis())
        home.save_signed(SignedDocuments(revocations={item.key_id: item for item in found.copy.revocations}))
        home.save_reached(found.copy.height)
        home.keep_secrets(secrets, found.world.spec.secrets)
        home.save_manifests([_without_wish(item.manifest) for item in found.reading.given])
        if missing_voters(found.copy.directory, held):
            newest = await last_directory(source, found.copy)
            kept, renewal = rekey_validators(home.kept((), topology), topology, newest, now_ms=unix_ms())
            home.take_up(kept)
            home.save_renewal(renewal)
        # Import the blocks into one node only. The other nodes sync from it.
        nodes = topology.staying
        first = next((node for node in nodes if "storage" in node.roles), nodes[0])
        return await import_world(
            source,
            home.node_folder(first.node_id) / "data",
            work_dir=temporary / _REPLAYED,
            origin="the bucket",
            up_to=found.copy.height,
            trusted_genesis=trusted_genesis,
            sandbox=sandbox,
            progress=progress,
        )


def _kept_in(keys: Path, topology: Topology) -> KeyBackup:
    """Read the user's copy of a key directory as a key backup. It works on a temporary copy, so the original is
    unchanged.
    """
    with typed_errors("reading the keys", keys), tempfile.TemporaryDirectory() as folder:
        shutil.copytree(keys, Path(folder) / "keys")
        return WorldFolder(Path(folder)).kept((), topology)


async def manifests_of(
    source: BucketSource,
    found: Plan,
    *,
    place: ObjectStoreSpec,
    keys: Path | None,
    new_keys: bool,
    trusted_genesis: str | None,
    progress: Callable[[int, int], None],
) -> list[dict[str, Any]]:
    """Verify the bucket's blocks without executing them, and return the manifests that restore the world on Kubernetes.

    ``location`` is the address of the bucket. A World that has no bucket of its own only reads from there, and never
    writes to it. ``keys`` and ``new_keys`` are as for ``restore_world``.
    """
    copy, world = found.copy, found.world
    past = None if world.spec.storage.object_store else RestoreSpec(from_=place, height=copy.height)
    resources = [item.resource for item in found.reading.given]
    topology = DesiredState(found.reading.given).topology()
    if copy.kept is None and keys is not None:
        copy = dataclasses.replace(copy, kept=_kept_in(keys, topology))
    kept, renewal = await prepare_restore_keys(source, copy, topology, new_keys=new_keys, now_ms=unix_ms())
    genesis = await source.genesis()
    await verify_resumably(source, up_to=copy.height, trusted_genesis=trusted_genesis, progress=progress)
    revocations = Revocations(genesis.world_id, copy.revocations)
    restored = RestoreHandoff(
        genesis=genesis, kept=kept, revocations=revocations, height=copy.height, past=past, renewal=renewal
    )
    # The World comes last. If it were applied before the Secret with the restored data, it would start as a new world.
    others = sorted((item.manifest for item in found.reading.given), key=lambda item: item["kind"] == "World")
    return [restored.manifest(world.name), *identity_secrets(resources, kept), *others]
