"""Build the cluster's components from Go modules, and cache the binaries by a hash of their sources.

The hash covers ``FLAGS``, the go.mod and go.sum files, and every main.go. Any edit to them, even to a comment, causes a
rebuild of 10 to 15 minutes.
"""

import hashlib
import os
import re
import shutil
import signal
import subprocess
from dataclasses import dataclass
from pathlib import Path

from .commands import ClusterError, run
from .progress import Step, say, step
from .settings import TOOL_DIR
from .slots import locked

TOOLS_MODULE = TOOL_DIR / "tools"
VOLUMES_MODULE = TOOL_DIR / "volumes"
CNI_PLUGINS = ("bridge", "host-local", "loopback", "portmap")
KUBE_COMPONENTS = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "kubelet", "kubectl")
# We build without cgo (see ``_run_go``) and without debug information. There is less to compile, and the binaries need
# no shared libraries.
FLAGS = ("-trimpath", "-tags=no_btrfs no_zfs no_devmapper no_aufs no_systemd", "-gcflags=all=-dwarf=false")


@dataclass(frozen=True)
class Binaries:
    """The cache directory that holds the binaries built from one version of the sources."""

    root: Path

    @property
    def bin(self) -> Path:
        """The directory of the Kubernetes components, containerd, kubectl and helm."""
        return self.root / "bin"

    @property
    def cni(self) -> Path:
        """The directory of the CNI plugins. It is not on the PATH, where `bridge` would shadow iproute2's program."""
        return self.root / "cni"

    @property
    def images(self) -> Path:
        """The directory of the image archives that every node imports."""
        return self.root / "images"

    @property
    def path(self) -> str:
        """The value of PATH for the cluster's processes."""
        return f"{self.bin}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

    @property
    def built(self) -> bool:
        """Whether a complete build exists in this directory."""
        return (self.root / "built").exists()


def locate(cache: Path) -> Binaries:
    """Return the cache location of the binaries for the current sources, whether or not they have been built."""
    sources = [
        *sorted(TOOLS_MODULE.glob("go.*")),
        *sorted(VOLUMES_MODULE.glob("go.*")),
        *sorted(TOOLS_MODULE.glob("cmd/*/main.go")),
    ]
    digest = hashlib.sha256("\0".join(FLAGS).encode())
    for source in sources:
        digest.update(f"\0{source.relative_to(TOOL_DIR)}\0".encode() + source.read_bytes())
    return Binaries(cache / digest.hexdigest()[:16])


def build(cache: Path) -> Binaries:
    """Build the binaries unless they are cached, and return their location. A build takes ten minutes or more."""
    target = locate(cache)
    if target.built:
        return target
    with locked(cache / "build.lock", waiting_for="another build of the cluster components"):
        if not target.built:
            _build(target)
    return target


def _build(target: Binaries) -> None:
    if problem := check_go():
        raise ClusterError(problem)
    say("building the Kubernetes components; this takes 10-15 minutes on two cores, and the result is cached")
    version = run(["go", "list", "-m", "-f", "{{.Version}}", "k8s.io/kubernetes"], cwd=TOOLS_MODULE).strip()
    prefix = "k8s.io/component-base/version.git"
    minor = version.split(".")[1]
    ldflags = f"-ldflags=-s -w -X {prefix}Version={version} -X {prefix}Major=1 -X {prefix}Minor={minor}"
    target.bin.mkdir(parents=True, exist_ok=True)
    target.cni.mkdir(exist_ok=True)
    install_env = {"GOBIN": str(target.bin)}
    with step(f"Kubernetes {version}, etcd, CoreDNS") as progress:
        _run_go(["build", *FLAGS, ldflags, "-o", f"{target.bin}/", "./cmd/..."], TOOLS_MODULE, progress, {})
    with step("containerd, network plugins, helm") as progress:
        _run_go(["install", *FLAGS, ldflags, "tool"], TOOLS_MODULE, progress, install_env)
    # The provisioner is a separate Go module, because its old logrus import path conflicts with the other dependencies.
    with step("volume provisioner") as progress:
        _run_go(["install", *FLAGS, ldflags, "tool"], VOLUMES_MODULE, progress, install_env)
    for name in CNI_PLUGINS:
        (target.bin / name).replace(target.cni / name)
    for name in KUBE_COMPONENTS:
        link = target.bin / name
        link.unlink(missing_ok=True)
        link.symlink_to("kube")
    (target.root / "built").write_text(version + "\n")


def _run_go(arguments: list[str], module_dir: Path, progress: Step, extra_env: dict[str, str]) -> None:
    """Run a Go command, and report the packages that it downloads or compiles as progress.

    Packages in Go's cache are not reported. Raise ClusterError with the last lines of output if the command fails.
    """
    command = ["go", arguments[0], "-v", *arguments[1:]]
    environment = {**os.environ, "CGO_ENABLED": "0", **extra_env}
    lines: list[str] = []
    with subprocess.Popen(command, cwd=module_dir, env=environment, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        try:
            for line in process.stderr:
                lines.append(line.rstrip())
                progress.update(f"{len(lines)} packages, now {lines[-1]}")
        except KeyboardInterrupt:
            process.send_signal(signal.SIGINT)
            raise
    if process.returncode != 0:
        raise ClusterError("go " + arguments[0] + " failed:\n" + "\n".join(lines[-20:]))


def check_go() -> str | None:
    """Return why the installed Go cannot build the components, with the remedy, or None if it can."""
    required = re.findall(r"^go (\S+)", (TOOLS_MODULE / "go.mod").read_text(), flags=re.MULTILINE)[0]
    remedy = f"install Go {required} or newer to build the cluster's components"
    if shutil.which("go") is None:
        return f"go is not on the PATH; {remedy}"
    try:
        # Inside our module, Go might download the required toolchain just to print its version.
        version, _, toolchain = run(["go", "env", "GOVERSION", "GOTOOLCHAIN"], cwd=Path("/")).partition("\n")
    except ClusterError as error:
        return f"go failed to run; {remedy}. {error}"
    # Since version 1.21, Go downloads the toolchain that a module requires, unless GOTOOLCHAIN forbids it.
    if toolchain.strip().endswith("auto") or _version_numbers(version) >= _version_numbers(required):
        return None
    return f"{version} is too old; {remedy}"


def _version_numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]
