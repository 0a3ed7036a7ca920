"""The ``spec`` of a World and most of its sections, with their defaults and validation rules."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from typing import Annotated, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.ids import check_peer_id
from agentworld_core.manifests.access_spec import DEFAULT_ACCESS, INTERNAL_PORT, AccessSpec, PlayersSpec, TlsSpec
from agentworld_core.manifests.backup_spec import BackupSpec
from agentworld_core.manifests.delivery_spec import RedeliverySpec, RevocationSpec, SecretEntry, SecretName
from agentworld_core.manifests.exposure_spec import (
    HttpRouteSpec,
    IngressSpec,
    NetworkPolicyPeers,
    address_range,
    network_policy_peers,
)
from agentworld_core.manifests.fields import (
    ID_UNCHANGED_RULE,
    GenesisParameter,
    Immutable,
    NoServerDefault,
    Rule,
    check_web_url,
    choice,
    content_identifier,
    duration,
    entry_name,
    format_duration,
    identifier,
    integer,
    matching,
    object_annotations,
    object_name,
    redacted,
    section,
    text,
    unique_strings,
)
from agentworld_core.manifests.genesis_spec import GenesisSpec
from agentworld_core.manifests.member_specs import RotationSpec
from agentworld_core.manifests.pod_template import FollowerTemplate, ImageSpec, ValidatorTemplate
from agentworld_core.manifests.trust_spec import TrustSpec
from agentworld_core.manifests.window_spec import WindowSpec
from agentworld_core.membership.addresses import ADDRESS_PATTERN, MAX_ADDRESS
from agentworld_core.messages import MAX_ACTIONS_PER_BATCH, MAX_BATCH_BYTES, MIN_BATCH_BYTES
from agentworld_core.ordering.lease import LeaseTimings
from agentworld_core.world.modules.capacity import MAX_STATE_LIMIT, MIN_STATE_LIMIT
from agentworld_core.world.modules.fuel import MAX_FUEL_LIMIT, MIN_FUEL_LIMIT
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, ORDERED_NONCES

MAX_WORKERS = 64
MAX_RATE = 1_000_000


@dataclass(frozen=True, kw_only=True)
class ValidatorsSpec:
    """The number of Validators that are created for a world, their template, and the schedule of their keys."""

    #: Number of Validators, named <world>-<n>, that the operator maintains. Set it to 0 to use only manually created
    #: Validators. `kubectl scale` changes this field.
    replicas: Annotated[int, integer(0, 100)] = 1
    #: Template for the pods and volumes of these Validators.
    template: ValidatorTemplate = dataclasses.field(default_factory=ValidatorTemplate)
    #: Schedule for rotating the keys of all voting validators, one after the other. A MembershipKey with its own
    #: rotation.interval, rotation.suspend or secretRef is left out.
    key_rotation: RotationSpec | None = None


@dataclass(frozen=True, kw_only=True)
class ConsensusSpec:
    """The fault model, and the size and rate of blocks. A field that is None gets the default of a new genesis."""

    #: Fault model of the consensus. Byzantine requires more than two thirds of the voting weight for a quorum, and
    #: tolerates malicious validators. Crash requires more than half, and tolerates only validators that stop.
    fault_model: Annotated[str, choice("Byzantine", "Crash")] = "Byzantine"
    #: Minimum time between two blocks. It is also the longest time that an action waits for the next block to be
    #: proposed.
    block_interval_ms: Annotated[int | None, duration("10ms", "1h"), GenesisParameter("block_interval_ms")] = None
    #: Maximum number of actions in a block.
    max_actions: Annotated[int | None, integer(1, MAX_ACTIONS_PER_BATCH), GenesisParameter("max_batch_actions")] = None
    #: Maximum total size of the actions in a block, in bytes. Values above 960 KiB have the same effect as 960 KiB.
    max_payload_bytes: Annotated[
        int | None, integer(MIN_BATCH_BYTES, MAX_BATCH_BYTES), GenesisParameter("max_batch_bytes")
    ] = None


@dataclass(frozen=True, kw_only=True)
class MempoolSpec:
    """The limits on a node's pending actions, and the number of threads that verify their signatures.

    A ``max_per_source`` of None means half of ``max_actions``. For ``max_per_source`` and ``expiry_ms``, 0 means no
    limit. A ``verification_workers`` of 0 means one thread per core, up to eight.
    """

    RULES: ClassVar = (Rule("self.maxPerActor <= self.maxActions", "maxPerActor must not exceed maxActions"),)

    #: Maximum number of pending actions on a node. Further actions are rejected as busy. The last 1/16 is reserved for
    #: senders with few pending actions, and governance keys may exceed the limit slightly.
    max_actions: Annotated[int, integer(1, 1_000_000)] = 10_000
    #: Maximum number of pending actions from one actor on a node. Must not exceed maxActions.
    max_per_actor: Annotated[int, integer(1, 4096)] = 256
    #: Maximum number of pending actions from one client or peer. Defaults to half of maxActions, and
    #: 0 disables the limit. The last 1/16 is reserved for senders with few pending actions.
    max_per_source: Annotated[int | None, integer(0, 1_000_000)] = None
    #: Time after which a node discards an action that is still pending. 0s disables the expiry.
    expiry_ms: Annotated[int, duration("0s", "24h")] = 600_000
    #: Number of threads that verify signatures on each node. Defaults to one per core, up to eight.
    verification_workers: Annotated[int, integer(1, MAX_WORKERS)] = 0

    def __post_init__(self) -> None:
        if self.max_per_actor > self.max_actions:
            raise InvalidField(
                "must not exceed maxActions",
                field="maxPerActor",
                value=self.max_per_actor,
                remedy=f"use at most {self.max_actions}, or increase maxActions",
            )


@dataclass(frozen=True, kw_only=True)
class LeaderSpec:
    """The timings of the lease that elects the leader, which is the validator that orders actions."""

    RULES: ClassVar = (
        Rule(
            "duration(self.leaseDuration) > duration(self.renewDeadline)",
            "leaseDuration must be longer than renewDeadline, so that the leader stops before another node takes over",
        ),
        Rule(
            "[duration(self.renewDeadline) - duration(self.retryPeriod)]"
            ".all(d, d + d + d + d + d > duration(self.retryPeriod))",
            "renewDeadline must be longer than 1.2 times retryPeriod, so that the leader can retry a failed renewal",
        ),
    )

    #: Time for which the leader may fail to renew its lease before another validator takes over.
    lease_duration_ms: Annotated[int, duration("1s", "1h")] = 15_000
    #: Time for which the leader keeps trying to renew its lease before it stops ordering actions.
    renew_deadline_ms: Annotated[int, duration("500ms", "1h")] = 10_000
    #: Delay between two attempts to acquire or renew the lease. After a successful renewal, the leader waits twice as
    #: long if renewDeadline is at least five times retryPeriod.
    retry_period_ms: Annotated[int, duration("100ms", "1h")] = 2_000

    def __post_init__(self) -> None:
        try:
            LeaseTimings(
                duration_ms=self.lease_duration_ms,
                renew_deadline_ms=self.renew_deadline_ms,
                retry_period_ms=self.retry_period_ms,
            )
        except InvalidField as error:
            if error.field == "duration_ms":
                field, value = "leaseDuration", format_duration(self.lease_duration_ms)
            else:
                field, value = "renewDeadline", format_duration(self.renew_deadline_ms)
            remedy = "keep leaseDuration > renewDeadline > retryPeriod x 1.2; the defaults are 15s, 10s and 2s"
            raise InvalidField(error.message, field=field, value=value, remedy=remedy) from None


def aws_domain(region: str) -> str:
    """Return the domain of the AWS partition that a region belongs to."""
    return {"cn": "amazonaws.com.cn", "eusc": "amazonaws.eu"}.get(region.partition("-")[0], "amazonaws.com")


_REGION = re.compile(
    r"[/.]s3[.-](?:dualstack\.)?((?:[a-z]{2}|eusc)(?:-[a-z]+)+-\d+|[a-z]{2}-[a-z]{3}(?=\.scw\.cloud))\."
)
"""Matches the region in a host name such as s3.eu-central-1.wasabisys.com.

Except at Scaleway, the region must end in a number. Otherwise any hyphenated name could be mistaken for a region.
"""


def _check_endpoint_url(value: str) -> str:
    """Return the normalized URL of an object store, or raise InvalidField if it has a path or credentials."""
    if re.fullmatch(r"(?i:https?)://[^/@\s]+/?", value) is None:
        raise InvalidField(
            "must be an http or https URL without a path or credentials",
            remedy="use https://host:port, and put the credentials in secretRef",
        )
    return check_web_url(value)


@dataclass(frozen=True, kw_only=True)
class ObjectStoreSpec:
    """The location of a bucket in an S3-compatible object store, and the Secret with its credentials."""

    RULES: ClassVar = (
        Rule(
            "!has(self.credentials) || self.credentials != 'WorkloadIdentity' || !has(self.secretRef)",
            "secretRef cannot be combined with credentials: WorkloadIdentity; remove one of them",
            ".secretRef",
        ),
    )

    #: Name of the bucket.
    bucket: Annotated[
        str,
        matching(
            "[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]",
            "is not a valid bucket name",
            "use 3 to 63 lower-case letters, digits, '-' or '.'",
            minLength=3,
            maxLength=63,
            pattern="^[a-z0-9][a-z0-9.-]*[a-z0-9]$",
        ),
    ]
    #: URL of the object store, without a path or credentials. Defaults to the AWS S3 endpoint of the region.
    endpoint: Annotated[
        str,
        redacted(text(2048, _check_endpoint_url)),
        Rule(
            r"self.matches(r'^(?i:https?)://[^/@\s]+/?$')",
            "must be an http or https URL without a path or credentials",
        ),
    ] = ""
    #: Region of the bucket. Defaults to the region in the endpoint's host name, or otherwise to us-east-1.
    region: Annotated[str, text(63)] = ""
    #: Key prefix within the bucket. Each World stores its objects below this prefix, in a directory named after its
    #: worldId.
    prefix: Annotated[str, text(512)] = ""
    #: Use path-style addressing, which puts the bucket name into the URL's path instead of its host name.
    path_style: bool = True
    #: Secret with the credentials for the bucket, under the keys accessKeyId and secretAccessKey. Nothing is stored
    #: without it, unless credentials is WorkloadIdentity. Nodes never use the cloud identity of their machine.
    secret_ref: SecretName | None = None
    #: Source of the credentials. Secret, the default, uses secretRef. WorkloadIdentity exchanges the token in the file
    #: AWS_WEB_IDENTITY_TOKEN_FILE for temporary credentials of the role AWS_ROLE_ARN. EKS sets both variables if the
    #: validators' serviceAccountAnnotations name a role.
    credentials: Annotated[str, choice("Secret", "WorkloadIdentity"), NoServerDefault()] = "Secret"

    def __post_init__(self) -> None:
        if self.uses_workload_identity and self.secret_ref is not None:
            message = "cannot be combined with credentials: WorkloadIdentity"
            raise InvalidField(message, field="secretRef", remedy="remove one of them")

    @property
    def uses_workload_identity(self) -> bool:
        """Whether the credentials come from a token service instead of a Secret."""
        return self.credentials == "WorkloadIdentity"

    @property
    def has_credentials(self) -> bool:
        """Whether a source of credentials is configured."""
        return self.uses_workload_identity or self.secret_ref is not None

    @property
    def signing_region(self) -> str:
        """The region for signing requests: ``region``, or else the one in the endpoint, or else ``us-east-1``.

        Most object stores reject a request that was signed for another region.
        """
        matched = _REGION.search(self.endpoint)
        return self.region or (matched.group(1) if matched else "us-east-1")

    @property
    def url(self) -> str:
        """The base URL for requests, without a path. Without ``path_style``, the host name includes the bucket."""
        url = self.endpoint.rstrip("/") or f"https://s3.{self.signing_region}.{aws_domain(self.region)}"
        return url if self.path_style else url.replace("://", f"://{self.bucket}.", 1)

    @property
    def secrets(self) -> tuple[SecretEntry, ...]:
        """The Secret entries that hold the access key id and the secret access key. Empty without ``secret_ref``."""
        keys, secret = ("accessKeyId", "secretAccessKey"), self.secret_ref
        return tuple(SecretEntry(name=secret.name, key=key) for key in keys) if secret else ()


@dataclass(frozen=True, kw_only=True)
class AgeIdentity(SecretName):
    """A reference to the Secret entry that holds the age private key of one of ``spec.backup.recipients``."""

    #: Key of the entry in the Secret that holds the file written by age-keygen. `kubectl create secret generic
    #: --from-file` uses the file's name as the key.
    key: Annotated[str, entry_name] = "key.txt"


@dataclass(frozen=True, kw_only=True)
class RestoreSpec:
    """The backup from which a world is restored. If ``from_`` is None, it is in the bucket of ``spec.storage``."""

    #: Bucket that holds the backup. Defaults to spec.storage.objectStore, in which case the restored world continues to
    #: write to the same bucket.
    from_: ObjectStoreSpec | None = None
    #: Secret with the age identity (private key) that decrypts the world's key backup. It can be deleted once the world
    #: is initialized. Not required if MembershipKeys supply the keys through secretRef.
    identity_ref: AgeIdentity | None = None
    #: Height of the last block to restore. Defaults to the latest block. Later blocks are left out permanently, so
    #: spec.storage.objectStore must then use a different prefix than from.
    height: Annotated[int | None, integer(1, 2**53 - 1)] = None
    #: Genesis hash of the world, which selects it from the retained volumes of a deleted World or from the bucket. Set
    #: it, because anyone with write access to the bucket could put another world there. If omitted, nothing is
    #: restored if the bucket holds several worlds. A World that runs another world is Stalled.
    genesis_hash: Annotated[str, content_identifier] = ""
    #: Give all validators new keys if too few of their keys can be restored for a quorum. The World then waits until
    #: the holders of the governance keys have signed the membership directory with the new keys.
    new_keys: bool = False
    #: Action if neither retained volumes nor the bucket hold a world of this name. Wait waits for a backup. Create
    #: starts a new world, so that one manifest serves both the first start and a recovery. The World still waits while
    #: the bucket cannot be read, or if genesisHash or height names an existing world.
    if_missing: Annotated[str, choice("Wait", "Create"), NoServerDefault()] = "Wait"

    @property
    def may_create(self) -> bool:
        """Whether a new world starts if there is none to restore."""
        return self.if_missing == "Create" and not self.genesis_hash and self.height is None


@dataclass(frozen=True, kw_only=True)
class StorageSpec:
    """The settings for a node's snapshots, journal and size limit, and for the bucket that backs up the ledger."""

    RULES: ClassVar = (
        Rule(
            "!has(self.pruneToBucket) || !self.pruneToBucket"
            " || (has(self.objectStore) && (has(self.objectStore.secretRef)"
            " || (has(self.objectStore.credentials) && self.objectStore.credentials == 'WorkloadIdentity')))",
            "pruneToBucket requires objectStore with a secretRef or workload identity",
            ".pruneToBucket",
        ),
    )

    #: Number of events in one segment of the journal, which is the record of all events.
    journal_events_per_segment: Annotated[
        int | None, integer(1, 65_536), GenesisParameter("journal_events_per_segment")
    ] = None
    #: Number of blocks between two snapshots. A snapshot is a copy of the whole state.
    snapshot_interval: Annotated[int | None, integer(1, 1_000_000), GenesisParameter("snapshot_interval")] = None
    retain_snapshots: Annotated[int, integer(1, 1_000)] = 10  #: Number of recent snapshots that each node retains.
    #: Size limit of a node's database file, in bytes. A node that reaches it stops accepting new actions. If omitted,
    #: there is no limit.
    max_blob_bytes: Annotated[int, integer(2**20, 2**53 - 1)] = 0
    #: S3-compatible bucket that holds an additional copy of all blocks and the data that they refer to. Nodes with the
    #: role storage upload to it. They never delete objects, and the bucket must have no lifecycle rule that does.
    object_store: ObjectStoreSpec | None = None
    #: Let nodes with the role storage delete the blocks that are older than their retained snapshots, after reading
    #: them back from objectStore. Volumes then stop growing, and old blocks are served from the bucket, which holds
    #: their only copy. Receipts of pruned actions can no longer be looked up by id. If you disable this again, the
    #: nodes download all blocks. Requires objectStore with a secretRef or workload identity.
    prune_to_bucket: Annotated[bool, NoServerDefault()] = False

    def __post_init__(self) -> None:
        if self.prune_to_bucket and not (self.object_store and self.object_store.has_credentials):
            remedy = "set objectStore.bucket and objectStore.secretRef, or remove pruneToBucket"
            raise InvalidField(
                "requires objectStore with a secretRef or workload identity", field="pruneToBucket", remedy=remedy
            )


@dataclass(frozen=True, kw_only=True)
class ServiceSpec:
    """The settings of the Kubernetes Service for gateways or observers."""

    RULES: ClassVar[tuple[Rule, ...]] = (
        Rule(
            "!has(self.loadBalancerSourceRanges) || size(self.loadBalancerSourceRanges) == 0"
            " || self.type == 'LoadBalancer'",
            "loadBalancerSourceRanges requires the type LoadBalancer: change the type, or use networkPolicyPeers",
            ".loadBalancerSourceRanges",
        ),
        Rule(
            "!has(self.externalTrafficPolicy) || self.type != 'ClusterIP'",
            "externalTrafficPolicy requires the type NodePort or LoadBalancer: change the type, or remove the field",
            ".externalTrafficPolicy",
        ),
        Rule(
            "!has(self.nodePort) || self.type != 'ClusterIP'",
            "nodePort requires the type NodePort or LoadBalancer: change the type, or remove the field",
            ".nodePort",
        ),
    )

    type: Annotated[str, choice("ClusterIP", "NodePort", "LoadBalancer")] = "ClusterIP"  #: Type of the Service.
    port: Annotated[int, integer(1, 65_535)] = 8080  #: HTTP port of the Service.
    #: Annotations to add to the Service.
    annotations: Annotated[Mapping[str, str], object_annotations()] = dataclasses.field(default_factory=dict)
    #: Address ranges, such as 203.0.113.0/24, from which the load balancer accepts connections. Requires the type
    #: LoadBalancer. If omitted, it accepts connections from everywhere.
    load_balancer_source_ranges: Annotated[tuple[str, ...], unique_strings(address_range, 64)] = ()
    #: Routing of connections from outside the cluster. Local preserves the client's address, which limits per address
    #: and an ipBlock in networkPolicyPeers need. Requires the type NodePort or LoadBalancer. Defaults to Cluster.
    external_traffic_policy: Annotated[str, choice("Cluster", "Local")] = ""
    #: Port on the Kubernetes nodes that leads to the HTTP port, usually from 30000 to 32767. Requires the type NodePort
    #: or LoadBalancer. If omitted, Kubernetes chooses one.
    node_port: Annotated[int | None, integer(1, 65_535)] = None
    #: The load balancer in front of this Service ends TLS, so its type does not turn spec.gateway.tls on.
    load_balancer_ends_tls: Annotated[bool, NoServerDefault()] = False

    def __post_init__(self) -> None:
        if self.load_balancer_source_ranges and self.type != "LoadBalancer":
            remedy = "change the type, or use networkPolicyPeers"
            raise InvalidField("requires the type LoadBalancer", field="loadBalancerSourceRanges", remedy=remedy)
        for field, value in (("externalTrafficPolicy", self.external_traffic_policy), ("nodePort", self.node_port)):
            if value and self.type == "ClusterIP":
                remedy = "change the type, or remove the field"
                raise InvalidField("requires the type NodePort or LoadBalancer", field=field, remedy=remedy)


@dataclass(frozen=True, kw_only=True)
class ObserverServiceSpec(ServiceSpec):
    """The settings of the observers' Service. A NodePort or LoadBalancer Service also exposes the peer port."""

    RULES: ClassVar = (
        *ServiceSpec.RULES,
        Rule(
            "!has(self.port) || !has(self.peerPort) || self.port != self.peerPort",
            "port and peerPort must differ: choose two different ports",
            ".peerPort",
        ),
    )

    #: Port of the Service for peer-to-peer connections from other nodes. Must differ from port.
    peer_port: Annotated[int, integer(1, 65_535)] = 4001

    def __post_init__(self) -> None:
        ServiceSpec.__post_init__(self)
        if self.peer_port == self.port:
            raise InvalidField(
                "must differ from port", field="peerPort", value=self.peer_port, remedy="choose two different ports"
            )


@dataclass(frozen=True, kw_only=True)
class RateLimitSpec:
    """The rate at which one client may submit actions. A ``burst`` of 0 means one second's worth."""

    #: Sustained number of actions per second that a client may submit.
    requests_per_second: Annotated[int, integer(1, MAX_RATE)]
    #: Number of actions that a client may submit in a burst. Further actions in a request are rejected, and the client
    #: must resend them. Defaults to requestsPerSecond.
    burst: Annotated[int, integer(1, MAX_RATE)] = 0


MAX_FOLLOWERS = 100
"""The greatest number of gateways, and of observers, that a World may declare."""


@dataclass(frozen=True, kw_only=True)
class FollowerSpec:
    """The settings of a group of identical non-voting nodes (gateways or observers) and of their Service."""

    replicas: Annotated[int, integer(0, MAX_FOLLOWERS)] = 1  #: Number of pods to run.
    service: ServiceSpec = ServiceSpec()  #: Service that exposes these pods.
    #: Template for these pods.
    template: Annotated[FollowerTemplate, section(FollowerTemplate, default=None)] = dataclasses.field(
        default_factory=FollowerTemplate
    )
    #: Clients that the NetworkPolicy admits to the HTTP port of these pods. Include the Ingress controller or Gateway,
    #: if there is one. The operator and the World's own pods are always admitted, and an empty list admits only them.
    #: Without it or a default in the chart, the World's namespace is admitted, or every client if a NodePort, a
    #: LoadBalancer, ingress or httpRoute exposes these pods. Requires spec.network.networkPolicy.
    network_policy_peers: Annotated[
        NetworkPolicyPeers | None,
        network_policy_peers,
        Rule(
            "!has(self.{path}) || self.spec.network.networkPolicy",
            "networkPolicyPeers requires spec.network.networkPolicy: set that field to true, or remove the peers",
        ),
    ] = None


_host_name = matching(
    "[a-z0-9]([-.a-z0-9]*[a-z0-9])?",
    "is not a valid host name",
    "use lower-case letters, digits, '-' and '.', without a port",
)


@dataclass(frozen=True, kw_only=True)
class GatewaySpec(FollowerSpec):
    """The settings of the gateways, the non-voting nodes that serve the HTTP API and accept actions from clients."""

    #: Number of pods to run. If omitted, one pod is started, and a HorizontalPodAutoscaler may scale the Deployment
    #: <world>-gateway.
    replicas: Annotated[int, integer(0, MAX_FOLLOWERS), NoServerDefault()] = 1
    #: Limit on the rate at which one client may submit actions to one node. A client is an agent with a player token,
    #: another token, or an address with the token default or none. Each action in a request counts, and for the role
    #: Player once for each started KiB. The default is 10 per second with a burst of 256 for agents, and no limit for
    #: other clients.
    rate_limit: RateLimitSpec | None = None
    #: Number of actions per second that a node accepts from one agent, across all addresses. It is also the burst size.
    #: Only actions with a valid signature of the agent count. If omitted, there is no limit.
    actions_per_agent: Annotated[int, integer(1, MAX_RATE), NoServerDefault()] = 0
    #: Serve the web UI at the root path of each gateway. Defaults to true.
    page: Annotated[bool, NoServerDefault()] = True
    #: Further host names or IPv4 addresses for a generated certificate, such as aurora.test. A local world accepts only
    #: these names and localhost from browsers. On Kubernetes, the gateway accepts every host name.
    hosts: Annotated[tuple[str, ...], unique_strings(_host_name, 16), NoServerDefault()] = ()
    #: Serve HTTPS instead of plain HTTP on gateways and observers. While there is no usable certificate, they accept no
    #: client connections. Defaults to {} if their Service has the type NodePort or LoadBalancer.
    tls: TlsSpec | None = None
    #: Clients of gateways and observers, and their roles. If omitted, clients need the token named default, which has
    #: the role Submit and is generated in the Secret <world>-token-default.
    access: Annotated[AccessSpec, NoServerDefault()] = DEFAULT_ACCESS
    #: Create the Ingress <world>-gateway, which routes a host name to the gateways.
    ingress: IngressSpec | None = None
    #: Create the HTTPRoute <world>-gateway, which attaches the gateways to a Gateway of the Kubernetes Gateway API.
    #: With spec.gateway.tls, most Gateways also need a BackendTLSPolicy, which you create.
    http_route: HttpRouteSpec | None = None

    @property
    def players(self) -> PlayersSpec | None:
        """The settings of player tokens, or None if the World accepts none."""
        return self.access.players

    @property
    def issuer_urls(self) -> list[str]:
        """The URLs of all issuers whose player tokens are accepted."""
        return [entry.issuer for entry in self.players.all_issuers] if self.players else []


@dataclass(frozen=True, kw_only=True)
class ObserversSpec(FollowerSpec):
    """The settings of the observers, the non-voting nodes that follow the world and do not accept actions."""

    replicas: Annotated[int, integer(0, MAX_FOLLOWERS)] = 0  #: Number of pods to run.
    #: Service that exposes these pods. With the type NodePort or LoadBalancer, it also exposes the peer port, so that
    #: observers outside the cluster can follow the world.
    service: ObserverServiceSpec = ObserverServiceSpec()


_peer_id = text(
    64,
    check_peer_id,
    pattern="^12D3KooW[1-9A-HJ-NP-Za-km-z]{44}$",
    mismatch="is not a peer id: it has 52 characters and starts with 12D3KooW",
)


@dataclass(frozen=True, kw_only=True)
class NetworkSpec:
    """The settings of the peer-to-peer network between nodes."""

    #: Port on which nodes listen for connections from their peers. Must not be 8080, which is the HTTP port.
    port: Annotated[
        int,
        integer(1024, 65_535),
        Rule("self != 8080", "port 8080 is reserved for the node's HTTP server: use another port, such as 4001"),
    ] = 4001
    #: Interval at which a node announces again to its peers which blocks, snapshot and membership directories it can
    #: serve.
    republish_interval_ms: Annotated[int, duration("1s", "24h")] = 300_000
    network_policy: bool = True  #: Create NetworkPolicies that admit only the traffic that the nodes need.
    #: Enable libp2p in addition to TLS streams, for programs that connect with libp2p. It is off unless this is true. A
    #: change takes effect without a restart.
    libp2p: bool | None = None
    #: Nodes that may connect to the peer port, where they can read the whole world and submit actions. Members admits
    #: only the validators in the membership directory, this World's own nodes, and allowedPeers. Defaults to Members.
    peers: Annotated[str, choice("Anyone", "Members"), NoServerDefault()] = "Members"
    #: Peer ids of further nodes that may connect if peers is Members, such as external observers or a joining party.
    allowed_peers: Annotated[tuple[str, ...], unique_strings(_peer_id, 256), NoServerDefault()] = ()

    @property
    def internal_port(self) -> int:
        """The number of the internal port in the World's pods, which gives way to the peer port."""
        return INTERNAL_PORT + 1 if self.port == INTERNAL_PORT else INTERNAL_PORT

    def __post_init__(self) -> None:
        if self.port == 8080:
            raise InvalidField(
                "is reserved for the node's HTTP server",
                field="port",
                value=8080,
                remedy="use another port, such as 4001",
            )


@dataclass(frozen=True, kw_only=True)
class LoggingSpec:
    """The logging settings of the nodes."""

    #: Minimum severity of the messages that nodes log. A change takes effect without a restart.
    level: Annotated[str, choice("debug", "info", "warning", "error")] = "info"


@dataclass(frozen=True, kw_only=True)
class GovernanceSpec:
    """The keys whose signatures authorize membership changes. If ``keys`` is empty, one key is generated."""

    RULES: ClassVar = (
        Rule(
            "self.threshold <= (has(self.keys) && size(self.keys) > 0 ? size(self.keys) : 1)",
            "threshold must not exceed the number of governance keys, or no change could ever be approved",
        ),
    )

    #: Names of the MembershipKeys that govern the world. They must have the purpose Governance. If the list is empty,
    #: the operator creates the key <world>-governance.
    keys: Annotated[tuple[str, ...], unique_strings(identifier, 16)] = ()
    #: Number of governance keys that must sign a change. Must not exceed the number of keys.
    threshold: Annotated[int, integer(1, 16)] = 1
    #: Protocol version to upgrade a running world to. The upgrade waits until all validators support the version, and
    #: cannot be undone. If omitted, the world keeps its version. A party of a shared world checks only its own
    #: validators, and signs the upgrade, which needs as many parties as a membership change.
    rules: Annotated[int | None, integer(ORDERED_NONCES, MAX_PROTOCOL_VERSION)] = None
    #: Fuel for one call of a rule, which is set through a proposal; see the condition LimitsApplied. If omitted, the
    #: world keeps its limit. Requires protocol version 7 or later.
    fuel_limit: Annotated[int | None, integer(MIN_FUEL_LIMIT, MAX_FUEL_LIMIT)] = None
    #: Size limit of the state in bytes, which is set like fuelLimit. Nodes need about four times as much memory.
    #: Requires protocol version 4 or later.
    max_state_bytes: Annotated[int | None, integer(MIN_STATE_LIMIT, MAX_STATE_LIMIT)] = None

    def __post_init__(self) -> None:
        max_threshold = max(len(self.keys), 1)
        if self.threshold > max_threshold:
            raise InvalidField(
                "must not exceed the number of governance keys",
                field="threshold",
                value=self.threshold,
                remedy=f"use at most {max_threshold}, or add keys to governance.keys",
            )


_address = matching(ADDRESS_PATTERN, "is not an address", "use host:port or [ipv6]:port", limit=MAX_ADDRESS)


@dataclass(frozen=True, kw_only=True)
class JoinServiceSpec:
    """The settings of the Services that expose a party's validators to the other parties, one for each validator."""

    #: Type of the Services. With NodePort, the port of each entry in addresses is used as the node port.
    type: Annotated[str, choice("ClusterIP", "NodePort", "LoadBalancer")] = "LoadBalancer"
    #: Annotations to add to the Services.
    annotations: Annotated[Mapping[str, str], object_annotations()] = dataclasses.field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class JoinSpec:
    """The settings with which this World joins a shared world as one of its parties."""

    #: Genesis hash of the shared world. No other genesis is accepted. While this is omitted, the party creates its
    #: keys, publishes its card in status.card, and waits.
    genesis_hash: Annotated[str, content_identifier] = ""
    #: Bootstrap addresses (host:port) of nodes of the shared world. After the first contact, members are found without
    #: them.
    peers: Annotated[tuple[str, ...], unique_strings(_address, 64)] = ()
    #: Addresses (host:port) at which the other parties reach this party's validators. The first belongs to <world>-0,
    #: the second to <world>-1, and so on. A validator without an address must be able to connect to a quorum of the
    #: others.
    addresses: Annotated[tuple[str, ...], unique_strings(_address, 100)] = ()
    #: Service that is created for each validator on Kubernetes. The validator's entry in addresses must route to this
    #: Service. A validator without an entry uses the address of its load balancer.
    service: JoinServiceSpec = JoinServiceSpec()


@dataclass(frozen=True, kw_only=True)
class UpdateStrategySpec:
    """How and when pods are replaced after an edit of the spec, or after the operator's default image has changed."""

    #: Update strategy for validators. RollingUpdate replaces them one at a time, waits for each to vote again, and
    #: replaces the leader last. OnDelete replaces a validator only when you delete its pod.
    type: Annotated[str, choice("RollingUpdate", "OnDelete")] = "RollingUpdate"
    pause: bool = False  #: Pause all pod replacements, including those of gateways and observers.
    #: Daily window in which pods may be replaced. If omitted, they may be replaced at any time.
    window: WindowSpec | None = None


@dataclass(frozen=True, kw_only=True)
class WorldSpec:
    """The ``spec`` of a World, with defaults applied."""

    RULES: ClassVar = (
        Rule(
            "!has(self.gateway.access) || !has(self.network.peers) || self.network.peers == 'Members'"
            " || (self.gateway.access.anonymous != 'Player' && !has(self.gateway.access.players)"
            " && !(has(self.gateway.access.tokens) && self.gateway.access.tokens.exists(t, t.role == 'Player')))",
            "the role Player requires spec.network.peers: Members, because any other node could read the whole world",
            ".network.peers",
        ),
    )

    #: Id of the world on the network and in every signature. Defaults to the name of this resource. Immutable.
    world_id: Annotated[
        str,
        identifier,
        Immutable(
            "worldId cannot be changed, because it is part of every signature",
            "create a new World instead",
            ID_UNCHANGED_RULE,
        ),
    ] = ""
    #: Container image of the node pods. If omitted, the node image that the operator was installed with is used.
    image: ImageSpec = dataclasses.field(default_factory=ImageSpec)
    #: Initial modules, state and protocol settings. They are recorded in the genesis, the signed first document from
    #: which all blocks descend, so they are immutable once the world is initialized. By default, the world starts empty
    #: and without modules.
    genesis: Annotated[
        GenesisSpec,
        section(GenesisSpec, default={}),
        Rule(
            "!(has(oldSelf.status) && (has(oldSelf.status.genesisHash) || (has(oldSelf.status.conditions)"
            " && oldSelf.status.conditions.exists(c, c.type == 'Initialized' && c.status == 'True'))))"
            " || self.{path} == oldSelf.{path}",
            "genesis cannot be changed once the world is initialized, because every block depends on it: change modules"
            " through proposals, set fuelLimit and maxStateBytes in spec.governance, or create a new World instead",
        ),
    ] = GenesisSpec()
    #: Join a shared world, which several parties run together, instead of creating a genesis. The name of this resource
    #: is the name of the party, and worldId is the id of the shared world. The parties jointly decide on the members,
    #: the governance threshold and the fault model.
    join: Annotated[
        JoinSpec | None,
        section(JoinSpec),
        Rule(
            "!has(oldSelf.status) || !has(oldSelf.status.genesisHash) || (has(self.{path}) == has(oldSelf.{path})"
            " && (!has(self.{path}) || (has(self.{path}.genesisHash)"
            " && self.{path}.genesisHash == oldSelf.status.genesisHash)))",
            "join cannot be added or removed, and its genesisHash cannot be changed, once the world is initialized:"
            " create a new World instead",
        ),
        Rule(
            "!has(self.{path}) || !has(self.spec.genesis) || ![has(self.spec.genesis.modules),"
            " has(self.spec.genesis.beat), has(self.spec.genesis.state), has(self.spec.genesis.rules),"
            " has(self.spec.genesis.maxStateBytes), has(self.spec.genesis.randomSeed),"
            " has(self.spec.genesis.fuelLimit)].exists(given, given)",
            "spec.genesis cannot be combined with spec.join: remove spec.genesis, and pass it to `agentworld bootstrap"
            " -f`, which creates the genesis for all parties",
        ),
        Rule(
            "!has(self.{path}) || !has(self.spec.restore)"
            " || !(has(self.spec.restore.height) || self.spec.restore.newKeys)",
            "a single party cannot roll back a shared world or replace its keys: remove height and newKeys from"
            " spec.restore",
        ),
    ] = None
    validators: ValidatorsSpec = ValidatorsSpec()  #: Validators that the operator creates for the world.
    consensus: ConsensusSpec = ConsensusSpec()  #: Fault model of the consensus, and the size and rate of blocks.
    #: Limits of the mempool, in which each node keeps the actions that are waiting for a block.
    mempool: MempoolSpec = MempoolSpec()
    #: Leader election timings. The leader is the validator that orders actions. These timings determine how quickly
    #: another validator takes over when the leader fails, and must satisfy leaseDuration > renewDeadline > retryPeriod
    #: x 1.2.
    sequencer: LeaderSpec = LeaderSpec()
    #: Snapshots, retention and size limit of the nodes' data, and the bucket that backs up the ledger.
    storage: StorageSpec = StorageSpec()
    #: Recovery point and encrypted key backup for the bucket of spec.storage.objectStore.
    backup: BackupSpec = dataclasses.field(default_factory=BackupSpec)
    #: Resume a lost world from its backup in a bucket. The original world must no longer be running. This field never
    #: changes a running world, so it can stay in the manifest: applying that to a new cluster then restores the world.
    #: Without it, a new World is Stalled if its bucket holds a former world of its name. Outside Kubernetes, use
    #: `agentworld restore`.
    restore: RestoreSpec | None = None
    gateway: GatewaySpec = GatewaySpec()  #: Gateways, the non-voting nodes that serve the HTTP API to agents and tools.
    #: Observers, the non-voting nodes that follow and verify the world and do not accept actions.
    observers: ObserversSpec = ObserversSpec()
    #: Private certificate authorities (CAs) for connections to the bucket and to alert sinks, and for restores.
    trust: TrustSpec = dataclasses.field(default_factory=TrustSpec)
    network: NetworkSpec = NetworkSpec()  #: Peer-to-peer network between the nodes.
    logging: Annotated[LoggingSpec, NoServerDefault()] = LoggingSpec()  #: Logging settings of the nodes.
    #: Revocation reconciliation, which compares the validators' lists of revoked keys, and the delivery of all alerts.
    revocation: RevocationSpec = dataclasses.field(default_factory=RevocationSpec)
    #: Replay of dead letters, which are alerts that could not be delivered.
    replay: RedeliverySpec = dataclasses.field(default_factory=RedeliverySpec)
    #: Governance keys, which authorize membership changes and key revocations.
    governance: GovernanceSpec = GovernanceSpec()
    #: Names of Secrets for the keys of agents that run in pods. The operator creates each Secret once, unless it
    #: exists, with a random entry `seed`. Mount it, and set AGENTWORLD_KEY_SEED_FILE to that file. The seeds are
    #: retained and backed up with the world's other keys. To rotate a seed, move it to the entry `previous` and set a
    #: new one. Ignored outside Kubernetes.
    agent_key_secrets: Annotated[tuple[str, ...], unique_strings(object_name, 32), NoServerDefault()] = ()
    #: How and when running pods are replaced to apply a change.
    update_strategy: Annotated[UpdateStrategySpec, NoServerDefault()] = UpdateStrategySpec()
    paused: bool = False  #: Pause reconciliation. The operator changes nothing, and running pods keep running.
    hibernated: bool = False  #: Stop all pods of the world and keep their data.
    #: Policy for the volumes, the keys and the genesis, which cannot be recreated, when the World is deleted. Retain
    #: keeps them, so that a new World with the same name can resume from them. Delete deletes them permanently,
    #: and lets a new world start beside the former ones in its bucket. Neither policy deletes a backup.
    deletion_policy: Annotated[str, choice("Retain", "Delete")] = "Retain"

    def __post_init__(self) -> None:
        if self.join is not None and self.genesis != GenesisSpec():
            remedy = "remove it, and pass it to `agentworld bootstrap -f`, which creates the genesis for all parties"
            raise InvalidField("cannot be combined with spec.join", field="genesis", remedy=remedy)
        if self.join is not None and self.restore is not None and (self.restore.height or self.restore.new_keys):
            message = "a single party cannot roll back a shared world or replace its keys"
            raise InvalidField(message, field="restore", remedy="remove height and newKeys")
        if self.gateway.access.has_players and self.network.peers != "Members":
            message = "lets any node read the whole world, which defeats the role Player in spec.gateway.access"
            raise InvalidField(message, field="network.peers", value=self.network.peers, remedy="set it to Members")
        for name, followers in (("gateway", self.gateway), ("observers", self.observers)):
            if followers.network_policy_peers is not None and not self.network.network_policy:
                remedy = "set that field to true, or remove the peers"
                raise InvalidField(
                    "requires spec.network.networkPolicy", field=f"{name}.networkPolicyPeers", remedy=remedy
                )

    @property
    def secrets(self) -> tuple[SecretEntry, ...]:
        """The Secret entries that nodes need for the alert sinks and the object store."""
        store = self.storage.object_store
        return (*self.revocation.delivery.secrets, *(store.secrets if store else ()))

    @property
    def node_entries(self) -> tuple[SecretEntry, ...]:
        """All entries of a node's secrets directory: ``secrets`` and the CA bundle."""
        return (*self.secrets, self.trust.entry) if self.trust.entry else self.secrets
