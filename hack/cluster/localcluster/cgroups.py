"""Create and remove the cluster's cgroups.

Each node has its own cgroup root. With a shared root, two kubelets would kill each other's pods as orphans.
"""

import os
from pathlib import Path

from .commands import ClusterError, wait_until
from .settings import Folders

ROOT = Path("/sys/fs/cgroup")


def path_of(folders: Folders, node: int) -> str:
    """Return a node's cgroup root, in the form of the kubelet's ``cgroupRoot`` setting."""
    return f"/aw-{folders.name}/node{node}"


def create(folders: Folders, node: int) -> None:
    """Create a node's cgroup root in every hierarchy, with the controllers of its parent enabled."""
    for hierarchy in _hierarchies():
        path = hierarchy
        for part in path_of(folders, node).strip("/").split("/"):
            _delegate(path)
            path = path / part
            path.mkdir(exist_ok=True)
            _inherit_cpuset(path)


def remove(folders: Folders, node: int | None = None) -> None:
    """Remove the cgroups of one node, or of the whole cluster if ``node`` is None.

    Wait for their processes to exit, and raise ClusterError on timeout.
    """
    name = f"aw-{folders.name}" if node is None else path_of(folders, node).strip("/")
    roots = [hierarchy / name for hierarchy in _hierarchies()]

    def gone() -> bool:
        for root in roots:
            for directory, _, _ in os.walk(root, topdown=False):
                try:
                    os.rmdir(directory)
                except OSError:  # A cgroup stays busy for a moment after its last process has exited.
                    return False
        return not any(root.exists() for root in roots)

    wait_until(gone, what=f"the control groups {name} to become empty")


def _hierarchies() -> list[Path]:
    """Return the mount points of all cgroup v1 hierarchies, or of the single v2 hierarchy."""
    if (ROOT / "cgroup.procs").exists():
        return [ROOT]
    hierarchies = [
        path for path in sorted(ROOT.iterdir()) if not path.is_symlink() and (path / "cgroup.procs").exists()
    ]
    if not hierarchies:
        raise ClusterError(f"no control groups under {ROOT}")
    return hierarchies


def _inherit_cpuset(path: Path) -> None:
    """Copy the parent's CPUs and memory nodes to a v1 cpuset, which starts empty and would reject every process."""
    for name in ("cpuset.cpus", "cpuset.mems"):
        if path.parent.name != "unified" and (path / name).exists() and not (ROOT / "cgroup.procs").exists():
            (path / name).write_text((path.parent / name).read_text())


def _delegate(parent: Path) -> None:
    """Enable all controllers of a v2 cgroup for its children."""
    control = parent / "cgroup.subtree_control"
    if control.exists():
        for controller in (parent / "cgroup.controllers").read_text().split():
            control.write_text(f"+{controller}")
