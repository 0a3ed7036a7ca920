"""Allocate TCP ports for nodes on the loopback address."""

from __future__ import annotations

import errno
import functools
import itertools
import secrets
import socket
from collections.abc import Iterator

from agentworld_core.errors import NotAvailable

LOOPBACK = "127.0.0.1"
MIN_PORT = 15_000
MAX_PORT = 32_767
_MAX_ATTEMPTS = 1_000


@functools.cache  # drawn at import, the start would be the same in all forks
def _port_counter() -> Iterator[int]:
    return itertools.count(secrets.randbelow(MAX_PORT - MIN_PORT))


def free_port() -> int:
    """Return a loopback TCP port that is free now. Raise NotAvailable if none is found.

    The port is below the system's ephemeral range. A port in that range could be given to an outgoing connection before
    the node starts listening, or while it restarts.
    """
    for _ in range(_MAX_ATTEMPTS):
        # The counter never repeats a recent port, which may look free only because its node is not listening yet.
        port = MIN_PORT + next(_port_counter()) % (MAX_PORT - MIN_PORT)
        if is_free(port):
            return port
    raise NotAvailable(
        "no free port was found", field="port", remedy=f"free some ports between {MIN_PORT} and {MAX_PORT}"
    )


def is_free(port: int) -> bool:
    """Return whether a server could listen on this loopback port now.

    Raise NotAvailable if the machine has no loopback address.
    """
    with socket.socket() as probe:
        # Servers set this option too, so that connections in TIME_WAIT do not block the port.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((LOOPBACK, port))
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                raise NotAvailable(
                    f"this machine does not have the loopback address {LOOPBACK}, which the nodes listen on",
                    remedy=f"add it with `ip address add {LOOPBACK}/8 dev lo`",
                ) from error
            return False
        return True
