"""Build the Services, NetworkPolicies, PodDisruptionBudget, RBAC objects and Leases of a World."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, TypeGuard

from agentworld_core.manifests.pod_template import PodTemplate
from agentworld_core.manifests.world_spec import FollowerSpec, GatewaySpec, ObserverServiceSpec, ServiceSpec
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
from agentworld_operator.plan.files import HTTP_PORT, follower_id
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import Object, metadata, selector

API_SERVER_PORTS = (443, 6443)


def peers_service(topology: Topology) -> Object:
    """Build the headless Service that gives each validator a DNS name, even before its pod is ready."""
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
    """Return the kinds of followers that need a Deployment and a Service.

    The gateway is always included, so that its Service keeps its address while it is scaled to zero.
    """
    return [kind for kind in FOLLOWERS if kind == "gateway" or topology.followers(kind)]


def follower_service(topology: Topology, kind: str) -> Object:
    """Build the Service of the gateways, which clients use, or that of the observers. It omits the internal port."""
    world = topology.world
    service = follower_spec(world, kind).service
    meta = metadata(world.metadata, objects.follower_name(world.name, kind), component=kind)
    meta["annotations"] = {**service.annotations, **meta["annotations"]}
    client_port: Object = {"name": "http", "port": service.port, "targetPort": "http", "protocol": "TCP"}
    if world.spec.gateway.tls is not None:
        # Never kubernetes.io/ws: a Gateway without that optional feature would have to reject the whole backend.
        client_port["appProtocol"] = "https"  # tells proxies to connect with TLS
    if service.node_port is not None:
        client_port["nodePort"] = service.node_port
    ports = [client_port]
    if _opens_peer_port(service):
        ports.append({"name": "p2p", "port": service.peer_port, "targetPort": "p2p", "protocol": "TCP"})
    spec: Object = {"type": service.type, "selector": selector(world.name, kind), "ports": ports}
    if service.load_balancer_source_ranges:
        spec["loadBalancerSourceRanges"] = list(service.load_balancer_source_ranges)
    if service.external_traffic_policy:
        spec["externalTrafficPolicy"] = service.external_traffic_policy
    return {"apiVersion": "v1", "kind": "Service", "metadata": meta, "spec": spec}


def _opens_peer_port(service: ServiceSpec) -> TypeGuard[ObserverServiceSpec]:
    """Return whether a Service lets nodes from outside the cluster connect to its pods as peers."""
    return isinstance(service, ObserverServiceSpec) and service.type != "ClusterIP"


def peer_address(service: Mapping[str, Any] | None, host_ips: Iterable[str]) -> str:
    """Return the ``host:port`` at which nodes outside the cluster reach a Service's peer port, or an empty string.

    ``host_ips`` are the addresses of the Kubernetes nodes that run the Service's pods. They are used for a NodePort.
    """
    spec: Mapping[str, Any] = (service or {}).get("spec") or {}
    port = next((port for port in spec.get("ports") or [] if port["name"] == "p2p"), None)
    if port is None:
        return ""
    if spec["type"] == "NodePort":
        return next((host_port(host_ip, port["nodePort"]) for host_ip in host_ips if host_ip), "")
    ingress = (((service or {}).get("status") or {}).get("loadBalancer") or {}).get("ingress") or []
    return next((host_port(entry.get("ip") or entry["hostname"], port["port"]) for entry in ingress), "")


def validator_services(topology: Topology) -> list[Object]:
    """Build one Service for each voting validator of a party, through which the other parties reach it.

    The Service listens on the port of the validator's public address. The result is empty if the World is not a party.
    """
    world, join, services = topology.world, topology.world.spec.join, []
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
            # A validator becomes ready only after it has connected to its peers, so they must reach it earlier.
            "publishNotReadyAddresses": True,
            "selector": {**selector(world.name, "validator"), VALIDATOR_LABEL: node.name},
            "ports": [{**port, "nodePort": number} if node.address and join.service.type == "NodePort" else port],
        }
        services.append({"apiVersion": "v1", "kind": "Service", "metadata": meta, "spec": spec})
    return services


def with_addresses(topology: Topology, live: Mapping[str, Object]) -> Topology:
    """Return a copy of the topology in which validators without a configured address get that of their load balancer.

    ``live`` has the World's existing Services by name.
    """
    if not _uses_load_balancers(topology):
        return topology  # the port of a former load balancer would become a node port, which the API server refuses
    assigned = {node.name: peer_address(live.get(objects.validator_service(node.name)), ()) for node in topology.nodes}
    nodes = (dataclasses.replace(node, address=node.address or assigned[node.name]) for node in topology.nodes)
    return dataclasses.replace(topology, nodes=tuple(nodes))


def services_without_address(topology: Topology) -> list[str]:
    """Return the names of the validators' LoadBalancer Services that have yet to provide an address."""
    members = topology.members if _uses_load_balancers(topology) else ()
    return [objects.validator_service(node.name) for node in members if not node.address]


def _uses_load_balancers(topology: Topology) -> bool:
    join = topology.world.spec.join
    return join is not None and join.service.type == "LoadBalancer"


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
    """Build the PodDisruptionBudget that preserves the quorum during node drains.

    Return None if the world tolerates no loss of a validator, because such a budget would block every drain forever.

    ``ready`` names the ready pods. Kubernetes counts all of them, so each one that is not a member yet raises the
    minimum by one. A party's budget covers only its own pods, and depends on which members of other parties are
    ``present``.
    """
    world = topology.world
    weights = {node.node_id: node.weight for node in topology.members}
    if directory is not None:
        weights = {member.member_id: member.weight for member in directory.members}
    tolerates = tolerated_faults(weights.values(), world.spec.consensus.fault_model)
    if topology.party:
        own_ids = [node.node_id for node in topology.nodes]
        all_member_ids = [*weights]
        weights = {name: weight for name, weight in weights.items() if name in own_ids}
        # While the membership directory is unknown, allow one eviction at a time.
        tolerates = 1 if directory is None else _count_evictable(directory, weights, all_member_ids)
    if tolerates < 1:
        return None
    if topology.party and directory is not None:
        # If the world has no quorum even with all of our validators, a drain cannot make that worse.
        has_quorum = is_quorum(directory, {*present, *weights})
        tolerates = _count_evictable(directory, weights, present) if has_quorum else len(weights)
    ready_names = list(ready)
    ready_non_members = [node for node in topology.nodes if node.name in ready_names and node.node_id not in weights]
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": metadata(world.metadata, f"{world.name}-validators", component="validator"),
        "spec": {
            # maxUnavailable would be relative to the World's replicas, which do not include user-created Validators.
            "minAvailable": len(weights) - tolerates + len(ready_non_members),
            "selector": {"matchLabels": selector(world.name, "validator")},
            # A pod that is not ready contributes nothing to the quorum, so it may always be evicted.
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
        },
    }


def _count_evictable(directory: Directory, own: Mapping[str, int], present: Iterable[str]) -> int:
    """Return how many of a party's members can be evicted, the heaviest first, while the world keeps its quorum.

    ``own`` has their weights by id, and ``present`` has the ids of the members that can vote.
    """
    others = [member_id for member_id in present if member_id not in own]
    heaviest_first = sorted(own, key=lambda member_id: -own[member_id])
    evicted = 0
    while evicted < len(own) and is_quorum(directory, [*others, *heaviest_first[evicted + 1 :]]):
        evicted += 1
    return evicted


def network_policies(
    topology: Topology,
    operator_namespace: str,
    *,
    api_server_ports: Sequence[int] = API_SERVER_PORTS,
    api_server_to: Sequence[Mapping[str, Any]] = (),
    readers: Sequence[Mapping[str, Any]] = (),
    sinks: Sequence[Mapping[str, Any]] = (),
    issuer: Iterable[Mapping[str, Any]] = (),
    peer_ports: Iterable[int] = (),
    internal_ports: Iterable[int] = (),
    remote_addresses: Iterable[str] = (),
) -> list[Object]:
    """Build the NetworkPolicies for the validators and followers, or none if ``spec.network.networkPolicy`` is false.

    A World's nodes may connect to each other, and the operator may reach every node. ``_client_peers`` has the
    clients that may reach the HTTP port of gateways and observers. If the observers' Service is exposed outside the
    cluster, their peer port is open too.

    - ``api_server_to``: the NetworkPolicy peers that match the API server, if they are known;
    - ``readers``: further NetworkPolicy peers that may reach every node, to scrape metrics;
    - ``sinks``: the egress rules for alert sinks and object stores;
    - ``issuer``: the egress rules for the issuer of the players' tokens, which all nodes get;
    - ``peer_ports`` and ``internal_ports``: the ports of existing pods, which stay open beside a changed port;
    - ``remote_addresses``: the addresses of other parties' validators.
    """
    world = topology.world
    if not world.spec.network.network_policy:
        return []
    peers = [{"podSelector": {"matchLabels": {WORLD_LABEL: world.name}}}]
    p2p = [_port(number) for number in sorted({world.spec.network.port, *peer_ports})]
    egress = [_dns_rule(), {"to": peers, "ports": [*p2p, _port(HTTP_PORT)]}]
    egress += _party_egress_rules(remote_addresses, own_port=world.spec.network.port)
    egress += [dict(rule) for rule in issuer]
    api_server = [_api_server_rule(api_server_ports, api_server_to)] if _lease_names(topology) else []
    monitors = [_operator_peer(operator_namespace), *(dict(reader) for reader in readers)]
    internal_numbers = sorted({world.spec.network.internal_port, *internal_ports})
    internal = {"from": monitors, "ports": [_port(number) for number in internal_numbers]}
    ingress: list[Object] = [
        {"from": peers, "ports": [*p2p, _port(HTTP_PORT)]},
        {"from": monitors, "ports": [_port(HTTP_PORT)]},
        internal,
    ]
    if any(node.address for node in topology.nodes):
        # Other parties may connect from any address, and a load balancer may hide their source address.
        ingress.append({"ports": p2p})
    validator_egress = [*egress, *api_server, *(dict(rule) for rule in sinks)]
    policies = [_policy(topology, f"{world.name}-validators", "validator", ingress=ingress, egress=validator_egress)]
    for kind in follower_kinds(topology):
        followers = follower_spec(world, kind)
        peer_rule = {"ports": p2p} if _opens_peer_port(followers.service) else {"from": peers, "ports": p2p}
        client_rule: Object = {"ports": [_port(HTTP_PORT)]}
        if (clients := _client_peers(followers)) is not None:
            # A pod without an internal port is polled and scraped on this port. The list is also never empty, which
            # would admit everyone.
            client_rule["from"] = [*peers, *monitors, *clients]
        ingress = [peer_rule, client_rule, internal]
        policies.append(
            _policy(topology, objects.follower_name(world.name, kind), kind, ingress=ingress, egress=egress)
        )
    return policies


def _client_peers(followers: FollowerSpec) -> list[Object] | None:
    """Return the NetworkPolicy peers that match the clients of gateways or observers, or None for every source.

    Policies add up, so a rule for every source would defeat a policy with which the user isolates the namespace. Only
    exposed pods need it, because the operator does not know where their load balancer or proxy connects from.
    """
    if followers.network_policy_peers is not None:
        return [dict(peer) for peer in followers.network_policy_peers]
    has_route = isinstance(followers, GatewaySpec) and bool(followers.ingress or followers.http_route)
    if has_route or followers.service.type != "ClusterIP":
        return None
    return [{"podSelector": {}}]  # all pods of the policy's namespace


def genesis_policies(topology: Topology, operator_namespace: str) -> list[Object]:
    """Build the NetworkPolicy for the pod that fetches the genesis of a shared world, if the World uses policies."""
    world, join = topology.world, topology.world.spec.join
    if join is None or not world.spec.network.network_policy:
        return []
    ingress = [{"from": [_operator_peer(operator_namespace)], "ports": [_port(world.spec.network.internal_port)]}]
    egress = [_dns_rule(), *_party_egress_rules(join.peers, own_port=world.spec.network.port)]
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
    """Return the NetworkPolicy peer that matches the operator's pods."""
    labels = {"app.kubernetes.io/part-of": "agent-world", "app.kubernetes.io/component": "operator"}
    return {
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
        "podSelector": {"matchLabels": labels},
    }


def _dns_rule() -> Object:
    # Policies apply after a Service's address has been translated, and the DNS pods of OpenShift listen on 5353.
    return {"ports": [_port(number, protocol) for number in (53, 5353) for protocol in ("UDP", "TCP")]}


def _api_server_rule(ports: Sequence[int], peers: Sequence[Mapping[str, Any]]) -> Object:
    rule: Object = {"ports": [_port(number) for number in ports]}
    if peers:
        rule["to"] = [dict(peer) for peer in peers]
    return rule


def _party_egress_rules(addresses: Iterable[str], *, own_port: int) -> list[Object]:
    """Return the egress rules with which nodes reach other parties at these addresses.

    The first rule opens their ports on any host, because policies cannot match names. The second is for a party in the
    same cluster, whose NodePort or load balancer is translated to its pod's peer port before the policy applies. The
    name of that port matches any number. Our own number is added for network plugins that ignore named ports.
    """
    numbers = sorted({_port_of(address) for address in addresses})
    if not numbers:
        return []
    any_node = {
        "namespaceSelector": {},
        "podSelector": {"matchExpressions": [{"key": WORLD_LABEL, "operator": "Exists"}]},
    }
    return [
        {"ports": [_port(number) for number in numbers]},
        {"to": [any_node], "ports": [_port(own_port), _port("p2p")]},
    ]


def _port(number: int | str, protocol: str = "TCP") -> dict[str, Any]:
    return {"port": number, "protocol": protocol}


# RBAC and Leases

_RBAC = "rbac.authorization.k8s.io"


def node_access(topology: Topology, node: NodePlan) -> list[Object]:
    """Build the ServiceAccount, Role and RoleBinding of one validator.

    The Role grants access to its Leases by name, and to creating Events if they are an alert sink. A validator that
    needs no Lease gets only the ServiceAccount.
    """
    world = topology.world.metadata

    def meta() -> dict[str, object]:
        return metadata(world, node.name, component="validator", validator=node.name)

    events = [{"apiGroups": [""], "resources": ["events"], "verbs": ["create"]}] if _has_event_sink(topology) else []
    names = _lease_names(topology, node)
    access_objects: list[Object] = [
        _service_account(meta(), topology.validator(node.name).spec),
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
    return access_objects if names else access_objects[:1]


def follower_accounts(topology: Topology) -> list[Object]:
    """Build the ServiceAccounts of the gateways and observers. They have no permissions."""
    world = topology.world
    return [
        _service_account(
            metadata(world.metadata, follower_id(topology, kind), component=kind), follower_spec(world, kind).template
        )
        for kind in follower_kinds(topology)
        # Without gateways, their id may be the name of a stored Validator.
        if all(item.name != follower_id(topology, kind) for item in topology.validators)
    ]


def _service_account(meta: Mapping[str, Any], template: PodTemplate) -> Object:
    return {
        "apiVersion": "v1",
        "kind": "ServiceAccount",
        "metadata": {**meta, "annotations": {**template.service_account_annotations, **meta["annotations"]}},
        "automountServiceAccountToken": False,
    }


def _has_event_sink(topology: Topology) -> bool:
    return any(sink.event is not None for sink in topology.world.spec.revocation.delivery.sinks)


def _lease_names(topology: Topology, *nodes: NodePlan) -> list[str]:
    """Return the names of the Leases that the given validators need access to.

    These are the leader's Lease, the Lease that elects the validator that compares revoked keys, and each
    validator's own Lease for retrying undelivered alerts.

    The validators of a party in a shared world hold no Lease. If they post alerts as Events, they only read the
    leader's Lease, to learn which World the Events are about.
    """
    name = topology.world.name
    if topology.party:
        return [objects.leader_lease(name)] if _has_event_sink(topology) else []
    replays = [objects.redelivery_lease(name, node.name) for node in nodes]
    return [objects.leader_lease(name), objects.reconcile_lease(name), *replays]


def leases(topology: Topology, *, last_term: int) -> list[Object]:
    """Build the Leases that a World's validators use, without a holder. The operator only creates these objects.

    A Lease's term (the number of its leadership period) is its ``leaseTransitions`` + 1. The leader's Lease starts
    at ``last_term``, which is 0 if it has never been held.
    """
    world = topology.world.metadata
    leader = _lease(metadata(world, objects.leader_lease(world.name), component="sequencer"))
    if last_term > 0:
        leader["spec"] = {"leaseTransitions": last_term - 1}
    result = [leader, _lease(metadata(world, objects.reconcile_lease(world.name), component="reconcile"))]
    result += [
        _lease(
            metadata(world, objects.redelivery_lease(world.name, node.name), component="validator", validator=node.name)
        )
        for node in topology.nodes
        if node.kind == "validator"
    ]
    return [lease for lease in result if objects.name_of(lease) in _lease_names(topology, *topology.nodes)]


def _lease(meta: dict[str, object]) -> Object:
    return {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": meta, "spec": {}}
