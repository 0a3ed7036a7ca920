"""Find and install the Debian packages that a local cluster needs."""

import os
import shutil
from pathlib import Path

from .commands import DEFAULT_TIMEOUT_SECONDS, ClusterError, run
from .progress import step

# The package that provides each required program.
PROGRAMS = {
    "runc": "runc",
    "nft": "nftables",
    "iptables": "iptables",
    "ipset": "ipset",
    "socat": "socat",
    "conntrack": "conntrack",
    "ip": "iproute2",
    "mount": "mount",
    "nsenter": "util-linux",
    "openssl": "openssl",
    "buildah": "buildah",
    "mmdebstrap": "mmdebstrap",
    "busybox": "busybox-static",
}
APT_GET = ("flock", "--timeout=1800", "/var/lib/apt", "apt-get")
"""Runs one apt-get at a time. The lanes of the tests install packages too, and `apt-get update` does not wait."""


def find(program: str) -> str | None:
    """Return the path of a program, or None. The search includes the sbin directories, which only root's PATH has."""
    return shutil.which(program, path=os.environ.get("PATH", "") + ":/usr/local/sbin:/usr/sbin:/sbin:/usr/bin:/bin")


def missing() -> list[str]:
    """Return the names of the required packages that are not installed."""
    packages = [package for program, package in PROGRAMS.items() if find(program) is None]
    busybox = find("busybox")
    # A dynamically linked busybox cannot run in our busybox image, which has no C library.
    if busybox and b"/ld-linux" in Path(busybox).read_bytes():
        packages.append("busybox-static")
    return packages


def install() -> None:
    """Install the missing packages. Without root or apt-get, raise ClusterError with their names instead."""
    packages = missing()
    if not packages:
        return
    if os.geteuid() != 0 or shutil.which("apt-get") is None:
        raise ClusterError("install these Debian packages or their equivalents: " + " ".join(packages))
    with step("installing " + " ".join(packages)):
        environment = {"DEBIAN_FRONTEND": "noninteractive"}
        run([*APT_GET, "update", "-qq"], env=environment)
        # On a new machine, automatic updates may hold the dpkg lock.
        lock_timeout = ["-o", f"DPkg::Lock::Timeout={DEFAULT_TIMEOUT_SECONDS}"]
        run([*APT_GET, "install", "-y", "-qq", "--no-install-recommends", *lock_timeout, *packages], env=environment)
