"""TLS for the HTTP ports of a node.

The event loop's own TLS support fixes the context when a port starts to listen, hides a connection until its handshake
is complete, and buffers up to 256 KiB in each direction where the memory budget cannot see it. ``TlsTransport`` instead
takes the current context for each connection, and passes all data and flow control straight through.
"""

from __future__ import annotations

import asyncio
import json
import ssl
from contextlib import suppress
from typing import Any, cast

from agentworld_core.errors import TlsRequired
from agentworld_node.access_file import AccessFile
from agentworld_node.api.connections import Connection

HANDSHAKE_TIMEOUT_SECONDS = 10.0
# OpenSSL's memory buffers never shrink, so they get data in slices. Whole records would add 30 KiB to a connection.
_SLICE_BYTES = 4 * 1024
_MAX_RECORD_BYTES = 16 * 1024
_HANDSHAKE_RECORD = b"\x16"


def tls_required_error() -> TlsRequired:
    """Return the error for a plain HTTP request to a port that uses TLS."""
    return TlsRequired("this port serves only HTTPS", remedy="change the address from http:// to https://")


class ProtocolSelector(asyncio.Protocol):
    """Hands a new connection to TLS or to plain HTTP, according to its port and the current access policy."""

    def __init__(self, connection: Connection, access: AccessFile):
        self._connection = connection
        self._access = access

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        access, protocol = self._access, cast("asyncio.Protocol", self._connection)
        address = transport.get_extra_info("sockname")
        self._connection.is_internal = address is not None and address[1] == access.internal_port
        if self._connection.is_internal:
            protocol = TlsTransport(self._connection, access.internal_context)
        elif access.client_context is not None:
            protocol = TlsTransport(self._connection, access.client_context)
        elif access.policy.tls is not None:
            cast("asyncio.Transport", transport).abort()  # there is no usable certificate, and no fallback
            return
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


class TlsTransport(asyncio.Protocol, asyncio.Transport):
    """The server side of a TLS connection: the protocol of the socket, and the transport of the HTTP connection."""

    _socket: asyncio.Transport
    _handshake_timer: asyncio.TimerHandle

    def __init__(self, connection: Connection, context: ssl.SSLContext):
        super().__init__()
        self._connection = connection
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._tls_info = {"sslcontext": context, "ssl_object": self._tls}
        self._is_established = False
        self._is_plain_http: bool | None = None
        self._undecrypted_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast("asyncio.Transport", transport)
        self._handshake_timer = asyncio.get_running_loop().call_later(HANDSHAKE_TIMEOUT_SECONDS, self.abort)
        # The connection starts before the handshake, so that it counts toward the connection limit from now on.
        self._connection.connection_made(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._handshake_timer.cancel()
        self._connection.connection_lost(exc)
        # This object and the connection refer to each other, and nodes collect reference cycles rarely.
        self._tls_info = {}
        del self._connection, self._tls, self._incoming, self._outgoing

    def data_received(self, data: bytes) -> None:
        if self._is_plain_http is None:
            self._is_plain_http = not data.startswith(_HANDSHAKE_RECORD)
            if self._is_plain_http:
                self._refuse_plain_http()
        if self._is_plain_http:
            return
        records: list[bytes] = []
        is_open = True
        try:
            for start in range(0, len(data), _SLICE_BYTES):
                is_open = is_open and self._decrypt(data[start : start + _SLICE_BYTES], records)
        except ssl.SSLError:
            # The client has rejected the certificate or sent invalid data. It gets OpenSSL's alert as the explanation.
            self._socket.write(self._outgoing.read())
            self._socket.close()
            return
        if self._outgoing.pending:
            self._socket.write(self._outgoing.read())
        self._undecrypted_bytes = 0 if records else self._undecrypted_bytes + len(data)
        self._connection.account.charge("tls", self._undecrypted_bytes)
        if records and not self.is_closing():
            self._connection.data_received(b"".join(records))
        if not is_open:
            self.close()

    def _decrypt(self, data: bytes, records: list[bytes]) -> bool:
        """Append the plain text of all complete records to ``records``. Return False if the client has ended TLS."""
        self._incoming.write(data)
        with suppress(ssl.SSLWantReadError):  # the rest of the record has not arrived yet
            if not self._is_established:
                self._tls.do_handshake()
                self._is_established = True
                self._handshake_timer.cancel()
            while self._incoming.pending or self._tls.pending():
                record = self._tls.read(_MAX_RECORD_BYTES)
                if not record:
                    return False
                records.append(record)
        return True

    def _refuse_plain_http(self) -> None:
        """Send the error ``tls_required``, and leave it to the client or the handshake timer to close the connection.

        Closing it while the request is still arriving would reset it, and the client would never see the error.
        """
        body = json.dumps({"error": tls_required_error().as_dict()})
        headers = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nConnection: close"
        self._socket.write(f"HTTP/1.1 400 Bad Request\r\n{headers}\r\n\r\n{body}".encode())

    def eof_received(self) -> None:
        self._connection.eof_received()

    def pause_writing(self) -> None:
        self._connection.pause_writing()

    def resume_writing(self) -> None:
        self._connection.resume_writing()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self.is_closing():
            return
        view, records = memoryview(data), []
        for start in range(0, len(view), _SLICE_BYTES):
            self._tls.write(view[start : start + _SLICE_BYTES])
            records.append(self._outgoing.read())
        self._socket.write(b"".join(records))

    def close(self) -> None:
        if self._is_established and not self.is_closing():
            # This sends close_notify, and then raises because we do not wait for the client's.
            with suppress(ssl.SSLError):
                self._tls.unwrap()
            self._socket.write(self._outgoing.read())
        self._socket.close()

    def abort(self) -> None:
        self._socket.abort()

    def is_closing(self) -> bool:
        return self._socket.is_closing()

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self if self.is_closing() else self._connection

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._tls_info.get(name) or self._socket.get_extra_info(name, default)

    def pause_reading(self) -> None:
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        self._socket.resume_reading()

    def is_reading(self) -> bool:
        return self._socket.is_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._socket.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return self._socket.get_write_buffer_size()
