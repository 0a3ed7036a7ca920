"""Build the two observations of a reconcile from data that it has already read. Nothing here makes a request."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from agentworld_client.nodes.status import SyncKind, height_to_have
from agentworld_control import conditions as reasons
from agentworld_control.membership_result import MembershipResult
from agentworld_core.planning.topology import IMPLIED_LABEL
from agentworld_operator.plan.canary import canary_name
from agentworld_operator.plan.kube_nodes import KubeNode, advise_on_dead_node, kube_node_of
from agentworld_operator.plan.observation import ClusterObservation, NodeObservation, head_height, holder_of
from agentworld_operator.plan.pod_state import (
    FULL_QUOTA,
    PodState,
    as_stranded,
    claim_of,
    is_restarting,
    is_rolling,
    is_status_current,
    read_pod_state,
    replica_failure_of,
)
from agentworld_operator.plan.readiness import find_unsettled
from agentworld_operator.plan.services import peer_address, pending_load_balancers
from agentworld_operator.plan.volumes import with_recovery_advice
from agentworld_operator.reconcile.canary import explain_canary_failure
from agentworld_operator.reconcile.genesis import GenesisResult
from agentworld_operator.reconcile.poll import NodeReports
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.reconcile.stranded import selected_node_of
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import Object, name_of

_FOLLOWER_TEMPLATES = {
    "gateway": "spec.gateway.template of the World",
    "observer": "spec.observers.template of the World",
}
"""The field that configures the pods of each kind of follower, as messages name it."""


def observe_nodes(
    scope: WorldScope, genesis_result: GenesisResult, reports: NodeReports, membership: MembershipResult
) -> NodeObservation:
    """Combine the nodes' reports with the genesis and the membership, and derive the height that the world reached."""
    statuses = reports.statuses.values()
    known_height = max(head_height(statuses, membership.directory), scope.recorded_height)
    if scope.recorded_height:
        # The status is updated more often than the recorded height, but is used only once a height has been recorded.
        known_height = max(known_height, scope.status_height)
    return NodeObservation(
        genesis=genesis_result.genesis,
        genesis_hash=genesis_result.genesis_hash,
        statuses=reports.statuses,
        startups=reports.startups,
        stale_pods=reports.stale_pods,
        membership=membership,
        reached=height_to_have(known_height, statuses, scope.world.metadata.annotations),
    )


def observe_cluster(
    scope: WorldScope, nodes: NodeObservation, kube_nodes: Mapping[str, KubeNode], *, stranded: Collection[str]
) -> ClusterObservation:
    """Return the state of a World's pods, Services and Leases, including the writes of this reconcile so far."""
    applier, world_name = scope.applier, scope.world.name
    leases = applier.owned("Lease")
    validators = {
        name: _observe_validator(scope, nodes, name, is_stranded=name in stranded) for name in scope.validators
    }
    gateways, observers = _observe_followers(scope, "gateway"), _observe_followers(scope, "observer")
    # A node may learn that its pod is being deleted before our list of pods shows it.
    stopping = [name for name, status in nodes.statuses.items() if status.is_out_of_sync(SyncKind.STOPPING)]
    return ClusterObservation(
        validators=validators,
        gateways=gateways,
        observers=observers,
        restarting=tuple(
            name for name, pod in validators.items() if name in stopping or is_restarting(pod, now_ms=scope.now_ms)
        ),
        live_pods=tuple(sorted(name for name, pod in scope.backend.pods.items() if _is_live(pod))),
        updating_deployments=tuple(
            name
            for name, deployment in sorted(applier.owned("Deployment").items())
            if is_rolling(deployment) or not is_status_current(deployment)
        ),
        unsettled_followers=_track_unsettled(scope, nodes, {**gateways, **observers}),
        canary_failures=_find_canary_failures(scope, nodes),
        kube_nodes=kube_nodes,
        dead_node_advice=_find_pods_on_dead_nodes(scope, nodes, kube_nodes),
        observer_address=peer_address(
            applier.get_owned("Service", objects.follower_name(world_name, "observer")),
            [pod.host_ip for _, pod in sorted(observers.items()) if pod.ready],
        ),
        pending_load_balancers=tuple(pending_load_balancers(scope.topology, applier.owned("Service"))),
        foreign=tuple(dict.fromkeys(applier.foreign)),
        refused=_describe_refusals(scope),
        leader_lease=scope.leader_lease,
        comparer=_find_comparer(scope, leases),
        redelivery_holders={
            node.name: holder_of(leases.get(objects.redelivery_lease(world_name, node.name))).node_id
            for node in scope.topology.nodes
        },
    )


def _is_live(pod: PodState) -> bool:
    """Return whether a pod has yet to end, or has ended but is still terminating and may have its volume mounted."""
    return not (pod.finished and pod.exists)


def _observe_validator(scope: WorldScope, nodes: NodeObservation, name: str, *, is_stranded: bool) -> PodState:
    pod, template = scope.applier.get_owned("Pod", name), _template_field(scope, name)
    state = read_pod_state(name, pod, template=template)
    if is_stranded and pod is not None and (claim := scope.applier.get("PersistentVolumeClaim", claim_of(pod))):
        state = as_stranded(state, pod, claim=claim, template=template, volume_node=selected_node_of(scope, pod))
    return with_recovery_advice(state, scope.topology, nodes)


def _observe_followers(scope: WorldScope, kind: str) -> dict[str, PodState]:
    template = _FOLLOWER_TEMPLATES[kind]
    return {name_of(pod): read_pod_state(name_of(pod), pod, template=template) for pod in scope.applier.pods_of(kind)}


def _track_unsettled(scope: WorldScope, nodes: NodeObservation, pods: Mapping[str, PodState]) -> dict[str, int | None]:
    """Return the followers whose Ready condition may be outdated, and remember them for the next reconcile."""
    remembered, polled_ms = scope.context.unsettled_followers, scope.context.now_ms()
    unsettled = find_unsettled(pods, nodes.statuses, before=remembered, listed_ms=scope.now_ms, polled_ms=polled_ms)
    remembered.clear()
    remembered.update(unsettled)
    return unsettled


def _find_canary_failures(scope: WorldScope, nodes: NodeObservation) -> dict[str, tuple[str, str]]:
    failures = {}
    for name, node in scope.validators.items():
        if failure := explain_canary_failure(scope, node, nodes.statuses.get(name)):
            state = read_pod_state(canary_name(name), scope.applier.get_owned("Pod", canary_name(name)))
            failures[name] = state.reason or reasons.NODE_CRASHING, f"{name} {failure}"
    return failures


def _find_pods_on_dead_nodes(
    scope: WorldScope, nodes: NodeObservation, kube_nodes: Mapping[str, KubeNode]
) -> dict[str, str]:
    """Return the remedy for each pod on a dead Kubernetes node, including the pods of a deleted World of this name."""
    holders = {
        name
        for name, status in nodes.statuses.items()
        if name in scope.validators and status.is_holder and status.head.height >= nodes.reached
    }
    advice_by_pod = {}
    for name, pod in scope.applier.children.get("Pod", {}).items():
        has_data = objects.label(pod, objects.COMPONENT_LABEL) == "validator" and bool(claim_of(pod))
        has_other_copy = bool(holders - {name}) or nodes.is_stored_elsewhere
        node = kube_nodes.get(kube_node_of(pod))
        if advice := advise_on_dead_node(
            pod, node, now_ms=scope.now_ms, may_have_only_copy=has_data and not has_other_copy
        ):
            advice_by_pod[name] = advice
    return advice_by_pod


def _find_comparer(scope: WorldScope, leases: Mapping[str, Object]) -> str:
    """Return the id of the validator that is elected to check whether all members know the same revoked keys.

    The World's status shows the result of this validator's check.
    """
    if scope.topology.party and scope.topology.members:
        # The validators of a party hold no Lease. Each of them compares, so the first one will do.
        return scope.topology.members[0].node_id
    return holder_of(leases.get(objects.reconcile_lease(scope.world.name))).node_id


def _template_field(scope: WorldScope, validator: str) -> str:
    """Return the field that configures a validator's pod, as messages name it."""
    is_implied = scope.topology.validator(validator).metadata.labels.get(IMPLIED_LABEL) == "true"
    return "spec.validators.template of the World" if is_implied else f"spec of Validator {validator}"


def _describe_refusals(scope: WorldScope) -> tuple[str, ...]:
    """Return a message for each write that the API server refused to the operator or to one of its Deployments.

    A message about a pod also names the field that configures the pod.
    """
    templates = {f"Pod {node.name}": _template_field(scope, node.name) for node in scope.topology.members}
    refusals = list(dict.fromkeys(scope.applier.refused))
    for kind, follower_template in _FOLLOWER_TEMPLATES.items():
        name = objects.follower_name(scope.world.name, kind)
        templates[f"Deployment {name}"] = follower_template
        deployment = scope.applier.get("Deployment", name)
        if deployment is not None and (failure := replica_failure_of(deployment)):
            if deployment["status"].get("replicas", 0) > 0 and FULL_QUOTA in failure:
                failure += "; a rolling update needs quota for one additional pod"
            refusals.append(f"Deployment {name}: {failure}")
    messages = []
    for refusal in refusals:
        template = templates.get(refusal.partition(":")[0])
        messages.append(f"{refusal} (generated from {template})" if template else refusal)
    return tuple(messages)
