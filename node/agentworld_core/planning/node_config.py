"""Configuration file of a node.

The operator writes it into a ConfigMap, ``agentworld up`` into the node's folder; both from the same topology plan.
"""

from __future__ import annotations

import base64
import dataclasses
from collections.abc import Callable, Mapping
from typing import Annotated, Any, TypeVar

from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.delivery_spec import RedeliverySpec, RevocationSpec
from agentworld_core.manifests.fields import (
    InvalidManifest,
    as_manifest,
    camel_case,
    choice,
    identifier,
    integer,
    prune_to_schema,
    read_spec,
    text,
    unique_strings,
)
from agentworld_core.manifests.world_spec import (
    MAX_RATE,
    MAX_WORKERS,
    GatewaySpec,
    LoggingSpec,
    MempoolSpec,
    NetworkSpec,
    RestoreSpec,
    SequencerSpec,
    StorageSpec,
)
from agentworld_core.messages import Directory
from agentworld_core.ordering.lease import LeaseTimings
from agentworld_core.ordering.rate import RateLimit

ROLES = ("validator", "sequencer", "storage", "gateway", "observer", "executor")
_count = integer(0, 2**53 - 1)
_port = integer(0, 65_535)
_T = TypeVar("_T")
_texts = unique_strings(text(), 256)
PEERS_FILE = "peers.json"
"""Name of the file with the validators and their addresses."""
SETTINGS_FILE = "settings.json"
"""Name of the file with the settings that nodes follow; it lies beside the ``peers_file``."""


def host_port(host: str, port: int) -> str:
    """Returns an address with its port, as URLs and lists of peers have it."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@dataclass(frozen=True, kw_only=True)
class LeaseConfig:
    """How the writer is chosen: by a Kubernetes Lease, by a file on one machine, or by rotation (``none``)."""

    kind: Annotated[str, choice("none", "file", "kubernetes")] = "none"
    path: Annotated[str, text()] = ""
    namespace: Annotated[str, text()] = ""
    name: Annotated[str, text()] = ""
    heartbeat_name: Annotated[str, text()] = ""
    """What the cluster calls the node, where that is not its id; older nodes also renew a Lease of this name."""
    duration_ms: Annotated[int, _count] = 15_000
    renew_deadline_ms: Annotated[int, _count] = 10_000
    retry_period_ms: Annotated[int, _count] = 2_000

    def __post_init__(self) -> None:
        if self.kind == "file" and not self.path:
            raise InvalidField("is required for a file lease", field="path")
        if self.kind == "kubernetes" and not (self.namespace and self.name):
            raise InvalidField("namespace and name are required for a Kubernetes lease")
        _ = self.timings  # checked also where no lease is kept: a wrong number must not wait for a change of kind

    @property
    def timings(self) -> LeaseTimings:
        """The timings of the lease; raises InvalidField when they contradict each other."""
        return LeaseTimings(
            duration_ms=self.duration_ms,
            renew_deadline_ms=self.renew_deadline_ms,
            retry_period_ms=self.retry_period_ms,
        )


@dataclass(frozen=True, kw_only=True)
class SealedKeys:
    """The keys of a world, encrypted for ``spec.backup.recipients``: ``data`` in base64, ``name`` when and of what."""

    name: Annotated[str, text()] = ""
    data: Annotated[str, text(2**19)] = ""


@dataclass(frozen=True, kw_only=True)
class Renewal:
    """The signed directory, in base64, by which other validators go on with the world after the block of a height."""

    height: Annotated[int, _count] = 0
    directory: Annotated[str, text(2**20)] = ""

    @staticmethod
    def of(height: int, directory: Directory) -> Renewal:
        """Returns the setting for a directory."""
        return Renewal(height=height, directory=base64.b64encode(encode(directory)).decode())

    def decoded(self) -> Directory | None:
        """Returns the directory, None where there is none."""
        return decode(Directory, base64.b64decode(self.directory)) if self.directory else None


@dataclass(frozen=True, kw_only=True)
class NodeSettings:
    """What a node follows while it runs; both homes write it into a file that it reads again.

    The first fields are sections of the World, spelt and carried as they are, so a new field in one of them reaches
    the node by itself. What ``NodeConfig`` says too is taken from there. A node ignores fields that it does not know;
    only older ones refuse the file for one in ``revocation`` or ``replay``.

    ``reconcile_lease`` is the name or the path of the lease under which one node compares the revocations of all.
    Without it, each compares for itself. ``replay_lease`` begins the name of the lease of whoever replays the dead
    letters of a node; the node's own name follows. A node takes these two up when it starts. ``secrets_folder`` holds
    the secrets of the sinks of alerts and of the object store, each in a file ``<secret>_<key>``. ``suspended`` are
    nodes whose silence is wanted. ``reached`` is a height that the world is known to have had, 0 before its first
    block: a validator that starts below it waits for a node that has the blocks, instead of making others.
    ``sealed`` is what nodes put into the bucket beside the blocks. ``renewal`` is for a world that was restored without
    the keys of its validators.
    ``restored`` names the bucket from which the world came back, where that is not its own, and the last block that
    counts there.
    """

    mempool: MempoolSpec = dataclasses.field(default_factory=MempoolSpec)
    sequencer: SequencerSpec = dataclasses.field(default_factory=SequencerSpec)
    storage: StorageSpec = dataclasses.field(default_factory=StorageSpec)
    gateway: GatewaySpec = dataclasses.field(default_factory=GatewaySpec)
    network: NetworkSpec = dataclasses.field(default_factory=NetworkSpec)
    logging: LoggingSpec = dataclasses.field(default_factory=LoggingSpec)
    revocation: RevocationSpec = dataclasses.field(default_factory=RevocationSpec)
    replay: RedeliverySpec = dataclasses.field(default_factory=RedeliverySpec)
    reconcile_lease: Annotated[str, text()] = ""
    replay_lease: Annotated[str, text()] = ""
    secrets_folder: Annotated[str, text()] = ""
    suspended: Annotated[tuple[str, ...], _texts] = ()
    reached: Annotated[int, _count] = 0
    sealed: SealedKeys = SealedKeys()
    renewal: Renewal = Renewal()
    restored: RestoreSpec | None = None

    def to_dict(self) -> dict[str, Any]:
        """Returns plain data for JSON, with what is not as by default; ``from_dict`` reads it back."""
        written = as_manifest(self)
        return written | {
            name: written[section][name] for name, section in _OUTSIDE.items() if name in written.get(section, {})
        }

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> NodeSettings:
        """Returns the settings, without those that only a later release knows; InvalidField names one that is wrong."""
        outside = {section: {name: data[name]} for name, section in _OUTSIDE.items() if name in data}
        return _read(NodeSettings, prune_to_schema(NodeSettings, {**outside, **data}), spelling=camel_case)


_OUTSIDE = {"republishInterval": "network", "objectStore": "storage"}
"""Fields that stand a second time outside of their section, where nodes and operators look that know no section."""


@dataclass(frozen=True, kw_only=True)
class NodeConfig:
    """Settings of one node; paths are absolute, ports 0 mean "any free port", times are milliseconds.

    The host 0.0.0.0 stands for all addresses of the machine, those of IPv6 too, and so does ``::``.

    A World may name an older image, which refuses fields that it does not know. So there are none but those of the
    first release; ``NodeSettings`` can have more.

    ``max_blob_bytes`` 0 means no limit, as does ``mempool_max_per_source`` 0, which is half of ``mempool_max_actions``
    where a document does not say it. With ``mempool_expiry_ms`` 0 nothing expires. ``verification_workers`` 0 means one
    for each core, up to eight. ``rate_limit_per_second`` is that of the actions of each client address, 0 for no limit;
    ``rate_limit_burst`` 0 means as many at once as in a second.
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
    announce: Annotated[tuple[str, ...], _texts] = ()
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
        """True for a node without a role in which it would pass actions on."""
        return not {"validator", "gateway"}.intersection(self.roles)

    @property
    def only_stores(self) -> bool:
        """True for a node that executes nothing, and takes from others what belongs to a block."""
        return "storage" in self.roles and not {"validator", "gateway", "executor"}.intersection(self.roles)

    @property
    def rate_limit(self) -> RateLimit | None:
        """How many actions a client may submit; None for no limit."""
        rate = self.rate_limit_per_second
        return RateLimit(per_second=rate, burst=self.rate_limit_burst or rate) if rate else None

    def to_dict(self) -> dict[str, Any]:
        """Returns plain data for JSON; ``from_dict`` reads it back."""
        plain = {**vars(self), "lease": {**vars(self.lease)}}
        return {key: list(value) if isinstance(value, tuple) else value for key, value in plain.items()}

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> NodeConfig:
        """Returns the config, or raises InvalidField that names the field that is unknown, missing or wrong."""
        config = _read(NodeConfig, data, spelling=str)
        if "mempool_max_per_source" not in data:
            config = dataclasses.replace(config, mempool_max_per_source=half_of(config.mempool_max_actions))
        for field in ("data_folder", "genesis_file", "identity_file"):
            if not getattr(config, field):
                raise InvalidField("is required", field=field)
        if "validator" in config.roles and not config.key_folder:
            raise InvalidField("is required for the role validator", field="key_folder")
        if config.rate_limit_burst and not config.rate_limit_per_second:
            raise InvalidField("is required with rate_limit_burst", field="rate_limit_per_second", value=0)
        return config


def _read(kind: type[_T], data: Mapping[str, Any], *, spelling: Callable[[str], str]) -> _T:
    try:
        return read_spec(kind, data, spelling)
    except InvalidManifest as error:
        raise error.violations[0] from None


def half_of(max_actions: int) -> int:
    """Returns how many actions one source may have waiting by default; at least one."""
    return max(1, max_actions // 2)
