"""Find or install kube-apiserver, etcd and helm for the tests that need an API server but no cluster.

Each program comes from the PATH, or else from a conda-forge environment in the user's cache directory. The local
cluster's build from source is a second source, with a newer Kubernetes version.

A few tests also run Prometheus, promtool or Traefik. `provide` installs each of these on its first use.
Only `install` and `provide` change anything on disk.
"""

import hashlib
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from . import binaries
from .commands import ClusterError, succeeds
from .progress import say, step
from .settings import DEFAULT_NAME, cache_dir, folders
from .slots import locked

PROGRAMS = ("kube-apiserver", "etcd", "helm")
PACKAGES = ("kubernetes-server=1.34.3", "etcd=3.4.16", "kubernetes-helm=4.2.0")
# Helm 3 contacts a cluster even for `install --dry-run=client`, which the chart tests run without one.
# The oldest API server is the chart's kubeVersion.
MINIMUM_VERSIONS = {"kube-apiserver": (1, 29), "etcd": (3, 4), "helm": (4, 0)}
# The conda-forge package of each program that is installed on its first use. conda-forge's prometheus has no promtool,
# which therefore comes from the distribution.
ON_DEMAND = {
    "prometheus": "prometheus=2.34.0",
    "traefik": "traefik=3.7.1",
    "promtool": None,
    "cosign": "cosign=3.0.4",
    "crane": "crane=0.21.6",
}
INSTALL_TIMEOUT_SECONDS = 900
VERSION_TIMEOUT_SECONDS = 60


class NoInstallerError(ClusterError):
    """A program is not on the PATH, and neither is the package manager that would install it."""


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
    return _directory_for(PACKAGES)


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
    """Install the pinned packages from conda-forge with micromamba, unless they are already installed."""

    def create(prefix: Path) -> None:
        create_environment(prefix, PACKAGES)
        if broken := [name for name in PROGRAMS if _probe(name, prefix / "bin" / name) is None]:
            raise ClusterError(f"micromamba succeeded, but these programs do not run here: {', '.join(broken)}")

    _install_once(PACKAGES, create, is_installed=lambda: not find_installed().missing)


def provide(name: str) -> Path:
    """Return the path of a program in ``ON_DEMAND``, and install it first unless it is on the PATH or in the cache.

    Raise NoInstallerError if this machine cannot install it, and ClusterError if the installation fails.
    """
    package = ON_DEMAND[name]
    cached = _directory_for([package or name]) / "bin" / name
    for candidate in (shutil.which(name), cached):
        if candidate is not None and _runs(Path(candidate)):
            return Path(candidate).absolute()
    installer = "micromamba" if package else "apt-get"
    if shutil.which(installer) is None:
        raise NoInstallerError(f"{name} is not on the PATH, nor is {installer} to install it; install either of them")

    def create(prefix: Path) -> None:
        if package:
            create_environment(prefix, [package])
        else:
            _extract_promtool(prefix)
        if not _runs(prefix / "bin" / name):
            raise ClusterError(f"{installer} succeeded, but {name} does not run here; put another build on the PATH")

    _install_once([package or name], create, is_installed=lambda: _runs(cached))
    return cached


def _directory_for(packages: Sequence[str]) -> Path:
    digest = hashlib.sha256(" ".join(packages).encode()).hexdigest()[:16]
    return cache_dir() / "kubernetes-tools" / digest


def _install_once(packages: Sequence[str], create: Callable[[Path], None], *, is_installed: Callable[[], bool]) -> None:
    """Call ``create`` to fill the directory of these packages, unless another process has done so in the meantime.

    The directory is created under a temporary name and then renamed, so an interrupted installation is never used.
    """
    target = _directory_for(packages)
    lock = target.parent / "install.lock"
    with locked(lock, waiting_for="another installation of the Kubernetes tools", seconds=INSTALL_TIMEOUT_SECONDS):
        if is_installed():
            return
        for leftover in target.parent.glob("partial-*"):
            shutil.rmtree(leftover)
        say(f"installing {', '.join(packages)} into {target}; this is needed once")
        with step("Kubernetes tools"), tempfile.TemporaryDirectory(prefix="partial-", dir=target.parent) as staging:
            prefix = Path(staging, "environment")
            create(prefix)
            if target.exists():  # damaged, for example by a cache cleaner
                shutil.rmtree(target)
            prefix.rename(target)


def create_environment(prefix: Path, packages: Sequence[str], *options: str) -> None:
    """Install conda-forge packages into a new directory. ``options`` go to ``micromamba create``."""
    channel = ["--override-channels", "--channel", "conda-forge"]
    _run_installer(["micromamba", "create", "--yes", "--quiet", "--prefix", str(prefix), *channel, *options, *packages])


class DebianDownloader:
    """Unpacks Debian packages under the directory ``work``. It needs no root, and changes nothing on the system."""

    def __init__(self, work: Path) -> None:
        self._work = work
        for directory in (work / "lists" / "partial", work / "cache"):
            directory.mkdir(parents=True)
        settings = [
            f"Dir::State::lists={work / 'lists'}",
            f"Dir::Cache={work / 'cache'}",
            "APT::Sandbox::User=root",  # do not switch to the user _apt, who cannot write to the cache directory
            "Acquire::Retries=3",
        ]
        self._options = ["-qq", *(f"-o{setting}" for setting in settings)]
        _run_installer(["apt-get", *self._options, "update"])

    def has(self, package: str) -> bool:
        """Return whether the distribution has a package of this name."""
        return succeeds(["apt-cache", *self._options, "show", package], seconds=VERSION_TIMEOUT_SECONDS)

    def extract(self, *packages: str) -> Path:
        """Download packages without their dependencies, and return the root directory of their files."""
        _run_installer(["apt-get", *self._options, "download", *packages], cwd=self._work)
        for archive in self._work.glob("*.deb"):
            _run_installer(["dpkg-deb", "--extract", str(archive), str(self._work / "files")])
        return self._work / "files"


def _extract_promtool(prefix: Path) -> None:
    """Copy promtool out of its Debian package. Installing the package would need root, and would start a server."""
    (prefix / "bin").mkdir(parents=True)
    downloader = DebianDownloader(prefix.parent)
    # Debian 13 has moved promtool into a package of its own.
    files = downloader.extract("promtool" if downloader.has("promtool") else "prometheus")
    for program in files.glob("usr/bin/promtool"):
        program.rename(prefix / "bin" / program.name)


def _run_installer(command: list[str], cwd: Path | None = None) -> None:
    try:
        result = subprocess.run(
            command,
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=INSTALL_TIMEOUT_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise ClusterError(f"{command[0]} did not finish within {INSTALL_TIMEOUT_SECONDS} s") from error
    if result.returncode != 0:
        output = "\n".join((result.stdout + result.stderr).strip().splitlines()[-15:])
        raise ClusterError(f"{command[0]} exited with code {result.returncode}:\n{output}")


def _runs(program: Path) -> bool:
    argument = "version" if program.name in ("traefik", "cosign", "crane") else "--version"
    return succeeds([str(program), argument], seconds=VERSION_TIMEOUT_SECONDS)


def _probe(name: str, path: str | Path | None) -> Program | None:
    """Ask a program for its version. Return None if it is absent, does not run, or is too old."""
    if path is None:
        return None
    arguments = ["version", "--short"] if name == "helm" else ["--version"]
    try:
        result = subprocess.run(
            [path, *arguments], capture_output=True, text=True, timeout=VERSION_TIMEOUT_SECONDS, check=True
        )
    except OSError, subprocess.SubprocessError:
        # A version manager's shim is on the PATH even when the program behind it is not installed.
        return None
    version = re.search(r"(\d+)\.(\d+)(\.\d+)?", result.stdout)
    if version is None or (int(version[1]), int(version[2])) < MINIMUM_VERSIONS[name]:
        return None
    return Program(Path(path).absolute(), version[0])
