"""The two configuration files of a node: ``NodeConfig`` is read at startup, and ``NodeSettings`` is reloaded.

Both are derived from the world's topology. The operator writes them into ConfigMaps, and the local supervisor
(``agentworld up``) writes them to disk.
"""

from __future__ import annotations

import base64
import dataclasses
from collections.abc import Callable, Mapping
from typing import Annotated, Any

from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.backup_spec import DEFAULT_RECOVERY_POINT_MS
from agentworld_core.manifests.delivery_spec import RedeliverySpec, RevocationSpec
from agentworld_core.manifests.fields import (
    InvalidManifest,
    as_manifest,
    boolean,
    camel_case,
    choice,
    duration,
    identifier,
    integer,
    prune_to_schema,
    read_spec,
    string_map,
    text,
    unique_strings,
)
from agentworld_core.manifests.world_spec import (
    MAX_RATE,
    MAX_WORKERS,
    GatewaySpec,
    LeaderSpec,
    LoggingSpec,
    MempoolSpec,
    NetworkSpec,
    RestoreSpec,
    StorageSpec,
)
from agentworld_core.messages import Directory
from agentworld_core.ordering.lease import LeaseTimings
from agentworld_core.ordering.rate import RateLimit

ROLES = ("validator", "sequencer", "storage", "gateway", "observer", "executor")
_count = integer(0, 2**53 - 1)
_port = integer(0, 65_535)
_strings = unique_strings(text(), 256)
PEERS_FILE = "peers.json"
"""The name of the file that lists the validators and their addresses."""
SETTINGS_FILE = "settings.json"
"""The name of the file that holds the ``NodeSettings``. It is in the same directory as the peers file."""


def host_port(host: str, port: int) -> str:
    """Format an address as ``host:port``, with an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@dataclass(frozen=True, kw_only=True)
class LeaseConfig:
    """The storage and the timings of a lease, such as the one that elects the leader.

    ``kind`` is ``kubernetes`` for a Lease object (``namespace`` and ``name``), or ``file`` for a file on one machine
    (``path``). With ``none`` there is no lease, and the validators take turns proposing blocks.
    """

    kind: Annotated[str, choice("none", "file", "kubernetes")] = "none"
    path: Annotated[str, text()] = ""
    namespace: Annotated[str, text()] = ""
    name: Annotated[str, text()] = ""
    heartbeat_name: Annotated[str, text()] = ""
    """The node's name in the cluster, which may differ from its id. Its Lease for replays is named after it."""
    duration_ms: Annotated[int, _count] = 15_000
    renew_deadline_ms: Annotated[int, _count] = 10_000
    retry_period_ms: Annotated[int, _count] = 2_000

    def __post_init__(self) -> None:
        if self.kind == "file" and not self.path:
            raise InvalidField("is required for a file lease", field="path")
        if self.kind == "kubernetes" and not (self.namespace and self.name):
            raise InvalidField("namespace and name are required for a Kubernetes lease")
        # Validate the timings even without a lease, so that a later change of ``kind`` cannot reveal an invalid value.
        _ = self.timings

    @property
    def timings(self) -> LeaseTimings:
        """The lease timings as one value. Raises InvalidField if they contradict each other."""
        return LeaseTimings(
            duration_ms=self.duration_ms,
            renew_deadline_ms=self.renew_deadline_ms,
            retry_period_ms=self.retry_period_ms,
        )


@dataclass(frozen=True, kw_only=True)
class SealedKeys:
    """A world's key backup, encrypted for ``spec.backup.recipients``.

    ``data`` is the ciphertext in base64. ``name`` consists of the creation time and a digest of the content. Both are
    empty if there is no backup.
    """

    name: Annotated[str, text()] = ""
    data: Annotated[str, text(2**19)] = ""


@dataclass(frozen=True, kw_only=True)
class Renewal:
    """The replacement keys for a world that was restored from a backup without its validators' keys.

    ``directory`` is the signed membership directory with the new keys, in base64. It applies to the blocks after
    ``height``.
    """

    height: Annotated[int, _count] = 0
    directory: Annotated[str, text(2**20)] = ""

    @staticmethod
    def of(height: int, directory: Directory) -> Renewal:
        """Create the setting that activates ``directory`` after the block at ``height``."""
        return Renewal(height=height, directory=base64.b64encode(encode(directory)).decode())

    def decoded(self) -> Directory | None:
        """Return the decoded membership directory, or None if no rekeying is set."""
        return decode(Directory, base64.b64decode(self.directory)) if self.directory else None


@dataclass(frozen=True, kw_only=True)
class Instance:
    """The nodes that one control plane runs, as opposed to a copy of them that has the same keys.

    ``id`` has 32 hexadecimal digits. It survives restarts, and every restore or copy gets a new one. It is empty if an
    administrator has configured the node. ``party`` is empty in a world without parties.
    ``is_restored`` is whether the instance began as a restore or a copy of another one.
    """

    id: Annotated[str, text(32)] = ""
    party: Annotated[str, text()] = ""
    is_restored: Annotated[bool, boolean] = False


@dataclass(frozen=True, kw_only=True)
class Place:
    """The pods that may start with these settings. It is empty outside Kubernetes.

    ``accounts`` has the UIDs of their ServiceAccounts. A pod finds its own in the token at ``token_file``.
    """

    token_file: Annotated[str, text()] = ""
    accounts: Annotated[tuple[str, ...], unique_strings(text(), 4096)] = ()


@dataclass(frozen=True, kw_only=True)
class NodeSettings:
    """The settings that the control plane writes to ``settings.json``, and that a running node reloads.

    The fields from ``mempool`` to ``replay`` are sections of the World's spec, copied under the same names, so a field
    that is added to one of these sections reaches the nodes automatically. For a value that ``NodeConfig`` also has,
    the node uses the one in ``NodeConfig``. Nodes ignore unknown fields.

    - ``reconcile_lease``: the name or path of the lease whose holder compares the revoked keys of all validators. If it
      is empty, each validator compares for itself. It is read only at startup.
    - ``replay_lease``: the prefix of the leases whose holders replay dead letters. A node appends its own name. It is
      read only at startup.
    - ``secrets_folder``: the directory with the credentials for the alert sinks and the object store, each in a file
      named ``<secret>_<key>``.
    - ``suspended``: the ids of the validators that are stopped on purpose, and are not expected to respond.
    - ``reached``: a height that the world is known to have reached, or 0 before its first block. A validator that
      starts below it waits for a peer that has the blocks, instead of committing different ones.
    - ``recovery_point_ms``: ``spec.backup.recoveryPoint``.
    - ``sealed``: the encrypted key backup that nodes upload to the bucket.
    - ``renewal``: the new validator keys of a world that was restored without the old ones.
    - ``restored``: the bucket from which the world was restored, if that is not its own bucket, and the last valid
      height in it.
    - ``instance``: what tells these nodes from a copy of them.
    - ``place``: the pods that belong to the instance. It is read only at startup.
    - ``token_secrets``: on Kubernetes, ``NAMESPACE/PREFIX`` of the Secrets of generated tokens, for refusals to name.
    - ``passes``: the passes of a party's validators that are not members yet, by peer id. They are not secret.
    - ``revision``: the control plane's name for these settings. A node reports it as ``settings_revision``, which tells
      the control plane whether the node's status describes the current bucket or a former one.
    """

    mempool: MempoolSpec = dataclasses.field(default_factory=MempoolSpec)
    sequencer: LeaderSpec = dataclasses.field(default_factory=LeaderSpec)
    storage: StorageSpec = dataclasses.field(default_factory=StorageSpec)
    gateway: GatewaySpec = dataclasses.field(default_factory=GatewaySpec)
    network: NetworkSpec = dataclasses.field(default_factory=NetworkSpec)
    logging: LoggingSpec = dataclasses.field(default_factory=LoggingSpec)
    revocation: RevocationSpec = dataclasses.field(default_factory=RevocationSpec)
    replay: RedeliverySpec = dataclasses.field(default_factory=RedeliverySpec)
    reconcile_lease: Annotated[str, text()] = ""
    replay_lease: Annotated[str, text()] = ""
    secrets_folder: Annotated[str, text()] = ""
    suspended: Annotated[tuple[str, ...], _strings] = ()
    reached: Annotated[int, _count] = 0
    recovery_point_ms: Annotated[int, duration("1s", "1h")] = DEFAULT_RECOVERY_POINT_MS
    sealed: SealedKeys = SealedKeys()
    renewal: Renewal = Renewal()
    restored: RestoreSpec | None = None
    instance: Instance = Instance()
    place: Place = Place()
    passes: Annotated[Mapping[str, str], string_map(256)] = dataclasses.field(default_factory=dict)
    token_secrets: Annotated[str, text(512)] = ""
    revision: Annotated[str, text()] = ""

    @property
    def world_folder(self) -> str:
        """The directory of a local world, which holds its lease files. It is empty for any other node."""
        return self.reconcile_lease.rpartition("/")[0]

    def to_dict(self) -> dict[str, Any]:
        """Serialize the settings to JSON-compatible data for ``from_dict``, omitting default values."""
        return as_manifest(self)

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> NodeSettings:
        """Parse the settings, ignoring the fields that only a later release knows.

        Raises InvalidField for the first invalid field.
        """
        sections = {section: {name: data[name]} for name, section in _TOP_LEVEL_FIELDS.items() if name in data}
        return _parse(NodeSettings, prune_to_schema(NodeSettings, {**sections, **data}), spelling=camel_case)


_TOP_LEVEL_FIELDS = {"republishInterval": "network", "objectStore": "storage"}
"""The fields that the earliest stored settings have only at the top level, each with its section."""


@dataclass(frozen=True, kw_only=True)
class NodeConfig:
    """The configuration that a node reads at startup.

    Add new settings to ``NodeSettings`` instead. This file is part of a pod's template hash, so a new field would
    replace every pod. A node of the previous release would also reject it when its container restarts.

    Paths are absolute, and times are in milliseconds. Port 0 selects any free port. The hosts ``0.0.0.0`` and ``::``
    both stand for all IPv4 and IPv6 addresses of the machine. Some fields have special values:

    - ``max_blob_bytes``, ``mempool_max_per_source`` and ``mempool_expiry_ms``: 0 means no limit. If the file omits
      ``mempool_max_per_source``, it is half of ``mempool_max_actions``.
    - ``verification_workers``: 0 means one thread per core, up to eight.
    - ``rate_limit_per_second``: the number of actions per client. With 0, only player tokens have a limit.
    - ``rate_limit_burst``: 0 means the same as ``rate_limit_per_second``.
    """

    world_id: Annotated[str, identifier]
    node_id: Annotated[str, identifier]
    roles: Annotated[tuple[str, ...], unique_strings(choice(*ROLES), 8)] = (
        "validator",
        "sequencer",
        "storage",
        "gateway",
    )
    data_folder: Annotated[str, text()] = ""
    key_folder: Annotated[str, text()] = ""
    identity_file: Annotated[str, text()] = ""
    genesis_file: Annotated[str, text()] = ""
    peers_file: Annotated[str, text()] = ""
    p2p_host: Annotated[str, text()] = "127.0.0.1"
    p2p_port: Annotated[int, _port] = 0
    announce: Annotated[tuple[str, ...], _strings] = ()
    http_host: Annotated[str, text()] = "127.0.0.1"
    http_port: Annotated[int, _port] = 0
    lease: LeaseConfig = LeaseConfig()
    mempool_max_actions: Annotated[int, _count] = 10_000
    mempool_max_per_actor: Annotated[int, _count] = 256
    mempool_max_per_source: Annotated[int, _count] = 5_000
    mempool_expiry_ms: Annotated[int, _count] = 600_000
    verification_workers: Annotated[int, integer(0, MAX_WORKERS)] = 0
    retain_snapshots: Annotated[int, _count] = 10
    max_blob_bytes: Annotated[int, _count] = 0
    rate_limit_per_second: Annotated[int, integer(0, MAX_RATE)] = 0
    rate_limit_burst: Annotated[int, integer(0, MAX_RATE)] = 0

    @property
    def only_observes(self) -> bool:
        """Whether the node is neither a validator nor a gateway, and therefore does not accept or forward actions."""
        return not {"validator", "gateway"}.intersection(self.roles)

    @property
    def only_stores(self) -> bool:
        """Whether the node stores blocks without executing them, and therefore fetches their results from peers."""
        return "storage" in self.roles and not {"validator", "gateway", "executor"}.intersection(self.roles)

    @property
    def rate_limit(self) -> RateLimit | None:
        """The limit on the actions that one client address may submit, or None if there is no limit."""
        rate = self.rate_limit_per_second
        return RateLimit(per_second=rate, burst=self.rate_limit_burst or rate) if rate else None

    def to_dict(self) -> dict[str, Any]:
        """Serialize the configuration to JSON-compatible data for ``from_dict``."""
        data = {**vars(self), "lease": {**vars(self.lease)}}
        return {key: list(value) if isinstance(value, tuple) else value for key, value in data.items()}

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> NodeConfig:
        """Parse a configuration, or raise InvalidField for the first field that is unknown, missing or invalid."""
        config = _parse(NodeConfig, data, spelling=str)
        if "mempool_max_per_source" not in data:
            config = dataclasses.replace(
                config, mempool_max_per_source=default_max_per_source(config.mempool_max_actions)
            )
        for field in ("data_folder", "genesis_file", "identity_file"):
            if not getattr(config, field):
                raise InvalidField("is required", field=field)
        if "validator" in config.roles and not config.key_folder:
            raise InvalidField("is required for the role validator", field="key_folder")
        if config.rate_limit_burst and not config.rate_limit_per_second:
            raise InvalidField("is required with rate_limit_burst", field="rate_limit_per_second", value=0)
        return config


def _parse[T](kind: type[T], data: Mapping[str, Any], *, spelling: Callable[[str], str]) -> T:
    """Parse ``data`` into the dataclass ``kind``. If it is invalid, raise only the first violation."""
    try:
        return read_spec(kind, data, spelling)
    except InvalidManifest as error:
        raise error.violations[0] from None


def default_max_per_source(max_actions: int) -> int:
    """Return the default limit of pending actions from one source: half of ``max_actions``, but at least one."""
    return max(1, max_actions // 2)
