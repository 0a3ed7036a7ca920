"""Reach Services and processes of a kind cluster without root.

The local provider routes cluster addresses to the host and runs the tests as root. With kind, the host can reach only
the addresses of the node containers, and the user may not signal the processes of pods.
"""

from __future__ import annotations

import re
import signal
from pathlib import Path
from typing import Any

Body = dict[str, Any]

PAUSE_IMAGE = "registry.k8s.io/pause:3.10"


def create_node_port_service(owner: Body, *, selector: dict[str, str], port: int | str) -> Body:
    """Return a NodePort Service that stands for a Service or a pod, and is garbage-collected together with it."""
    metadata, is_pod = owner["metadata"], "containers" in owner["spec"]
    kind = "Pod" if is_pod else "Service"
    reference = {"apiVersion": "v1", "kind": kind, "name": metadata["name"], "uid": metadata["uid"]}
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": f"node-port-{metadata['uid']}", "ownerReferences": [reference]},
        "spec": {
            "type": "NodePort",
            "selector": selector,
            "ports": [{"port": 80, "targetPort": port}],
            "publishNotReadyAddresses": is_pod,
        },
    }


def create_host_policy(service: Body, host_address: str) -> Body:
    """Return a NetworkPolicy that admits this machine to the pods of such a Service, as the local provider does."""
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": service["metadata"],
        "spec": {
            "podSelector": {"matchLabels": service["spec"]["selector"]},
            "ingress": [{"from": [{"ipBlock": {"cidr": f"{host_address}/32"}}]}],
        },
    }


def node_port_url(service: Body, node: Body) -> str:
    """Return the URL of a NodePort Service on a Kubernetes node."""
    address = next(item["address"] for item in node["status"]["addresses"] if item["type"] == "InternalIP")
    return f"http://{address}:{service['spec']['ports'][0]['nodePort']}"


def signal_command(node_name: str, host_pids: list[int], number: signal.Signals) -> list[str]:
    """Return the command that signals processes of a pod from inside its node's container."""
    node_pids = " ".join(_pid_in_node(pid) for pid in host_pids)
    # A pod ends with its first process, so the later ones may already be gone. `kill` in bash fails only if all are.
    return ["docker", "exec", node_name, "bash", "-c", f"kill -s {number.name} {node_pids}"]


def _pid_in_node(host_pid: int) -> str:
    status = Path("/proc", str(host_pid), "status").read_text()
    # NSpid lists the process id in each nested PID namespace: the host, the node's container, and the pod's container.
    return re.findall(r"^NSpid:\s+\d+\s+(\d+)", status, flags=re.MULTILINE)[0]
