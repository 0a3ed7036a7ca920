"""An emulated wide-area network: real TCP between hosts, over links with a delay, packet loss and a rate limit.

Each host is a network namespace. Its packets to the other hosts are routed to a TUN device, and ``emulator.c`` carries
them from there. The runner still reaches every host over the bridge, like a client in the same data center.

The routes force CUBIC, because not every machine has BBR, which would hide most effects of packet loss.

Use this module only inside the namespaces of ``isolation``. The kernel then removes the hosts and the emulator,
however the run ends.

The emulator needs /dev/net/tun. It does not reorder packets, and the links of a host do not share an uplink.
"""

from __future__ import annotations

import ctypes
import itertools
import mmap
import subprocess
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tests.integration.blackbox import isolation
from tests.integration.blackbox.machines import Host, open_network, run

SOURCE = Path(__file__).with_name("emulator.c")
TUN_DEVICE = "/dev/net/tun"
_CUBIC = "congctl lock cubic"


@dataclass(frozen=True, kw_only=True)
class Shape:
    """The properties of a link. Loss and rate apply to each direction separately, and a rate of 0 is unlimited."""

    round_trip_ms: float = 0
    loss_percent: float = 0
    mbit_per_second: float = 0

    def __str__(self) -> str:
        parts = [f"{self.round_trip_ms:g} ms"]
        if self.mbit_per_second:
            parts.append(f"{self.mbit_per_second:g} Mbit/s")
        if self.loss_percent:
            parts.append(f"{self.loss_percent:g} % loss")
        return ", ".join(parts)


PERFECT = Shape()
CUT = Shape(loss_percent=100)


class _Link(ctypes.Structure):
    """The ``struct link`` of emulator.c."""

    _fields_ = [
        (name, ctypes.c_int64)
        for name in ("delay_us", "loss_ppm", "bits_per_second", "sent_bytes", "delivered_packets", "lateness_us")
    ]


def prepare() -> str | None:
    """Install missing tools if permitted. Return why the network cannot run on this machine, or None if it can."""
    if reason := isolation.prepare():
        return reason
    tried = isolation.try_inside(
        f"ip tuntap add wan0 mode tun && ip link set wan0 up && ip route add 198.18.0.0/24 dev wan0 {_CUBIC}"
    )
    if tried.returncode:
        return (
            f"the emulated network needs {TUN_DEVICE} and CUBIC: {tried.stderr.strip()}; "
            f"run `modprobe -a tun tcp_cubic`, or start the container with `--device {TUN_DEVICE}`"
        )
    return None


def create_hosts(count: int) -> list[Host]:
    """Create the runner's bridge, and hosts with consecutive addresses on it."""
    open_network()
    hosts = [Host.numbered(f"host{number}", number) for number in range(count)]
    for host in hosts:
        host.plug_in()
    return hosts


class Network:
    """Carries all packets between ``hosts`` until it is closed. The links start out perfect."""

    def __init__(self, hosts: Sequence[Host], folder: Path):
        self.hosts = tuple(hosts)
        program, table_file = folder / "emulator", folder / "links"
        run("cc", "-O2", "-o", str(program), str(SOURCE))
        table_type = _Link * len(hosts) ** 2
        table_file.write_bytes(bytes(ctypes.sizeof(table_type)))
        with table_file.open("r+b") as file:
            table = table_type.from_buffer(mmap.mmap(file.fileno(), 0))
        self._links = dict(zip(itertools.product(hosts, repeat=2), table, strict=True))
        places = [word for host in hosts for word in (host.namespace, host.address)]
        # The scheduler divides CPU time among sessions. In the runner's session, a busy client would delay packets.
        self._process = subprocess.Popen([program, table_file, *places], stdout=subprocess.PIPE, start_new_session=True)
        with self._process.stdout as output:
            if not output.readline():
                raise ChildProcessError(f"the emulator exited with code {self._process.wait()}; see its output above")
        for host in hosts:
            others = [other for other in hosts if other != host]
            routes = [f"route add {other.address} dev wan0 src {host.address} {_CUBIC}" for other in others]
            host.run("ip", "-batch", "-", text="\n".join(["link set wan0 txqueuelen 10000 up", *routes, ""]))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    def shape_direction(self, source: Host, target: Host, shape: Shape) -> None:
        """Change one direction of a link, which gets half of the round-trip time. Packets in flight keep their time."""
        link = self._links[source, target]
        link.delay_us = round(shape.round_trip_ms * 500)
        link.loss_ppm = round(shape.loss_percent * 10_000)
        link.bits_per_second = round(shape.mbit_per_second * 1e6)

    def shape(self, shape: Shape, hosts: Iterable[Host] | None = None) -> None:
        """Change both directions of all links, or of the links that have one of ``hosts`` at either end."""
        chosen = set(self.hosts if hosts is None else hosts)
        for source, target in itertools.permutations(self.hosts, 2):
            if source in chosen or target in chosen:
                self.shape_direction(source, target, shape)

    def sent_bytes(self) -> int:
        """Return the size of all packets so far, with their headers. Lost packets and retransmissions count."""
        return sum(link.sent_bytes for link in self._links.values())

    def mean_lateness_seconds(self) -> float:
        """Return the delay that the emulator has added to the average packet because it had to wait for a core."""
        packets = sum(link.delivered_packets for link in self._links.values())
        return sum(link.lateness_us for link in self._links.values()) / max(packets, 1) / 1e6
