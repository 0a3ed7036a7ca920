"""Simulated machines: each has a network namespace, a disk of limited size, and an adjustable wall clock."""

from __future__ import annotations

import dataclasses
import os
import shutil
import struct
import subprocess
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.integration.blackbox.history import Usage
from tests.integration.node.cluster_of_nodes import NodeProcess

SOURCE = Path(__file__).with_name("clock.c")
NAMESPACES = Path("/run/netns")
# This address range is reserved for network benchmarks (RFC 2544). The runner has the first address.
RUNNER = "198.18.0.1"
# The runner's second address, from which floods are sent.
FLOODER = "198.18.0.2"
P2P_PORT, HTTP_PORT = 4001, 8080
PAGE = 4096


def run(*command: str, text: str = "") -> None:
    """Run a command with `text` as its input. Raise RuntimeError with its stderr if it fails."""
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip()}")


def build_clock(folder: Path) -> Path:
    """Compile the LD_PRELOAD library that shifts the wall clock of a process, and return its path."""
    library = folder / "clock.so"
    run("cc", "-O1", "-shared", "-fPIC", "-o", str(library), str(SOURCE))
    return library


def open_network() -> None:
    """Create the bridge that connects all machines. Call this only inside the namespaces of the run."""
    NAMESPACES.mkdir(parents=True, exist_ok=True)
    run("mount", "-t", "tmpfs", "none", str(NAMESPACES))
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "hub", "type", "bridge")
    run("ip", "addr", "add", f"{RUNNER}/24", "dev", "hub")
    run("ip", "addr", "add", f"{FLOODER}/24", "dev", "hub")
    run("ip", "link", "set", "hub", "up")


@dataclass(frozen=True, kw_only=True)
class Link:
    """Faults on a machine's inbound traffic: blocked sources, packet loss in percent, and a rate limit (0: none)."""

    deaf_to: tuple[str, ...] = ()
    loss: int = 0
    bytes_per_second: int = 0

    def rules(self) -> str:
        """Return the nftables rules. Loss and rate limit do not apply to the runner; only `deaf_to` can block it."""
        lines = [f"ip saddr {address} drop" for address in self.deaf_to]
        others = f"ip saddr != {{ {RUNNER}, 127.0.0.1 }}"
        if self.loss:
            lines.append(f"{others} numgen random mod 100 < {self.loss} drop")
        if self.bytes_per_second:
            lines.append(f"{others} limit rate over {self.bytes_per_second // 1000} kbytes/second drop")
        body = "\n".join(lines)
        return (
            f"table inet blackbox {{ chain heard {{ type filter hook input priority 0; policy accept;\n{body}\n}}\n}}"
        )


class Machine(NodeProcess):
    """A node process with its own network ``address``, a disk of ``disk_bytes``, and its own wall clock.

    ``loss`` is the percentage of inbound packets that is dropped even when no fault is active.
    """

    def __init__(self, name: str, number: int, *, folder: Path, clock: Path, disk_bytes: int, loss: int = 0):
        self.address = f"198.18.0.{10 + number}"
        super().__init__(name, folder / name / "node.json", (P2P_PORT, HTTP_PORT), folder / f"{name}.log")
        self.disk = folder / name / "data"
        self._disk_bytes = disk_bytes
        self._library = clock
        self._clock = folder / name / "clock"
        self._link: Link | None = None
        self._loss = loss
        self.set_clock(0)

    @property
    def url(self) -> str:
        return f"http://{self.address}:{self.http_port}"

    def plug_in(self) -> None:
        """Create the machine's network namespace, connect it to the bridge, and mount its disk."""
        port = f"port-{self.name}"
        run("ip", "netns", "add", self.name)
        run("ip", "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", self.name)
        run("ip", "link", "set", port, "master", "hub", "up")
        self._inside("ip", "addr", "add", f"{self.address}/24", "dev", "eth0")
        self._inside("ip", "link", "set", "eth0", "up")
        self._inside("ip", "link", "set", "lo", "up")
        self.disk.mkdir(parents=True)
        run("mount", "-t", "tmpfs", "-o", f"size={self._disk_bytes}", "none", str(self.disk))
        self.set_link(Link())

    def command(self) -> Sequence[str]:
        # Give the node its own session, like a container, because the scheduler divides CPU time among sessions.
        return ("setsid", "nsenter", f"--net={NAMESPACES / self.name}", *super().command())

    def environment(self) -> dict[str, str]:
        return super().environment() | {"LD_PRELOAD": str(self._library), "BLACKBOX_CLOCK": str(self._clock)}

    def _inside(self, *command: str, text: str = "") -> None:
        run("nsenter", f"--net={NAMESPACES / self.name}", *command, text=text)

    async def answers(self) -> bool:
        """Return whether the node has loaded its data and responds, regardless of its health."""
        status, text = await self.get("/livez")
        return status != 0 and not text.startswith("the node is starting")

    # The network

    def set_link(self, link: Link) -> None:
        """Replace the inbound packet filter with `link`, keeping at least the machine's constant packet loss."""
        link = dataclasses.replace(link, loss=max(link.loss, self._loss))
        old = "" if self._link is None else "delete table inet blackbox\n"
        self._inside("nft", "-f", "-", text=old + link.rules() + "\n")
        self._link = link

    # The disk

    @property
    def ballast(self) -> Path:
        return self.disk / "ballast"

    def fill_disk(self) -> None:
        """Allocate all free space on the disk. Call it again to take the space that the node has freed since."""
        with self.ballast.open("ab") as file:
            size = shutil.disk_usage(self.disk).free
            while size >= PAGE:
                try:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)
                except OSError:
                    size //= 2  # the node took some of the space first

    def empty_disk(self) -> None:
        """Free the space that ``fill_disk`` allocated."""
        self.ballast.unlink(missing_ok=True)

    def used_bytes(self) -> int:
        return shutil.disk_usage(self.disk).used

    def memory_mb(self) -> int:
        """Return the node's resident memory in MiB, or 0 if it is not running."""
        if not self.runs:
            return 0
        pages = int(Path(f"/proc/{self.pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE") // 2**20

    def usage(self) -> Usage | None:
        """Return the node's current resource usage, or None if it is not running."""
        if not self.runs:
            return None
        try:
            descriptors, memory = len(os.listdir(f"/proc/{self.pid}/fd")), self.memory_mb()
        except (FileNotFoundError, ProcessLookupError):  # the process has just exited
            return None
        disk = self.used_bytes() / 2**20
        return Usage(node=self.name, at=time.monotonic(), memory=memory, disk=disk, descriptors=descriptors)

    # The clock

    def set_clock(self, seconds: int) -> None:
        """Set the wall clock `seconds` ahead of the real time. This also affects a running node."""
        self._clock.parent.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(self._clock, os.O_CREAT | os.O_RDWR)
        try:
            os.pwrite(descriptor, struct.pack("=q", seconds * 1_000_000_000), 0)
        finally:
            os.close(descriptor)


def addresses(machines: Iterable[Machine]) -> tuple[str, ...]:
    return tuple(machine.address for machine in machines)
