"""Allocate a slot to each cluster: a number that determines its ports, network devices and subnets.

A slot is chosen only if nothing else on this machine uses these resources. It is recorded in the cluster's state
directory until `down --purge`.
"""

import fcntl
import ipaddress
import json
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from .commands import ClusterError, run, wait_until
from .progress import say
from .settings import Addresses, Folders

SLOTS = 16
# The first Go build holds a lock the longest, because it may run at the lowest priority alongside other work.
LOCK_TIMEOUT_SECONDS = 3 * 3600


@contextmanager
def locked(path: Path, *, waiting_for: str, seconds: float = LOCK_TIMEOUT_SECONDS) -> Iterator[None]:
    """Hold a lock file, so that two runs of this tool cannot change the same resource concurrently."""
    path.parent.mkdir(parents=True, exist_ok=True)
    while True:
        with path.open("a") as handle:
            if not _try_lock(handle.fileno()):
                say(f"  … waiting for {waiting_for}")
                wait_until(partial(_try_lock, handle.fileno()), what=f"{waiting_for} ({path})", seconds=seconds)
            # The previous holder may have deleted the file. A lock on a deleted file has no effect, so we retry.
            if path.exists() and os.path.samestat(os.fstat(handle.fileno()), path.stat()):
                yield
                return


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def recorded(folders: Folders) -> Addresses | None:
    """Return the addresses of the cluster's slot, or None if it has no slot yet."""
    path = folders.state / "slot"
    return Addresses(int(path.read_text())) if path.exists() else None


def claim(folders: Folders) -> Addresses:
    """Return the addresses of the cluster's slot, and allocate the lowest free slot if it has none.

    Raise ClusterError if no slot is free.
    """
    if (addresses := recorded(folders)) is not None:
        return addresses
    with locked(folders.states / ".lock", waiting_for="another cluster to choose its ports"):
        taken = {int(path.read_text()) for path in folders.states.glob("*/slot")}
        routes = _routes()
        for slot in range(SLOTS):
            if slot not in taken and is_free(Addresses(slot), routes):
                folders.state.mkdir(parents=True, exist_ok=True)
                (folders.state / "slot").write_text(f"{slot}\n")
                return Addresses(slot)
    raise ClusterError(f"all {SLOTS} slots are in use; delete a cluster in {folders.states} with `down --purge`")


def is_free(addresses: Addresses, routes: list[ipaddress.IPv4Network]) -> bool:
    """Return whether a slot's ports and bridge name are unused, and none of its subnets overlaps one of ``routes``."""
    subnets = [
        ipaddress.IPv4Network(cidr)
        for cidr in (addresses.node_network, addresses.pod_network, addresses.service_network)
    ]
    return (
        not Path("/sys/class/net", addresses.bridge).exists()
        and not any(network.overlaps(route) for network in subnets for route in routes)
        and not busy_ports(addresses)
    )


def busy_ports(addresses: Addresses) -> list[int]:
    """Return the slot's loopback ports on which a process is listening."""

    def busy(port: int) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    return [port for port in addresses.ports.values() if busy(port)]


def _routes() -> list[ipaddress.IPv4Network]:
    """Return the destinations of the host's IPv4 routes, except the default route."""
    destinations = [
        entry["dst"] for entry in json.loads(run(["ip", "-json", "-4", "route"])) if entry["dst"] != "default"
    ]
    return [ipaddress.IPv4Network(destination, strict=False) for destination in destinations]
