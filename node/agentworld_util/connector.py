"""An aiohttp connection pool that leaves no socket open when it closes.

aiohttp starts an orderly TLS shutdown for a connection that it cannot reuse, such as that of a canceled request, and
then forgets the connection. The shutdown waits for the server, so a program that ends first gets a warning about an
unclosed socket, or a traceback.
"""

from __future__ import annotations

import asyncio
import functools
import socket
import ssl
import weakref
from contextlib import suppress

import aiohttp

from agentworld_util.ca_bundle import create_tls_context

_MAX_CLOSING_ITERATIONS = 8  # the event loop needs three or four to notice a shutdown and close the socket


def choose_tls_context(session: aiohttp.ClientSession, url: str) -> ssl.SSLContext | None:
    """Return the context that replaces aiohttp's default, which depends on the version of Python.

    Return None if the URL needs none, or if the session's pool has its own TLS settings.
    """
    # aiohttp has no public way to tell this, and a context in the request would override the caller's settings.
    uses_default = url.lower().startswith("https:") and getattr(session.connector, "_ssl", None) is True
    return create_tls_context("") if uses_default else None


class AbortingConnector(aiohttp.TCPConnector):
    """A pool of at most ``limit`` connections, which it ends without waiting for the server."""

    def __init__(self, *, limit: int = 100):
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        super().__init__(limit=limit, socket_factory=functools.partial(_create_socket, self._sockets))

    async def close(self, *, abort_ssl: bool = False) -> None:
        """Close every socket that this pool has opened."""
        for sock in list(self._sockets):
            with suppress(OSError):  # it is closed already, or was never connected
                sock.shutdown(socket.SHUT_RDWR)
        await super().close(abort_ssl=abort_ssl)
        for _ in range(_MAX_CLOSING_ITERATIONS):
            if any(sock.fileno() != -1 for sock in self._sockets):
                await asyncio.sleep(0)


def _create_socket(sockets: weakref.WeakSet[socket.socket], address: aiohttp.AddrInfoType) -> socket.socket:
    family, kind, protocol, *_ = address
    sockets.add(sock := socket.socket(family, kind, protocol))
    return sock
