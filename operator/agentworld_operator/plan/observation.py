"""The immutable observations on which the steps of a reconcile base their decisions.

A reconcile builds each of them once: ``NodeObservation`` after it has polled the nodes, and ``ClusterObservation``
after it has applied the workloads. Neither is changed later, so a step cannot see a value that is not computed yet.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from agentworld_client.nodes.status import NodeStatus, have_all, reached_height
from agentworld_control.membership_result import MembershipResult
from agentworld_core.dataclass import dataclass
from agentworld_core.membership.directory import is_quorum, is_shared
from agentworld_core.messages import Directory, Genesis
from agentworld_core.planning.topology import NodePlan
from agentworld_operator.plan.kube_nodes import KubeNode
from agentworld_operator.plan.pod_state import PodState


@dataclass(frozen=True, kw_only=True)
class NodeObservation:
    """The state of a world as its nodes report it, together with the result of the membership step."""

    genesis: Genesis | None
    """None if the genesis has not been created yet, or is lost."""
    genesis_hash: str
    """Empty if there is no genesis."""
    statuses: Mapping[str, NodeStatus]
    """The statuses of the nodes that answered and passed verification, by pod name."""
    startups: Mapping[str, str]
    """The progress of the nodes that are loading their data directories, by pod name."""
    stale_pods: tuple[str, ...]
    """The validator pods whose status reports were discarded, usually because they still use an old network identity
    key.
    """
    membership: MembershipResult
    reached: int
    """The greatest block height that the world is known to have reached.

    If blocks were lost and the user has accepted that with the continue-at annotation, it is the height that remains.
    """

    @property
    def present_elsewhere(self) -> list[str]:
        """The ids of the members that other parties run and that can vote."""
        return self.membership.present_elsewhere(self.statuses.values())

    @property
    def is_stored_elsewhere(self) -> bool:
        """Whether another party runs a member that is in sync and stores all blocks."""
        directory, present = self.membership.directory, self.present_elsewhere
        members = directory.members if directory is not None else ()
        return any("storage" in member.roles and member.member_id in present for member in members)

    def can_continue_with(self, statuses: Sequence[NodeStatus]) -> bool:
        """Return whether the world could keep running if the nodes in ``statuses`` were the only local ones.

        Together with the nodes of other parties, they must form a quorum, and one of them must store all blocks.
        """
        directory = self.membership.in_force
        if directory is not None and self.is_stored_elsewhere:
            own_voters = [status.node_id for status in statuses if status.in_sync and status.voting]
            if is_quorum(directory, [*self.present_elsewhere, *own_voters]):
                return True
        return have_all(directory, statuses)


class LeaseHolder(NamedTuple):
    """The holder of a Lease, empty if there is none, and its term, which is 0 before the first holder."""

    node_id: str
    term: int


@dataclass(frozen=True, kw_only=True)
class ClusterObservation:
    """The state of a World's pods, Services and Leases, and the objects that the reconcile could not write."""

    validators: Mapping[str, PodState]
    """The pod of each planned validator by name, including pods that do not exist."""
    gateways: Mapping[str, PodState]
    observers: Mapping[str, PodState]
    restarting: tuple[str, ...]
    """The validators that are in a planned restart, and whose absence is therefore not a fault yet."""
    live_pods: tuple[str, ...]
    """The pods of nodes that were running or terminating when the reconcile began, even if it has deleted them."""
    updating_deployments: tuple[str, ...]
    """The Deployments that are replacing pods, or whose controller has not seen their latest spec."""
    unsettled_followers: Mapping[str, int | None]
    """The gateways and observers whose Ready condition may be outdated, and until when. See ``plan.readiness``."""
    canary_failures: Mapping[str, tuple[str, str]]
    """The reason and message for each validator whose canary pod does not start."""
    kube_nodes: Mapping[str, KubeNode] = dataclasses.field(default_factory=dict)
    """The Kubernetes nodes of the World's pods by name, without those that the operator cannot read."""
    dead_node_advice: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The remedy for each pod that waits for a dead Kubernetes node, by the name of the pod."""
    observer_address: str
    """The address at which nodes outside the cluster reach the observers, or an empty string."""
    pending_load_balancers: tuple[str, ...]
    """The Services that wait for an address from a load balancer."""
    foreign: tuple[str, ...]
    """The objects of other owners that have names which the World needs."""
    refused: tuple[str, ...]
    """One message for each object that the API server has refused, in the form ``Kind name: cause``."""
    leader_lease: Mapping[str, Any] | None
    comparer: str
    """The id of the validator that compares the revocations of all members."""
    redelivery_holders: Mapping[str, str]
    """The holder of each node's replay Lease, by node name."""

    def pod(self, name: str) -> PodState:
        """Return the state of a validator's pod. For an unknown name, it is that of a pod that does not exist."""
        return self.validators.get(name, PodState(name=name))

    @property
    def followers(self) -> dict[str, PodState]:
        """The pods of the gateways and observers, by name."""
        return {**self.gateways, **self.observers}

    @property
    def running_followers(self) -> tuple[str, ...]:
        """The sorted names of the gateway and observer pods that are not being deleted."""
        return tuple(sorted(name for name, pod in self.followers.items() if pod.exists))

    @property
    def leader(self) -> LeaseHolder:
        """The leader and its term, according to its Lease."""
        return holder_of(self.leader_lease)


def can_vote(node: NodePlan, membership: MembershipResult, status: NodeStatus | None, pod: PodState) -> bool:
    """Return whether a validator reports that it can vote, and its pod has been ready since it started.

    The report alone is not enough right after a start, when the node has not connected to its peers yet.
    """
    return membership.can_vote(node, status) and pod.was_ready


def head_height(statuses: Iterable[NodeStatus], directory: Directory | None) -> int:
    """Return the height that a quorum of the members has reached, or 0 if too few of them answer.

    A party of a shared world polls only its own nodes, which are not a quorum, so it takes their greatest height.
    """
    if directory is not None and is_shared(directory):
        return max((status.head.height for status in statuses), default=0)
    return reached_height(statuses, directory)


def holder_of(lease: Mapping[str, Any] | None) -> LeaseHolder:
    """Return the holder and term of a Lease object. A missing Lease counts as one that was never held."""
    spec = (lease or {}).get("spec") or {}
    transitions = spec.get("leaseTransitions")
    term = 0 if transitions is None else int(transitions) + 1
    return LeaseHolder(str(spec.get("holderIdentity") or ""), term)
