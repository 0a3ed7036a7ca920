"""Services, NetworkPolicies, disruption budgets and access rights of a world."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, TypeGuard

from agentworld_core.manifests.world_spec import ObserverServiceSpec, ServiceSpec
from agentworld_core.membership.directory import is_quorum
from agentworld_core.messages import Directory
from agentworld_core.planning.node_config import host_port
from agentworld_core.planning.topology import (
    FOLLOWERS,
    VALIDATOR_LABEL,
    WORLD_LABEL,
    NodePlan,
    Topology,
    follower_spec,
    tolerated_faults,
)
from agentworld_operator.plan.files import HTTP_PORT
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import Object, metadata, selector

API_SERVER_PORTS = (443, 6443)


def peers_service(topology: Topology) -> Object:
    """Returns the headless Service in which nodes find each other, also before they are ready."""
    world = topology.world
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": metadata(world.metadata, objects.peers_service(world.name), component="validator"),
        "spec": {
            "type": "ClusterIP",
            "clusterIP": "None",
            "publishNotReadyAddresses": True,
            "selector": selector(world.name, "validator"),
            "ports": [
                {"name": "p2p", "port": world.spec.network.port, "targetPort": "p2p", "protocol": "TCP"},
                {"name": "http", "port": HTTP_PORT, "targetPort": "http", "protocol": "TCP"},
            ],
        },
    }


def follower_kinds(topology: Topology) -> list[str]:
    """Returns which kinds of followers have objects: those of the gateway stay without pods, and so its address."""
    return [kind for kind in FOLLOWERS if kind == "gateway" or topology.followers(kind)]


def follower_service(topology: Topology, kind: str) -> Object:
    """Returns the Service that clients use, or the one of the observers."""
    world = topology.world
    service = follower_spec(world, kind).service
    meta = metadata(world.metadata, objects.follower_name(world.name, kind), component=kind)
    meta["annotations"] = {**service.annotations, **meta["annotations"]}
    ports = [{"name": "http", "port": service.port, "targetPort": "http", "protocol": "TCP"}]
    if _opens_peer_port(service):
        ports.append({"name": "p2p", "port": service.peer_port, "targetPort": "p2p", "protocol": "TCP"})
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": meta,
        "spec": {
            "type": service.type,
            "selector": selector(world.name, kind),
            "ports": ports,
        },
    }


def _opens_peer_port(service: ServiceSpec) -> TypeGuard[ObserverServiceSpec]:
    """True when nodes from outside of the cluster may connect to the pods behind a Service."""
    return isinstance(service, ObserverServiceSpec) and service.type != "ClusterIP"


def peer_address(service: Mapping[str, Any] | None, machines: Iterable[str]) -> str:
    """Returns where nodes from outside of the cluster reach the pods behind a Service, empty while they cannot.

    ``machines`` are the addresses of the Kubernetes nodes that these pods are on.
    """
    spec: Mapping[str, Any] = (service or {}).get("spec") or {}
    port = next((port for port in spec.get("ports") or [] if port["name"] == "p2p"), None)
    if port is None:
        return ""
    if spec["type"] == "NodePort":
        return next((host_port(machine, port["nodePort"]) for machine in machines if machine), "")
    given = (((service or {}).get("status") or {}).get("loadBalancer") or {}).get("ingress") or []
    return next((host_port(entry.get("ip") or entry["hostname"], port["port"]) for entry in given), "")


def validator_services(topology: Topology) -> list[Object]:
    """Returns the Services by which other parties reach each validator, at the port of its address."""
    world, join, found = topology.world, topology.world.spec.join, []
    for node in topology.nodes:
        if join is None or node.kind != "validator" or not node.votes:
            continue
        name = objects.validator_service(node.name)
        meta = metadata(world.metadata, name, component="validator", validator=node.name)
        meta["annotations"] = {**join.service.annotations, **meta["annotations"]}
        number = _port_of(node.address) if node.address else world.spec.network.port
        port = {"name": "p2p", "port": number, "targetPort": "p2p", "protocol": "TCP"}
        spec = {
            "type": join.service.type,
            # A validator is ready only once it has met the others.
            "publishNotReadyAddresses": True,
            "selector": {**selector(world.name, "validator"), VALIDATOR_LABEL: node.name},
            "ports": [{**port, "nodePort": number} if node.address and join.service.type == "NodePort" else port],
        }
        found.append({"apiVersion": "v1", "kind": "Service", "metadata": meta, "spec": spec})
    return found


def with_addresses(topology: Topology, live: Mapping[str, Object]) -> Topology:
    """Returns the plan with the address of its load balancer for each validator for which the World names none."""
    given = {node.name: peer_address(live.get(objects.validator_service(node.name)), ()) for node in topology.nodes}
    nodes = (dataclasses.replace(node, address=node.address or given[node.name]) for node in topology.nodes)
    return dataclasses.replace(topology, nodes=tuple(nodes))


def services_without_address(topology: Topology) -> list[str]:
    """Returns the Services whose load balancers have yet to give validators their addresses."""
    join = topology.world.spec.join
    waits = join is not None and join.service.type == "LoadBalancer"
    return [objects.validator_service(node.name) for node in topology.members if waits and not node.address]


def pending_load_balancers(topology: Topology, live: Mapping[str, Object]) -> list[str]:
    """Return the names of the existing Services that the World needs an address for, and that have none yet."""
    names = services_without_address(topology)
    for kind in FOLLOWERS:
        spec, name = follower_spec(topology.world, kind), objects.follower_name(topology.world.name, kind)
        load_balancer = (live.get(name, {}).get("status") or {}).get("loadBalancer") or {}
        if spec.replicas and spec.service.type == "LoadBalancer" and not load_balancer.get("ingress"):
            names.append(name)
    return [name for name in names if name in live]


def _port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def disruption_budget(
    topology: Topology, directory: Directory | None = None, ready: Iterable[str] = (), *, present: Collection[str] = ()
) -> Object | None:
    """Returns the budget that keeps the quorum through drains; None when it would block every drain for ever.

    Kubernetes counts the ready pods. Those of ``ready`` that are no members yet are added to what must stay, as they
    are not what decides. A party counts its own pods, and what the others that are ``present`` can do without them.
    """
    world = topology.world
    weights = {node.node_id: node.weight for node in topology.members}
    if directory is not None:
        weights = {member.member_id: member.weight for member in directory.members}
    tolerates = tolerated_faults(weights.values(), world.spec.consensus.fault_model)
    if topology.party:
        own = [node.node_id for node in topology.nodes]
        everybody, weights = [*weights], {name: weight for name, weight in weights.items() if name in own}
        # While no node says how the world is, one at a time.
        tolerates = 1 if directory is None else _count_evictable(directory, weights, everybody)
    if tolerates < 1:
        return None
    if topology.party and directory is not None:
        # A world that stands still with all of them loses nothing by a drain.
        is_moving = is_quorum(directory, {*present, *weights})
        tolerates = _count_evictable(directory, weights, present) if is_moving else len(weights)
    names_ready = list(ready)
    others = [node for node in topology.nodes if node.name in names_ready and node.node_id not in weights]
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": metadata(world.metadata, f"{world.name}-validators", component="validator"),
        "spec": {
            # Of a custom resource Kubernetes knows only the replicas, without the validators that people have made.
            "minAvailable": len(weights) - tolerates + len(others),
            "selector": {"matchLabels": selector(world.name, "validator")},
            # A pod that does not run anyway may always be evicted: it holds no part of the quorum.
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
        },
    }


def _count_evictable(directory: Directory, own: Mapping[str, int], present: Iterable[str]) -> int:
    """Returns how many of a party's members may go, the heaviest first, while the others that are present stay."""
    others, order = [name for name in present if name not in own], sorted(own, key=lambda name: -own[name])
    return sum(is_quorum(directory, [*others, *order[gone:]]) for gone in range(1, len(order) + 1))


def network_policies(
    topology: Topology,
    operator_namespace: str,
    *,
    api_server_ports: Sequence[int] = API_SERVER_PORTS,
    readers: Sequence[Mapping[str, Any]] = (),
    sinks: Sequence[Mapping[str, Any]] = (),
    peer_ports: Iterable[int] = (),
    elsewhere: Iterable[str] = (),
) -> list[Object]:
    """Returns who may speak to whom: nodes among themselves, the operator to all, clients to gateways and observers.

    Whoever reaches an observer's Service from outside of the cluster may speak to it as a node does.
    ``readers`` are peers that may reach the HTTP port of validators too, for their metrics. ``sinks`` are the rules by
    which validators send alerts. ``peer_ports`` are those that pods were made with: a changed one is open beside them.
    ``elsewhere`` are the addresses of other parties.
    """
    world = topology.world
    if not world.spec.network.network_policy:
        return []
    peers = [{"podSelector": {"matchLabels": {WORLD_LABEL: world.name}}}]
    p2p = [_port(number) for number in sorted({world.spec.network.port, *peer_ports})]
    egress = [_dns_rule(), {"to": peers, "ports": [*p2p, _port(HTTP_PORT)]}, *_party_egress_rules(elsewhere)]
    # The address of the API server is not known to a policy; its ports are.
    api_server = [{"ports": [_port(number) for number in api_server_ports]}] if _lease_names(topology) else []
    ingress = [
        {"from": peers, "ports": [*p2p, _port(HTTP_PORT)]},
        {
            "from": [_operator_peer(operator_namespace), *(dict(reader) for reader in readers)],
            "ports": [_port(HTTP_PORT)],
        },
        # Where other parties come from is not known, and a load balancer may hide it.
        *([{"ports": p2p}] if any(node.address for node in topology.nodes) else []),
    ]
    from_validators = [*egress, *api_server, *(dict(rule) for rule in sinks)]
    found = [_policy(topology, f"{world.name}-validators", "validator", ingress=ingress, egress=from_validators)]
    for kind in follower_kinds(topology):
        nodes = (
            {"ports": p2p} if _opens_peer_port(follower_spec(world, kind).service) else {"from": peers, "ports": p2p}
        )
        ingress = [nodes, {"ports": [_port(HTTP_PORT)]}]
        found.append(_policy(topology, objects.follower_name(world.name, kind), kind, ingress=ingress, egress=egress))
    return found


def genesis_policies(topology: Topology, operator_namespace: str) -> list[Object]:
    """Returns the same for the pod that fetches the genesis of a shared world."""
    world, join = topology.world, topology.world.spec.join
    if join is None or not world.spec.network.network_policy:
        return []
    ingress = [{"from": [_operator_peer(operator_namespace)], "ports": [_port(HTTP_PORT)]}]
    egress = [_dns_rule(), *_party_egress_rules(join.peers)]
    return [_policy(topology, objects.genesis_pod(world.name), "genesis", ingress=ingress, egress=egress)]


def _policy(
    topology: Topology, name: str, component: str, *, ingress: Sequence[object], egress: Sequence[object]
) -> Object:
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": metadata(topology.world.metadata, name, component=component),
        "spec": {
            "podSelector": {"matchLabels": selector(topology.world.name, component)},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": ingress,
            "egress": egress,
        },
    }


def _operator_peer(namespace: str) -> Object:
    labels = {"app.kubernetes.io/part-of": "agent-world", "app.kubernetes.io/component": "operator"}
    return {
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
        "podSelector": {"matchLabels": labels},
    }


def _dns_rule() -> Object:
    # Ports count after the address of a Service was translated: the DNS servers of OpenShift listen on 5353.
    return {"ports": [_port(number, protocol) for number in (53, 5353) for protocol in ("UDP", "TCP")]}


def _party_egress_rules(addresses: Iterable[str]) -> list[Object]:
    """Returns the rule that lets nodes out at the ports of these addresses: a policy knows no names of hosts."""
    numbers = sorted({_port_of(address) for address in addresses})
    return [{"ports": [_port(number) for number in numbers]}] if numbers else []


def _port(number: int, protocol: str = "TCP") -> dict[str, Any]:
    return {"port": number, "protocol": protocol}


# Access rights of a node: the Leases that it may hold, by name, and Events where they are a sink.

_RBAC = "rbac.authorization.k8s.io"


def node_access(topology: Topology, node: NodePlan) -> list[Object]:
    """Returns the ServiceAccount, Role and RoleBinding of one validator."""
    world = topology.world.metadata

    def meta() -> dict[str, object]:
        return metadata(world, node.name, component="validator", validator=node.name)

    events = [{"apiGroups": [""], "resources": ["events"], "verbs": ["create"]}] if _has_event_sink(topology) else []
    names = _lease_names(topology, node)
    found: list[Object] = [
        {
            "apiVersion": "v1",
            "kind": "ServiceAccount",
            "metadata": meta(),
            "automountServiceAccountToken": False,
        },
        {
            "apiVersion": f"{_RBAC}/v1",
            "kind": "Role",
            "metadata": meta(),
            "rules": [
                {
                    "apiGroups": ["coordination.k8s.io"],
                    "resources": ["leases"],
                    "resourceNames": names,
                    "verbs": ["get"] if topology.party else ["get", "watch", "update", "patch"],
                },
                *events,
            ],
        },
        {
            "apiVersion": f"{_RBAC}/v1",
            "kind": "RoleBinding",
            "metadata": meta(),
            "roleRef": {"apiGroup": _RBAC, "kind": "Role", "name": node.name},
            "subjects": [{"kind": "ServiceAccount", "name": node.name, "namespace": world.namespace}],
        },
    ]
    return found if names else found[:1]


def _has_event_sink(topology: Topology) -> bool:
    return any(sink.event is not None for sink in topology.world.spec.revocation.delivery.sinks)


def _lease_names(topology: Topology, *nodes: NodePlan) -> list[str]:
    """Returns the Leases that nodes need. Those of a party hold none; they read in one whose Events they make."""
    name = topology.world.name
    if topology.party:
        return [objects.sequencer_lease(name)] if _has_event_sink(topology) else []
    replays = [objects.redelivery_lease(name, node.name) for node in nodes]
    return [objects.sequencer_lease(name), objects.reconcile_lease(name), *replays]


def leases(topology: Topology, *, last_term: int) -> list[Object]:
    """Returns the Leases that nodes renew; the operator makes them without a holder, once, and never writes them again.

    The term of a Lease is its ``leaseTransitions`` + 1; ``last_term`` 0 means that it has never been held.
    """
    world = topology.world.metadata
    writer = _lease(metadata(world, objects.sequencer_lease(world.name), component="sequencer"))
    if last_term > 0:
        writer["spec"] = {"leaseTransitions": last_term - 1}
    result = [writer, _lease(metadata(world, objects.reconcile_lease(world.name), component="reconcile"))]
    result += [
        _lease(
            metadata(world, objects.redelivery_lease(world.name, node.name), component="validator", validator=node.name)
        )
        for node in topology.nodes
        if node.kind == "validator"
    ]
    return [item for item in result if objects.name_of(item) in _lease_names(topology, *topology.nodes)]


def _lease(meta: dict[str, object]) -> Object:
    return {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": meta, "spec": {}}
