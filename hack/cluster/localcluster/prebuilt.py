"""Take the cluster's components from conda-forge and Debian, and compile only the add-ons, which neither packages.

Kubernetes is older than in the build from source, and has the version of the tests that need only an API server.
"""

import platform
import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from . import binaries, kubernetes_tools
from .binaries import Binaries
from .commands import ClusterError
from .progress import say, step

CONDA_PACKAGES = (*kubernetes_tools.PACKAGES, "kubernetes-client=1.34.3", "coredns=1.8.4")
DEBIAN_PACKAGES = ("containerd", "containernetworking-plugins")


def is_available() -> bool:
    """Return whether this machine has the package managers, and the architecture that the versions are pinned for."""
    return platform.machine() == "x86_64" and all(shutil.which(name) for name in ("micromamba", "apt-get"))


def locate(cache: Path) -> Binaries:
    """Return the cache location of the binaries, whether or not they have been installed."""
    return Binaries(cache / binaries.cache_key([binaries.ADDONS_MODULE], (*CONDA_PACKAGES, *DEBIAN_PACKAGES)))


def install(target: Binaries) -> None:
    """Download the packages while the add-ons compile."""
    say("installing the Kubernetes components; this takes 2-4 minutes on two cores, and the result is cached")
    with ThreadPoolExecutor(max_workers=1) as pool:
        download = pool.submit(_download, target)
        binaries.compile_addons(target)
        try:
            with step("Kubernetes, etcd, CoreDNS, containerd, network plugins, helm"):
                download.result()
        except (ClusterError, OSError) as error:
            raise ClusterError(f"{error}\nTry again, or compile these programs with CLUSTER_BUILD=source") from error


def _download(target: Binaries) -> None:
    environment = target.root / "conda"
    kubernetes_tools.create_environment(environment, CONDA_PACKAGES)
    for name in (*binaries.KUBE_COMPONENTS, "etcd", "coredns", "helm"):
        (target.bin / name).symlink_to((environment / "bin" / name).resolve(strict=True))
    # Installing containerd's package would start a service, and remove the containerd of Docker's own packages.
    with tempfile.TemporaryDirectory(dir=target.root) as staging:
        files = kubernetes_tools.DebianDownloader(Path(staging)).extract(*DEBIAN_PACKAGES)
        for name in ("containerd", "containerd-shim-runc-v2", "ctr"):
            shutil.copy(files / "usr/bin" / name, target.bin)
        for name in binaries.CNI_PLUGINS:
            shutil.copy(files / "usr/lib/cni" / name, target.cni)
