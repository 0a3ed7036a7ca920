"""A world made again from its bucket: on this machine, or as manifests for a cluster, whose nodes then do the same.

Nothing of the bucket is believed: all blocks are checked from the genesis on, as those of any other source.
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
"""The folder with the blocks that have been replayed so far. Everything else is quick to create again."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What is to be restored: the copy, and the manifests with which the world goes on."""

    copy: RestorePoint
    reading: Reading

    @property
    def world(self) -> World:
        """The World."""
        return DesiredState(self.reading.given).world


async def plan(
    source: BucketSource,
    documents: Sequence[tuple[str, object]],
    *,
    height: int | None,
    identity: str | None,
) -> Plan:
    """Returns what can be made of a bucket and of the manifests that a person gives; these count more than its own.

    ``identity`` opens the keys. Raises a typed error that says what is missing.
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
    """Returns manifests for what the directory names and a person has not given, where governance signed no copy."""
    if not copy.opened:
        return ()
    given, own = parse_documents(documents).given, []
    if not any(isinstance(item.resource, World) for item in given):
        own = [build_world_manifest(copy.opened, copy.directory)]
        given = parse_documents([("the bucket", own[0]), *documents]).given
    return [*own, *build_missing_manifests(copy.opened, copy.directory, DesiredState(given).topology())]


def _identity(document: object) -> tuple[object, object]:
    values = document if isinstance(document, Mapping) else {}
    return values.get("kind"), (values.get("metadata") or {}).get("name")


def _without_wish(manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a manifest without ``spec.restore``, which only an operator fulfils."""
    spec = {name: value for name, value in (manifest.get("spec") or {}).items() if name != "restore"}
    return {**manifest, "spec": spec}


def _going_on(reading: Reading, copy: RestorePoint) -> Reading:
    """Returns the manifests of a world that goes on behind its copy, and leaves later blocks in the bucket alone."""

    def changed(manifest: Mapping[str, Any]) -> dict[str, Any]:
        spec = _without_wish(manifest)["spec"]
        store = (spec.get("storage") or {}).get("objectStore")
        if store and copy.is_past:
            # Somebody may have gone back to this block before, and those blocks stay too.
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
    """Returns what was proved of the blocks, once the folder has a world that ``agentworld up`` goes on with.

    ``keys`` is a folder with keys that a person has kept. With ``new_keys`` the validators get others where theirs
    are lost, which governance has to sign before the world starts. Whatever goes wrong, there is no folder then.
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
        # The others take the blocks from this one.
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
    """Returns the keys in a folder that a person has kept, which stays as it is."""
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
    """Returns what a cluster needs to begin from the bucket, whose blocks are checked, but not executed, before.

    A World that names no bucket of its own only reads the one at ``place``, and leaves it as it is.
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
    # The World comes last: it would begin anew without the Secret.
    others = sorted((item.manifest for item in found.reading.given), key=lambda item: item["kind"] == "World")
    return [restored.manifest(world.name), *identity_secrets(resources, kept), *others]
