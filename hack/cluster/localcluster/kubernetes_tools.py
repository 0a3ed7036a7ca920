"""Find or install kube-apiserver, etcd and helm for the tests that need an API server but no cluster.

Each program comes from the PATH, or else from a conda-forge environment in the user's cache directory. The local
cluster's Go build is a second source, with a newer Kubernetes version. Only `install` changes anything on disk.
"""

import hashlib
import re
import shutil
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

from . import binaries
from .commands import ClusterError
from .progress import say, step
from .settings import DEFAULT_NAME, cache_dir, folders
from .slots import locked

PROGRAMS = ("kube-apiserver", "etcd", "helm")
PACKAGES = ("kubernetes-server=1.34.3", "etcd=3.4.16", "kubernetes-helm=4.2.0")
# Helm 3 contacts a cluster even for `install --dry-run=client`, which the chart tests run without one.
# The oldest API server is the chart's kubeVersion.
MINIMUM_VERSIONS = {"kube-apiserver": (1, 29), "etcd": (3, 4), "helm": (4, 0)}
INSTALL_TIMEOUT_SECONDS = 900
VERSION_TIMEOUT_SECONDS = 60


@dataclass(frozen=True)
class Program:
    """An executable and the version that it reports."""

    path: Path
    version: str


@dataclass(frozen=True)
class Toolset:
    """The programs that one run of the tests uses, by name. Some may be missing."""

    programs: dict[str, Program]

    @property
    def missing(self) -> list[str]:
        """The names of the programs that were not found."""
        return [name for name in PROGRAMS if name not in self.programs]

    @property
    def label(self) -> str:
        """The versions under test, for test ids. It has no paths, so it is the same for every user of a machine."""
        prefixes = {"kube-apiserver": "k8s", "helm": "helm"}
        parts = [prefix + self.programs[name].version for name, prefix in prefixes.items() if name in self.programs]
        return "-".join(parts) or "no-tools"

    def path(self, name: str) -> str:
        """Return the path of a program. Raise KeyError if it is missing."""
        return str(self.programs[name].path)


def environment_dir() -> Path:
    """Return the directory of the conda-forge environment. It exists only after a complete installation."""
    digest = hashlib.sha256(" ".join(PACKAGES).encode()).hexdigest()[:16]
    return cache_dir() / "kubernetes-tools" / digest


def find_installed() -> Toolset:
    """Return the programs from the PATH, and from the conda-forge environment where the PATH has no usable one."""
    programs = {}
    for name in PROGRAMS:
        program = _probe(name, shutil.which(name)) or _probe(name, environment_dir() / "bin" / name)
        if program is not None:
            programs[name] = program
    return Toolset(programs)


def find_built() -> Toolset:
    """Return the programs of the local cluster's Go build; all are missing if it has not been built."""
    build = binaries.locate(folders(DEFAULT_NAME).cache)
    if not build.built:
        return Toolset({})
    return Toolset({name: program for name in PROGRAMS if (program := _probe(name, build.bin / name))})


def find_toolsets() -> list[Toolset]:
    """Return the toolset for the quick tests, followed by the Go build if that has other versions."""
    installed, built = find_installed(), find_built()
    if built.missing:
        return [installed]
    if installed.missing or installed.label == built.label:
        return [built]
    return [installed, built]


def describe_missing(names: list[str]) -> str:
    """Return one line that names missing programs and the command that installs them."""
    requirements = ", ".join(f"{name} {'.'.join(map(str, MINIMUM_VERSIONS[name]))}+" for name in names)
    prerequisite = "" if shutil.which("micromamba") else "install micromamba and "
    return f"not on the PATH: {requirements}; {prerequisite}run `make kubernetes-tools`"


def install() -> None:
    """Install the pinned packages from conda-forge with micromamba, unless they are already installed.

    The environment is created under a temporary name and then renamed, so an interrupted installation is never used.
    """
    target = environment_dir()
    lock = target.parent / "install.lock"
    with locked(lock, waiting_for="another installation of the Kubernetes tools", seconds=INSTALL_TIMEOUT_SECONDS):
        if not find_installed().missing:
            return
        for leftover in target.parent.glob("partial-*"):
            shutil.rmtree(leftover)
        say(f"installing {', '.join(PACKAGES)} from conda-forge into {target}; this is needed once")
        with step("Kubernetes tools"), tempfile.TemporaryDirectory(prefix="partial-", dir=target.parent) as staging:
            prefix = Path(staging, "environment")
            _create_environment(prefix)
            if broken := [name for name in PROGRAMS if _probe(name, prefix / "bin" / name) is None]:
                raise ClusterError(f"micromamba succeeded, but these programs do not run here: {', '.join(broken)}")
            if target.exists():  # damaged, for example by a cache cleaner
                shutil.rmtree(target)
            prefix.rename(target)


def _create_environment(prefix: Path) -> None:
    channel = ["--override-channels", "--channel", "conda-forge"]
    command = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(prefix), *channel, *PACKAGES]
    try:
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=INSTALL_TIMEOUT_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise ClusterError(f"micromamba did not finish within {INSTALL_TIMEOUT_SECONDS} s") from error
    if result.returncode != 0:
        output = "\n".join((result.stdout + result.stderr).strip().splitlines()[-15:])
        raise ClusterError(f"micromamba exited with code {result.returncode}:\n{output}")


def _probe(name: str, path: str | Path | None) -> Program | None:
    """Ask a program for its version. Return None if it is absent, does not run, or is too old."""
    if path is None:
        return None
    arguments = ["version", "--short"] if name == "helm" else ["--version"]
    try:
        result = subprocess.run(
            [path, *arguments], capture_output=True, text=True, timeout=VERSION_TIMEOUT_SECONDS, check=True
        )
    except (OSError, subprocess.SubprocessError):
        # A version manager's shim is on the PATH even when the program behind it is not installed.
        return None
    version = re.search(r"(\d+)\.(\d+)(\.\d+)?", result.stdout)
    if version is None or (int(version[1]), int(version[2])) < MINIMUM_VERSIONS[name]:
        return None
    return Program(Path(path).absolute(), version[0])
