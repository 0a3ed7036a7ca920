"""Allocate TCP ports on the loopback address."""

from __future__ import annotations

import errno
import itertools
import secrets
import socket

from agentworld_core.errors import NotAvailable

LOOPBACK = "127.0.0.1"
LOWEST = 15_000
HIGHEST = 32_767
_TRIES = 1_000
_numbers = itertools.count(secrets.randbelow(HIGHEST - LOWEST))


def free_port() -> int:
    """Returns a TCP port of the loopback address that is free now, and that stays the node's when it is restarted.

    It lies below the ports that the system gives to outgoing connections: one of those may have been given away by the
    time the node listens.
    """
    for _ in range(_TRIES):
        # Each port is given once: the one before may be free only because its node does not listen yet.
        port = LOWEST + next(_numbers) % (HIGHEST - LOWEST)
        if is_free(port):
            return port
    raise NotAvailable("there is no free port", field="port", remedy=f"free some of {LOWEST} to {HIGHEST}")


def is_free(port: int) -> bool:
    """True when a server could listen on the port now."""
    with socket.socket() as probe:
        # As servers do: connections that are still closing do not hold the port.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((LOOPBACK, port))
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                raise NotAvailable(
                    f"this machine has no address {LOOPBACK}, on which the nodes listen",
                    remedy=f"give it one: ip address add {LOOPBACK}/8 dev lo",
                ) from error
            return False
        return True
