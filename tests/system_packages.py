"""Install the system packages that tests need."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Mapping

APT_GET = ("flock", "--timeout=1800", "/var/lib/apt", "apt-get")
"""The lanes of the tests and the local cluster take this lock, because `apt-get update` does not wait for another."""


def provide(tools: Mapping[str, str]) -> str | None:
    """Install the Debian packages of missing programs, if running as root with apt-get.

    ``tools`` maps each program to its package. Return None if all programs are available, and otherwise a message that
    says what to install.
    """
    missing = _missing(tools)
    if missing and os.geteuid() == 0 and shutil.which("apt-get"):
        packages = " ".join(missing).split()
        options = ("-qq", "-o", "DPkg::Lock::Timeout=300", "-o", "Acquire::http::Timeout=20")
        install = [*APT_GET, "install", *options, "-y", "--no-install-recommends", *packages]
        environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
        for command in ([*APT_GET, "update", *options], install):
            subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=False)
        missing = _missing(tools)
    if missing:
        return f"missing system packages; as root, install the equivalent of: apt-get install {' '.join(missing)}"
    return None


def _missing(tools: Mapping[str, str]) -> list[str]:
    return sorted({package for tool, package in tools.items() if shutil.which(tool) is None})
