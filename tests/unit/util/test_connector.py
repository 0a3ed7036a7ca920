"""A closed client has no open socket, even if its TLS server never answers the shutdown."""

import asyncio
import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor

import aiohappyeyeballs
import aiohttp
import pytest
from aiohttp.client_proto import ResponseHandler

from agentworld_client.access.credentials import Credentials
from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_util.certificates import create_server_context
from agentworld_util.connector import AbortingConnector
from tests.authority import Authority
from tests.waiting import eventually

pytestmark = pytest.mark.real_time

PATIENCE = 60
CLOSING_RESPONSE = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}"


class FrozenServer:
    """Accepts one TLS connection, sends ``response`` after the request, and then neither reads nor closes it."""

    def __init__(self, listener):
        self.authority = Authority()
        self.url = f"https://127.0.0.1:{listener.getsockname()[1]}"
        self.response = self.request = b""
        self._listener = listener

    def serve(self):
        context = create_server_context(self.authority.issue())
        connection = context.wrap_socket(self._listener.accept()[0], server_side=True, do_handshake_on_connect=False)
        connection.settimeout(PATIENCE)
        with contextlib.suppress(OSError):  # the client may disconnect at any point
            connection.do_handshake()
            self.request = connection.recv(65536)
            connection.sendall(self.response)
        return connection

    def create_client(self, **options):
        return GatewayClient(
            self.url, credentials=Credentials(tls=self.authority.client_context()), patience=0, **options
        )


@pytest.fixture
def server():
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(PATIENCE)
        server = FrozenServer(listener)
        connection = pool.submit(server.serve)
        yield server
        connection.result().close()


@pytest.fixture
def is_socket_closed(monkeypatch):
    """Return a function that tells whether the only socket of the client is closed."""
    sockets, connect = [], aiohappyeyeballs.start_connection

    async def record(**options):
        sockets.append(await connect(**options))
        return sockets[-1]

    monkeypatch.setattr(aiohappyeyeballs, "start_connection", record)
    return lambda: [one.fileno() for one in sockets] == [-1]


async def test_after_a_canceled_request(server, is_socket_closed):
    async with server.create_client() as client:
        request = asyncio.create_task(client.status())
        await eventually(lambda: server.request)
        request.cancel()
        with pytest.raises(asyncio.CancelledError):
            await request
    assert is_socket_closed()


async def test_after_a_request_that_is_canceled_as_its_handshake_completes(server, is_socket_closed, monkeypatch):
    connection_made = ResponseHandler.connection_made

    def cancel_request(handler, transport):
        connection_made(handler, transport)
        request.cancel()

    monkeypatch.setattr(ResponseHandler, "connection_made", cancel_request)
    async with server.create_client() as client:
        request = asyncio.create_task(client.status())
        with pytest.raises(asyncio.CancelledError):
            await request
    assert is_socket_closed()


async def test_after_a_response_that_ends_the_connection(server, is_socket_closed):
    server.response = CLOSING_RESPONSE
    async with server.create_client() as client:
        assert await client.status() == {}
    assert is_socket_closed()


async def test_after_an_oversized_response(server, is_socket_closed):
    server.response = b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n" + b" " * 100
    async with server.create_client(max_answer_bytes=10) as client:
        with pytest.raises(GatewayError, match="exceeds 10 bytes"):
            await client.status()
    assert is_socket_closed()


async def test_after_another_protocol_has_taken_over_the_connection_and_closed_it(server, is_socket_closed):
    """A tunnel through an HTTPS proxy does this with the connection to the proxy."""
    server.response = b"HTTP/1.1 200 OK\r\n\r\n"
    async with aiohttp.ClientSession(connector=AbortingConnector()) as session:
        response = await session.get(server.url, ssl=server.authority.client_context())
        transport = response.connection.transport
        transport.set_protocol(asyncio.Protocol())
        transport.abort()
        transport.close()
        response.close()
    assert is_socket_closed()
