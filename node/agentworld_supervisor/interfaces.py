"""The IPv4 addresses of this machine, ordered by how likely a phone in the same room can reach them."""

from __future__ import annotations

import fcntl
import re
import socket
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotAvailable

_SIOCGIFFLAGS, _SIOCGIFADDR = 0x8913, 0x8915
_IFF_LOOPBACK, _IFF_POINTOPOINT, _IFF_RUNNING = 0x8, 0x10, 0x40
_VPN_NAME = re.compile(r"tun|tap|wg|tailscale|zt|ppp|ipsec")
_BRIDGE_NAME = re.compile(r"docker|br-[0-9a-f]{12}|virbr|veth|cni|podman|lx[cd]br|incusbr|vmnet|vboxnet|flannel|cilium")


@dataclass(frozen=True, kw_only=True)
class Interface:
    """A network interface and its IPv4 address."""

    name: str
    address: str
    is_point_to_point: bool = False

    @property
    def is_vpn(self) -> bool:
        """Whether this is a tunnel, which only members of the VPN can reach."""
        return self.is_point_to_point or _VPN_NAME.match(self.name) is not None

    @property
    def is_bridge(self) -> bool:
        """Whether this is a network of containers or virtual machines, which other machines cannot reach."""
        return _BRIDGE_NAME.match(self.name) is not None

    def __str__(self) -> str:
        if self.is_bridge:
            return f"{self.name}, a network of containers or virtual machines"
        return f"{self.name}, a VPN" if self.is_vpn else self.name


def best_first(interfaces: Iterable[Interface], default_routes: Sequence[str]) -> list[Interface]:
    """Sort local networks before VPNs and bridges, and within each group by the order of the default routes."""
    ranks = [*default_routes]
    return sorted(
        interfaces,
        key=lambda interface: (
            interface.is_bridge,
            interface.is_vpn,
            ranks.index(interface.name) if interface.name in ranks else len(ranks),
        ),
    )


def list_interfaces() -> list[Interface]:
    """Return the connected interfaces, best first. The list is empty on systems other than Linux."""
    if sys.platform != "linux":
        return []
    interfaces = [_read_interface(name) for _, name in socket.if_nameindex()]
    return best_first(filter(None, interfaces), _default_routes())


def default_address() -> str:
    """Return the IPv4 address at which a world is shared by default. Raise NotAvailable if none can be detected."""
    remedy = "specify an address with `agentworld share --at ADDRESS`"
    if sys.platform != "linux":
        raise NotAvailable("this machine's address can be detected automatically only on Linux", remedy=remedy)
    if interfaces := list_interfaces():
        return interfaces[0].address
    raise NotAvailable("this machine is not connected to a network", remedy=f"connect it, or {remedy}")


def _read_interface(name: str) -> Interface | None:
    """Query an interface with ioctls. Return None if it is loopback, is not running, or has no IPv4 address."""
    request = name.encode().ljust(40, b"\0")
    with socket.socket(type=socket.SOCK_DGRAM) as handle:
        try:
            flags = int.from_bytes(fcntl.ioctl(handle, _SIOCGIFFLAGS, request)[16:18], sys.byteorder)
            address = socket.inet_ntoa(fcntl.ioctl(handle, _SIOCGIFADDR, request)[20:24])
        except OSError:  # The interface has no IPv4 address, or has just been removed.
            return None
    if flags & _IFF_LOOPBACK or not flags & _IFF_RUNNING:
        return None
    return Interface(name=name, address=address, is_point_to_point=bool(flags & _IFF_POINTOPOINT))


def _default_routes() -> list[str]:
    """Return the names of the interfaces that have a default route, lowest metric first."""
    try:
        lines = Path("/proc/net/route").read_text().splitlines()[1:]
    except OSError:  # Some sandboxes hide the routing table. The order of the interfaces decides then.
        return []
    routes = [
        (int(metric), name) for name, _, _, _, _, _, metric, mask, *_ in map(str.split, lines) if not int(mask, 16)
    ]
    return [name for _, name in sorted(routes)]
