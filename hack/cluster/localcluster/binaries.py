"""Build the cluster's components from Go modules, and cache the binaries by a hash of their sources.

The hash covers ``FLAGS``, the go.mod and go.sum files, and every main.go. Any edit to them, even to a comment, causes a
rebuild, which takes 10 to 20 minutes without Go's own cache. The module ``prebuilt`` avoids most of this work.
"""

import hashlib
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from .commands import ClusterError, run
from .progress import Step, say, step
from .settings import TOOL_DIR
from .slots import locked

TOOLS_MODULE = TOOL_DIR / "tools"
# The programs that are always compiled. In one module, they share one build of the Kubernetes client. They cannot join
# the other module, because the provisioner's old logrus import path conflicts with its dependencies.
ADDONS_MODULE = TOOL_DIR / "addons"
CNI_PLUGINS = ("bridge", "host-local", "loopback", "portmap")
KUBE_COMPONENTS = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "kubelet", "kubectl")
# We build without cgo (see ``_go_install``) and without debug information. There is less to compile, and the binaries
# need no shared libraries.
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
    """Return the cache location of the build from source, whether or not it exists."""
    return Binaries(cache / cache_key([TOOLS_MODULE, ADDONS_MODULE]))


def cache_key(modules: Sequence[Path], packages: Sequence[str] = ()) -> str:
    """Return the directory name of a build that consists of these Go modules and prebuilt packages."""
    digest = hashlib.sha256("\0".join([*FLAGS, *packages]).encode())
    for module in modules:
        for source in sorted([*module.glob("go.*"), *module.glob("cmd/*/main.go")]):
            digest.update(f"\0{source.relative_to(TOOL_DIR)}\0".encode() + source.read_bytes())
    return digest.hexdigest()[:16]


def build(target: Binaries, fill: Callable[[Binaries], None]) -> None:
    """Call ``fill`` to put the programs into the empty directories of ``target``, unless that is complete."""
    if target.built:
        return
    with locked(target.root.with_name("build.lock"), waiting_for="another build of the cluster components"):
        if not target.built:
            if problem := check_go():
                raise ClusterError(problem)
            if target.root.exists():  # left by an interrupted build
                shutil.rmtree(target.root)
            target.bin.mkdir(parents=True)
            target.cni.mkdir()
            fill(target)
            (target.root / "built").touch()


def compile_addons(target: Binaries) -> None:
    """Compile the NetworkPolicy controller, the volume provisioner and the pause program."""
    with step("NetworkPolicy controller, volume provisioner") as progress:
        _go_install(ADDONS_MODULE, target, progress, "-ldflags=-s -w")


def compile_all(target: Binaries) -> None:
    """Compile every component."""
    say("building the Kubernetes components; this takes 10-20 minutes on two cores, and the result is cached")
    version = run(["go", "list", "-m", "-f", "{{.Version}}", "k8s.io/kubernetes"], cwd=TOOLS_MODULE).strip()
    prefix = "k8s.io/component-base/version.git"
    minor = version.split(".")[1]
    ldflags = f"-ldflags=-s -w -X {prefix}Version={version} -X {prefix}Major=1 -X {prefix}Minor={minor}"
    with step(f"Kubernetes {version}, etcd, CoreDNS, containerd, network plugins, helm") as progress:
        _go_install(TOOLS_MODULE, target, progress, ldflags)
    compile_addons(target)
    for name in CNI_PLUGINS:
        (target.bin / name).replace(target.cni / name)
    for name in KUBE_COMPONENTS:
        (target.bin / name).symlink_to("kube")


def _go_install(module_dir: Path, target: Binaries, progress: Step, ldflags: str) -> None:
    """Compile a module's commands and tools, and report the packages that Go downloads or compiles as progress.

    Packages in Go's cache are not reported. Raise ClusterError with the last lines of output if the command fails.
    """
    command = ["go", "install", "-v", *FLAGS, ldflags, "./cmd/...", "tool"]
    # With fewer garbage collections, the compiler is faster. The limit applies to each of its processes.
    environment = {"GOGC": "400", "GOMEMLIMIT": "2GiB", **os.environ, "CGO_ENABLED": "0", "GOBIN": str(target.bin)}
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
        raise ClusterError("go install failed:\n" + "\n".join(lines[-20:]))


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
