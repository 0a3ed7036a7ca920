"""Restore of a world from its bucket, for ``agentworld restore`` and ``kubectl agentworld restore``.

``agentworld fork`` and ``agentworld verify`` also open buckets through this module.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from rich.text import Text

from agentworld_cli.output import errors, print_warning
from agentworld_cli.progress import Advance, progress_bar
from agentworld_cli.verification import new_sandbox
from agentworld_client.audit.verifier import VerificationReport
from agentworld_client.bucket.object_store import open_store
from agentworld_client.bucket.restorable import check_restorable
from agentworld_client.bucket.source import BucketSource, find_genesis
from agentworld_client.bucket.workload_identity import FILE_VARIABLE, ROLE_VARIABLE
from agentworld_client.errors import VerificationFailed
from agentworld_client.source import WorldSource
from agentworld_control.restore.plan import RestorePlan, plan_restore
from agentworld_control.restore.restore_point import NO_KEY_BACKUP
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, HashMismatch, InvalidField, NotAvailable, NotFound
from agentworld_core.manifests.delivery_spec import SecretName
from agentworld_core.manifests.fields import InvalidManifest, read_spec
from agentworld_core.manifests.resources import World, parse_manifest
from agentworld_core.manifests.trust_spec import CA_BUNDLE_FIELD, CA_BUNDLE_FILE
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_core.text_input import decode_text
from agentworld_supervisor.access_secrets import access_entries
from agentworld_supervisor.desired import DesiredState
from agentworld_supervisor.manifests import ManifestSet, ca_bundle_in, documents_in, parse_documents, secret_entries
from agentworld_supervisor.restore import (
    build_restore_manifests,
    build_resumed_manifests,
    is_same_bucket,
    read_key_dir,
    restore_from_snapshot,
    restore_world,
)
from agentworld_util.ca_bundle import parse_ca_bundle
from agentworld_util.clock import unix_ms
from agentworld_util.input_files import read_file
from agentworld_util.text import listing

LONG_HISTORY_BLOCKS = 10_000
_CREDENTIAL_VARIABLES = {"accessKeyId": "AWS_ACCESS_KEY_ID", "secretAccessKey": "AWS_SECRET_ACCESS_KEY"}
_SESSION_TOKEN = "session token"  # noqa: S105 - a name that no entry of a Secret can have
_CREDENTIALS_REMEDY = "use -f to pass a Secret that contains accessKeyId and secretAccessKey"


@dataclass(frozen=True, kw_only=True)
class RestoreJob:
    """A pending restore: the open bucket, the restore plan, and the manifests and credentials that the user gave."""

    source: BucketSource
    plan: RestorePlan
    manifest_set: ManifestSet
    store_spec: ObjectStoreSpec
    documents: Sequence[tuple[str, object]]
    credentials: Mapping[str, bytes]
    genesis_hash: str | None
    from_snapshot: bool = False

    @property
    def world(self) -> World:
        """The World with which the restored world resumes."""
        return DesiredState(self.manifest_set.manifests).world

    def describe_backup(self) -> str:
        """Return a sentence that says where the restored world will store its backup."""
        spec = self.world.spec
        store, saved = spec.storage.object_store, self.plan.topology.world.spec.storage.object_store
        if store is None or saved is None or not store.has_credentials:
            return "the world has no backup until you set spec.storage.objectStore with credentials"
        endpoint = dataclasses.replace(store, path_style=True).url
        url = "/".join(filter(None, [endpoint, store.bucket, store.prefix.strip("/"), spec.world_id]))
        if is_same_bucket(self.store_spec, saved):
            return f"the world will back up to {url}"
        return (
            f"the world will back up to {url}, and not to the bucket that was read. If that location is gone, change"
            " spec.storage.objectStore"
        )

    async def manifests(self) -> list[dict[str, Any]]:
        """Verify the blocks in the bucket, and return the manifests that resume the world in a Kubernetes cluster.

        Secrets that the user gave replace generated Secrets of the same name.
        """
        own_store = self.world.spec.storage.object_store
        if not (self.store_spec.has_credentials or (own_store and own_store.uses_workload_identity)):
            raise InvalidField(
                "no bucket credentials were provided for the cluster", field="--file", remedy=_CREDENTIALS_REMEDY
            )
        self._warn_of_missing_secrets(self.manifest_set.secrets)
        with self._reading_blocks("verifying") as advance:
            generated = await build_restore_manifests(
                self.source,
                self.plan,
                location=self.store_spec,
                manifest_set=self.manifest_set,
                trusted_genesis=self.genesis_hash,
                progress=advance,
                from_snapshot=self.from_snapshot,
            )
        await _warn_if_bucket_grew(self.source, self.plan)
        errors.print(Text(self.describe_backup()))
        user_secrets = [
            document for _, document in self.documents if isinstance(document, dict) and secret_entries(document)
        ]
        user_secret_names = [(document.get("metadata") or {}).get("name") for document in user_secrets]
        return [
            *user_secrets,
            *(item for _, item in self.documents if isinstance(item, dict) and ca_bundle_in(item, self.world)),
            *(
                item
                for item in generated
                if item["kind"] != "Secret" or item["metadata"]["name"] not in user_secret_names
            ),
        ]

    async def into(self, world_dir: Path) -> VerificationReport:
        """Verify the blocks in the bucket, and create the world in a directory on this machine."""
        store_spec = self.world.spec.storage.object_store
        entries = store_spec.secrets if store_spec and self.credentials else ()
        bucket_secrets = {entry.file_name: self.credentials[entry.key] for entry in entries}
        # The credentials that have opened a replica must not replace the ones given for the World's own bucket.
        secrets = {**bucket_secrets, **self.manifest_set.secrets}
        self._warn_of_missing_secrets(secrets)
        if self.world.spec.trust.entry and CA_BUNDLE_FILE not in self.manifest_set.secrets:
            print_warning(
                f"the ConfigMap of {CA_BUNDLE_FIELD} was not given. Apply it together with the World's manifest"
            )
        with self._reading_blocks("restoring") as advance:
            if self.from_snapshot:
                await self._check_access_of_nodes()
                report = await restore_from_snapshot(
                    self.source,
                    self.plan,
                    world_dir,
                    manifest_set=self.manifest_set,
                    secrets=secrets,
                    location=self.store_spec,
                    credentials=self.credentials,
                    progress=advance,
                )
            else:
                report = await restore_world(
                    self.source,
                    self.plan,
                    world_dir,
                    manifest_set=self.manifest_set,
                    secrets=secrets,
                    trusted_genesis=self.genesis_hash,
                    sandbox=new_sandbox(),
                    progress=advance,
                )
        await _warn_if_bucket_grew(self.source, self.plan)
        return report

    @contextmanager
    def _reading_blocks(self, label: str) -> Iterator[Advance]:
        """Show a progress bar, and suggest another option if the history is long or turns out to be damaged."""
        if not self.from_snapshot and (height := self.plan.point.height) >= LONG_HISTORY_BLOCKS:
            print_warning(f"this reads all {height} blocks first. To start the world sooner, add --from-snapshot")
        try:
            with progress_bar(label) as advance:
                yield advance
        except (VerificationFailed, HashMismatch, NotFound) as error:
            advice = "add --from-snapshot, which needs no block before the last snapshot"
            if self.from_snapshot:
                advice = "use --height to restore the world before the damage, because no usable snapshot follows it"
            error.remedy = f"{error.remedy}. Alternatively, {advice}" if error.remedy else advice
            raise

    async def _check_access_of_nodes(self) -> None:
        """Raise InvalidField if this command has opened the bucket with settings that local nodes do not get."""
        if not self.credentials and not self.store_spec.uses_workload_identity:
            message = "the nodes must read the bucket, but do not get credentials with AWS_SESSION_TOKEN, which expire"
            raise InvalidField(message, field="--from-snapshot", remedy=_CREDENTIALS_REMEDY)
        if not os.environ.get("AWS_CA_BUNDLE"):
            return
        store = dataclasses.replace(self.store_spec, secret_ref=SecretName(name="bucket") if self.credentials else None)
        bundle, world_id = self.manifest_set.secrets.get(CA_BUNDLE_FILE), self.plan.genesis.world_id
        ca_bundle = parse_ca_bundle(bundle, CA_BUNDLE_FIELD) if bundle else ""
        try:
            with open_store(store, lambda entry: self.credentials[entry.key], world_id, ca_bundle=ca_bundle) as objects:
                await find_genesis(objects, self.source.genesis_hash)
        except NotAvailable as error:
            message = f"the nodes must read the bucket, but do not use AWS_CA_BUNDLE: {error.message}"
            remedy = f"use -f to pass the World and the ConfigMap of {CA_BUNDLE_FIELD}"
            raise InvalidField(message, field="--from-snapshot", remedy=remedy) from error

    def _warn_of_missing_secrets(self, given: Mapping[str, bytes]) -> None:
        needed = [*self.world.spec.secrets, *access_entries(self.world.spec)]
        if names := sorted({entry.name for entry in needed if entry.file_name not in given}):
            print_warning(
                f"the World needs Secrets that were not given. Apply them with its manifest: {listing(names)}"
            )


@asynccontextmanager
async def open_restore_job(
    bucket: str | None,
    filename: list[Path] | None,
    identity: Path | None,
    *,
    height: int | None,
    region: str,
    genesis_hash: str | None,
    keys: Path | None = None,
    new_keys: bool = False,
    from_snapshot: bool = False,
) -> AsyncIterator[RestoreJob]:
    """Open a world's backup bucket, plan its restore, and yield the job.

    ``bucket`` is the bucket's URL, and ``filename`` lists the user's manifest files. ``identity`` is the file with the
    age key that decrypts the backup of the world's keys. ``height`` is the block to restore to, or None for the newest.
    """
    documents = documents_in(filename or [])
    async with open_bucket(bucket, documents, region=region, genesis_hash=genesis_hash) as (source, store_spec):
        plan = await _plan(source, documents, identity=identity, height=height, keys=keys, new_keys=new_keys)
        credentials = _find_credentials(documents)[1]
        yield RestoreJob(
            source=source.ending_at(plan.point.height) if plan.point.is_past else source,
            plan=plan,
            manifest_set=build_resumed_manifests(plan, documents, location=store_spec, has_height=height is not None),
            store_spec=store_spec,
            documents=documents,
            credentials={} if _SESSION_TOKEN in credentials else credentials,  # they would expire in the nodes
            genesis_hash=genesis_hash,
            from_snapshot=from_snapshot,
        )


async def _plan(
    source: BucketSource,
    documents: Sequence[tuple[str, object]],
    *,
    identity: Path | None,
    height: int | None,
    keys: Path | None = None,
    new_keys: bool = False,
) -> RestorePlan:
    """Plan a restore with the files that the user has given, and print the plan's warnings."""
    plan = await plan_restore(
        source,
        [item.resource for item in parse_documents(documents).manifests],
        height=height,
        identity=None if identity is None else decode_text(read_file(identity, field="--identity"), field="--identity"),
        now_ms=unix_ms(),
        new_keys=new_keys,
        key_copy=None if keys is None else read_key_dir(keys),
    )
    for warning in plan.warnings:
        print_warning(warning)
    return plan


@asynccontextmanager
async def open_checked_bucket(
    url: str | None,
    documents: Sequence[tuple[str, object]],
    *,
    identity: Path | None,
    region: str,
    genesis_hash: str | None,
    up_to: int | None,
) -> AsyncIterator[WorldSource]:
    """Open a bucket as ``open_bucket_source`` does, and also raise the error that a restore at ``up_to`` would.

    Without ``identity``, a warning names the parts that were not checked.
    """
    problem = None
    async with open_bucket(url, documents, region=region, genesis_hash=genesis_hash) as (source, _):
        try:
            if identity is not None:
                await _plan(source, documents, identity=identity, height=up_to or None)
            elif up_to != 0:
                await _check_without_identity(source, documents, height=up_to)
        except AgentWorldError as error:
            if error.field == "--identity":
                raise
            problem = error  # if a block is invalid, the caller's error is more exact, and has its own exit code
        yield source.ending_at(up_to) if up_to else source
        if problem is not None:
            raise problem


async def _check_without_identity(
    source: BucketSource, documents: Sequence[tuple[str, object]], *, height: int | None
) -> None:
    for warning in (await check_restorable(source, height=height)).warnings:
        print_warning(warning)
    if await source.sealed_keys(limit=1):
        print_warning(
            "the keys and manifests were not checked. Add --identity FILE to check that the world can be restored"
        )
    elif any(world.spec.backup.recipients for world in _worlds_in(documents)):
        remedy = "restore keys/ from a copy of the bucket, or start the world so that its nodes upload the keys again"
        raise NotFound(NO_KEY_BACKUP, field="spec.backup.recipients", remedy=remedy)
    else:
        print_warning(
            f"{NO_KEY_BACKUP}, so a restore needs your own copy of the keys and manifests, which was not checked"
        )


@asynccontextmanager
async def open_bucket(
    bucket: str | None, documents: Sequence[tuple[str, object]], *, region: str, genesis_hash: str | None
) -> AsyncIterator[tuple[BucketSource, ObjectStoreSpec]]:
    """Open a world's bucket, and yield it as a source of blocks together with its object store settings.

    The location is the URL ``bucket``, or else comes from the World in ``documents``. The credentials come from a
    Secret in ``documents`` or from the environment. Without ``genesis_hash``, a warning asks the user to check the
    genesis.
    """
    store, world_id = _parse_bucket_url(bucket, region) if bucket else _bucket_from_manifests(documents)
    secret_name, credentials = _find_credentials(documents)
    # The command uses the credentials of its user, which may be of another kind than those of the nodes.
    if credentials:
        store = dataclasses.replace(store, credentials="Secret", secret_ref=SecretName(name="bucket"))
    else:
        store = dataclasses.replace(store, credentials="WorkloadIdentity", secret_ref=None)
    with open_store(
        store,
        lambda entry: credentials[entry.key],
        world_id,
        ca_bundle=_find_ca_bundle(documents),
        session_token=credentials.get(_SESSION_TOKEN, b"").decode(),
    ) as objects:
        genesis_id = await find_genesis(objects, genesis_hash)
        if genesis_hash is None:
            print_warning(
                "anyone with write access to the bucket could have replaced the world in it. Compare its genesis hash,"
                f" {genesis_id}, with the hash that you expect, or pass the expected hash with --genesis-hash"
            )
        yield (
            BucketSource(objects, genesis_id),
            dataclasses.replace(store, secret_ref=SecretName(name=secret_name) if secret_name else None),
        )


def open_bucket_source(
    url: str | None, files: list[Path] | None, *, region: str, genesis_hash: str | None, up_to: int | None
) -> AbstractAsyncContextManager[WorldSource]:
    """Open the bucket at ``url``, or else that of the World in ``files``, which may also hold the credentials."""
    return open_bucket_until(url, documents_in(files or []), region=region, genesis_hash=genesis_hash, up_to=up_to)


@asynccontextmanager
async def open_bucket_until(
    url: str | None,
    documents: Sequence[tuple[str, object]],
    *,
    region: str,
    genesis_hash: str | None,
    up_to: int | None,
) -> AsyncIterator[WorldSource]:
    """Open a bucket as ``open_bucket`` does. With ``up_to``, damage to the blocks after that height does not matter."""
    async with open_bucket(url, documents, region=region, genesis_hash=genesis_hash) as (source, _):
        yield source.ending_at(up_to) if up_to else source


async def _warn_if_bucket_grew(source: BucketSource, plan: RestorePlan) -> None:
    """Warn if the bucket gained blocks during the restore, which means that the original world was still running."""
    if not plan.point.is_past and (height := await source.last_height()) > plan.point.height:
        print_warning(
            f"the bucket has grown to block {height}, so the original world seems to be running. If you start the"
            " restored world beside it, it stays a separate copy and never takes over the backup. To replace the"
            " original, stop it first"
        )


def _parse_bucket_url(url: str, region: str) -> tuple[ObjectStoreSpec, str]:
    """Parse an ``s3://`` or HTTP(S) bucket URL into the object store settings and the world ID.

    The path may be percent-encoded, as when it is copied from a browser.
    """
    parts = urlsplit(url)
    path = [unquote(part) for part in parts.path.split("/") if part]
    if parts.scheme == "s3":
        path = [parts.netloc, *path]
    if parts.scheme not in ("s3", "http", "https") or len(path) < 2:
        remedy = "use the form https://HOST/BUCKET/PREFIX/WORLD or s3://BUCKET/PREFIX/WORLD"
        raise InvalidField("is not the URL of a world in a bucket", field="BUCKET", value=url, remedy=remedy)
    endpoint = f"{parts.scheme}://{parts.netloc}"
    if parts.scheme == "s3":
        endpoint = os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL") or ""
        region = region or os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION") or ""
    fields = {"bucket": path[0], "endpoint": endpoint, "region": region, "prefix": "/".join(path[1:-1])}
    try:
        store = read_spec(ObjectStoreSpec, fields)
    except InvalidManifest as error:
        raise error.violations[0] from None
    return dataclasses.replace(store, secret_ref=SecretName(name="bucket")), path[-1]


def _bucket_from_manifests(documents: Sequence[tuple[str, object]]) -> tuple[ObjectStoreSpec, str]:
    """Return the object store settings and world ID of the World in ``documents``, or raise InvalidField."""
    for world in _worlds_in(documents):
        if world.spec.storage.object_store is not None:
            return world.spec.storage.object_store, world.spec.world_id
    remedy = "specify the bucket URL, or use -f to pass a World manifest that sets spec.storage.objectStore"
    raise InvalidField("is required", field="BUCKET", remedy=remedy)


def _worlds_in(documents: Sequence[tuple[str, object]]) -> list[World]:
    manifests = [item for _, item in documents if isinstance(item, dict) and item.get("kind") == "World"]
    return [world for world in map(parse_manifest, manifests) if isinstance(world, World)]


def _find_ca_bundle(documents: Sequence[tuple[str, object]]) -> str:
    """Return the certificates of the World's CA bundle in ``documents``, and of the file in AWS_CA_BUNDLE."""
    worlds = [world for world in _worlds_in(documents) if world.spec.trust.entry]
    bundle = "".join(ca_bundle_in(document, world) for world in worlds for _, document in documents)
    if path := os.environ.get("AWS_CA_BUNDLE"):
        bundle += parse_ca_bundle(read_file(Path(path), field="AWS_CA_BUNDLE"), "AWS_CA_BUNDLE")
    if worlds and not bundle:
        print_warning(f"only the system's CAs are trusted. Use -f to pass the ConfigMap of {CA_BUNDLE_FIELD}")
    return bundle


def _find_credentials(documents: Sequence[tuple[str, object]]) -> tuple[str, dict[str, bytes]]:
    """Return the name and entries of the first Secret in ``documents`` that contains bucket credentials.

    Without such a Secret, return an empty name and the values of the standard AWS environment variables. The entries
    are empty if the environment has a workload identity and no permanent access key. Raises InvalidField if there are
    no credentials.
    """
    for _, document in documents:
        entries = secret_entries(document)
        if isinstance(document, dict) and _CREDENTIAL_VARIABLES.keys() <= entries.keys():
            return str((document.get("metadata") or {}).get("name") or "bucket"), entries
    from_environment = {key: os.environ.get(name, "").encode() for key, name in _CREDENTIAL_VARIABLES.items()}
    if all(from_environment.values()) and not os.environ.get("AWS_SESSION_TOKEN"):
        return "", from_environment
    if os.environ.get(ROLE_VARIABLE) or os.environ.get(FILE_VARIABLE):
        return "", {}
    if all(from_environment.values()):
        return "", {**from_environment, _SESSION_TOKEN: os.environ["AWS_SESSION_TOKEN"].encode()}
    raise InvalidField(
        "no bucket credentials were found",
        field="--file",
        remedy=f"{_CREDENTIALS_REMEDY}, or set {' and '.join(_CREDENTIAL_VARIABLES.values())}, or for workload"
        f" identity {ROLE_VARIABLE} and {FILE_VARIABLE}",
    )
