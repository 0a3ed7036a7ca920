"""The local provider, which runs a cluster as processes and namespaces on this machine.

Startup steps overlap where possible: for example, the nodes are created while the API server starts. Every step skips
the components that are already running, so `up` also repairs a cluster after a fault.
"""

import os
import platform
import shutil
import signal
import subprocess
import time
from contextlib import AbstractContextManager
from pathlib import Path

from . import addons, binaries, cgroups, control_plane, debian, images, network_policies, node, pki, prebuilt, slots
from .api import Api
from .commands import ClusterError
from .node import Machine, Node
from .processes import Processes
from .progress import elapsed, say, step
from .settings import MAX_NODES, Addresses, Folders

_FAULT_SIGNALS = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP, "thaw": signal.SIGCONT}


class Local:
    """A cluster that consists of processes and Linux namespaces on this machine. Managing it requires root."""

    kind = "local"

    def __init__(self, folders: Folders) -> None:
        self.folders = folders
        self._build = _choose_build(folders)
        self.binaries = prebuilt.locate(folders.cache) if self._build == "prebuilt" else binaries.locate(folders.cache)
        self.processes = Processes(pids=folders.pids, logs=folders.logs, path=self.binaries.path)

    def missing_prerequisites(self) -> list[str]:
        """Return everything that prevents building and running a cluster here, each with its remedy."""
        if platform.system() != "Linux":
            return [f"a local cluster needs Linux, and this is {platform.system()}; use Docker and kind"]
        problems = [_check_root(), self._check_cache_dir()]
        if not self.binaries.built:
            problems.append(binaries.check_go())
        if shutil.which("apt-get") is None and (packages := debian.missing()):
            problems.append("system packages are missing; install the equivalent of Debian's " + " ".join(packages))
        return [problem for problem in problems if problem]

    def build(self) -> None:
        """Install the Debian packages, build the binaries and create the system images, skipping any that exist."""
        debian.install()
        binaries.build(self.binaries, prebuilt.install if self._build == "prebuilt" else binaries.compile_all)
        images.ensure_system_images(self.binaries)

    def up(self, nodes: int) -> None:
        """Start the cluster with at least this many nodes. Components that are already running are left alone.

        If the cluster was down and the start fails, the components that were started are stopped again.
        """
        self._check_can_start(nodes)
        with self._locked():
            if (recorded := _recorded_build(self.folders)) not in (None, self._build):
                raise ClusterError(
                    f"cluster {self.folders.name} was created with CLUSTER_BUILD={recorded}, whose data other versions"
                    " cannot read; use that setting or another --name, or delete the cluster with `down --purge`"
                )
            self.build()
            if self._build == "prebuilt":
                (self.folders.state / "prebuilt").touch()
            node_numbers = sorted({*self._started_nodes(), *range(1, nodes + 1)})
            addresses = slots.claim(self.folders)
            machine = self._machine(addresses)
            if self._all_running(node_numbers, machine):
                say(f"cluster {self.folders.name} is already up: {_format_count(len(node_numbers))}")
                return
            was_down = not self.processes.names()
            self.processes.stop_unrecorded()
            try:
                self._start(machine, [Node(machine, number) for number in node_numbers])
            except BaseException:
                if was_down:
                    say("stopping the components that were started; run `logs` to see their logs")
                    self._stop(machine)
                raise

    def _start(self, machine: Machine, nodes: list[Node]) -> None:
        started_at = time.monotonic()
        with step("certificates and control plane"):
            pki.create(self.folders, machine.addresses)
            control_plane.start_storage_and_server(self.folders, machine.addresses, self.processes)
            node.start_forwarder(machine)
        with step(f"{_format_count(len(nodes))}: namespaces, containerd, images"):
            node.run_in_parallel(nodes, Node.create)
        api = Api(self.folders, machine.addresses)
        with step("API server"):
            control_plane.start_controllers(self.folders, machine.addresses, self.processes, api)
        with step("kubelets, NetworkPolicies, DNS, volumes"):
            addons.apply(machine)
            for cluster_node in nodes:
                cluster_node.join()
            addons.start(machine, nodes[0])
            for cluster_node in nodes:
                cluster_node.wait_ready(api)
                network_policies.enforce(cluster_node)
            addons.wait_ready(machine, nodes[0])
            default_account = "/api/v1/namespaces/default/serviceaccounts/default"
            control_plane.wait(self.processes, control_plane.CONTROLLERS, lambda: api.exists(default_account))
        say(f"cluster {self.folders.name} is up: {_format_count(len(nodes))} ready after {elapsed(started_at)}")
        say(f"export KUBECONFIG={self.folders.kubeconfig}")

    def down(self, *, purge: bool) -> None:
        """Stop all processes and remove the network devices and cgroups. With ``purge``, also delete the state."""
        _require_root()
        addresses = slots.recorded(self.folders)
        if addresses is None and not self.folders.state.exists():
            say(f"cluster {self.folders.name} is already down")
            return
        with self._locked():
            started_at = time.monotonic()
            outcome = "is down" if self.processes.names() else "is already down"
            # Clean up even if no process is recorded. A killed run may have left devices and cgroups, which are found
            # by name.
            if addresses is not None:
                self._stop(self._machine(addresses))
            say(f"cluster {self.folders.name} {outcome}, {elapsed(started_at)}")
            if purge:
                _remove_tree(self.folders.state)
                say(f"deleted the state of cluster {self.folders.name}")

    def _stop(self, machine: Machine) -> None:
        self.processes.stop([addons.PROVISIONER], seconds=1)
        nodes = [Node(machine, number) for number in node.known_numbers(self.folders)]
        with step("stopping nodes"):
            node.run_in_parallel(nodes, Node.remove)
            node.remove_bridge(machine)
            cgroups.remove(self.folders)
        with step("stopping control plane"):
            control_plane.stop(self.processes)
            self.processes.stop_unrecorded()
        if remaining := self.processes.names():
            raise ClusterError(f"components still have PID files after the shutdown: {', '.join(remaining)}")

    def image(self, targets: list[str], tag: str) -> list[str]:
        """Build targets of our Dockerfile with buildah and return the image names."""
        _require_root()
        names = [images.name_for_target(target, tag) for target in targets]
        debian.install()
        base = images.ensure_base()
        for target in targets:
            images.build(target, tag, base=base)
        return names

    def save(self, image: str, target: Path) -> None:
        """Export an image from buildah's store to the archive file ``target``."""
        images.pack(image, target)

    def load(self, references: list[str]) -> None:
        """Import images into every running node, and record them for nodes that are added later."""
        _require_root()
        archives = [images.ensure_archive(image, self.folders.images) for image in references]
        with self._locked():
            numbers = self._running_nodes()
            addresses = slots.recorded(self.folders)
            if addresses is None or not numbers:
                raise ClusterError(f"cluster {self.folders.name} is not up")
            self.folders.loaded.mkdir(exist_ok=True)
            for path in archives:
                link = self.folders.loaded / str(path).replace("/", "%")
                if not link.is_symlink():
                    link.symlink_to(path)
            machine = self._machine(addresses)
            with step(f"loading {_format_count(len(archives), 'image')} into {_format_count(len(numbers))}"):
                node.run_in_parallel(
                    [Node(machine, number) for number in numbers], lambda cluster_node: cluster_node.load(archives)
                )

    def fault(self, action: str, component: str) -> None:
        """Kill, freeze or thaw a component by sending it a signal.

        A whole node can only be killed. `up` restarts killed components.
        """
        _require_root()
        if action != "kill" and component.removeprefix("node").isdigit():
            raise ClusterError(
                f"a node can only be killed; to {action} a component, give its name, such as {component}-kubelet"
            )
        self.processes.signal(component, _FAULT_SIGNALS[action])
        say(f"cluster {self.folders.name}: {action} {component}")

    def status(self) -> bool:
        """Print the cluster's addresses, processes and nodes.

        Return whether every recorded process is running and every node is Ready.
        """
        addresses, names = slots.recorded(self.folders), self.processes.names()
        if addresses is None or not names:
            print(f"cluster {self.folders.name} is down")
            return False
        print(f"cluster     {self.folders.name} (local, slot {addresses.slot})")
        print(f"server      {addresses.server}")
        print(f"kubeconfig  {self.folders.kubeconfig}")
        networks = f"nodes {addresses.node_network}, pods {addresses.pod_network}, services {addresses.service_network}"
        print(f"networks    {networks}")
        running = [name for name in names if self.processes.alive(name)]
        for name in names:
            record = self.processes.recorded(name)
            print(f"  {'running' if name in running else 'DEAD':<9}{name:<26}{record.pid if record else ''}")
        if control_plane.SERVER not in running:
            return False
        print(self._kubectl("get", "nodes", "--output=wide").rstrip())
        api = Api(self.folders, addresses)
        return running == names and all(api.node_ready(f"node{number}") for number in self._started_nodes())

    def logs(self, component: str | None, *, lines: int, follow: bool) -> None:
        """Print the last lines of a component's log, or list the log files if ``component`` is None.

        A name without a node prefix, such as "kubelet", selects that component on all nodes.
        """
        log_files = {path.name.removesuffix(".log"): path for path in sorted(self.folders.logs.glob("*.log"))}
        if component is None:
            for name, path in log_files.items():
                print(f"{name:<34}{path.stat().st_size:>10} bytes  {path}")
            return
        selected = [
            path for name, path in log_files.items() if name == component or name.partition("-")[2] == component
        ]
        if not selected:
            raise ClusterError(
                f"unknown component {component!r}; available components: {', '.join(log_files) or 'none'}"
            )
        command = ["tail", f"--lines={lines}", *(["--follow=name"] if follow else []), *map(str, selected)]
        subprocess.run(command, check=False)

    def kubeconfig(self) -> Path:
        """Return the path of the admin kubeconfig. Raise ClusterError if the cluster does not exist."""
        if not self.folders.kubeconfig.exists():
            raise ClusterError(f"cluster {self.folders.name} does not exist; create it with `up`")
        return self.folders.kubeconfig

    def program(self, name: str) -> str:
        """Return the path of kubectl or helm. Raise ClusterError if it has not been built."""
        if not self.binaries.built:
            raise ClusterError("the cluster components have not been built; run `build` first")
        return str(self.binaries.bin / name)

    def _machine(self, addresses: Addresses) -> Machine:
        return Machine(self.folders, addresses, self.binaries, self.processes)

    def _locked(self) -> AbstractContextManager[None]:
        self.folders.state.mkdir(parents=True, exist_ok=True)
        return slots.locked(self.folders.state / ".lock", waiting_for=f"another run for cluster {self.folders.name}")

    def _started_nodes(self) -> list[int]:
        """Return the numbers of the nodes that were started since the last `down`, including nodes that have died."""
        return [number for number in node.known_numbers(self.folders) if self.processes.recorded(f"node{number}")]

    def _running_nodes(self) -> list[int]:
        return [number for number in self._started_nodes() if self.processes.alive(f"node{number}")]

    def _all_running(self, node_numbers: list[int], machine: Machine) -> bool:
        shared_components = (*control_plane.COMPONENTS, node.FORWARDER, addons.PROVISIONER, "node1-coredns")
        return all(self.processes.alive(name) for name in shared_components) and all(
            Node(machine, n).alive() for n in node_numbers
        )

    def _kubectl(self, *arguments: str) -> str:
        return addons.kubectl(self.binaries, self.folders, *arguments)

    def _check_can_start(self, nodes: int) -> None:
        """Raise ClusterError if `up` cannot run with this user, number of nodes or cache directory."""
        _require_root()
        if not 1 <= nodes <= MAX_NODES:
            raise ClusterError(f"--nodes must be between 1 and {MAX_NODES}")
        if problem := self._check_cache_dir():
            raise ClusterError(problem)

    def _check_cache_dir(self) -> str | None:
        """Return an error message if the nodes would not be able to see the cache directory, or None."""
        for hidden in ("/run", "/var"):  # Each node mounts its own directories over these.
            if self.folders.cache.resolve().is_relative_to(hidden):
                return f"{self.folders.cache} is under {hidden}; set XDG_CACHE_HOME to another directory"
        return None


def _choose_build(folders: Folders) -> str:
    """Return "prebuilt" or "source". CLUSTER_BUILD takes precedence, then the build that created the cluster."""
    requested = os.environ.get("CLUSTER_BUILD", "")
    if requested not in ("", "prebuilt", "source"):
        raise ClusterError(f"CLUSTER_BUILD must be prebuilt or source, not {requested!r}")
    return requested or _recorded_build(folders) or ("prebuilt" if prebuilt.is_available() else "source")


def _recorded_build(folders: Folders) -> str | None:
    """Return the build that wrote the cluster's data, or None for a new cluster."""
    if (folders.state / "prebuilt").exists():
        return "prebuilt"
    return "source" if (folders.state / "etcd").exists() else None


def _format_count(number: int, noun: str = "node") -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"


def _check_root() -> str | None:
    if os.geteuid() == 0:
        return None
    return "a local cluster needs root (namespaces, bridge, control groups); run it with sudo, or use Docker and kind"


def _require_root() -> None:
    if problem := _check_root():
        raise ClusterError(problem)


def _remove_tree(directory: Path) -> None:
    """Delete a directory tree. Raise ClusterError if it contains a mount point, whose files may not be ours."""
    mount_points = [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines()]
    if mounted := [path for path in mount_points if Path(path).is_relative_to(directory)]:
        raise ClusterError(f"not removing {directory}: still mounted: {', '.join(mounted)}")
    shutil.rmtree(directory)
