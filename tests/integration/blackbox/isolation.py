"""Isolate a run in its own Linux namespaces.

However the run ends, the kernel removes its processes, mounts and networks. None of them is visible outside, so
concurrent runs cannot collide. A killed run leaves only its directory behind. Each run holds a lock in its directory,
and the next run deletes the directories whose lock is free.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from tests.system_packages import provide

INSIDE = "AGENTWORLD_BLACKBOX"
TOOLS = {
    "unshare": "util-linux",
    "nsenter": "util-linux",
    "setsid": "util-linux",
    "ip": "iproute2",
    "nft": "nftables",
    "cc": "gcc libc6-dev",
}
NAMESPACES = ("--fork", "--pid", "--kill-child", "--mount-proc", "--net", "--mount", "--propagation", "private")
_PR_SET_PDEATHSIG = 1


def is_inside() -> bool:
    return os.environ.get(INSIDE) == "1"


def prepare() -> str | None:
    """Install missing tools if permitted. Return why a run is impossible on this machine, or None if it is possible."""
    missing = provide(TOOLS)
    if missing is not None:
        return missing
    tried = try_inside("true")
    return None if tried.returncode == 0 else f"namespaces of its own are refused here: {tried.stderr.strip()}"


def try_inside(script: str) -> subprocess.CompletedProcess[str]:
    """Run a shell script in new namespaces, to find out whether this machine supports its commands."""
    return subprocess.run([*_unshare(), "sh", "-c", script], capture_output=True, text=True, check=False)


def start_inside(module: str, arguments: list[str]) -> subprocess.Popen[bytes]:
    """Start a Python module in new namespaces. It is killed if this process dies."""
    command = [*_unshare(), sys.executable, "-m", module, *arguments]
    return subprocess.Popen(command, env=os.environ | {INSIDE: "1"}, preexec_fn=_die_with_parent)  # noqa: PLW1509 - no thread here


def run_inside(module: str, arguments: list[str]) -> int:
    """Run a Python module with ``start_inside`` and return its exit status."""
    process = start_inside(module, arguments)
    try:
        return process.wait()
    finally:
        process.kill()
        process.wait()


def _unshare() -> list[str]:
    # An unprivileged user can be root in a user namespace, if the kernel allows that.
    user = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    return ["unshare", *user, *NAMESPACES]


def _die_with_parent() -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


class RunFolder:
    """A directory for one run, locked while the run lasts. Entering it deletes the leftovers of finished runs."""

    LOCK = ".run"

    def __init__(self, parent: Path, name: str):
        parent.mkdir(parents=True, exist_ok=True)
        self.path = parent / name
        self._lock: int | None = None

    def __enter__(self) -> Path:
        remove_leftovers(self.path.parent)
        self.path.mkdir()
        self._lock = os.open(self.path / self.LOCK, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC)
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        return self.path

    def __exit__(self, *error: object) -> None:
        assert self._lock is not None
        os.close(self._lock)

    def keep(self) -> None:
        """Exempt the directory from cleanup, so that it can be inspected."""
        (self.path / self.LOCK).unlink()


def remove_leftovers(parent: Path) -> list[Path]:
    """Delete the run directories whose lock file exists but is not locked, and return their paths."""
    removed = []
    for mark in sorted(parent.glob(f"*/{RunFolder.LOCK}")):
        descriptor = os.open(mark, os.O_RDWR | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            continue
        finally:
            os.close(descriptor)
        shutil.rmtree(mark.parent)
        removed.append(mark.parent)
    return removed
