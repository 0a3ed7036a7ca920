"""Run etcd, the API server, the controller manager and the scheduler as host processes that listen on loopback."""

from collections.abc import Callable

from .api import Api, healthy
from .commands import ClusterError, wait_until
from .processes import Processes
from .settings import Addresses, Folders
from .slots import busy_ports

ETCD, SERVER, CONTROLLERS, SCHEDULER = "etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"
COMPONENTS = (ETCD, SERVER, CONTROLLERS, SCHEDULER)


def start_storage_and_server(folders: Folders, addresses: Addresses, processes: Processes) -> None:
    """Start etcd, wait until it is healthy, and start the API server.

    We do not wait for the API server, so that the nodes can be created while it starts. Raise ClusterError if another
    program uses one of the cluster's ports.
    """
    if not any(processes.alive(name) for name in COMPONENTS) and (busy := busy_ports(addresses)):
        ports = ", ".join(str(port) for port in busy)
        raise ClusterError(
            f"port {ports} is in use; free it, or delete the cluster with `down --purge` to get new ports"
        )
    if not processes.alive(ETCD):
        processes.spawn(ETCD, _etcd_command(folders, addresses))
    url = f"http://127.0.0.1:{addresses.ports['etcd']}/health"
    wait(processes, ETCD, lambda: healthy(url))
    if not processes.alive(SERVER):
        processes.spawn(SERVER, _api_server_command(folders, addresses))


def start_controllers(folders: Folders, addresses: Addresses, processes: Processes, api: Api) -> None:
    """Wait until the API server is ready, then start the controller manager and the scheduler."""
    wait(processes, SERVER, api.ready)
    for name, command in (
        (CONTROLLERS, _controller_manager_command(folders, addresses)),
        (SCHEDULER, _scheduler_command(folders, addresses)),
    ):
        if not processes.alive(name):
            processes.spawn(name, command)


def stop(processes: Processes) -> None:
    """Stop the control plane, with etcd last."""
    processes.stop((SCHEDULER, CONTROLLERS), seconds=3)
    processes.stop((SERVER,), seconds=5)
    processes.stop((ETCD,), seconds=5)


def wait(processes: Processes, name: str, condition: Callable[[], bool]) -> None:
    """Wait until the readiness condition of the component ``name`` is true.

    Raise ClusterError with the tail of its log if the component exits or the wait times out.
    """

    def is_ready() -> bool:
        processes.pid(name)  # Raises ClusterError if the process has exited.
        return condition()

    try:
        wait_until(is_ready, what=f"{name} to become ready")
    except ClusterError as error:
        raise ClusterError(f"{error}\n{processes.tail(name)}") from error


def _etcd_command(folders: Folders, addresses: Addresses) -> list[str]:
    client = f"http://127.0.0.1:{addresses.ports['etcd']}"
    peer = f"http://127.0.0.1:{addresses.ports['etcd-peer']}"
    return [
        "etcd", "--name=local", f"--data-dir={folders.state / 'etcd'}", "--log-level=warn",
        "--unsafe-no-fsync",  # Much faster. The data still survives kill -9, but not a power failure.
        f"--listen-client-urls={client}", f"--advertise-client-urls={client}",
        f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=local={peer}",
    ]  # fmt: skip


def _api_server_command(folders: Folders, addresses: Addresses) -> list[str]:
    pki = folders.pki
    return [
        "kube-apiserver",
        f"--etcd-servers=http://127.0.0.1:{addresses.ports['etcd']}",
        "--bind-address=127.0.0.1",
        f"--secure-port={addresses.ports['api']}",
        f"--advertise-address={addresses.host_ip}",
        "--endpoint-reconciler-type=none",  # templates/addons.yaml declares the endpoint, which has another port.
        f"--service-cluster-ip-range={addresses.service_network}",
        "--authorization-mode=Node,RBAC",
        "--enable-admission-plugins=NodeRestriction",
        # Mutating admission policies are on by default only since Kubernetes 1.36.
        "--feature-gates=MutatingAdmissionPolicy=true",
        "--runtime-config=admissionregistration.k8s.io/v1beta1=true",
        "--allow-privileged=true",
        f"--client-ca-file={pki}/ca.crt",
        f"--tls-cert-file={pki}/apiserver.crt",
        f"--tls-private-key-file={pki}/apiserver.key",
        f"--service-account-key-file={pki}/service-account.pub",
        f"--service-account-signing-key-file={pki}/service-account.key",
        "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
        f"--kubelet-client-certificate={pki}/kubelet-client.crt",
        f"--kubelet-client-key={pki}/kubelet-client.key",
        "--kubelet-preferred-address-types=InternalIP",
        f"--requestheader-client-ca-file={pki}/ca.crt",
        "--requestheader-allowed-names=front-proxy-client",
        "--requestheader-username-headers=X-Remote-User",
        "--requestheader-group-headers=X-Remote-Group",
        "--requestheader-extra-headers-prefix=X-Remote-Extra-",
        f"--proxy-client-cert-file={pki}/front-proxy.crt",
        f"--proxy-client-key-file={pki}/front-proxy.key",
    ]


def _kubeconfig_flags(path: str) -> list[str]:
    return [f"--{purpose}kubeconfig={path}" for purpose in ("", "authentication-", "authorization-")]


def _controller_manager_command(folders: Folders, addresses: Addresses) -> list[str]:
    pki = folders.pki
    return [
        "kube-controller-manager",
        *_kubeconfig_flags(f"{pki}/controller-manager.kubeconfig"),
        "--bind-address=127.0.0.1",
        f"--secure-port={addresses.ports['controller-manager']}",
        "--leader-elect=false",
        "--use-service-account-credentials=true",
        f"--service-account-private-key-file={pki}/service-account.key",
        f"--root-ca-file={pki}/ca.crt",
        f"--cluster-signing-cert-file={pki}/ca.crt",
        f"--cluster-signing-key-file={pki}/ca.key",
        "--allocate-node-cidrs=false",
        f"--service-cluster-ip-range={addresses.service_network}",
    ]


def _scheduler_command(folders: Folders, addresses: Addresses) -> list[str]:
    return [
        "kube-scheduler",
        *_kubeconfig_flags(f"{folders.pki}/scheduler.kubeconfig"),
        "--bind-address=127.0.0.1",
        f"--secure-port={addresses.ports['scheduler']}",
        "--leader-elect=false",
    ]
