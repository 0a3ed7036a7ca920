"""The names, directories and network addresses of a cluster, chosen so that several clusters can run on one machine."""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from .commands import ClusterError

DEFAULT_NAME = "agent-world"
MAX_NODES = 9
# Nodes and pods reach the API server on its usual port, which the chart's NetworkPolicies allow by default.
API_PORT_FOR_NODES = 6443
TOOL_DIR = Path(__file__).resolve().parent.parent
REPOSITORY = TOOL_DIR.parent.parent

PAUSE_IMAGE = "localhost/agent-world/pause:1"
BUSYBOX_IMAGE = "localhost/agent-world/busybox:1"

_NAME_PATTERN = re.compile(r"[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?")


@dataclass(frozen=True)
class Folders:
    """The paths of one cluster's files. All of the user's clusters share the ``cache`` directory."""

    cache: Path
    name: str

    @property
    def states(self) -> Path:
        """The parent of all clusters' state directories."""
        return self.cache / "state"

    @property
    def state(self) -> Path:
        """This cluster's state directory, which `down --purge` deletes."""
        return self.states / self.name

    @property
    def kubeconfig(self) -> Path:
        """The path of the admin kubeconfig."""
        return self.state / "kubeconfig"

    @property
    def pki(self) -> Path:
        """The directory of the cluster's keys, certificates and component kubeconfigs."""
        return self.state / "pki"

    @property
    def logs(self) -> Path:
        """The directory with one log file per component."""
        return self.state / "log"

    @property
    def pids(self) -> Path:
        """The directory with one file per started process, which records its PID, start time and boot id."""
        return self.state / "pids"

    @property
    def volumes(self) -> Path:
        """The directory that holds the data of PersistentVolumes."""
        return self.state / "volumes"

    @property
    def loaded(self) -> Path:
        """The directory of symlinks to the image archives that `load` imported, so that new nodes import them too."""
        return self.state / "loaded"

    @property
    def images(self) -> Path:
        """The directory of exported image archives, shared by all clusters."""
        return self.cache / "images"

    def node(self, number: int) -> Path:
        """Return the directory that holds a node's /var and its configuration files."""
        return self.state / f"node{number}"


@dataclass(frozen=True)
class Addresses:
    """The ports, network devices and subnets of a cluster.

    They are all derived from the cluster's slot number, and no two slots overlap.
    """

    slot: int

    @property
    def ports(self) -> Mapping[str, int]:
        """The control plane's loopback ports by name. They are below the kernel's ephemeral port range."""
        names = ("api", "etcd", "etcd-peer", "controller-manager", "scheduler")
        return {name: 26440 + 10 * self.slot + offset for offset, name in enumerate(names)}

    @property
    def bridge(self) -> str:
        """The name of the bridge device that connects the nodes and the host."""
        return f"aw{self.slot}br"

    def veth(self, node: int) -> str:
        """Return the name of the host's end of the veth pair that connects a node."""
        return f"aw{self.slot}n{node}"

    @property
    def host_ip(self) -> str:
        """The host's IP address on the bridge."""
        return f"10.200.{self.slot}.1"

    @property
    def node_network(self) -> str:
        """The CIDR of the bridge network, which contains the host and the nodes."""
        return f"10.200.{self.slot}.0/24"

    def node_ip(self, node: int) -> str:
        """Return a node's IP address on the bridge."""
        return f"10.200.{self.slot}.{1 + node}"

    @property
    def pod_network(self) -> str:
        """The CIDR that contains the pod addresses of all nodes."""
        return f"10.{210 + self.slot}.0.0/16"

    def pod_cidr(self, node: int) -> str:
        """Return the CIDR of one node's pods."""
        return f"10.{210 + self.slot}.{node}.0/24"

    @property
    def service_network(self) -> str:
        """The CIDR of the cluster IPs of Services."""
        return f"10.{230 + self.slot}.0.0/16"

    @property
    def kubernetes_ip(self) -> str:
        """The cluster IP through which pods reach the API server."""
        return f"10.{230 + self.slot}.0.1"

    @property
    def dns_ip(self) -> str:
        """The cluster IP through which pods reach CoreDNS."""
        return f"10.{230 + self.slot}.0.10"

    @property
    def server(self) -> str:
        """The URL of the API server for clients on the host."""
        return f"https://127.0.0.1:{self.ports['api']}"

    @property
    def server_for_nodes(self) -> str:
        """The URL of the API server for nodes, which reach it through a TCP forwarder on the bridge."""
        return f"https://{self.host_ip}:{API_PORT_FOR_NODES}"


def folders(name: str) -> Folders:
    """Return the paths of the named cluster. Raise ClusterError if the name is invalid."""
    if not _NAME_PATTERN.fullmatch(name):
        raise ClusterError(f"invalid cluster name {name!r}: use 1-32 lowercase letters, digits and dashes")
    return Folders(cache_dir() / "cluster", name)


def cache_dir() -> Path:
    """Return the user's cache directory for this project."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").absolute() / "agent-world"
