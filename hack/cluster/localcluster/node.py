"""A Kubernetes node that consists of containerd, kubelet, kube-proxy and a policy controller in Linux namespaces.

Each node has its own mount, network, PID, UTS and IPC namespaces. Its /run and /var are private, so the components keep
their default paths without writing to the host's.

PID 1 is a shell that reaps orphans. When it exits, the kernel kills all processes of the node and removes its mounts
and its network. `down` stops nodes this way, and tests use it to simulate a power failure.
"""

import os
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from string import Template

from . import cgroups, pki
from .api import Api, healthy
from .binaries import Binaries
from .commands import ClusterError, run, uninterrupted, wait_until
from .control_plane import wait
from .debian import find
from .processes import Processes
from .settings import API_PORT_FOR_NODES, BUSYBOX_IMAGE, MAX_NODES, PAUSE_IMAGE, TOOL_DIR, Addresses, Folders

FORWARDER = "forwarder"
POLICY_CONTROLLER = "network-policies"
DEVICES = Path("/sys/class/net")
# The script that runs as a node's PID 1. Its arguments are the host name and the node's directory. Before it exits, it
# kills and reaps the other processes of its PID namespace. The kernel would kill them too, but discard their CPU time.
_INIT_SCRIPT = """
set -e
test $$ = 1
hostname "$1"
mount --make-rshared /
mount -t tmpfs -o mode=755 run /run
mount --bind "$2/var" /var
mkdir -p /var/lib /var/log /var/tmp /run/lock
touch /run/node-is-up
trap 'kill -KILL -1; while kill -0 -1 2>/dev/null; do sleep 0.02; done; exit 0' TERM INT
while :; do sleep 3600 & wait $!; done
"""


@dataclass(frozen=True)
class Machine:
    """The host resources that all nodes of a cluster share: directories, addresses, binaries and process records."""

    folders: Folders
    addresses: Addresses
    binaries: Binaries
    processes: Processes


class Node:
    """One node of a local cluster. Nodes are numbered from 1."""

    def __init__(self, machine: Machine, number: int) -> None:
        self.machine = machine
        self.number = number
        self.name = f"node{number}"
        self.folder = machine.folders.node(number)
        self._kubelet_started_at = 0

    @property
    def components(self) -> tuple[str, ...]:
        """The names under which the node's processes are recorded and logged."""
        return tuple(f"{self.name}-{part}" for part in ("containerd", "kubelet", "kube-proxy", POLICY_CONTROLLER))

    def alive(self) -> bool:
        """Return whether the node's init process and all its components are running."""
        return all(self.machine.processes.alive(name) for name in (self.name, *self.components))

    def nsenter_prefix(self) -> list[str]:
        """Return the nsenter prefix that runs a command in the node's namespaces."""
        return ["nsenter", "-t", str(self.machine.processes.pid(self.name)), "-m", "-n", "-p", "-u", "-i", "--"]

    def spawn(self, component: str, command: list[str]) -> None:
        """Start a component in the node's namespaces, unless it is already running."""
        name = f"{self.name}-{component}"
        if not self.machine.processes.alive(name):
            self.machine.processes.spawn(name, [*self.nsenter_prefix(), *command], nested=True)

    def create(self) -> None:
        """Create the node's namespaces and network if necessary, start containerd, and import the images.

        This does not need the API server.
        """
        if not self.machine.processes.alive(self.name):
            self.remove()
            cgroups.create(self.machine.folders, self.number)
            self._start_namespaces()
            self._connect()
        pki.create_node(self.machine.folders, self.machine.addresses, self.number)
        self._configure()
        self.spawn(
            "containerd", [str(self.machine.binaries.bin / "containerd"), "-c", f"{self.folder}/etc/containerd.toml"]
        )
        wait(self.machine.processes, f"{self.name}-containerd", self._containerd_responds)
        # Imports are recorded by path and modification time, so an unchanged archive is not imported twice.
        system_images = sorted(self.machine.binaries.images.glob("*.tar"))
        loaded = [Path(os.readlink(link)) for link in sorted(self.machine.folders.loaded.glob("*"))]
        self.load(system_images + [path for path in loaded if path.exists()])

    def join(self) -> None:
        """Start kubelet and kube-proxy, which register the node with the API server and need it to be running."""
        etc = f"{self.folder}/etc"
        kubelet = [f"--config={etc}/kubelet.yaml", f"--kubeconfig={self.machine.folders.pki}/{self.name}.kubeconfig"]
        kubelet += [f"--hostname-override={self.name}", f"--node-ip={self.machine.addresses.node_ip(self.number)}"]
        if not self.machine.processes.alive(f"{self.name}-kubelet"):
            self._kubelet_started_at = int(time.time())
        self.spawn("kubelet", [str(self.machine.binaries.bin / "kubelet"), *kubelet])
        self.spawn("kube-proxy", [str(self.machine.binaries.bin / "kube-proxy"), f"--config={etc}/kube-proxy.yaml"])

    def wait_ready(self, api: Api) -> None:
        """Wait until the API server reports the node as Ready and kube-proxy has installed its Service rules."""
        wait(
            self.machine.processes,
            f"{self.name}-kubelet",
            lambda: api.node_ready(self.name, since=self._kubelet_started_at),
        )
        url = f"http://{self.machine.addresses.node_ip(self.number)}:10256/healthz"
        wait(self.machine.processes, f"{self.name}-kube-proxy", lambda: healthy(url))

    def load(self, archives: list[Path]) -> None:
        """Import image archives into containerd, skipping any that have not been modified since their last import."""
        marker_dir = self.folder / "imported"
        marker_dir.mkdir(exist_ok=True)
        for archive in archives:
            marker = marker_dir / str(archive).replace("/", "%")
            mtime = str(archive.stat().st_mtime_ns)
            if not marker.exists() or marker.read_text() != mtime:
                run(
                    [
                        *self.nsenter_prefix(),
                        self.machine.binaries.bin / "ctr",
                        "-n",
                        "k8s.io",
                        "images",
                        "import",
                        archive,
                    ]
                )
                marker.write_text(mtime)

    def remove(self) -> None:
        """Kill the node's processes, and remove its veth pair and cgroups. The contents of its /var are kept."""
        processes = self.machine.processes
        processes.stop([self.name], seconds=5)
        components = [name for name in processes.names() if name.startswith(f"{self.name}-")]
        processes.stop(components, seconds=5)
        remove_device(self.machine.addresses.veth(self.number))
        cgroups.remove(self.machine.folders, self.number)

    def _start_namespaces(self) -> None:
        (self.folder / "var").mkdir(parents=True, exist_ok=True)
        processes = self.machine.processes
        namespace_flags = ["--mount", "--net", "--pid", "--uts", "--ipc", "--mount-proc", "--propagation", "private"]
        shell = ["bash", "-c", _INIT_SCRIPT, "node", self.name, str(self.folder)]
        processes.spawn(self.name, ["unshare", *namespace_flags, "--fork", "--kill-child", *shell], nested=True)

        def has_started() -> bool:
            return Path(f"/proc/{processes.pid(self.name)}/root/run/node-is-up").exists()

        wait_until(has_started, what=f"{self.name} to start")

    def _connect(self) -> None:
        """Attach the node to the bridge, and set up routes and forwarding between its pods, other nodes and the
        host.
        """
        addresses, pid = self.machine.addresses, self.machine.processes.pid(self.name)
        veth, ip = addresses.veth(self.number), addresses.node_ip(self.number)
        ensure_bridge(addresses)
        run(["ip", "link", "add", veth, "type", "veth", "peer", "name", "eth0", "netns", str(pid)])
        run(["ip", "link", "set", veth, "master", addresses.bridge, "up"])
        other_nodes = [other for other in range(1, MAX_NODES + 1) if other != self.number]
        node_commands = [
            "link set lo up",
            f"addr add {ip}/24 dev eth0",
            "link set eth0 up",
            f"route add default via {addresses.host_ip}",
        ]
        node_commands += [
            f"route add {addresses.pod_cidr(other)} via {addresses.node_ip(other)}" for other in other_nodes
        ]
        run(["nsenter", "-t", str(pid), "-n", "ip", "-batch", "-"], text="\n".join(node_commands) + "\n")
        host_commands = [f"route replace {addresses.pod_cidr(self.number)} via {ip}"]
        host_commands += [f"route replace {addresses.service_network} via {ip}"] if self.number == 1 else []
        run(["ip", "-batch", "-"], text="\n".join(host_commands) + "\n")
        for key in ("ip_forward", "conf/all/rp_filter", "conf/default/rp_filter"):
            value = "1" if key == "ip_forward" else "0"
            run([*self.nsenter_prefix(), "sh", "-c", f"echo {value} >/proc/sys/net/ipv4/{key}"])
        bridge_sysctl = (
            "/proc/sys/net/bridge/bridge-nf-call-iptables"  # This file exists only if br_netfilter is loaded.
        )
        run([*self.nsenter_prefix(), "sh", "-c", f"test ! -e {bridge_sysctl} || echo 1 >{bridge_sysctl}"])

    def _configure(self) -> None:
        """Write the configuration files of the node's components."""
        etc = self.folder / "etc"
        (etc / "cni").mkdir(parents=True, exist_ok=True)
        addresses = self.machine.addresses
        values = {
            "node": self.name,
            "node_ip": addresses.node_ip(self.number),
            "pods_of_node": addresses.pod_cidr(self.number),
            "pod_network": addresses.pod_network,
            "dns_ip": addresses.dns_ip,
            "cgroup": cgroups.path_of(self.machine.folders, self.number),
            "pki": str(self.machine.folders.pki),
            "conf": str(etc),
            "cni_bin": str(self.machine.binaries.cni),
            "runc": find("runc") or "runc",
            "pause_image": PAUSE_IMAGE,
            "busybox_image": BUSYBOX_IMAGE,
        }
        for name in ("containerd.toml", "kubelet.yaml", "kube-proxy.yaml", "Corefile"):
            render(name, etc / name, values)
        render("cni.conflist", etc / "cni" / "10-pods.conflist", values)
        (etc / "resolv.conf").write_text("nameserver 127.0.0.1\n")

    def _containerd_responds(self) -> bool:
        try:
            run([*self.nsenter_prefix(), self.machine.binaries.bin / "ctr", "version"])
        except ClusterError:
            return False
        return True


def render(template: str, target: Path, values: dict[str, str]) -> None:
    """Render a file from templates/ to ``target``.

    An unchanged file is not rewritten, because kube-proxy watches its configuration file for changes.
    """
    text = Template((TOOL_DIR / "templates" / template).read_text()).substitute(values)
    if not target.exists() or target.read_text() != text:
        target.write_text(text)


def remove_device(name: str) -> None:
    """Delete a network device if it exists.

    The kernel deletes a veth pair shortly after the namespace at its other end, so the device may vanish concurrently.
    """
    if (DEVICES / name).exists():
        try:
            run(["ip", "link", "delete", name])
        except ClusterError:
            if (DEVICES / name).exists():
                raise


def ensure_bridge(addresses: Addresses) -> None:
    """Create the cluster's bridge and assign the host's address to it, unless the bridge exists."""
    if not (DEVICES / addresses.bridge).exists():
        lines = [
            f"link add {addresses.bridge} type bridge",
            f"addr add {addresses.host_ip}/24 dev {addresses.bridge}",
            f"link set {addresses.bridge} up",
        ]
        run(["ip", "-batch", "-"], text="\n".join(lines) + "\n")


def start_forwarder(machine: Machine) -> None:
    """Start a TCP forwarder on the bridge, so that nodes can reach the API server, which listens only on loopback."""
    ensure_bridge(machine.addresses)
    if not machine.processes.alive(FORWARDER):
        host = machine.addresses.host_ip
        try:
            socket.create_server((host, API_PORT_FOR_NODES)).close()
        except OSError as error:
            raise ClusterError(
                f"cannot listen on {host}:{API_PORT_FOR_NODES}: {error.strerror}. Stop the program that uses this port,"
                " which may be another Kubernetes"
            ) from error
        listen = f"TCP-LISTEN:{API_PORT_FOR_NODES},bind={host},fork,reuseaddr,nodelay"
        target = f"TCP:127.0.0.1:{machine.addresses.ports['api']},nodelay"
        machine.processes.spawn(FORWARDER, ["socat", listen, target])


def remove_bridge(machine: Machine) -> None:
    """Stop the API server forwarder and delete the bridge, which also removes the cluster's routes from the host."""
    machine.processes.stop([FORWARDER], seconds=2)
    remove_device(machine.addresses.bridge)


def known_numbers(folders: Folders) -> list[int]:
    """Return the numbers of all nodes that have a directory in the cluster's state, whether or not they are running."""
    return sorted(int(path.name.removeprefix("node")) for path in folders.state.glob("node[1-9]"))


def run_in_parallel(nodes: list[Node], work: Callable[[Node], None]) -> None:
    """Call ``work`` for all nodes in parallel threads. The first error is raised after all calls have finished."""
    with ThreadPoolExecutor(max_workers=max(1, len(nodes))) as pool:
        with uninterrupted():  # The pool would not wait for a thread whose start was interrupted.
            futures = [pool.submit(work, node) for node in nodes]
        for future in futures:
            future.result()
