"""An aiohttp connection pool that leaves no socket open when it closes.

aiohttp starts an orderly TLS shutdown for a connection that it cannot reuse, such as that of a canceled request, and
then forgets the connection. The shutdown waits for the server, so the socket leaks if the event loop ends first.
"""

from __future__ import annotations

import asyncio
import functools
import ssl
import weakref

import aiohttp
from aiohttp.client_proto import ResponseHandler

from agentworld_util.ca_bundle import create_tls_context


def choose_tls_context(session: aiohttp.ClientSession, url: str) -> ssl.SSLContext | None:
    """Return the context that replaces aiohttp's default, which depends on the version of Python.

    Return None if the URL needs none, or if the session's pool has its own TLS settings.
    """
    uses_default = url.lower().startswith("https:") and getattr(session.connector, "_ssl", None) is True
    return create_tls_context("") if uses_default else None


class AbortingConnector(aiohttp.TCPConnector):
    """A pool of at most ``limit`` connections, which it ends without waiting for the server."""

    def __init__(self, *, limit: int = 100):
        super().__init__(limit=limit)
        self._handlers: weakref.WeakSet[ResponseHandler] = weakref.WeakSet()
        self._factory = functools.partial(_create_handler, self._handlers)

    async def close(self, *, abort_ssl: bool = False) -> None:
        """Close every socket that this pool has opened."""
        await super().close(abort_ssl=abort_ssl)
        # A connection never enters the pool if its request is canceled just as the handshake completes.
        for handler in list(self._handlers):
            handler.abort()
        await asyncio.sleep(0)  # an aborted transport closes its socket in the next iteration of the event loop


def _create_handler(handlers: weakref.WeakSet[ResponseHandler]) -> ResponseHandler:
    handler = _AbortingHandler(asyncio.get_running_loop())
    handlers.add(handler)
    return handler


class _AbortingHandler(ResponseHandler):
    """The protocol of one connection, which aborts it where aiohttp would shut it down."""

    def close(self) -> None:
        self.abort()

    def abort(self) -> None:
        try:
            super().abort()
        except AttributeError:
            # Python 3.11.2 raises this for a TLS transport that was closed twice, as happens with an HTTPS proxy.
            self.transport = None
