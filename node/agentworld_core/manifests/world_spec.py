"""World spec: all fields with their rules and defaults."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.backup_spec import BackupSpec
from agentworld_core.manifests.delivery_spec import RedeliverySpec, RevocationSpec, SecretEntry, SecretName
from agentworld_core.manifests.fields import (
    SAME_ID,
    Check,
    Fixed,
    Parameter,
    Rule,
    Unfilled,
    Unused,
    check_web_url,
    choice,
    content_identifier,
    duration,
    entry_name,
    format_duration,
    identifier,
    integer,
    items,
    mapping,
    matching,
    names,
    object_annotations,
    object_name,
    passed_on,
    secretive,
    section,
    text,
)
from agentworld_core.manifests.pod_template import FollowerTemplate, ImageSpec, ValidatorTemplate
from agentworld_core.manifests.window_spec import WindowSpec
from agentworld_core.membership.addresses import ADDRESS_PATTERN, MAX_ADDRESS
from agentworld_core.messages import MAX_ACTIONS_PER_BATCH
from agentworld_core.ordering.lease import LeaseTimings
from agentworld_core.world.modules.capacity import MAX_STATE_LIMIT, MIN_STATE_LIMIT
from agentworld_core.world.state import BOUNDED_STATE, FORK_VERSION, MAX_PROTOCOL_VERSION, ORDERED_NONCES

LAST_RULES_OF_LIBP2P = 2
MAX_WORKERS = 64
MAX_RATE = 1_000_000


@dataclass(frozen=True, kw_only=True)
class ConfigMapKey:
    """A key of a ConfigMap in the namespace of the World."""

    name: Annotated[str, object_name]  #: Name of the ConfigMap.
    key: Annotated[str, entry_name]  #: Key in binaryData, as kubectl create configmap --from-file puts it.


@dataclass(frozen=True, kw_only=True)
class ArtifactSpec:
    """Where the code of a module is: in a key of a ConfigMap, or wherever a file has this content id (``blob``)."""

    RULES: ClassVar = (
        Rule("has(self.configMapKeyRef) != has(self.blob)", "name exactly one source: configMapKeyRef or blob"),
    )

    config_map_key_ref: ConfigMapKey | None = None  #: A key of a ConfigMap in the namespace of this resource.
    #: Content id (BLAKE3, 64 hex digits), which is looked for in the ConfigMaps of this namespace with the label
    #: agentworld.dev/artifact: "true".
    blob: Annotated[str, content_identifier] = ""

    def __post_init__(self) -> None:
        if bool(self.config_map_key_ref) == bool(self.blob):
            raise InvalidField("must name one source", remedy="give configMapKeyRef or blob")


@dataclass(frozen=True, kw_only=True)
class ModuleSpec:
    """One module. Its manifest lies beside its code: for the key counter.wasm under counter.json, or else
    manifest.json.
    """

    module_id: Annotated[str, identifier]  #: Id of the module, as in its manifest.
    #: Version of the module, as in its manifest, such as 1.0.0.
    version: Annotated[
        str,
        text(
            32,
            pattern="^[0-9A-Za-z][0-9A-Za-z.+-]*$",
            mismatch="is not a version: use letters, digits and . + -, such as 1.0.0",
        ),
    ]
    artifact: ArtifactSpec  #: Where its WebAssembly code comes from.


_state_limit = integer(MIN_STATE_LIMIT, MAX_STATE_LIMIT)
_parameter = Check(
    mapping,
    {"x-kubernetes-int-or-string": True, "anyOf": [{"type": "integer"}, {"type": "string"}], "maxLength": 256},
)


@dataclass(frozen=True, kw_only=True)
class GenesisSpec:
    """What the world begins with beyond the built-in kernel."""

    RULES: ClassVar = (
        Rule(
            f"!has(self.rules) || (has(self.state) ? self.rules >= {FORK_VERSION} : self.rules != {FORK_VERSION})",
            f"rules {FORK_VERSION} are for a world that begins with a state, which needs these or later ones",
        ),
        Rule(
            f"!has(self.maxStateBytes) || !has(self.rules) || self.rules >= {BOUNDED_STATE}",
            f"maxStateBytes needs rules {BOUNDED_STATE} or later",
        ),
    )

    #: Modules, which are programs with rules of the world, that are active from the first block. Their code and
    #: manifests become part of the genesis, 896 KiB together; larger ones are brought in later, by agentworld module
    #: publish. The ConfigMaps are not needed any more once the world is initialized.
    modules: Annotated[tuple[ModuleSpec, ...], items(section(ModuleSpec), 64, by=["moduleId"])] = ()
    #: Time from one beat of the world to the next, on which modules act when nobody else does; 0s for none. Beats make
    #: blocks only while an active module subscribes to step.beat.
    beat_ms: Annotated[int | None, duration("100ms", "24h", or_none=True), Parameter("beat_ms")] = None
    #: State to begin with: what another world had at a height, in the file that agentworld fork makes. The worldId must
    #: be another one. Agents keep their keys.
    state: Annotated[Mapping[str, Any], passed_on(ArtifactSpec)] = dataclasses.field(default_factory=dict)
    #: Protocol version, which defines the result of every action. Default: the newest, but 3 on Kubernetes if image
    #: differs from the operator's and maxStateBytes is absent. Nodes that do not support it exit with newer_format.
    rules: Annotated[int | None, integer(1, MAX_PROTOCOL_VERSION), Parameter("rules")] = None
    #: Initial maximum size of the world's state; 134217728 (128 MiB) when absent. Nodes need about four times as much
    #: memory. Change it in a running world with agentworld proposal state-limit. Needs rules 4.
    max_state_bytes: Annotated[int | None, integer(MIN_STATE_LIMIT, MAX_STATE_LIMIT), Parameter("max_state_bytes")] = (
        None
    )
    #: Parameters of the kernel and the modules, by name; integers or text.
    parameters: Annotated[Mapping[str, Any], passed_on(_parameter, maxProperties=64), Unused()] = dataclasses.field(
        default_factory=dict
    )

    def __post_init__(self) -> None:
        if self.rules is not None and not (self.rules >= FORK_VERSION if self.state else self.rules != FORK_VERSION):
            raise InvalidField(
                f"must be {FORK_VERSION} or more where the world begins with a state, and something else where not",
                field="rules",
                value=self.rules,
                remedy="leave it out to have the newest",
            )
        if self.max_state_bytes is not None and self.rules is not None and self.rules < BOUNDED_STATE:
            raise InvalidField(
                f"needs rules {BOUNDED_STATE} or later", field="maxStateBytes", remedy="remove it, or remove rules"
            )


@dataclass(frozen=True, kw_only=True)
class ValidatorsSpec:
    """How many validators are made for the world, and from what."""

    #: How many Validators named <world>-<n> the operator keeps; 0 for only those made by hand. kubectl scale changes
    #: this.
    replicas: Annotated[int, integer(0, 100)] = 1
    #: Template of their pods and volumes.
    template: ValidatorTemplate = dataclasses.field(default_factory=ValidatorTemplate)


@dataclass(frozen=True, kw_only=True)
class ConsensusSpec:
    """The fault model and the size and pace of blocks; None leaves the choice to the genesis."""

    #: Byzantine needs more than two thirds of the votes and tolerates lies; Crash needs more than half and tolerates
    #: only crashes.
    fault_model: Annotated[str, choice("Byzantine", "Crash")] = "Byzantine"
    #: Shortest time between two blocks, and the longest that an action waits for one to be proposed.
    block_interval_ms: Annotated[int | None, duration("10ms", "1h"), Parameter("block_interval_ms")] = None
    #: Most actions in a block.
    max_actions: Annotated[int | None, integer(1, MAX_ACTIONS_PER_BATCH), Parameter("max_batch_actions")] = None
    #: Most bytes of actions in a block; more than 960 KiB has no effect.
    max_payload_bytes: Annotated[int | None, integer(1024, 2**24), Parameter("max_batch_bytes")] = None


@dataclass(frozen=True, kw_only=True)
class MempoolSpec:
    """How many actions may wait, in all, of one actor and of one source, for how long, and how many threads check them.

    ``max_per_source`` None is half of ``max_actions``; there and in ``expiry_ms`` 0 means no limit.
    ``verification_workers`` 0 means one for each core, up to eight.
    """

    RULES: ClassVar = (Rule("self.maxPerActor <= self.maxActions", "maxPerActor must not exceed maxActions"),)

    #: Most actions that wait; more are refused as busy. The last 1/16 is reserved for senders with few waiting actions,
    #: and governance keys have a little room beyond the limit.
    max_actions: Annotated[int, integer(1, 1_000_000)] = 10_000
    max_per_actor: Annotated[int, integer(1, 4096)] = 256  #: Most waiting actions that a node takes from one actor.
    #: Most actions of one client address or peer that wait; 0 for no limit, half of maxActions when absent. The
    #: last 1/16 is reserved for senders with few waiting actions.
    max_per_source: Annotated[int | None, integer(0, 1_000_000)] = None
    #: How long an action waits at a node before the node forgets it; 0s for ever.
    expiry_ms: Annotated[int, duration("0s", "24h")] = 600_000
    #: Threads of a node that check signatures; one for each core, up to eight, when absent.
    verification_workers: Annotated[int, integer(1, MAX_WORKERS)] = 0

    def __post_init__(self) -> None:
        if self.max_per_actor > self.max_actions:
            raise InvalidField(
                "must not exceed maxActions",
                field="maxPerActor",
                value=self.max_per_actor,
                remedy=f"use at most {self.max_actions}, or raise maxActions",
            )


@dataclass(frozen=True, kw_only=True)
class SequencerSpec:
    """The timings of the writer's lease."""

    RULES: ClassVar = (
        Rule(
            "duration(self.leaseDuration) > duration(self.renewDeadline)",
            "leaseDuration must be longer than renewDeadline: the writer has to stop before another node may take over",
        ),
        Rule(
            "[duration(self.renewDeadline) - duration(self.retryPeriod)]"
            ".all(d, d + d + d + d + d > duration(self.retryPeriod))",
            "renewDeadline must be longer than 1.2 times retryPeriod: the writer needs a second try before it gives up",
        ),
    )

    #: How long the writer may be silent before another validator takes its place.
    lease_duration_ms: Annotated[int, duration("1s", "1h")] = 15_000
    #: How long the writer tries to show that it is there before it stops writing.
    renew_deadline_ms: Annotated[int, duration("500ms", "1h")] = 10_000
    retry_period_ms: Annotated[int, duration("100ms", "1h")] = 2_000  #: Pause between two tries.

    def __post_init__(self) -> None:
        try:
            LeaseTimings(
                duration_ms=self.lease_duration_ms,
                renew_deadline_ms=self.renew_deadline_ms,
                retry_period_ms=self.retry_period_ms,
            )
        except InvalidField as error:
            is_duration = error.field == "duration_ms"
            value = format_duration(self.lease_duration_ms if is_duration else self.renew_deadline_ms)
            field = "leaseDuration" if is_duration else "renewDeadline"
            remedy = "leaseDuration > renewDeadline > retryPeriod x 1.2; the defaults are 15s, 10s, 2s"
            raise InvalidField(error.message, field=field, value=value, remedy=remedy) from None


_REGION = re.compile(r"[/.]s3[.-](?:dualstack\.)?([a-z]{2}(?:-[a-z]+)+-\d+|[a-z]{2}-[a-z]{3}(?=\.scw\.cloud))\.")
"""The region in hosts such as s3.eu-central-1.wasabisys.com; without a number it could be somebody's name."""


def _host_url(value: str) -> str:
    if re.fullmatch(r"(?i:https?)://[^/@\s]+/?", value) is None:
        raise InvalidField("is not the URL of a host", remedy="write https://host:port, and name a key in secretRef")
    return check_web_url(value)


@dataclass(frozen=True, kw_only=True)
class ObjectStoreSpec:
    """A bucket of an S3-compatible object store."""

    #: Name of the bucket.
    bucket: Annotated[
        str,
        matching(
            "[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]",
            "is not the name of a bucket",
            "use 3 to 63 of a-z 0-9 - .",
            minLength=3,
            maxLength=63,
            pattern="^[a-z0-9][a-z0-9.-]*[a-z0-9]$",
        ),
    ]
    #: URL of the object store; that of the region at AWS when absent.
    endpoint: Annotated[
        str,
        secretive(text(2048, _host_url)),
        Rule(
            r"self.matches(r'^(?i:https?)://[^/@\s]+/?$')",
            "must be an http or https URL of a host, without credentials",
        ),
    ] = ""
    region: Annotated[str, text(63)] = ""  #: Region of the bucket; the one in the endpoint when absent.
    #: Folder in the bucket; in it, each World has one that is named after its worldId.
    prefix: Annotated[str, text(512)] = ""
    path_style: bool = True  #: Put the bucket into the path, and not into the host name.
    #: Secret with the keys accessKeyId and secretAccessKey. Without it nothing is stored, as nodes never use the
    #: identity of their machine.
    secret_ref: SecretName | None = None

    @property
    def signing_region(self) -> str:
        """The region for which requests are signed, which most object stores check."""
        named = _REGION.search(self.endpoint)
        return self.region or (named.group(1) if named else "us-east-1")

    @property
    def url(self) -> str:
        """Where requests for the bucket go, without their path."""
        china = ".cn" if self.region.startswith("cn-") else ""
        url = self.endpoint.rstrip("/") or f"https://s3.{self.signing_region}.amazonaws.com{china}"
        return url if self.path_style else url.replace("://", f"://{self.bucket}.", 1)

    @property
    def secrets(self) -> tuple[SecretEntry, ...]:
        """The entries of its Secret: the id of the key, and the key."""
        keys, given = ("accessKeyId", "secretAccessKey"), self.secret_ref
        return tuple(SecretEntry(name=given.name, key=key) for key in keys) if given else ()


@dataclass(frozen=True, kw_only=True)
class AgeIdentity(SecretName):
    """An entry of a Secret with the private half of one of spec.backup.recipients."""

    #: Entry of the Secret, a file that age-keygen wrote, as kubectl create secret generic --from-file puts it.
    key: Annotated[str, entry_name] = "key.txt"


@dataclass(frozen=True, kw_only=True)
class RestoreSpec:
    """A copy of a world in a bucket; ``from_`` None stands for the bucket of ``spec.storage.objectStore``."""

    #: Bucket that has the world. Without it, that of spec.storage.objectStore, where the world then goes on.
    from_: ObjectStoreSpec | None = None
    #: Secret with the identity of age that opens the keys of the world. It may be deleted once the world is
    #: initialized. Not needed where MembershipKeys name the keys in secretRef.
    identity_ref: AgeIdentity | None = None
    #: Go back to this block; the newest when absent. Later ones are left out for good, so the world then needs another
    #: prefix in spec.storage.objectStore than in from.
    height: Annotated[int | None, integer(1, 2**53 - 1)] = None
    #: Hash of the genesis, which only the wanted world has: whoever writes to the bucket could put another one there.
    #: Where this is absent, an event says which one was taken, and of several none is.
    genesis_hash: Annotated[str, content_identifier] = ""
    #: Where too few validators have their keys for a quorum, give all of them new ones. The World then waits until the
    #: holders of the governance keys have signed the list of members that names them.
    new_keys: bool = False


@dataclass(frozen=True, kw_only=True)
class StorageSpec:
    """What a node keeps and in which pieces."""

    RULES: ClassVar = (
        Rule(
            "!has(self.pruneToBucket) || !self.pruneToBucket"
            " || (has(self.objectStore) && has(self.objectStore.secretRef))",
            "pruneToBucket requires objectStore with a secretRef",
            ".pruneToBucket",
        ),
    )

    #: Target size of a chunk of a snapshot.
    snapshot_chunk_bytes: Annotated[int, integer(4096, 2**22), Unused()] = 262_144
    #: Events in one part of the journal, the record of all events.
    journal_events_per_segment: Annotated[int | None, integer(1, 65_536), Parameter("journal_events_per_segment")] = (
        None
    )
    #: Blocks between two snapshots, which are copies of the whole state.
    snapshot_interval: Annotated[int | None, integer(1, 1_000_000), Parameter("snapshot_interval")] = None
    retain_snapshots: Annotated[int, integer(1, 1_000)] = 10  #: Snapshots that are kept.
    #: Size of the file with all that a node keeps of the world, at which it takes no new actions; no limit when absent.
    max_blob_bytes: Annotated[int, integer(2**20, 2**53 - 1)] = 0
    #: An S3-compatible bucket, one more holder of all blocks with all that belongs to them. Nodes with the role storage
    #: fill it. They never remove anything from it, and no lifecycle rule may do so.
    object_store: ObjectStoreSpec | None = None
    #: Let nodes with the role storage delete blocks older than their retained snapshots, after reading them back from
    #: objectStore. Volumes then stop growing, and old blocks are served from the bucket, which holds their only copy.
    #: Receipts of pruned actions can no longer be looked up by id. Switching it off downloads all blocks again.
    prune_to_bucket: Annotated[bool, Unfilled()] = False

    def __post_init__(self) -> None:
        if self.prune_to_bucket and not (self.object_store and self.object_store.secret_ref):
            remedy = "name the bucket and its Secret, or remove pruneToBucket"
            raise InvalidField("requires objectStore with a secretRef", field="pruneToBucket", remedy=remedy)


@dataclass(frozen=True, kw_only=True)
class ServiceSpec:
    """The Service in front of gateways or observers."""

    type: Annotated[str, choice("ClusterIP", "NodePort", "LoadBalancer")] = "ClusterIP"  #: Type of the Service.
    port: Annotated[int, integer(1, 65_535)] = 8080  #: Port of the Service for HTTP.
    #: Annotations of the Service.
    annotations: Annotated[Mapping[str, str], object_annotations()] = dataclasses.field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class ObserverServiceSpec(ServiceSpec):
    """The Service in front of the observers; it has the peer port too where it is open to the outside."""

    RULES: ClassVar = (
        Rule(
            "!has(self.port) || !has(self.peerPort) || self.port != self.peerPort",
            "port and peerPort are the same: choose two different ports",
            ".peerPort",
        ),
    )

    peer_port: Annotated[int, integer(1, 65_535)] = 4001  #: Port of the Service for other nodes.

    def __post_init__(self) -> None:
        if self.peer_port == self.port:
            raise InvalidField(
                "is the port for HTTP too", field="peerPort", value=self.peer_port, remedy="choose two different ports"
            )


@dataclass(frozen=True, kw_only=True)
class RateLimitSpec:
    """How many actions a client may submit; ``burst`` 0 means as many at once as in a second."""

    requests_per_second: Annotated[int, integer(1, MAX_RATE)]  #: Actions a second that a client may submit for long.
    #: Actions that a client may submit at once; those of a request beyond them are refused, to be sent again. As
    #: requestsPerSecond when absent.
    burst: Annotated[int, integer(1, MAX_RATE)] = 0


@dataclass(frozen=True, kw_only=True)
class FollowerSpec:
    """Equal nodes without a vote, and the Service in front of them."""

    replicas: Annotated[int, integer(0, 100)] = 1  #: How many pods run.
    service: ServiceSpec = ServiceSpec()  #: The Service in front of them.
    #: Template of their pods.
    template: Annotated[FollowerTemplate, section(FollowerTemplate, default=None)] = dataclasses.field(
        default_factory=FollowerTemplate
    )


_host_name = matching("[a-z0-9]([-.a-z0-9]*[a-z0-9])?", "is not the name of a host", "use a-z 0-9 - . without a port")


@dataclass(frozen=True, kw_only=True)
class GatewaySpec(FollowerSpec):
    """How clients reach the world."""

    #: How many actions a client address may submit to a node. Each action of a request counts; reading, and what
    #: governance has signed, does not. No limit when absent.
    rate_limit: RateLimitSpec | None = None
    #: Actions a second that a node takes from one agent, from whatever address; as many at once. Only what the agent
    #: has signed counts. No limit when absent.
    actions_per_agent: Annotated[int, integer(1, MAX_RATE), Unfilled()] = 0
    #: Show the world in browsers, at the root of each gateway. True when absent.
    page: Annotated[bool, Unfilled()] = True
    #: Names, beside localhost, under which browsers on one machine reach the gateway, such as aurora.test. On
    #: Kubernetes it answers to every name.
    hosts: Annotated[tuple[str, ...], names(_host_name, 16), Unfilled()] = ()


@dataclass(frozen=True, kw_only=True)
class ObserversSpec(FollowerSpec):
    """The nodes that follow the world and take no actions."""

    replicas: Annotated[int, integer(0, 100)] = 0  #: How many pods run.
    #: The Service in front of them. With type NodePort or LoadBalancer it opens the peer port too, so that observers
    #: outside of the cluster can follow the world.
    service: ObserverServiceSpec = ObserverServiceSpec()


@dataclass(frozen=True, kw_only=True)
class NetworkSpec:
    """How nodes reach each other."""

    #: Port on which nodes listen for each other.
    port: Annotated[
        int,
        integer(1024, 65_535),
        Rule("self != 8080", "8080 is the port of the node's HTTP server: use another, such as 4001"),
    ] = 4001
    #: How often a node announces again what it has.
    republish_interval_ms: Annotated[int, duration("1s", "24h")] = 300_000
    network_policy: bool = True  #: Make NetworkPolicies that let in only what a node needs.
    #: Enable libp2p in addition to TLS streams, for nodes of 0.1.0 with data format 1 and for libp2p clients. A change
    #: needs no restart. Default: enabled if the genesis has protocol version 2 or lower.
    libp2p: bool | None = None

    def speaks_libp2p(self, first_rules: int) -> bool:
        """Returns what ``libp2p`` says or stands for, in a world whose genesis has the rules of this number."""
        # No release that needs libp2p can run a world that begins with later rules, so no upgrade parts a world.
        return first_rules <= LAST_RULES_OF_LIBP2P if self.libp2p is None else self.libp2p

    def __post_init__(self) -> None:
        if self.port == 8080:
            raise InvalidField(
                "is the port of the node's HTTP server", field="port", value=8080, remedy="use another, such as 4001"
            )


@dataclass(frozen=True, kw_only=True)
class LoggingSpec:
    """What nodes write into their logs."""

    #: The least serious messages that are written. Nodes take a change up while they run.
    level: Annotated[str, choice("debug", "info", "warning", "error")] = "info"


@dataclass(frozen=True, kw_only=True)
class GovernanceSpec:
    """Whose signatures change the membership; no keys means one that is made for the world."""

    RULES: ClassVar = (
        Rule(
            "self.threshold <= (has(self.keys) && size(self.keys) > 0 ? size(self.keys) : 1)",
            "threshold exceeds the number of governance keys: nothing could ever be signed",
        ),
    )

    #: Names of MembershipKeys with purpose Governance; the operator makes <world>-governance when empty.
    keys: Annotated[tuple[str, ...], names(identifier, 16)] = ()
    threshold: Annotated[int, integer(1, 16)] = 1  #: How many of them must sign.
    #: Protocol version to upgrade a running world to; this cannot be undone. The upgrade waits until all validators
    #: support the version. Absent: the world keeps its version.
    rules: Annotated[int | None, integer(ORDERED_NONCES, MAX_PROTOCOL_VERSION)] = None

    def __post_init__(self) -> None:
        most = max(len(self.keys), 1)
        if self.threshold > most:
            raise InvalidField(
                "asks for more signatures than there are keys",
                field="threshold",
                value=self.threshold,
                remedy=f"use at most {most}, or name more keys in governance.keys",
            )


_address = matching(ADDRESS_PATTERN, "is not an address", "use host:port or [ipv6]:port", limit=MAX_ADDRESS)


@dataclass(frozen=True, kw_only=True)
class JoinServiceSpec:
    """The Service in front of each validator of a party."""

    #: Type of the Services. With NodePort the port of an address is the node port.
    type: Annotated[str, choice("ClusterIP", "NodePort", "LoadBalancer")] = "LoadBalancer"
    #: Annotations of the Services.
    annotations: Annotated[Mapping[str, str], object_annotations()] = dataclasses.field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class JoinSpec:
    """The shared world of which this World is one party."""

    #: Hash of the genesis of that world; no other is taken. While it is absent the party makes its keys, shows its card
    #: and waits.
    genesis_hash: Annotated[str, content_identifier] = ""
    #: Addresses (host:port) of nodes of that world, to begin with. Its members are found without them from then on.
    peers: Annotated[tuple[str, ...], names(_address, 64)] = ()
    #: Where the other parties reach the validators of this one (host:port): the first is that of <world>-0, and so on.
    #: A validator without one has to reach a quorum of the others.
    addresses: Annotated[tuple[str, ...], names(_address, 100)] = ()
    #: On Kubernetes, the Service of each validator, to which its address is to lead. A validator without an address
    #: gets that of its load balancer.
    service: JoinServiceSpec = JoinServiceSpec()


@dataclass(frozen=True, kw_only=True)
class UpdateStrategySpec:
    """When pods are replaced after an edit, or for a new image of the operator."""

    #: RollingUpdate replaces validators one at a time, each once the one before votes again, and the writer last.
    #: OnDelete leaves each until you delete its pod.
    type: Annotated[str, choice("RollingUpdate", "OnDelete")] = "RollingUpdate"
    pause: bool = False  #: Replace no pod for now, gateways and observers included.
    #: Replace pods only in these hours; at any time when absent.
    window: WindowSpec | None = None


@dataclass(frozen=True, kw_only=True)
class WorldSpec:
    """Everything a World's manifest says, with defaults filled in."""

    #: Id of the world on the network and in every signature; the name of this resource when absent. Immutable.
    world_id: Annotated[
        str,
        identifier,
        Fixed(
            "worldId cannot be changed: it is part of every signature",
            "make another World instead",
            SAME_ID,
        ),
    ] = ""
    #: Image of the node pods; each part that is absent is the one the operator was installed with.
    image: ImageSpec = dataclasses.field(default_factory=ImageSpec)
    #: How the world begins; empty and without modules when absent. Immutable once the world is initialized: from then
    #: on it has its genesis, a document on which every block hangs.
    genesis: Annotated[
        GenesisSpec,
        section(GenesisSpec, default={}),
        Rule(
            "!(has(oldSelf.status) && (has(oldSelf.status.genesisHash) || (has(oldSelf.status.conditions)"
            " && oldSelf.status.conditions.exists(c, c.type == 'Initialized' && c.status == 'True'))))"
            " || self.{path} == oldSelf.{path}",
            "genesis cannot be changed once the world is initialized: every block hangs on it; change modules by"
            " proposals, or make another World instead",
        ),
    ] = GenesisSpec()
    #: Be one party of a world that several run together, and make no genesis. The name of this resource is that of the
    #: party, and worldId that of the world. Members, threshold and fault model are then up to all parties.
    join: Annotated[
        JoinSpec | None,
        section(JoinSpec),
        Rule(
            "!has(oldSelf.status) || !has(oldSelf.status.genesisHash) || (has(self.{path}) == has(oldSelf.{path})"
            " && (!has(self.{path}) || (has(self.{path}.genesisHash)"
            " && self.{path}.genesisHash == oldSelf.status.genesisHash)))",
            "join cannot be added, removed or given another genesisHash once the world is initialized: make another"
            " World instead",
        ),
        Rule(
            "!has(self.{path}) || !has(self.spec.genesis) || ![has(self.spec.genesis.modules),"
            " has(self.spec.genesis.beat), has(self.spec.genesis.state), has(self.spec.genesis.rules),"
            " has(self.spec.genesis.maxStateBytes), has(self.spec.genesis.parameters)].exists(given, given)",
            "a party makes no genesis: remove spec.genesis; agentworld found takes it for all",
        ),
        Rule(
            "!has(self.{path}) || !has(self.spec.restore)"
            " || !(has(self.spec.restore.height) || self.spec.restore.newKeys)",
            "one party cannot take the world back to a height or give it new keys: remove that from spec.restore",
        ),
    ] = None
    validators: ValidatorsSpec = ValidatorsSpec()  #: The validators that the operator makes.
    consensus: ConsensusSpec = ConsensusSpec()  #: How blocks are agreed on.
    mempool: MempoolSpec = MempoolSpec()  #: Actions that wait for a block.
    #: How soon another validator orders the actions when the one that does (the writer) is lost. leaseDuration >
    #: renewDeadline > retryPeriod x 1.2.
    sequencer: SequencerSpec = SequencerSpec()
    storage: StorageSpec = StorageSpec()  #: How nodes store the world.
    #: For whom the keys of the world are kept in the bucket of spec.storage.objectStore.
    backup: BackupSpec = dataclasses.field(default_factory=BackupSpec)
    #: Begin with the copy of a lost world in a bucket. It counts until the world is initialized and is ignored after
    #: that, so it may stay: applied to a new cluster, the same manifest brings the world back. While the bucket has
    #: nothing of it, the World waits. The old world must not run any more. On one machine use agentworld restore.
    restore: RestoreSpec | None = None
    gateway: GatewaySpec = GatewaySpec()  #: The HTTP gateway for agents and tools.
    observers: ObserversSpec = ObserversSpec()  #: Nodes that follow and verify the world without a vote.
    network: NetworkSpec = NetworkSpec()  #: How nodes find and reach each other.
    logging: Annotated[LoggingSpec, Unfilled()] = LoggingSpec()  #: What nodes write into their logs.
    #: Alerts and where they go, and how validators compare which keys are revoked.
    revocation: RevocationSpec = dataclasses.field(default_factory=RevocationSpec)
    #: How alerts that no receiver took (dead letters) are sent again.
    replay: RedeliverySpec = dataclasses.field(default_factory=RedeliverySpec)
    governance: GovernanceSpec = GovernanceSpec()  #: The keys that decide who is a member, and which keys are revoked.
    #: How a change reaches the pods that run.
    update_strategy: Annotated[UpdateStrategySpec, Unfilled()] = UpdateStrategySpec()
    paused: bool = False  #: The operator changes nothing; what runs goes on.
    hibernated: bool = False  #: Stop all pods and keep the data.
    #: What happens when the World is deleted to what cannot be made again. Retain keeps the volumes, the keys and the
    #: genesis, and a World of the same name can go on with them; Delete deletes them for ever.
    deletion_policy: Annotated[str, choice("Retain", "Delete")] = "Retain"

    def __post_init__(self) -> None:
        if self.join is not None and self.genesis != GenesisSpec():
            remedy = "remove it; `agentworld found -f` takes it for all"
            raise InvalidField("a party makes no genesis", field="genesis", remedy=remedy)
        if self.join is not None and self.restore is not None and (self.restore.height or self.restore.new_keys):
            says = "one party cannot take the world back to a height or give it new keys"
            raise InvalidField(says, field="restore", remedy="remove height and newKeys")

    @property
    def secrets(self) -> tuple[SecretEntry, ...]:
        """The entries of Secrets that nodes need: for sinks of alerts, and for the object store."""
        store = self.storage.object_store
        return (*self.revocation.delivery.secrets, *(store.secrets if store else ()))
