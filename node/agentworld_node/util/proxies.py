"""The choice of the proxy for a node's outgoing HTTP requests.

aiohttp's ``trust_env`` exempts only the hosts in NO_PROXY. It would hand the alerts for an internal receiver, with
their credentials, to the proxy. Only DNS can tell whether a name such as ``alertmanager.monitoring`` is internal.
"""

from __future__ import annotations

import asyncio
import ipaddress
import re
import socket
import urllib.request

DNS_TIMEOUT_SECONDS = 5.0


def host_and_port(url: str) -> str:
    """Return the host and port of a URL, without its credentials, path or query."""
    return re.split("[/?#]", url.partition("://")[2], maxsplit=1)[0].rpartition("@")[2]


async def proxy_for(url: str) -> str | None:
    """Return the proxy that the environment configures for a URL, or None to connect directly.

    Internal hosts are always contacted directly.
    """
    scheme, host = url.partition("://")[0], re.sub(":[0-9]*$", "", host_and_port(url)).strip("[]")
    proxies = urllib.request.getproxies()
    proxy = proxies.get(scheme) or proxies.get("all")
    if not proxy or urllib.request.proxy_bypass(host) or await _is_internal_host(host):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


async def _is_internal_host(host: str) -> bool:
    """Return whether a host is this machine, is on a private network, or is a Service of the Kubernetes cluster."""
    if "." not in host and ":" not in host:
        return True
    if host.lower().rstrip(".").endswith((".svc", ".svc.cluster.local")):  # some clusters give them public addresses
        return True
    for name in (host, f"{host}.svc"):
        try:
            async with asyncio.timeout(DNS_TIMEOUT_SECONDS):
                address_infos = await asyncio.get_running_loop().getaddrinfo(name, None, type=socket.SOCK_STREAM)
        except OSError:
            continue  # the proxy may still be able to resolve it
        addresses = [ipaddress.ip_address(str(address[0]).partition("%")[0]) for *_, address in address_infos]
        if name != host or not all(address.is_global for address in addresses):
            return True
    return False
