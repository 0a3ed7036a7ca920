"""Enforce NetworkPolicies on a node with kube-router's controller, which turns them into iptables rules."""

from .commands import ClusterError, run
from .control_plane import wait
from .node import POLICY_CONTROLLER, Node

# kube-router accepts a packet with this mark, as if a policy had allowed it.
_ALLOWED_MARK = "0x10000/0x10000"


def enforce(node: Node) -> None:
    """Start the node's controller, and wait for its first rules. The node must have registered with the API server."""
    machine = node.machine
    name = f"{node.name}-{POLICY_CONTROLLER}"
    if machine.processes.alive(name):
        return
    _adjust_rules(node)
    command = [
        str(machine.binaries.bin / POLICY_CONTROLLER),
        f"-kubeconfig={machine.folders.pki}/add-ons.kubeconfig",
        f"-node={node.name}",
        f"-services={machine.addresses.service_network}",
    ]
    node.spawn(POLICY_CONTROLLER, command)
    wait(machine.processes, name, lambda: _has_rules(node))


def _adjust_rules(node: Node) -> None:
    addresses = node.machine.addresses
    # The host reaches Services through the first node, which forwards to the other nodes under its own address.
    host_ips = f"{addresses.host_ip},{addresses.node_ip(1)}"
    rules = [
        "*mangle",
        # Policies never block a pod's own node. The host plays that part for all pods, because the API server and the
        # tests run there.
        f"-A PREROUTING -s {host_ips} -m conntrack --ctstate NEW -j MARK --set-mark {_ALLOWED_MARK}",
        # kube-router rejects a blocked connection. Calico and Cilium drop it, which is harder on the client.
        "-A OUTPUT -p icmp --icmp-type port-unreachable -j DROP",
        "COMMIT",
    ]
    run([*node.nsenter_prefix(), "iptables-restore"], text="\n".join(rules) + "\n", env=_environment(node))


def _has_rules(node: Node) -> bool:
    try:
        run([*node.nsenter_prefix(), "iptables", "--list-rules", "KUBE-ROUTER-FORWARD"], env=_environment(node))
    except ClusterError:
        return False
    return True


def _environment(node: Node) -> dict[str, str]:
    return {"PATH": node.machine.binaries.path}
