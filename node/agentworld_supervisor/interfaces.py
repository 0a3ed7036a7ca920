"""The IPv4 addresses of this machine, ordered by how likely a phone in the same room can reach them."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable, Sequence
from pathlib import Path

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotAvailable

_VPN_NAME = re.compile(r"tun|tap|wg|tailscale|zt|ppp|ipsec")
_BRIDGE_NAME = re.compile(
    r"docker|br-[0-9a-f]{12}|bridge1\d\d|virbr|veth|cni|podman|lx[cd]br|incusbr|vmnet|vboxnet|flannel|cilium"
)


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
    """Return the connected interfaces that have an IPv4 address, best first, without loopback."""
    import psutil  # it takes 2 MB, and most worlds are never shared

    try:
        addresses, states = psutil.net_if_addrs(), psutil.net_if_stats()
    except OSError:  # Some sandboxes hide the interfaces. The user then has to specify the address.
        return []
    interfaces = []
    for name, entries in addresses.items():
        flags = states[name].flags.split(",") if name in states else []
        address = next((entry.address for entry in entries if entry.family == socket.AF_INET), None)
        if address and "running" in flags and "loopback" not in flags:
            interfaces.append(Interface(name=name, address=address, is_point_to_point="pointopoint" in flags))
    return best_first(interfaces, _default_routes())


def default_address() -> str:
    """Return the IPv4 address at which a world is shared by default. Raise NotAvailable if none can be detected."""
    if interfaces := list_interfaces():
        return interfaces[0].address
    remedy = "connect it, or specify an address with `agentworld share --at ADDRESS`"
    raise NotAvailable("no network connection was found on this machine", remedy=remedy)


def _default_routes() -> list[str]:
    """Return the names of the interfaces that have a default route, lowest metric first."""
    try:
        lines = Path("/proc/net/route").read_text().splitlines()[1:]
    except OSError:  # macOS and some sandboxes lack this file. The order of the interfaces decides then.
        return []
    routes = [
        (int(metric), name) for name, _, _, _, _, _, metric, mask, *_ in map(str.split, lines) if not int(mask, 16)
    ]
    return [name for _, name in sorted(routes)]
