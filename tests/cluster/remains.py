"""Find the leftovers of a cluster by inspecting the machine, without relying on the tool's process records."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

from localcluster import slots
from localcluster.processes import live_processes, stat_of
from localcluster.settings import Addresses, folders


def read(path: Path) -> str:
    """Return the content of a file in /proc, or an empty string if its process has exited."""
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


class Remains:
    """Records a running cluster's addresses and processes, so that its leftovers can be found after `down`."""

    def __init__(self, name: str) -> None:
        self.folders = folders(name)
        found = slots.recorded(self.folders)
        assert found is not None, f"cluster {name} was never up"
        self.addresses: Addresses = found
        self.processes = {pid: stat.start for pid, stat in live_processes() if self._belongs(pid)}

    def _belongs(self, pid: int) -> bool:
        """Return whether a process belongs to the cluster.

        Components have the state directory on their command line, and pods are in the cluster's cgroup. Other processes
        are in a node's mount namespace, or are socat forwarders for the cluster's host address.
        """
        process = Path("/proc", str(pid))
        words = read(process / "cmdline").split("\0")
        return (
            any(str(self.folders.state) in word for word in words)
            or f"/aw-{self.folders.name}/" in read(process / "cgroup")
            or str(self.folders.state) in read(process / "mountinfo")
            or (words[0] == "socat" and any(self.addresses.host_ip in word for word in words))
        )

    def of_processes(self) -> list[str]:
        still = [pid for pid, start in self.processes.items() if (stat := stat_of(pid)) and stat.start == start]
        new = [pid for pid, _ in live_processes() if self._belongs(pid)]
        return [f"{pid} {read(Path('/proc', str(pid), 'cmdline'))[:80]}" for pid in {*still, *new}]

    def of_mounts(self) -> list[str]:
        """Return the cluster's mounts in all mount namespaces of the machine."""
        tables = {read(Path("/proc", str(pid), "mountinfo")) for pid, _ in live_processes()}
        return [line for table in tables for line in table.splitlines() if str(self.folders.state) in line]

    def of_network(self) -> list[str]:
        devices = [path.name for path in Path("/sys/class/net").iterdir()]
        prefixes = (self.addresses.bridge, self.addresses.veth(0)[:-1])
        routes = json.loads(subprocess.check_output(["ip", "-json", "-4", "route"], text=True))
        mine = (
            self.addresses.node_network,
            self.addresses.service_network,
            self.addresses.pod_network.split(".0.0/")[0],
        )
        return [name for name in devices if name.startswith(prefixes)] + [
            entry["dst"] for entry in routes if entry["dst"].startswith(mine)
        ]

    def of_control_groups(self) -> list[str]:
        return [str(path) for path in Path("/sys/fs/cgroup").rglob(f"aw-{self.folders.name}")]

    def all(self) -> dict[str, list[str]]:
        """Return all leftovers by kind, omitting the kinds that have none."""
        found = {
            "processes": self.of_processes(),
            "mounts": self.of_mounts(),
            "network": self.of_network(),
            "control groups": self.of_control_groups(),
        }
        return {kind: what for kind, what in found.items() if what}
