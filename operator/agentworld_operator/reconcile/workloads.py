"""Create and update the Kubernetes objects that run a World: configuration, Services, volumes and pods.

``ensure_workloads`` is the entry point. A validator's pod is created in ``_ensure_pod``. A running pod that has become
outdated is only reported here, and is replaced by the ``rollout`` module.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Mapping

from agentworld_control import conditions as reasons
from agentworld_control.party import issue_passes
from agentworld_core.dataclass import dataclass
from agentworld_core.membership.parties import party_of_id
from agentworld_core.planning.membership import FORCE_REMOVE
from agentworld_core.planning.node_config import PEERS_FILE, SETTINGS_FILE
from agentworld_core.planning.topology import FOLLOWERS, VALIDATOR_LABEL, NodePlan, remote_peer_entries
from agentworld_operator.decoding import decode_json
from agentworld_operator.plan import files, services
from agentworld_operator.plan.gateway_budget import budget_deadlines_ms, gateway_budget
from agentworld_operator.plan.last_valid import record_name
from agentworld_operator.plan.observation import NodeObservation
from agentworld_operator.plan.pod_base import lacks_pull_secret
from agentworld_operator.plan.pod_state import claim_of, internal_port, peer_port, read_pod_state
from agentworld_operator.plan.pods import template_hash, validator_pod
from agentworld_operator.plan.readiness import is_follower_left_behind
from agentworld_operator.plan.restarts import RESTART_REQUESTS, encode_restart_requests
from agentworld_operator.plan.sinks import Sinks
from agentworld_operator.reconcile.agent_seeds import ensure_agent_seeds
from agentworld_operator.reconcile.backend import key_dir_revision
from agentworld_operator.reconcile.cleanup import (
    clear_force_annotations,
    delete_departed_validators,
    delete_unused_resources,
    orphaned_pods,
)
from agentworld_operator.reconcile.events import WARNING, post_world_event
from agentworld_operator.reconcile.followers import TemplateChange, ensure_followers
from agentworld_operator.reconcile.instance import build_place, record_instance
from agentworld_operator.reconcile.key_backup import build_key_backup
from agentworld_operator.reconcile.last_run import fallback_pod, forget_failure, record_last_run
from agentworld_operator.reconcile.routes import ensure_routes
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.reconcile.volumes import ensure_volume
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import (
    MOUNTS_REVISION,
    REACHED_HEIGHT,
    TEMPLATE_HASH,
    Object,
    annotation,
    digest_of,
    label,
    name_of,
)

_PRUNED_KINDS = ("Service", "ServiceAccount", "Role", "RoleBinding", "Lease", "PodDisruptionBudget", "NetworkPolicy")

_KINDS_UNUSED_BY_PODS = ("Validator ", "MembershipKey ", "Deployment ", "PodDisruptionBudget ", "Pod ")

START_GRACE_MS = 60_000
"""How long an outdated pod that shows no error may take to start, before it is deleted and created again."""


@dataclass(frozen=True, kw_only=True)
class WorkloadResult:
    """The work that is left after the volumes, pods and Deployments of a World have been reconciled."""

    outdated_pods: tuple[str, ...]
    """The validators whose pods run with an older template or network identity. The rollout replaces them."""
    template_changes: Mapping[str, TemplateChange]
    """Whether a new pod template was applied or postponed, by the name of the gateway or observer Deployment."""
    volume_problems: Mapping[str, tuple[str, str]]
    """The reason and message for each validator whose volume is nearly full or stuck."""
    due_ms: tuple[int, ...]
    """The times at which a volume or the gateways' disruption budget must be checked again, in Unix milliseconds."""
    stranded: tuple[str, ...] = ()
    """The validators whose pods are unschedulable because they cannot reach their volumes."""
    agent_seed_problems: tuple[str, ...] = ()
    """A message for each Secret of ``spec.agentKeySecrets`` that is missing or unusable."""
    route_problems: tuple[str, ...] = ()
    """A message for each failure of the World's Ingress or HTTPRoute."""


async def ensure_workloads(scope: WorldScope, nodes: NodeObservation, sinks: Sinks) -> WorkloadResult:
    """Apply the shared objects, volumes, pods and Deployments of a World, and delete those of departed validators."""
    # After the user has accepted a loss of blocks, record the lower height only once the status has it too. Recording
    # it lets the nodes commit again. If the operator were killed before the status write, its successor would find the
    # old height there and report the blocks as lost again.
    is_height_recorded = True
    if nodes.reached >= min(scope.recorded_height, scope.status_height):
        is_height_recorded = await _record_reached_height(scope, nodes)
    await _record_restart_requests(scope)
    agent_seeds = await ensure_agent_seeds(scope)
    await _ensure_shared_objects(scope, nodes, sinks, agent_seeds=agent_seeds.seeds)
    result = await _ensure_nodes(scope, nodes, is_height_recorded=is_height_recorded)
    await record_instance(scope)  # on the new volume claims
    departed = await delete_departed_validators(scope, nodes.membership)
    await clear_force_annotations(scope, nodes, departed)
    await delete_unused_resources(scope, nodes)
    route_problems = await ensure_routes(scope, nodes.genesis_hash)
    return dataclasses.replace(result, agent_seed_problems=agent_seeds.problems, route_problems=route_problems)


async def _record_reached_height(scope: WorldScope, nodes: NodeObservation) -> bool:
    """Record the height that the world has reached in an annotation on the genesis ConfigMap.

    Validators that start with an empty volume need this height, so that they do not vote on blocks that already exist.
    It is raised only when a validator's pod is about to be created or a follower is cut off, and not for every block or
    for every failed attempt. Return False if the API server refuses the annotation.
    """
    pods, awaiting_pod = scope.applier.owned("Pod"), scope.context.awaiting_pod
    without_pod = [
        node for name, node in scope.validators.items() if name in scope.backend.peer_ids and name not in pods
    ]
    missing = {node.name for node in without_pod if _should_run(scope, nodes, node)}
    has_new_start = not missing <= awaiting_pod
    height, recorded = nodes.reached, scope.recorded_height
    is_left_behind = is_follower_left_behind(nodes.statuses.values(), reached=height, recorded=recorded)
    is_due = not recorded or height < recorded or has_new_start or is_left_behind
    config_map, changes = scope.genesis_config_map, {REACHED_HEIGHT: str(height)}
    if config_map and height and is_due and not await scope.applier.try_annotate(config_map, changes):
        return False
    # This follows the write. If that fails, the next reconcile must still see the start as new.
    awaiting_pod.clear()
    awaiting_pod.update(missing)
    return True


def _would_start_blind(scope: WorldScope, node: NodePlan, *, is_height_recorded: bool) -> bool:
    """Return whether a validator needs a new volume while a refused write keeps the reached height from its settings.

    The node would take its empty ledger for the whole history, and could commit other blocks at the same heights.
    """
    applier = scope.applier
    if not applier.refused:
        return False
    if any(label(claim, VALIDATOR_LABEL) == node.name for claim in applier.owned("PersistentVolumeClaim").values()):
        return False
    settings = files.read_settings(applier.get_owned("ConfigMap", objects.node_config(scope.world.name)) or {})
    return not is_height_recorded or settings.reached < scope.recorded_height


async def _record_restart_requests(scope: WorldScope) -> None:
    """Record the restart requests before any pod is replaced for them. See ``plan.restarts``."""
    config_map, requests = scope.genesis_config_map, encode_restart_requests(scope.topology)
    if config_map and annotation(config_map, RESTART_REQUESTS) != requests:
        await scope.applier.try_patch(config_map, {"metadata": {"annotations": {RESTART_REQUESTS: requests or None}}})


async def _ensure_shared_objects(
    scope: WorldScope, nodes: NodeObservation, sinks: Sinks, *, agent_seeds: Mapping[str, str]
) -> None:
    """Apply the nodes' ConfigMap, Services, NetworkPolicies, sinks Secret, disruption budget, RBAC and Leases."""
    applier, topology, membership = scope.applier, scope.topology, nodes.membership
    # The ServiceAccounts come first, because the settings list their UIDs.
    access = services.follower_accounts(topology)
    for node in scope.validators.values():
        access += services.node_access(topology, node)
    for obj in access:
        await applier.ensure(obj)
    instance = await record_instance(scope)
    old_config = applier.get_owned("ConfigMap", objects.node_config(scope.world.name)) or {}
    old_files, old_settings = old_config.get("data") or {}, files.read_settings(old_config)
    config = files.node_config_map(
        topology,
        membership.peer_ids,
        _peer_ports(scope),
        reached=scope.recorded_height,
        sealed=build_key_backup(scope, genesis_hash=nodes.genesis_hash, agent_seeds=agent_seeds),
        restored=scope.restored_from,
        rekey=scope.rekey,
        remote_peers=_peers_of_other_parties(scope, nodes),
        instance=instance,
        place=build_place(scope, instance, previous=old_settings),
        passes=_issue_passes(scope, nodes, previous=old_settings.passes),
    )
    # The pod of a deleted Validator runs until it has left the membership directory. It needs its configuration file if
    # its container restarts.
    for name in orphaned_pods(scope):
        if f"{name}.json" in old_files:
            config["data"][f"{name}.json"] = old_files[f"{name}.json"]
    desired = [
        config,
        services.peers_service(topology),
        *services.validator_services(topology),
        *(services.follower_service(topology, kind) for kind in services.follower_kinds(topology)),
        *_network_policies(scope, nodes, sinks),
    ]
    old_sinks_secret = applier.get_owned("Secret", objects.sinks_secret(scope.world.name))
    if sinks.secret is not None:
        desired.insert(0, sinks.secret)  # before the settings that need it
    elif old_sinks_secret is not None:
        await applier.try_delete(old_sinks_secret)
    ready = [name for name, pod in applier.owned("Pod").items() if read_pod_state(name, pod).ready]
    budget = services.disruption_budget(topology, membership.in_force, ready, present=nodes.present_elsewhere)
    desired += [budget] if budget else []
    gateways = applier.get_owned("Deployment", objects.follower_name(scope.world.name, "gateway"))
    budget = gateway_budget(scope.world, gateways, pods=applier.pods_of("gateway"), now_ms=scope.now_ms)
    desired += [budget] if budget else []
    for obj in desired:
        await applier.ensure(obj)
    await _ensure_leases(scope, nodes, keep=[*access, *desired])


async def ensure_network_policies(scope: WorldScope, nodes: NodeObservation, sinks: Sinks) -> None:
    """Apply only the NetworkPolicies of a World, without which the operator may be unable to reach its nodes."""
    for policy in _network_policies(scope, nodes, sinks):
        await scope.applier.ensure(policy)


def _network_policies(scope: WorldScope, nodes: NodeObservation, sinks: Sinks) -> list[Object]:
    settings, pods = scope.context.settings, scope.applier.children.get("Pod", {})
    return services.network_policies(
        scope.topology,
        settings.own_namespace,
        api_server_ports=settings.api_server_ports,
        api_server_to=settings.api_server_to,
        readers=settings.node_readers,
        sinks=sinks.egress,
        issuer=sinks.issuer_egress,
        peer_ports=_peer_ports(scope).values(),
        internal_ports=filter(None, map(internal_port, pods.values())),
        remote_addresses=[address for row in _peers_of_other_parties(scope, nodes) for address in row["addresses"]],
    )


def _peer_ports(scope: WorldScope) -> dict[str, int]:
    pods = scope.applier.children.get("Pod", {})
    return {name: port for name, pod in pods.items() if (port := peer_port(pod)) is not None}


def _issue_passes(scope: WorldScope, nodes: NodeObservation, *, previous: Mapping[str, str]) -> Mapping[str, str]:
    """Return the passes of a party's validators that are not members. They are kept while no node responds."""
    directory = nodes.membership.directory
    if directory is None:
        return previous
    identities = scope.backend.peer_ids
    peer_ids = [identities[node.name] for node in scope.topology.members if node.name in identities]
    return issue_passes(scope.backend, scope.topology, directory=directory, peer_ids=peer_ids, now_ms=scope.now_ms)


def _peers_of_other_parties(scope: WorldScope, nodes: NodeObservation) -> list[Object]:
    """Return the entries for other parties' validators in the peers file.

    While the active membership directory is unknown, the existing entries are kept, because the genesis may be
    outdated.
    """
    topology, directory = scope.topology, nodes.membership.in_force
    if not topology.party or nodes.genesis is None:
        return []
    config = scope.applier.get_owned("ConfigMap", objects.node_config(scope.world.name)) or {}
    peers_json = (config.get("data") or {}).get(PEERS_FILE, "[]")
    rows = remote_peer_entries(topology, directory or nodes.genesis.directory)
    with contextlib.suppress(ValueError, TypeError, AttributeError):  # a damaged file is rebuilt
        existing = [
            row for row in decode_json(peers_json) if party_of_id(row.get("node_id", "")) not in ("", topology.party)
        ]
        if existing and directory is None:
            return [*existing, *(row for row in rows if not row["peer_id"])]
    return rows


async def _ensure_leases(scope: WorldScope, nodes: NodeObservation, *, keep: list[Object]) -> None:
    """Create a World's missing Leases, and delete its supporting objects that are not needed any more.

    The deletion covers Services, RBAC objects, Leases, PodDisruptionBudgets and NetworkPolicies. It spares the needed
    Leases, the objects in ``keep``, and the objects of validators that are still leaving.

    If the leader's Lease was deleted, it is recreated with the last known term, so that terms never decrease.
    """
    applier, leaving = scope.applier, orphaned_pods(scope)
    terms = [max(status.leader_term, status.head.term) for status in nodes.statuses.values()]
    last_term = max([*terms, scope.last_leader.term])
    had_lease = scope.leader_lease is not None
    leases = services.leases(scope.topology, last_term=last_term)
    for obj in leases:
        await applier.create(obj)
    desired = [(obj["kind"], name_of(obj)) for obj in (*keep, *leases)]
    kept_names = [*leaving, *(objects.redelivery_lease(scope.world.name, name) for name in leaving)]
    kept_names += [objects.validator_service(name) for name in leaving]
    for kind in _PRUNED_KINDS:
        await applier.prune(kind, [*kept_names, *(name for desired_kind, name in desired if desired_kind == kind)])
    if last_term > 0 and not had_lease and scope.leader_lease is not None:
        name = name_of(scope.leader_lease)
        message = (
            f"Lease {name} was deleted and has been recreated. A validator will acquire it with a term higher than"
            f" {last_term}"
        )
        await post_world_event(scope, reasons.LEASE_MADE_AGAIN, message, kind=WARNING)


async def _ensure_nodes(scope: WorldScope, nodes: NodeObservation, *, is_height_recorded: bool) -> WorkloadResult:
    """Reconcile the volume and pod of each validator, and then the Deployments of the gateways and observers."""
    config = (scope.applier.get("ConfigMap", objects.node_config(scope.world.name)) or {}).get("data") or {}
    # Hash the version of the Secret instead of its content. Anyone who can read a pod could brute-force that hash.
    sinks_metadata = (scope.applier.get("Secret", objects.sinks_secret(scope.world.name)) or {}).get("metadata") or {}
    shared_revision = digest_of(
        [config.get(PEERS_FILE), config.get(SETTINGS_FILE), sinks_metadata.get("resourceVersion")]
    )
    outdated, volumes = [], {}
    for name, node in scope.validators.items():
        if _should_run(scope, nodes, node):
            others = [status for other, status in nodes.statuses.items() if other != name]
            others_have_all = nodes.can_continue_with(others)
            if not others_have_all and _would_start_blind(scope, node, is_height_recorded=is_height_recorded):
                continue
            volumes[name] = await ensure_volume(scope, node, nodes.statuses.get(name), others_have_all=others_have_all)
            if await _ensure_pod(scope, node, claim=volumes[name].claim, shared_revision=shared_revision):
                outdated.append(name)
        else:
            await forget_failure(scope, node)
            if pod := scope.applier.get_owned("Pod", name):
                await scope.applier.try_delete(pod)
    template_changes = await ensure_followers(scope, digest_of(config))
    for name, volume in volumes.items():
        if volume.abandoned_claim:
            message = (
                f"{name} cannot reach its volume {volume.abandoned_claim}, and is starting with an empty volume. The"
                " other validators have all blocks"
            )
            await post_world_event(scope, reasons.VOLUME_GIVEN_UP, message, kind=WARNING)
    # A node reads its network identity only when it starts, so it must restart if the identity has been replaced.
    identities = scope.backend.peer_ids
    reported = {name: status.peer_id for name, status in nodes.statuses.items() if name in identities}
    outdated += [name for name, peer_id in reported.items() if peer_id != identities[name]]
    return WorkloadResult(
        outdated_pods=tuple(dict.fromkeys([*outdated, *nodes.stale_pods])),
        template_changes=template_changes,
        volume_problems={name: volume.problem for name, volume in volumes.items() if volume.problem},
        stranded=tuple(name for name, volume in volumes.items() if volume.is_stranded),
        due_ms=(
            *(time_ms for volume in volumes.values() for time_ms in volume.due_ms),
            *budget_deadlines_ms(scope.world, scope.applier.pods_of("gateway")),
        ),
    )


async def _ensure_pod(scope: WorldScope, node: NodePlan, *, claim: str, shared_revision: str) -> bool:
    """Create a validator's pod if it is missing. Return whether the pod is outdated and needs a rollout.

    A pod that has ended, or is outdated and does not run, has nothing to lose, so it is deleted without a rollout.
    ``claim`` is empty if there is no volume to mount yet. ``shared_revision`` is a hash of the files that all nodes
    mount.
    """
    applier, topology, image = scope.applier, scope.topology, scope.context.settings.image
    key_revision = key_dir_revision(applier.get("Secret", objects.key_dir_secret(node.name)))
    revision = {MOUNTS_REVISION: f"{key_revision}.{shared_revision}"}
    pod = applier.get_owned("Pod", node.name)
    if pod is None:
        if node.name not in scope.backend.peer_ids or not claim or _is_held_by_foreign_object(scope):
            return False
        if not key_revision:
            # The key is lost. Start the node without one, so that it can report which keys the world trusts.
            await applier.create(files.key_dir_secret(scope.world.metadata, node.name, {}, ""))
        if former := fallback_pod(scope, node, claim=claim):
            former["metadata"]["annotations"] |= revision
            if await applier.create(former) is not None:
                return annotation(former, TEMPLATE_HASH) != template_hash(topology, node, image)
        desired = validator_pod(topology, node, image, claim=claim)
        desired["metadata"]["annotations"] |= revision
        if await applier.create(desired) is not None:
            await forget_failure(scope, node)
        return False
    is_outdated = annotation(pod, TEMPLATE_HASH) != template_hash(topology, node, image)
    # The pod's claim may have been abandoned, and the new claim may have another name.
    has_volume = applier.get("PersistentVolumeClaim", claim_of(pod)) is not None
    cannot_start = not has_volume or lacks_pull_secret(pod, scope.world, image)
    if _is_dead_end(pod, outdated=is_outdated or cannot_start, now_ms=scope.now_ms):
        # An evicted pod may return as it was. One that fails to run must not.
        if read_pod_state(node.name, pod).finished or await forget_failure(scope, node):
            await applier.try_delete(pod)
        return False
    if not is_outdated:
        await record_last_run(scope, node, pod)
    # Copy this annotation to the pod, so that it still forces the removal after the Validator has been deleted.
    force = topology.validator(node.name).metadata.annotations.get(FORCE_REMOVE)
    # The kubelet refreshes mounted files immediately when the pod changes, but otherwise only after about a minute.
    await applier.try_annotate(pod, revision if force is None else {**revision, FORCE_REMOVE: force})
    return is_outdated


def _is_held_by_foreign_object(scope: WorldScope) -> bool:
    """Return whether a name conflict prevents new pods. A World that has run waits only for objects that pods use."""
    if not scope.stored_status.get("directory"):
        return bool(scope.applier.foreign)
    unused: tuple[str, ...] = (*_KINDS_UNUSED_BY_PODS, f"Secret {record_name(scope.world.name)}")
    unused += tuple(f"Service {objects.follower_name(scope.world.name, kind)}" for kind in FOLLOWERS)
    return not all(description.startswith(unused) for description in scope.applier.foreign)


def _should_run(scope: WorldScope, nodes: NodeObservation, node: NodePlan) -> bool:
    """Return whether a validator needs a pod, which it does unless it is suspended or has finished leaving."""
    if scope.topology.is_suspended(node):
        return False
    has_pod = scope.applier.get_owned("Pod", node.name) is not None
    return not node.leaving or nodes.membership.needs_node(node.node_id, is_running=has_pod)


def _is_dead_end(pod: Object, *, outdated: bool, now_ms: int) -> bool:
    """Return whether a pod has ended, or is outdated and crashes or fails to start."""
    state = read_pod_state(name_of(pod), pod)
    is_starting = not state.reason and 0 <= now_ms - state.since_ms < START_GRACE_MS
    never_runs = not state.has_run and not is_starting
    return state.finished or (outdated and (never_runs or state.reason == reasons.NODE_CRASHING))
