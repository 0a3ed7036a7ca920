"""The dependencies and in-memory caches that reconciles share, and the API snapshot that each one starts from."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

import aiohttp

from agentworld_client.access.credentials import Credentials
from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes.status import NodeStatus
from agentworld_control.limits.status import LimitsStatus, parse_status
from agentworld_control.membership_result import MembershipResult
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.resources import MembershipKey, Validator, World
from agentworld_core.messages import Equivocation
from agentworld_core.planning.rollout import RolloutTurns
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import KubernetesApi
from agentworld_operator.plan.active_manifests import Key, RefusedEdit
from agentworld_operator.plan.last_valid import LastValid
from agentworld_operator.plan.pod_state import PodState
from agentworld_operator.reconcile.apply import AppliedVersions
from agentworld_operator.reconcile.cluster_issuer import ClusterIssuer
from agentworld_operator.reconcile.kube_nodes import KubeNodes
from agentworld_operator.resources.objects import Object, uid_of
from agentworld_operator.settings import Settings
from agentworld_util.clock import unix_ms

THROTTLE_INTERVAL_MS = 10_000
"""The shortest interval between two status writes for one World that report nothing but new blocks."""


class StatusThrottle:
    """A rate limit for the status writes of one World that report nothing but new blocks: one every ten seconds.

    The World and its other resources share this limit. The World gets every second write, and each of the remaining
    writes goes to the resource that has waited longest.
    """

    def __init__(self) -> None:
        self._written_at_ms: dict[str, int] = {}

    def pick_next(self, waiting: Sequence[Object], *, now_ms: int) -> Object | None:
        """Return the waiting resource whose status may be written now, or None if no write is due."""
        if not waiting or self.due_ms(now_ms) > now_ms:
            return None
        last_uid = next(reversed(self._written_at_ms), "")
        others = [resource for resource in waiting if uid_of(resource) != last_uid]
        return min(
            others or waiting,
            key=lambda resource: (
                resource["kind"] != "World",
                self._written_at_ms.get(uid_of(resource), 0),
                (resource.get("status") or {}).get("lastSeenTime", ""),  # after a restart, only the status knows
            ),
        )

    def record_write(self, stored: Object, *, now_ms: int) -> None:
        """Record that a throttled status was written, which starts the next interval."""
        self._written_at_ms.pop(uid_of(stored), None)
        self._written_at_ms[uid_of(stored)] = now_ms

    def due_ms(self, now_ms: int) -> int:
        """Return the earliest time of the next throttled write, in Unix milliseconds."""
        last_ms = next(reversed(self._written_at_ms.values()), 0)
        if last_ms > now_ms:
            return now_ms  # the clock was set back, which must not block all further writes
        return max(last_ms + THROTTLE_INTERVAL_MS, now_ms)

    def forget_others(self, uids: Collection[str]) -> None:
        """Drop the entries of all resources except the ones with these uids."""
        self._written_at_ms = {uid: at_ms for uid, at_ms in self._written_at_ms.items() if uid in uids}


def node_client(
    session: aiohttp.ClientSession, address: str, *, request_timeout: float = 3, credentials: Credentials | None = None
) -> GatewayClient:
    """Create an API client for the node at ``host:port``. It does not retry, because the next reconcile will.

    With ``credentials``, the address is that of an internal port, which uses TLS.
    """
    return GatewayClient(
        f"http://{address}" if credentials is None else f"https://{address}",
        credentials=credentials or Credentials(),
        patience=0,
        request_timeout=request_timeout,
        session=session,
        max_answer_bytes=4 * 1024 * 1024,
        follow_redirects=False,
    )


@dataclass(frozen=True, kw_only=True)
class Context:
    """The clients, settings and in-memory state that reconciles use.

    None of the state is persistent, and a reconcile must work without it after a restart of the operator. The
    controller gives each World a copy with its own caches. The last five fields are shared by all Worlds.
    """

    kube: KubernetesApi
    nodes: Callable[..., GatewayClient]
    """Creates an API client for the node at an address, like ``node_client``."""
    settings: Settings
    now_ms: Callable[[], int] = unix_ms
    find_named: Callable[[str, str], Sequence[Object]] = lambda _kind, _name: ()
    """Returns the cached objects of a kind and a name in all watched namespaces."""
    applied_versions: AppliedVersions = dataclasses.field(default_factory=AppliedVersions)
    throttle: StatusThrottle = dataclasses.field(default_factory=StatusThrottle)
    membership: dict[str, MembershipResult] = dataclasses.field(default_factory=dict)
    """The last membership reconcile result in which the active membership directory was known, by genesis hash."""
    evidence: dict[str, Equivocation | None] = dataclasses.field(default_factory=dict)
    """The equivocation proofs that have been verified, by content id. The value is None for an invalid proof."""
    redeliveries: dict[tuple[str, str], int] = dataclasses.field(default_factory=dict)
    """When each validator was last told to replay its dead letters, by World uid and validator name."""
    awaiting_pod: set[str] = dataclasses.field(default_factory=set)
    """The validators that lacked a pod in the last reconcile.

    The world's block height is recorded in an annotation before a pod is created. This set avoids another write for
    each failed attempt to create the pod.
    """
    unsupported_nodes: dict[str, NodeStatus] = dataclasses.field(default_factory=dict)
    """The last answer of each pod that runs an unsupported release, by the uid of the pod. See ``releases``."""
    slow_pods: set[str] = dataclasses.field(default_factory=set)
    """The uids of the pods that were slow to answer the last poll."""
    startups: dict[str, str] = dataclasses.field(default_factory=dict)
    """The progress of the nodes that were loading their data directories at the last poll, by the uid of the pod."""
    unsettled_followers: dict[str, int | None] = dataclasses.field(default_factory=dict)
    """The last result of ``find_unsettled``: the gateways and observers whose Ready condition may be outdated."""
    bucket_failures: dict[str, tuple[int, str]] = dataclasses.field(default_factory=dict)
    """The time and cause of the last failure to check the bucket for a former world. See ``former_worlds``."""
    limits: dict[str, LimitsStatus] = dataclasses.field(default_factory=dict)
    """The last result of ``reconcile_limits``, by the uid of the World."""
    last_valid: dict[str, LastValid] = dataclasses.field(default_factory=dict)
    """The manifests that were last active, by the name of the World."""
    refreshed: set[str] = dataclasses.field(default_factory=set)
    """The uids of the resources whose status the current reconcile has brought up to date."""
    event_counts: Counter[str] = dataclasses.field(default_factory=Counter)
    """The number of events that were posted on Worlds, by reason, for the metrics."""
    turns: RolloutTurns = dataclasses.field(default_factory=RolloutTurns)
    """Limits how many Worlds may update their pods to a new default node image at the same time."""
    pending_cleanups: set[tuple[str, str]] = dataclasses.field(default_factory=set)
    """The namespace and uid of each World that was deleted with deletionPolicy Delete and has yet to be cleaned up."""
    cluster_issuer: ClusterIssuer = dataclasses.field(default_factory=ClusterIssuer)
    kube_nodes: KubeNodes = dataclasses.field(default_factory=KubeNodes)

    def client_of(self, pod: PodState, **options: float) -> GatewayClient:
        """Create an API client for the node in a pod. ``options`` are passed to ``node_client``."""
        return self.nodes(pod.address, credentials=pod.credentials, **options)

    def last_limits(self, world: Object) -> LimitsStatus:
        """Return the latest known status of a World's limits, which may not be stored yet."""
        return self.limits.get(uid_of(world)) or parse_status(world.get("status") or {})

    def with_empty_caches(self) -> Context:
        """Return a copy with empty caches for one World, so that they can be dropped together with that World."""
        return dataclasses.replace(
            self,
            applied_versions=AppliedVersions(),
            throttle=StatusThrottle(),
            membership={},
            evidence={},
            redeliveries={},
            awaiting_pod=set(),
            unsupported_nodes={},
            slow_pods=set(),
            startups={},
            unsettled_followers={},
            bucket_failures={},
            limits={},
            last_valid={},
            refreshed=set(),
        )

    def forget_deleted(self, snapshot: ApiSnapshot) -> None:
        """Drop the cache entries of the objects that are not in a World's current snapshot."""
        uids = {uid_of(live) for objects in snapshot.children.values() for live in objects.values()}
        self.applied_versions.forget_others(uids)
        self.throttle.forget_others({*uids, uid_of(snapshot.raw_world)})
        self.slow_pods.intersection_update(uids)
        for uid in self.startups.keys() - uids:
            del self.startups[uid]
        for uid in self.unsupported_nodes.keys() - uids:
            del self.unsupported_nodes[uid]


@dataclass(frozen=True, kw_only=True)
class ApiSnapshot:
    """All objects of one World, as read at the start of a reconcile.

    The ``raw_`` fields have the stored resources that are active, with the last valid spec in place of a refused one.
    ``world``, ``validators`` and ``keys`` have their parsed forms. ``children`` has the World's Validators, its
    MembershipKeys and all objects with its label as they are stored, by kind and name.
    """

    raw_world: Object
    raw_validators: Mapping[str, Object]
    raw_keys: Mapping[str, Object]
    world: World | None
    validators: tuple[Validator, ...]
    keys: tuple[MembershipKey, ...]
    manifests: Mapping[Key, Object]
    """The active manifests, including those whose deletion is refused."""
    refused: tuple[RefusedEdit, ...]
    revision: tuple[object, ...]
    """A value that changes with each edit. It is empty while an edit is refused."""
    invalid: Mapping[str, InvalidManifest]
    """The validation errors by ``Kind name``, if the World has no last valid manifests to run from."""
    children: Mapping[str, Mapping[str, Object]]
    unlisted: Mapping[str, KubernetesError] = dataclasses.field(default_factory=dict)
    """The error for each optional kind that could not be listed. Such a kind has no entries in ``children``."""
