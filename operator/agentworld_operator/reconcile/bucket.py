"""Read a World's object store buckets, to find former worlds, a restore point or the height of the backup.

The operator reads only the genesis, the key backups, the membership documents and a few block ids. The nodes upload and
download the blocks.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import urllib.request
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence

from agentworld_client.bucket.object_store import BucketUnreachable, ObjectStore, open_store
from agentworld_client.bucket.owners import read_owners
from agentworld_client.bucket.progress import total_timeout
from agentworld_client.bucket.source import BucketSource, describe_worlds, find_genesis, list_worlds
from agentworld_control.restore.handoff import RestoreHandoff
from agentworld_control.restore.plan import plan_restore
from agentworld_control.restore.restore_point import RestorePoint, find_restore_point
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable, NotFound
from agentworld_core.manifests.delivery_spec import SecretEntry
from agentworld_core.manifests.resources import Resource, World
from agentworld_core.manifests.world_spec import ObjectStoreSpec, RestoreSpec
from agentworld_core.planning.topology import Topology
from agentworld_core.signing import Ed25519Signer
from agentworld_core.text_input import decode_text
from agentworld_operator.kube import KubernetesApi
from agentworld_operator.plan.identity_grants import IdentityGrant, check_grant
from agentworld_operator.plan.observation import ClusterObservation, NodeObservation
from agentworld_operator.plan.own_backup import OwnBackup, find_own_backup
from agentworld_operator.plan.sinks import UNREADABLE, ca_bundle_of, service_of_url, translated_port
from agentworld_operator.reconcile.backend import keys_in
from agentworld_operator.reconcile.declaration import declared_hash
from agentworld_operator.reconcile.instance import find_instance
from agentworld_operator.reconcile.read import read_referenced
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import Object, data_of, identity_secret
from agentworld_operator.settings import Settings
from agentworld_util.text import listing

log = logging.getLogger(__name__)


RESTORE_TIMEOUT_SECONDS = 100.0
"""The timeout for finding a restore point. The search occupies a worker that other Worlds need."""

HEIGHT_TIMEOUT_SECONDS = 10.0
"""The timeout for reading the height of a bucket."""

LIST_TIMEOUT_SECONDS = 20.0
"""The timeout for listing the worlds in a bucket. It exceeds the time in which all attempts to connect fail."""

_FROM_FIELD, _STORE_FIELD, _IDENTITY_FIELD = "spec.restore.from", "spec.storage.objectStore", "spec.restore.identityRef"

_KEYS_REMEDY = (
    "specify a Secret with the identity file that `age-keygen` created for one of spec.backup.recipients, or supply"
    " the keys directly in secretRef of the MembershipKeys. If the keys are permanently lost, set newKeys"
)

_PORTS_VALUE = "the Helm value networkPolicy.objectStorePorts"
_TOKEN_SERVICE_UNREACHABLE = "the token service is unreachable"  # noqa: S105 - obstore keeps only an error's text
_NO_SUCH_BUCKET = "NoSuchBucket"
_MANIFEST_FIELDS = {
    "bucket": (
        _FROM_FIELD,
        "correct the bucket, its prefix or spec.worldId. To start a new world instead, remove spec.restore",
    ),
    "--genesis-hash": ("spec.restore.genesisHash", None),
    "--height": ("spec.restore.height", None),
    "--identity": (_IDENTITY_FIELD, _KEYS_REMEDY),
    "keys": (_IDENTITY_FIELD, _KEYS_REMEDY),
}
"""The manifest field, and optionally another remedy, for each field name in errors of the shared restore code.

That code names the options of the ``agentworld restore`` command, which mean nothing in the status of a World.
"""


async def read_restore_point(
    kube: KubernetesApi,
    topology: Topology,
    *,
    now_ms: int,
    grants: Sequence[IdentityGrant] = (),
    warn: Callable[[str], object] = log.warning,
) -> RestoreHandoff | None:
    """Find the restore point that ``spec.restore`` asks for, and return its genesis, keys and height.

    Return None if ``ifMissing`` allows a new world, and the buckets have answered that they hold none to restore.
    Raise an AgentWorldError that names the manifest field to correct, or NotAvailable after a timeout. ``warn`` is
    told what the restore leaves out.
    """
    world = topology.world
    try:
        restore = world.spec.restore or RestoreSpec()
        async with total_timeout(RESTORE_TIMEOUT_SECONDS):
            if restore.may_create:
                # The first start does not need the decryption key, so that it can be kept outside the cluster.
                access = await _read_access(kube, world, RestoreSpec(from_=restore.from_), grants)
                source_bucket = await _find_bucket_with_world(access)
                if source_bucket is None:
                    return None
                restore = dataclasses.replace(restore, from_=source_bucket)
            access = await _read_access(kube, world, restore, grants)
            user_keys = await _read_user_keys(kube, topology)
            return await _RestorePointSearch(topology, restore, access, now_ms, warn).run(user_keys)
    except TimeoutError:
        bucket_field = _FROM_FIELD if world.spec.restore and world.spec.restore.from_ else _STORE_FIELD
        message = f"timed out after {RESTORE_TIMEOUT_SECONDS:g} s while reading the backup"
        raise BucketUnreachable(message, field=bucket_field, remedy="check the logs of the object store") from None
    except AgentWorldError as error:
        field, remedy = _MANIFEST_FIELDS.get(error.field or "", (error.field, None))
        error.field, error.remedy = field, remedy or error.remedy
        raise


@dataclass(frozen=True)
class _BucketAccess:
    """The credentials and CA certificates with which the operator reads the buckets of one World."""

    world: World
    secrets: Mapping[SecretEntry, bytes]
    ca_bundle: str
    grants: Sequence[IdentityGrant]

    def open(self, bucket: ObjectStoreSpec, field: str) -> contextlib.AbstractContextManager[ObjectStore]:
        """Open a bucket. Raise InvalidField if that needs the operator's own identity and no grant allows it."""
        check_grant(self.grants, self.world, bucket=bucket, field=field)
        secrets, world_id = self.secrets.__getitem__, self.world.spec.world_id
        return open_store(bucket, secrets, world_id, field=field, ca_bundle=self.ca_bundle, is_foreign_bundle=True)


async def _read_access(
    kube: KubernetesApi, world: World, restore: RestoreSpec, grants: Sequence[IdentityGrant]
) -> _BucketAccess:
    return _BucketAccess(world, await _read_secrets(kube, world, restore), await _read_ca_bundle(kube, world), grants)


async def _find_bucket_with_world(access: _BucketAccess) -> ObjectStoreSpec | None:
    """Return the first of ``spec.restore.from`` and the World's own bucket that holds a world to restore, or None.

    The own bucket matters even with ``from``: this manifest may have created a world there, which was then lost.
    """
    spec, wanted = access.world.spec, declared_hash(access.world)
    buckets = {_FROM_FIELD: spec.restore.from_ if spec.restore else None, _STORE_FIELD: spec.storage.object_store}
    if not any(buckets.values()):
        raise InvalidField("is required by spec.restore", field=_STORE_FIELD, remedy="specify the bucket for backups")
    for field, bucket in buckets.items():
        if bucket is not None:
            with access.open(bucket, field) as store:
                hashes = await list_worlds(store)
            if wanted in hashes or (hashes and not wanted):
                return bucket
    return None


@dataclass(frozen=True)
class _RestorePointSearch:
    """The search for the point from which a World is restored, in ``spec.restore.from`` and in its own bucket."""

    topology: Topology
    restore: RestoreSpec
    access: _BucketAccess
    now_ms: int
    warn: Callable[[str], object]

    @property
    def world(self) -> World:
        return self.topology.world

    async def run(self, user_keys: Mapping[str, Ed25519Signer]) -> RestoreHandoff:
        """Find the block height to restore, and return it with the world's genesis and keys.

        The result also names the source bucket if the nodes must read the old blocks from there. That is the case
        unless the world resumes at the newest block of its own bucket. ``user_keys`` are private keys that the user
        provides in addition to the backup.

        The World may have been restored from the same point before, and have written newer blocks to its own bucket. It
        then resumes from the newest of these blocks instead.
        """
        restore, own_bucket = self.restore, self.world.spec.storage.object_store
        source_bucket = restore.from_ or own_bucket
        if source_bucket is None:
            raise InvalidField(
                "is required if spec.storage.objectStore is not set",
                field=_FROM_FIELD,
                remedy="specify the bucket to restore from",
            )
        with self.access.open(source_bucket, _STORE_FIELD if source_bucket == own_bucket else _FROM_FIELD) as store:
            genesis_hash = await find_genesis(store, declared_hash(self.world) or None)
            source = BucketSource(store, genesis_hash)
            point = await find_restore_point(source, height=restore.height, identity=None)
            if source_bucket == own_bucket and not point.is_past:
                return await self._plan(source, user_keys, height=restore.height, point=point)
        own_ids = await self._read_own_ids(genesis_hash, point.height)
        with self.access.open(source_bucket, _FROM_FIELD) as store:
            source = BucketSource(store, genesis_hash)
            source_ids = {height: await source.block_id(height) for height in own_ids}
            if not _has_own_continuation(own_ids, source_ids, point.height):
                return await self._plan(source, user_keys, height=restore.height, point=point, origin=source_bucket)
        # The world was restored from this point before, has committed blocks since, and has been lost again.
        with self.access.open(own_bucket or source_bucket, _STORE_FIELD) as store:
            return await self._plan(BucketSource(store, genesis_hash), user_keys, height=None)

    async def _read_own_ids(self, genesis_hash: str, height: int) -> Mapping[int, str | None]:
        """Return the block ids around ``height`` in the World's own bucket, which will receive the new blocks."""
        own_bucket = self.world.spec.storage.object_store
        if own_bucket is None or not own_bucket.has_credentials:
            return {}
        try:
            with self.access.open(own_bucket, _STORE_FIELD) as store:
                return await _boundary_block_ids(BucketSource(store, genesis_hash), height)
        except NotAvailable as error:
            if _NO_SUCH_BUCKET in error.message:
                return {}
            # A bucket that does not answer may have newer blocks, which the restored world would lose.
            error.remedy = ". ".join(filter(None, [error.remedy, "If this bucket is lost, specify another one"]))
            raise

    async def _plan(
        self,
        source: BucketSource,
        user_keys: Mapping[str, Ed25519Signer],
        *,
        height: int | None,
        point: RestorePoint | None = None,
        origin: ObjectStoreSpec | None = None,
    ) -> RestoreHandoff:
        identity = None
        if self.restore.identity_ref is not None:
            secret = self.access.secrets[SecretEntry(**vars(self.restore.identity_ref))]
            identity = decode_text(secret, field=_IDENTITY_FIELD)
        # A resource that has yet to be generated has no UID. It must not replace the patched one in the backup.
        planned: list[Resource] = [*self.topology.validators, *self.topology.keys]
        plan = await plan_restore(
            source,
            [self.world, *(item for item in planned if item.metadata.uid or item not in self.topology.implied)],
            height=height,
            identity=identity,
            now_ms=self.now_ms,
            new_keys=self.restore.new_keys,
            referenced_keys=[*user_keys.values()],
            point=point,
        )
        for warning in plan.warnings:
            self.warn(warning)
        return plan.build_handoff(None if origin is None else RestoreSpec(from_=origin, height=plan.point.height))


async def _boundary_block_ids(source: BucketSource, height: int) -> dict[int, str | None]:
    """Return the ids, by height, of the blocks that show whether a bucket agrees with a restore to ``height``.

    These are the blocks ``height`` and ``height + 1``. If the bucket has no block above ``height``, only its last block
    is returned. The result is empty for an empty bucket.
    """
    tip = await source.tip()
    if tip is None:
        return {}
    heights = [height, height + 1] if tip.height > height else [tip.height]
    return {number: await source.block_id(number) for number in heights}


def _has_own_continuation(own_ids: Mapping[int, str | None], source_ids: Mapping[int, str | None], height: int) -> bool:
    """Return whether the World was restored to ``height`` before, and has since written new blocks to its own bucket.

    ``own_ids`` and ``source_ids`` are block ids by height, in the World's own bucket and in the bucket to restore from.
    The result is True if both have the same block at ``height``, and the own bucket has a different next block. Raise
    InvalidField if the own bucket has blocks that the restored world would contradict.
    """
    for number, own_id in own_ids.items():
        if number <= height and own_id != source_ids[number]:
            message = (
                f"the bucket contains a different history of this world, up to at least height {number}, which does"
                f" not lead to the restore point at height {height}"
            )
            raise InvalidField(message, field=_STORE_FIELD, remedy="use another prefix")
    if height + 1 in own_ids and own_ids[height + 1] == source_ids[height + 1]:
        message = (
            f"the bucket also contains blocks after height {height}, which the restored world would replace with"
            " different blocks"
        )
        remedy = "specify this bucket in spec.restore.from, and use another prefix in spec.storage.objectStore"
        raise InvalidField(message, field=_STORE_FIELD, remedy=remedy)
    return height + 1 in own_ids


async def _read_secrets(kube: KubernetesApi, world: World, restore: RestoreSpec) -> dict[SecretEntry, bytes]:
    """Return the bucket credentials and the decryption key for a restore. Raise NotFound if one is missing."""
    own_bucket = world.spec.storage.object_store
    fields = dict.fromkeys(own_bucket.secrets if own_bucket else (), f"{_STORE_FIELD}.secretRef")
    fields |= dict.fromkeys(restore.from_.secrets if restore.from_ else (), f"{_FROM_FIELD}.secretRef")
    if restore.identity_ref is not None:
        fields[SecretEntry(**vars(restore.identity_ref))] = _IDENTITY_FIELD
    names = list(dict.fromkeys(entry.name for entry in fields))
    secrets = await asyncio.gather(*(kube.get("Secret", world.metadata.namespace, name) for name in names))
    data = {name: None if secret is None else data_of(secret) for name, secret in zip(names, secrets, strict=True)}
    for entry, field in fields.items():
        if entry.key not in (data[entry.name] or {}):
            message = (
                f"Secret {entry.name} does not exist"
                if data[entry.name] is None
                else f"Secret {entry.name} has no entry {entry.key}"
            )
            raise NotFound(message, field=field, remedy=f"provide a Secret with the entry {entry.key}")
    return {entry: (data[entry.name] or {})[entry.key] for entry in fields}


async def _read_ca_bundle(kube: KubernetesApi, world: World) -> str:
    entry = world.spec.trust.entry
    return ca_bundle_of(entry, await kube.get("ConfigMap", world.metadata.namespace, entry.name)) if entry else ""


async def _read_user_keys(kube: KubernetesApi, topology: Topology) -> dict[str, Ed25519Signer]:
    """Return the private keys in ``spec.secretRef`` of the MembershipKeys, and the network identities, by key id."""
    names = [key.spec.secret_ref.name for key in topology.keys if key.spec.secret_ref is not None]
    for validator in topology.validators:
        reference = validator.spec.identity.secret_ref
        names.append(identity_secret(validator.name) if reference is None else reference.name)
    secrets = await asyncio.gather(*(kube.get("Secret", topology.world.metadata.namespace, name) for name in names))
    return {key_id: signer for secret in secrets for key_id, signer in keys_in(secret).items()}


@contextlib.asynccontextmanager
async def _open_own_bucket(scope: WorldScope, *, seconds: float) -> AsyncIterator[ObjectStore]:
    """Open the bucket of ``spec.storage``, and raise BucketUnreachable if its use takes more than ``seconds``."""
    bucket = scope.world.spec.storage.object_store
    assert bucket is not None
    access = await _read_access(scope.context.kube, scope.world, RestoreSpec(), scope.context.settings.identity_grants)
    try:
        async with total_timeout(seconds):
            with access.open(bucket, _STORE_FIELD) as store:
                yield store
    except TimeoutError:
        message = f"timed out after {seconds:g} s while reading the bucket {bucket.bucket}"
        raise BucketUnreachable(message, field=_STORE_FIELD, remedy="check the logs of the object store") from None


async def describe_bucket_error(scope: WorldScope, error: AgentWorldError) -> str:
    """Return the text of an error, followed by the Helm value that may keep the operator from reaching the bucket."""
    spec, settings = scope.world.spec, scope.context.settings
    is_source = (error.field or "").startswith(_FROM_FIELD)
    bucket = spec.restore.from_ if is_source and spec.restore else spec.storage.object_store
    if bucket is None or settings.object_store_ports is None:
        return str(error)
    if _TOKEN_SERVICE_UNREACHABLE in error.message:
        advice = _explain_policy_for("the token service or its proxy", settings)
    elif not isinstance(error, BucketUnreachable):
        advice = []
    elif _uses_proxy(bucket.url):
        advice = _explain_policy_for("the proxy", settings)
    else:
        reference = service_of_url(bucket.url, scope.world.metadata.namespace)
        service = (await read_referenced(scope.context.kube, [reference]))[reference] if reference else None
        advice = _explain_policy_for_bucket(settings, translated_port(bucket.url, service), service)
    return ". ".join([str(error), *advice])


def _uses_proxy(url: str) -> bool:
    proxies, (scheme, _, rest) = urllib.request.getproxies(), url.partition("://")
    return (scheme in proxies or "all" in proxies) and not urllib.request.proxy_bypass(rest.partition("/")[0])


def _explain_policy_for(host: str, settings: Settings) -> list[str]:
    """Return sentences on how the operator's NetworkPolicy may block a host that it needs to use a bucket."""
    advice = [f"The operator's NetworkPolicy may block it, so check that {_PORTS_VALUE} has the port of {host}"]
    if settings.object_store_to:
        advice.append("The Helm value networkPolicy.objectStoreTo must include that host's address")
    return advice


def _explain_policy_for_bucket(settings: Settings, port: int | str, service: Object | None) -> list[str]:
    """Return sentences on how the operator's NetworkPolicy may block a bucket on this port, if it can."""
    is_open_to_all = port in settings.api_server_ports and not settings.api_server_to
    advice = []
    if isinstance(port, str) or service is UNREADABLE:
        advice.append(f"The operator's NetworkPolicy may block it, so check that {_PORTS_VALUE} has its target port")
    elif not is_open_to_all and port not in (settings.object_store_ports or ()):
        advice.append(f"The operator's NetworkPolicy does not allow port {port}, so add it to {_PORTS_VALUE}")
    elif service is None or (service.get("spec") or {}).get("externalName"):
        # A cluster IP, an Ingress or an alias may be translated to another port before the policy applies.
        advice.append(f"If this address leads to a Service, check that {_PORTS_VALUE} has its target port")
    if settings.object_store_to and (advice or not is_open_to_all):
        advice.append("The Helm value networkPolicy.objectStoreTo must include the bucket's address")
    return advice


async def describe_other_worlds(scope: WorldScope, *, own_hash: str = "") -> str:
    """Return a text that lists the worlds in the World's bucket except ``own_hash``, or ``""`` if there are none."""
    async with _open_own_bucket(scope, seconds=LIST_TIMEOUT_SECONDS) as store:
        hashes = [name for name in await list_worlds(store) if name != own_hash]
    if not hashes:
        return ""
    try:
        async with _open_own_bucket(scope, seconds=HEIGHT_TIMEOUT_SECONDS) as store:
            return await describe_worlds(store, hashes)
    except NotAvailable:  # the worlds exist, even if their details cannot be read now
        return listing(hashes)


async def read_bucket_height(scope: WorldScope, genesis_hash: str) -> int | None:
    """Return the height of a world's last block in the World's bucket, or None if the operator cannot read it."""
    return await _try_own_bucket(scope, lambda store: _read_height(store, genesis_hash))


async def _read_height(store: ObjectStore, genesis_hash: str) -> int:
    tip = await BucketSource(store, genesis_hash).tip()
    return 0 if tip is None else tip.height


async def _try_own_bucket[T](scope: WorldScope, read: Callable[[ObjectStore], Awaitable[T]]) -> T | None:
    bucket = scope.world.spec.storage.object_store
    if bucket is None or not bucket.has_credentials:
        return None
    try:
        async with _open_own_bucket(scope, seconds=HEIGHT_TIMEOUT_SECONDS) as store:
            return await read(store)
    except AgentWorldError as error:
        # This is not a fault of the World, because its nodes may reach a bucket that the operator cannot.
        log.info("failed to read the backup height from the bucket of World %s: %s", scope.world.name, error)
        return None


async def read_hibernated_backup(
    scope: WorldScope, nodes: NodeObservation, cluster: ClusterObservation
) -> OwnBackup | None:
    """Return the height of the last own block in the bucket of a hibernated World whose validators have all stopped.

    Nodes upload their last blocks while they shut down, so none of them can report this height. Return None if the
    World is in any other state, has no genesis or no bucket, or if the operator cannot read the bucket.
    """
    has_validator_pods = any(pod.exists for pod in cluster.validators.values())
    if nodes.genesis is None or not scope.world.spec.hibernated or has_validator_pods:
        return None

    async def read(store: ObjectStore) -> OwnBackup | None:
        height = await _read_height(store, nodes.genesis_hash)
        owners = await read_owners(store, nodes.genesis_hash)  # afterwards, so that the writer of the tip is listed
        return find_own_backup(owners, find_instance(scope), bucket_height=height)

    return await _try_own_bucket(scope, read)
