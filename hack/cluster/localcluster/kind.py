"""The kind provider, for machines on which Docker is running."""

import functools
import os
import shutil
import subprocess
import sys
from pathlib import Path

from . import images, kubernetes_tools
from .commands import ClusterError, run, succeeds, wait_until
from .progress import say, step
from .settings import REPOSITORY, TOOL_DIR, Folders

_CONTROL_PLANE = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy")
_COMPONENTS = (*_CONTROL_PLANE, "coredns", "kubelet", "containerd")
_PROGRAMS = ("docker", "kind", "kubectl")
_MAX_NODES = 9


class Kind:
    """A kind cluster, managed with the `docker`, `kind` and `kubectl` on the user's PATH."""

    kind = "kind"

    def __init__(self, folders: Folders) -> None:
        self.folders = folders

    def missing_prerequisites(self) -> list[str]:
        """Return everything that prevents running a cluster and the API server tests here, each with its remedy."""
        problems = [f"{name} is not on the PATH; install it" for name in _PROGRAMS if shutil.which(name) is None]
        if shutil.which("docker") and not docker_is_running():
            problems.append("`docker info` fails; start the Docker engine and give your user access to its socket")
        # kind has no kube-apiserver outside of its containers. Without another source, those tests would be skipped.
        if shutil.which("micromamba") is None and (missing := kubernetes_tools.find_toolsets()[0].missing):
            problems.append(f"the API server tests cannot run: {kubernetes_tools.describe_missing(missing)}")
        return problems

    def build(self) -> None:
        """Raise ClusterError if a required program is not on the PATH. This provider has nothing to build."""
        for name in _PROGRAMS:
            self.program(name)

    def up(self, nodes: int) -> None:
        """Create the cluster or start its stopped containers, and wait until all nodes are ready.

        Raise ClusterError if it exists with fewer schedulable nodes, because kind cannot add any.
        """
        if not 1 <= nodes <= _MAX_NODES:
            raise ClusterError(f"--nodes must be between 1 and {_MAX_NODES}, not {nodes}")
        self.build()
        self.folders.state.mkdir(parents=True, exist_ok=True)
        if self._exists():
            self._resume(nodes)
        else:
            config = self.folders.state / "kind.yaml"
            config.write_text(configuration(nodes))
            options = [*self._name_option(), f"--config={config}", self._kubeconfig_option()]
            if image := os.environ.get("CLUSTER_KIND_IMAGE"):
                options.append(f"--image={image}")
            with step(f"kind cluster {self.folders.name}"):
                run(["kind", "create", "cluster", *options])
        with step("nodes"):
            for name in self._containers():
                wait_until(functools.partial(self._is_ready, name), what=f"node {name}; see `logs kubelet`")
        say(f"export KUBECONFIG={self.folders.kubeconfig}")

    def _resume(self, nodes: int) -> None:
        """Start the containers of an existing cluster that are stopped or paused, and export its kubeconfig."""
        states = self._container_states()
        schedulable = max(len(states) - 1, 1)
        if schedulable < nodes:
            raise ClusterError(
                f"cannot grow cluster {self.folders.name} from {schedulable} to {nodes} nodes, because kind cannot add"
                " nodes. Create another cluster with --name, or delete this one and its volumes with `down --purge`"
            )
        for name, state in states.items():
            if state != "running":
                with step(f"starting {name}"):
                    run(["docker", "unpause" if state == "paused" else "start", name])
        # kind reads the kubeconfig from the control plane's container, which must therefore run first.
        run(["kind", "export", "kubeconfig", *self._name_option(), self._kubeconfig_option()])

    def _is_ready(self, node: str) -> bool:
        """Return whether a node is Ready and its kubelet answers. After a restart, the condition alone is stale."""
        kubectl = ["kubectl", self._kubeconfig_option()]
        checks = (
            ["get", f"--raw=/api/v1/nodes/{node}/proxy/healthz"],
            ["wait", f"node/{node}", "--for=condition=Ready", "--timeout=10s"],
        )
        return all(succeeds([*kubectl, *check], seconds=20) for check in checks)

    def down(self, *, purge: bool) -> None:
        """Stop the cluster's containers. With ``purge``, delete them with all their data, and our state directory."""
        exists = self._exists()
        if exists and purge:
            with step(f"deleting kind cluster {self.folders.name}"):
                run(["kind", "delete", "cluster", *self._name_option(), self._kubeconfig_option()])
        elif exists:
            with step(f"stopping kind cluster {self.folders.name}"):
                run(["docker", "stop", *self._containers()])
        self.folders.kubeconfig.unlink(missing_ok=True)
        if purge and self.folders.state.exists():
            shutil.rmtree(self.folders.state)
        say(f"cluster {self.folders.name} is down")

    def image(self, targets: list[str], tag: str) -> list[str]:
        """Build targets of our Dockerfile with Docker and return the image names."""
        names = [images.name_for_target(target, tag) for target in targets]
        for target, name in zip(targets, names, strict=True):
            with step(f"image {name}"):
                build_args = images.pip_build_args({k: v for k, v in os.environ.items() if k == "PIP_INDEX_URL"})
                command = ["docker", "build", f"--target={target}", f"--tag={name}", *build_args, str(REPOSITORY)]
                # The build takes minutes, and only its own output names the cause of a failure.
                if subprocess.run(command, stdout=sys.stderr, check=False).returncode:
                    raise ClusterError(f"cannot build {name}; see Docker's output above")
        return names

    def save(self, image: str, target: Path) -> None:
        """Export an image from Docker to the archive file ``target``."""
        run(["docker", "save", "--output", str(target), image])

    def load(self, references: list[str]) -> None:
        """Load images into every node. Each item is an image name or the path of an archive."""
        for image in references:
            subcommand = "image-archive" if image.endswith((".tar", ".oci")) else "docker-image"
            with step(f"loading {image}"):
                run(["kind", "load", subcommand, image, *self._name_option()])

    def status(self) -> bool:
        """Print the cluster's nodes, and return whether all their containers run and every node is Ready."""
        states = self._container_states() if self._exists() else {}
        if "running" not in states.values():
            print(f"cluster {self.folders.name} is down")
            return False
        if stopped := [f"{name} is {state}" for name, state in states.items() if state != "running"]:
            print(f"cluster {self.folders.name} is partly down: {', '.join(stopped)}; repair it with `up`")
            return False
        print(f"cluster     {self.folders.name} (kind)")
        print(f"kubeconfig  {self.kubeconfig()}")
        get_nodes = ["kubectl", f"--kubeconfig={self.kubeconfig()}", "get", "nodes"]
        print(run([*get_nodes, "--output=wide"]).rstrip())
        ready_query = "jsonpath={.items[*].status.conditions[?(@.type=='Ready')].status}"
        return set(run([*get_nodes, f"--output={ready_query}"]).split()) == {"True"}

    def logs(self, component: str | None, *, lines: int, follow: bool) -> None:
        """Print a component's log, or list the components if ``component`` is None.

        The logs of kubelet and containerd come from each node's journal, and all others from the component's pods.
        """
        if component is None:
            print("\n".join(_COMPONENTS))
        elif component not in _COMPONENTS:
            raise ClusterError(f"unknown component {component!r}; available components: {', '.join(_COMPONENTS)}")
        elif component in ("kubelet", "containerd"):
            arguments = [
                "journalctl",
                "--no-pager",
                f"--unit={component}",
                f"--lines={lines}",
                *(["--follow"] if follow else []),
            ]
            commands = [["docker", "exec", name, *arguments] for name in self._containers()]
            if follow:
                _run_concurrently(commands)
            else:
                for command in commands:
                    subprocess.run(command, check=False)
        else:
            label = f"component={component}"
            if component in ("kube-proxy", "coredns"):
                label = f"k8s-app={'kube-dns' if component == 'coredns' else component}"
            arguments = ["--namespace=kube-system", "logs", f"--selector={label}", f"--tail={lines}", "--prefix"]
            command = ["kubectl", f"--kubeconfig={self.kubeconfig()}", *arguments, *(["--follow"] if follow else [])]
            subprocess.run(command, check=False)

    def fault(self, action: str, component: str) -> None:
        """Always raise ClusterError: with kind, the user has to pause or kill a node's container with Docker."""
        remedy = "pause, unpause or kill the container of a node with docker"
        raise ClusterError(f"cannot {action} {component}: {remedy}")

    def kubeconfig(self) -> Path:
        """Return the path of the admin kubeconfig. Raise ClusterError if the cluster is down."""
        if not self.folders.kubeconfig.exists():
            raise ClusterError(f"cluster {self.folders.name} is down; start it with `up`")
        return self.folders.kubeconfig

    def program(self, name: str) -> str:
        """Return the path of a program. Raise ClusterError if it is missing.

        The tests need Helm 4, so theirs is preferred. Any Helm on the PATH is enough to install the chart.
        """
        if name == "helm":
            toolset = kubernetes_tools.find_toolsets()[0]
            if name not in toolset.missing:
                return toolset.path(name)
        path = shutil.which(name)
        if path is None:
            raise ClusterError(f"the kind provider is selected, but {name} is not on the PATH; install it")
        return path

    def _exists(self) -> bool:
        return self.folders.name in run(["kind", "get", "clusters"]).split()

    def _containers(self) -> list[str]:
        """Return the names of the nodes' containers, including stopped ones. They are also the names of the nodes."""
        return sorted(run(["kind", "get", "nodes", *self._name_option()]).split())

    def _container_states(self) -> dict[str, str]:
        """Return Docker's state of each container, such as running, paused or exited."""
        names = self._containers()
        states = run(["docker", "container", "inspect", "--format={{.State.Status}}", *names]).split()
        return dict(zip(names, states, strict=True))

    def _kubeconfig_option(self) -> str:
        return f"--kubeconfig={self.folders.kubeconfig}"

    def _name_option(self) -> list[str]:
        return [f"--name={self.folders.name}"]


def _run_concurrently(commands: list[list[str]]) -> None:
    """Run commands until all have ended. An interruption stops them."""
    processes = [subprocess.Popen(command) for command in commands]
    try:
        for process in processes:
            process.wait()
    finally:
        for process in processes:
            process.kill()
            process.wait()


def docker_is_running() -> bool:
    """Return whether this user can reach a Docker engine."""
    return succeeds(["docker", "info"], seconds=10)


def configuration(nodes: int) -> str:
    """Return the kind configuration for the given number of schedulable nodes.

    A single node also runs the control plane. With more nodes, the control plane gets an additional one.
    """
    roles = ["control-plane"] + (["worker"] * nodes if nodes > 1 else [])
    return (TOOL_DIR / "templates" / "kind.yaml").read_text() + "".join(f"  - role: {role}\n" for role in roles)
