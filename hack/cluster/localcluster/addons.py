"""Cluster add-ons: CoreDNS, the volume provisioner, and their Kubernetes objects."""

from .api import healthy
from .binaries import Binaries
from .commands import run
from .control_plane import wait
from .node import Machine, Node, render
from .settings import API_PORT_FOR_NODES, BUSYBOX_IMAGE, Folders

PROVISIONER = "volumes"


def apply(machine: Machine) -> None:
    """Apply the Kubernetes objects that kube-proxy, CoreDNS and the volume provisioner need."""
    manifest = machine.folders.state / "addons.yaml"
    render("addons.yaml", manifest, _template_values(machine))
    kubectl(machine.binaries, machine.folders, "apply", "--filename", str(manifest))


def start(machine: Machine, first_node: Node) -> None:
    """Start CoreDNS on the first node and the volume provisioner on the host, unless they are already running."""
    first_node.spawn("coredns", [str(machine.binaries.bin / "coredns"), "-conf", f"{first_node.folder}/etc/Corefile"])
    if not machine.processes.alive(PROVISIONER):
        _start_provisioner(machine)


def wait_ready(machine: Machine, first_node: Node) -> None:
    """Wait until CoreDNS reports that it is ready."""
    url = f"http://{machine.addresses.node_ip(1)}:8181/ready"
    wait(machine.processes, f"{first_node.name}-coredns", lambda: healthy(url))


def _template_values(machine: Machine) -> dict[str, str]:
    addresses = machine.addresses
    return {
        "api_port": str(API_PORT_FOR_NODES),
        "host_ip": addresses.host_ip,
        "dns_ip": addresses.dns_ip,
        "node1_ip": addresses.node_ip(1),
        "busybox_image": BUSYBOX_IMAGE,
    }


def kubectl(binaries: Binaries, folders: Folders, *arguments: str) -> str:
    """Run kubectl with the cluster's admin kubeconfig and return its standard output."""
    return run([binaries.bin / "kubectl", "--kubeconfig", folders.kubeconfig, *arguments])


def _start_provisioner(machine: Machine) -> None:
    """Start local-path-provisioner, the volume provisioner that kind also uses.

    The built-in hostPath provisioner creates directories that a non-root pod cannot write to.
    """
    folders = machine.folders
    folders.volumes.mkdir(exist_ok=True)
    helper, config = folders.state / "volume-helper.yaml", folders.state / "volumes.json"
    render("volume-helper.yaml", helper, _template_values(machine))
    paths = f'[{{"node": "DEFAULT_PATH_FOR_NON_LISTED_NODES", "paths": ["{folders.volumes}"]}}]'
    config.write_text(f'{{"nodePathMap": {paths}}}\n')
    machine.processes.spawn(
        PROVISIONER,
        [
            machine.binaries.bin / "local-path-provisioner",
            "start",
            f"--config={config}",
            f"--kubeconfig={folders.kubeconfig}",
            "--namespace=local-path-storage",
            f"--helper-image={BUSYBOX_IMAGE}",
            f"--helper-pod-file={helper}",
            "--provisioner-name=rancher.io/local-path",
            "--service-account-name=local-path-provisioner",
            "--configmap-name=local-path-config",
        ],
    )
