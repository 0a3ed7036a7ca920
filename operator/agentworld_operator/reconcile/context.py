"""Context of one reconcile: its ports, settings, and what it has read."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import aiohttp

from agentworld_client.gateway import GatewayClient
from agentworld_client.util.clock import unix_ms
from agentworld_control.membership import MembershipResult
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.resources import MembershipKey, Validator, World
from agentworld_core.messages import Equivocation
from agentworld_core.planning.rollout import Turns
from agentworld_operator.kube import KubernetesApi
from agentworld_operator.reconcile.apply import AppliedVersions
from agentworld_operator.resources.objects import Object, uid_of
from agentworld_operator.settings import Settings

# What was said in statuses of which the API server has kept only a part.

MAX_CACHED_STATUSES = 4096

THROTTLE_INTERVAL_MS = 10_000
"""Between two statuses of a world that are written only because there are more blocks."""


class StatusCache:
    """Remembers the statuses that were not kept as they were written, each with the version that this made.

    Definitions of an older release drop the fields that they do not know; without this memory such a status would
    differ, and be written, in every pass. Forgetting one costs one request.
    """

    def __init__(self) -> None:
        self._statuses: BoundedDict[str, tuple[str, Mapping[str, Any]]] = BoundedDict(max_size=MAX_CACHED_STATUSES)

    def with_written_status(self, stored: Object) -> Object:
        """Returns the object with the status that we gave it, as long as it is what the API server made of that."""
        version, status = self._statuses.get(uid_of(stored), (None, None))
        return stored if version != stored["metadata"]["resourceVersion"] else {**stored, "status": status}

    def remember(self, answer: Mapping[str, Any], status: Mapping[str, Any]) -> None:
        """Notes the object as the API server returned it for this status."""
        self._statuses.pop(uid_of(answer), None)
        if (answer.get("status") or {}) == status:
            return
        self._statuses[uid_of(answer)] = (answer["metadata"]["resourceVersion"], status)


class StatusThrottle:
    """Whose status is written next, of those that differ only in how many blocks there are: one every ten seconds.

    That is the World's every other time, and else the one that has waited longest.
    """

    def __init__(self) -> None:
        self._written_at_ms: dict[str, int] = {}

    def pick_next(self, waiting: Sequence[Object], *, now_ms: int) -> Object | None:
        """Returns the object whose status may be written now, None when it is too early for any."""
        if not waiting or self.due_ms(now_ms) > now_ms:
            return None
        last = next(reversed(self._written_at_ms), "")
        others = [item for item in waiting if uid_of(item) != last]
        return min(
            others or waiting, key=lambda item: (item["kind"] != "World", self._written_at_ms.get(uid_of(item), 0))
        )

    def record_write(self, stored: Object, *, now_ms: int) -> None:
        """Notes that a status was written."""
        self._written_at_ms.pop(uid_of(stored), None)
        self._written_at_ms[uid_of(stored)] = now_ms

    def due_ms(self, now_ms: int) -> int:
        """Returns when the next one may be written."""
        last_ms = next(reversed(self._written_at_ms.values()), 0)
        # A clock that was set back must not keep all statuses as they are.
        return max(last_ms + THROTTLE_INTERVAL_MS, now_ms) if last_ms <= now_ms else now_ms

    def forget_others(self, uids: Collection[str]) -> None:
        """Drops what is known of all but these objects."""
        self._written_at_ms = {uid: at_ms for uid, at_ms in self._written_at_ms.items() if uid in uids}


def node_client(session: aiohttp.ClientSession, address: str, *, request_timeout: float = 3) -> GatewayClient:
    """Returns the connection to a node at ``host:port``; it asks once, as the next pass asks again."""
    return GatewayClient(
        f"http://{address}",
        patience=0,
        request_timeout=request_timeout,
        session=session,
        max_answer_bytes=4 * 1024 * 1024,
        follow_redirects=False,
    )


@dataclass(frozen=True, kw_only=True)
class Context:
    """The neighbours and the memory of the reconcilers; the memory only saves requests and may be lost."""

    kube: KubernetesApi
    nodes: Callable[..., GatewayClient]
    """Connects to the node at an address, as ``node_client`` does."""
    settings: Settings
    now_ms: Callable[[], int] = unix_ms
    applied_versions: AppliedVersions = dataclasses.field(default_factory=AppliedVersions)
    status_cache: StatusCache = dataclasses.field(default_factory=StatusCache)
    throttle: StatusThrottle = dataclasses.field(default_factory=StatusThrottle)
    membership: dict[str, MembershipResult] = dataclasses.field(default_factory=dict)
    """The last result of the membership driver for each world, by the hash of its genesis."""
    evidence: dict[str, Equivocation | None] = dataclasses.field(default_factory=dict)
    """Proofs that were checked, by their content ids; None for what proves nothing."""
    redeliveries: dict[tuple[str, str], int] = dataclasses.field(default_factory=dict)
    """When each validator was last told to replay its dead letters, by uid of the World and name."""
    awaiting_pod: set[str] = dataclasses.field(default_factory=set)
    """Validators without a pod, for which the height that the world has reached was noted."""
    signing: set[str] = dataclasses.field(default_factory=set)
    """The uids of pods whose nodes sign what they say."""
    startups: dict[str, str] = dataclasses.field(default_factory=dict)
    """The progress of the nodes that were loading their data directories at the last poll, by the uid of the pod."""
    refreshed: set[str] = dataclasses.field(default_factory=set)
    """The uids of the resources whose status the current reconcile has brought up to date."""
    happened: Counter[str] = dataclasses.field(default_factory=Counter)
    """How many events of Worlds there were, by reason."""
    turns: Turns = dataclasses.field(default_factory=Turns)
    """The Worlds that take up another default image."""
    given_up: set[tuple[str, str]] = dataclasses.field(default_factory=set)
    """Namespace and uid of Worlds that were deleted with deletionPolicy Delete."""

    def with_empty_caches(self) -> Context:
        """Returns the same with a memory of its own, so that what is known of a world can go with it."""
        return dataclasses.replace(
            self,
            applied_versions=AppliedVersions(),
            status_cache=StatusCache(),
            throttle=StatusThrottle(),
            membership={},
            evidence={},
            redeliveries={},
            awaiting_pod=set(),
            signing=set(),
            startups={},
            refreshed=set(),
        )

    def forget_deleted(self, snapshot: ApiSnapshot) -> None:
        """Drops what is known of pods and other objects that a world had, and has no more."""
        uids = {uid_of(live) for objects in snapshot.children.values() for live in objects.values()}
        self.applied_versions.forget_others(uids)
        self.throttle.forget_others({*uids, uid_of(snapshot.raw_world)})
        self.signing.intersection_update(uids)
        for uid in self.startups.keys() - uids:
            del self.startups[uid]


@dataclass(frozen=True, kw_only=True)
class ApiSnapshot:
    """Everything of one world in the API server, read fresh; manifests that break a rule are in ``invalid``."""

    raw_world: Object
    raw_validators: Mapping[str, Object]
    raw_keys: Mapping[str, Object]
    world: World | None
    validators: tuple[Validator, ...]
    keys: tuple[MembershipKey, ...]
    invalid: Mapping[str, InvalidManifest]
    children: Mapping[str, Mapping[str, Object]]
