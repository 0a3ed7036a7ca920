"""Validation of the addresses at which other parties dial a validator."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection

from agentworld_core.errors import InvalidField

ADDRESS_PATTERN = (
    r"([A-Za-z0-9]([-.A-Za-z0-9]*[A-Za-z0-9])?|\[[0-9a-fA-F:.]+\])"
    r":([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])"
)
# An address is stored in a label of the membership directory, which has at most 256 characters.
MAX_ADDRESS = 240
_HOST_LABEL = re.compile(r"[A-Za-z0-9]([-A-Za-z0-9]{0,61}[A-Za-z0-9])?")
_LOOPBACK_NAMES = ("localhost.localdomain", "ip6-localhost", "ip6-loopback")
_THIS_NETWORK = ipaddress.IPv4Network("0.0.0.0/8")
_BROADCAST = ipaddress.IPv4Address("255.255.255.255")


def check_address(address: str, *, field: str) -> None:
    """Raise InvalidField unless other machines could dial the address."""
    if problem := address_problem(address):
        remedy = "use the host:port at which the other parties reach this machine, such as ada.example:4001"
        raise InvalidField(problem, field=field, value=address, remedy=remedy)


def address_problem(address: str) -> str:
    """Return why no other machine can dial the address, or an empty string. Host names are not resolved."""
    if len(address) > MAX_ADDRESS or not re.fullmatch(ADDRESS_PATTERN, address):
        return "is not of the form host:port or [ipv6]:port"
    host = address.rpartition(":")[0]
    ip = _parse_ip(host)
    if ip is None:
        labels = host.split(".")
        if host.startswith("[") or labels[-1].isdecimal():
            return "is not a valid IP address"
        return "" if all(map(_HOST_LABEL.fullmatch, labels)) else "is not a valid host name"
    if ip.is_unspecified:
        return "is a wildcard address, which is only for listening"
    if ip in _THIS_NETWORK:
        return "is a reserved address"
    if ip.is_multicast or ip == _BROADCAST:
        return "is a multicast or broadcast address"
    if isinstance(ip, ipaddress.IPv6Address) and ip.is_link_local:
        return "is a link-local address, which cannot be dialed without an interface name"
    return ""


def is_loopback(address: str) -> bool:
    """Return whether a ``host:port`` address has a loopback IP address or a name such as ``localhost``."""
    host = address.rpartition(":")[0].lower()
    ip = _parse_ip(host)
    if ip is None:
        return host.rpartition(".")[2] == "localhost" or host in _LOOPBACK_NAMES
    return ip.is_loopback


def scope_problem(address: str, addresses: Collection[str]) -> str:
    """Return a warning if ``address`` is more local than the other members' ``addresses``, or else an empty string.

    The other members probably cannot dial a loopback address if theirs are not loopback, or a private address if theirs
    are public. Such an address is not a mistake by itself, because a world may run on one machine or in one private
    network.
    """
    if is_loopback(address):
        is_mixed = not all(map(is_loopback, addresses))
        return f"the loopback address {address}, which other machines cannot dial" if is_mixed else ""
    ip, *others = (_parse_ip(item.rpartition(":")[0]) for item in (address, *addresses))
    if ip is not None and not ip.is_global and any(other is not None and other.is_global for other in others):
        return f"the private address {address}, which parties outside its network cannot dial"
    return ""


def _parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        if not host.startswith("["):
            return ipaddress.IPv4Address(host)
        ip = ipaddress.IPv6Address(host.strip("[]"))
    except ValueError:
        return None
    return ip.ipv4_mapped or ip
