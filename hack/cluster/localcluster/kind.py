"""The kind provider, for machines on which Docker is running."""

import os
import shutil
import subprocess
from pathlib import Path

from . import images, kubernetes_tools
from .commands import ClusterError, run, succeeds
from .progress import say, step
from .settings import REPOSITORY, TOOL_DIR, Folders

_CONTROL_PLANE = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy")
_PROGRAMS = ("docker", "kind", "kubectl")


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
        """Create the cluster with the given number of schedulable nodes. If it exists, only export its kubeconfig."""
        self.build()
        if self._exists():
            run(["kind", "export", "kubeconfig", *self._name_option(), f"--kubeconfig={self.folders.kubeconfig}"])
            say(f"cluster {self.folders.name} is already up")
            return
        self.folders.state.mkdir(parents=True, exist_ok=True)
        config = self.folders.state / "kind.yaml"
        config.write_text(configuration(nodes))
        with step(f"kind cluster {self.folders.name}"):
            wait = ["--wait=180s", f"--kubeconfig={self.folders.kubeconfig}"]
            run(["kind", "create", "cluster", *self._name_option(), f"--config={config}", *wait])
        say(f"export KUBECONFIG={self.folders.kubeconfig}")

    def down(self, *, purge: bool) -> None:
        """Delete the cluster with all its data. With ``purge``, also delete our state directory."""
        if self._exists():
            with step(f"deleting kind cluster {self.folders.name}"):
                run(["kind", "delete", "cluster", *self._name_option(), f"--kubeconfig={self.folders.kubeconfig}"])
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
                run(["docker", "build", "--quiet", f"--target={target}", f"--tag={name}", *build_args, str(REPOSITORY)])
        return names

    def save(self, image: str, target: Path) -> None:
        """Export an image from Docker to the archive file ``target``."""
        run(["docker", "save", "--output", str(target), image])

    def load(self, references: list[str]) -> None:
        """Load images into every node. Each item is an image name or the path of an archive."""
        for image in references:
            subcommand = "image-archive" if image.endswith((".tar", ".oci")) else "docker-image"
            with step(f"loading {image}"):
                run(
                    [
                        "kind",
                        "load",
                        subcommand,
                        image if subcommand == "image-archive" else images.reference(image),
                        *self._name_option(),
                    ]
                )

    def status(self) -> bool:
        """Print the cluster's nodes, and return whether the cluster exists and every node is Ready."""
        if not self._exists():
            print(f"cluster {self.folders.name} is down")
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
            print("\n".join((*_CONTROL_PLANE, "coredns", "kubelet", "containerd")))
        elif component in ("kubelet", "containerd"):
            arguments = [
                "journalctl",
                "--no-pager",
                f"--unit={component}",
                f"--lines={lines}",
                *(["--follow"] if follow else []),
            ]
            for name in run(["kind", "get", "nodes", *self._name_option()]).split():
                subprocess.run(["docker", "exec", name, *arguments], check=False)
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
        """Return the path of the admin kubeconfig. Raise ClusterError if the cluster does not exist."""
        if not self.folders.kubeconfig.exists():
            raise ClusterError(f"cluster {self.folders.name} does not exist; create it with `up`")
        return self.folders.kubeconfig

    def program(self, name: str) -> str:
        """Return the path of a program. Raise ClusterError if it is missing.

        Helm comes from the same place as for the API server tests, because the one on the PATH may be too old.
        """
        if name == "helm":
            toolset = kubernetes_tools.find_toolsets()[0]
            if name in toolset.missing:
                raise ClusterError(kubernetes_tools.describe_missing([name]))
            return toolset.path(name)
        path = shutil.which(name)
        if path is None:
            raise ClusterError(f"the kind provider is selected, but {name} is not on the PATH; install it")
        return path

    def _exists(self) -> bool:
        return self.folders.name in run(["kind", "get", "clusters"]).split()

    def _name_option(self) -> list[str]:
        return [f"--name={self.folders.name}"]


def docker_is_running() -> bool:
    """Return whether this user can reach a Docker engine."""
    return succeeds(["docker", "info"], seconds=10)


def configuration(nodes: int) -> str:
    """Return the kind configuration for the given number of schedulable nodes.

    A single node also runs the control plane. With more nodes, the control plane gets an additional one.
    """
    roles = ["control-plane"] + (["worker"] * nodes if nodes > 1 else [])
    return (TOOL_DIR / "templates" / "kind.yaml").read_text() + "".join(f"  - role: {role}\n" for role in roles)
