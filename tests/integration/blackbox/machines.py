"""Simulated machines: each has a network namespace, a disk of limited size, and an adjustable wall clock."""

from __future__ import annotations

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
class Host:
    """A network namespace with an address on the runner's bridge."""

    name: str
    address: str

    @classmethod
    def numbered(cls, name: str, number: int) -> Host:
        return cls(name=name, address=f"198.18.0.{10 + number}")

    @property
    def namespace(self) -> Path:
        return NAMESPACES / self.name

    def plug_in(self) -> None:
        """Create the namespace, and connect it to the bridge."""
        port = f"port-{self.name}"
        run("ip", "netns", "add", self.name)
        run("ip", "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", self.name)
        run("ip", "link", "set", port, "master", "hub", "up")
        self.run("ip", "-batch", "-", text=f"addr add {self.address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n")

    def wrap(self, command: Sequence[str | Path]) -> list[str]:
        """Return a command that runs ``command`` on this host."""
        return ["nsenter", f"--net={self.namespace}", *map(str, command)]

    def run(self, *command: str, text: str = "") -> None:
        run(*self.wrap(command), text=text)


def build_firewall(blocked: Sequence[str]) -> str:
    """Return an nftables script that replaces all rules, and drops the packets from the ``blocked`` addresses."""
    rules = "".join(f"ip saddr {address} drop\n" for address in blocked)
    chain = f"chain heard {{ type filter hook input priority 0; policy accept;\n{rules}}}"
    return f"flush ruleset\ntable inet blackbox {{ {chain}\n}}\n"


class Machine(NodeProcess):
    """A node process with its own ``host``, a disk of ``disk_bytes``, and its own wall clock."""

    def __init__(self, name: str, number: int, *, folder: Path, clock: Path, disk_bytes: int):
        self.host = Host.numbered(name, number)
        self.address = self.host.address
        super().__init__(name, folder / name / "node.json", (P2P_PORT, HTTP_PORT), folder / f"{name}.log")
        self.disk = folder / name / "data"
        self._disk_bytes = disk_bytes
        self._library = clock
        self._clock = folder / name / "clock"
        self.set_clock(0)

    @property
    def url(self) -> str:
        return f"http://{self.address}:{self.http_port}"

    def plug_in(self) -> None:
        """Create the machine's network namespace, connect it to the bridge, and mount its disk."""
        self.host.plug_in()
        self.disk.mkdir(parents=True)
        run("mount", "-t", "tmpfs", "-o", f"size={self._disk_bytes}", "none", str(self.disk))

    def command(self) -> Sequence[str]:
        # Give the node its own session, like a container, because the scheduler divides CPU time among sessions.
        return ("setsid", *self.host.wrap(super().command()))

    def environment(self) -> dict[str, str]:
        return super().environment() | {"LD_PRELOAD": str(self._library), "BLACKBOX_CLOCK": str(self._clock)}

    async def answers(self) -> bool:
        """Return whether the node has loaded its data and responds, regardless of its health."""
        status, text = await self.get("/livez")
        return status != 0 and not text.startswith("the node is starting")

    # The network

    def block(self, blocked: Sequence[str]) -> None:
        """Drop all inbound packets from these addresses, and no others."""
        self.host.run("nft", "-f", "-", text=build_firewall(blocked))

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
        except FileNotFoundError, ProcessLookupError:  # the process has just exited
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
