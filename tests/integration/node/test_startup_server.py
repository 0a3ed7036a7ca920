"""The server of a starting node fails the liveness probe only when the start has stalled."""

import asyncio
import contextlib
import gc
import socket
import ssl
import threading
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from agentworld_core.access import AccessPolicy
from agentworld_node.access_file import AccessFile
from agentworld_node.api import startup_server
from agentworld_node.api.startup_server import StartupServer
from agentworld_node.storage.startup_progress import StartupProgress
from agentworld_supervisor.ports import free_port
from tests.integration.node.protected_node import INTERNAL_KEY
from tests.unit.node.material import Material, identity
from tests.waiting import until, wait_until

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def no_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(startup_server, "DELAY_SECONDS", 0)


def create_sparse_file(path: Path, size: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.truncate(size)


async def test_stalled_startup_fails_the_liveness_probe(tmp_path, monkeypatch):
    config, progress = Material(tmp_path).config("v0", http_port=free_port()), StartupProgress()
    progress.report("migrating", 1, 4)

    async def livez() -> tuple[int, str] | None:
        try:
            async with aiohttp.request("GET", f"http://127.0.0.1:{config.http_port}/livez") as response:
                return response.status, await response.text()
        except aiohttp.ClientConnectorError:
            return None

    with StartupServer(config, progress):
        assert await until(livez, "the server listens") == (200, "the node is starting: migrating, 25%\n")
        monkeypatch.setattr(StartupProgress, "idle_seconds", startup_server.STALL_SECONDS + 60)
        status, text = await livez()
        assert (status, "migrating, 25%: no progress for over 10 minutes" in text) == (503, True)

        # One statement may need longer than that to read a large file.
        create_sparse_file(Path(config.data_folder, "world.sqlite"), 100 * startup_server.SLOW_DISK_BYTES_PER_SECOND)
        assert (await livez())[0] == 200
    assert await livez() is None


async def test_port_in_use_does_not_abort_startup(tmp_path, caplog):
    with socket.create_server(("127.0.0.1", 0)) as other:
        config = Material(tmp_path).config("v0", http_port=other.getsockname()[1])
        with StartupServer(config, StartupProgress()):
            await until(lambda: "health probes" in caplog.text, "the warning is logged")


@pytest.mark.parametrize("attempt", range(8))
def test_no_connection_is_left_hanging_when_the_server_stops(tmp_path, attempt):
    """A connection that is accepted during the shutdown is answered or closed. Each attempt may hit that moment."""
    config = Material(tmp_path).config("v0", http_port=free_port())
    connections: list[socket.socket] = []

    def connect() -> bool:
        try:
            connections.append(stack.enter_context(socket.create_connection(("127.0.0.1", config.http_port))))
        except ConnectionError:
            return False
        return True

    gc.disable()  # a collection would close a leaked socket, but a node may run none for minutes
    with contextlib.ExitStack() as stack, StartupServer(config, StartupProgress()) as server:
        stack.callback(gc.enable)
        wait_until(connect, "the server listens", pause=0.001)
        stopping = threading.Thread(target=server.stop)
        stopping.start()
        while len(connections) < 100 and connect():
            continue
        stopping.join()
        for connection in connections:
            connection.settimeout(30)
            with contextlib.suppress(ConnectionError):
                connection.sendall(b"GET /livez HTTP/1.1\r\nHost: node\r\n\r\n")
                assert connection.recv(1) == b""


def test_no_tls_handshake_succeeds_after_the_server_has_closed_its_connections(tmp_path, monkeypatch):
    """Nothing would answer or close such a connection, and a request of the share proxy would hang on it."""
    (tmp_path / "access.json").write_text(AccessPolicy(internal_key=INTERNAL_KEY.secret).to_json())
    access = AccessFile(tmp_path / "access.json", internal_port=free_port(), identity=identity("v0"))
    context, cleanup, outcomes = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), web.AppRunner.cleanup, []
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE

    def connect() -> socket.socket | None:
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection(("127.0.0.1", access.internal_port), timeout=30)
        return None

    def shake_hands(connection: socket.socket) -> str:
        with connection, contextlib.suppress(ConnectionError, ssl.SSLError), context.wrap_socket(connection):
            return "connected"
        return "closed"

    async def cleanup_slowly(runner: web.AppRunner) -> None:
        await cleanup(runner)
        outcomes.append(await asyncio.to_thread(shake_hands, late))

    monkeypatch.setattr(web.AppRunner, "cleanup", cleanup_slowly)
    with StartupServer(Material(tmp_path).config("v0"), StartupProgress(), access):
        late = wait_until(connect, "the server listens")
        outcomes.append(shake_hands(connect()))  # so the earlier connection has been accepted too
    assert outcomes == ["connected", "closed"]
