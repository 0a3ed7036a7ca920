"""HTTP server of a node that is still loading its data directory.

An integrity check, a rebuild or a migration can take hours. If nothing answered ``/livez`` in that time, Kubernetes
would kill the container again and again. The server has its own thread, because loading blocks the main one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from pathlib import Path
from typing import Self

from aiohttp import web

from agentworld_client.nodes.startup import Startup
from agentworld_core.planning.node_config import NodeConfig
from agentworld_node.access_file import AccessFile
from agentworld_node.api.connections import MAX_HEADER_BYTES
from agentworld_node.api.limits import create_server_logger
from agentworld_node.api.requests import errors_as_json
from agentworld_node.network.interface import hosts_to_listen_on
from agentworld_node.storage.startup_progress import StartupProgress
from agentworld_node.storage.world_file import WORLD_DB

log = logging.getLogger(__name__)

# The server starts only after this delay. Most nodes have finished loading by then, and never need it.
DELAY_SECONDS = 0.5
# Startup counts as stalled after this long without progress. Some steps are a single SQL statement that reads the whole
# world file and cannot report progress, so we add the time that a very slow disk needs for that.
STALL_SECONDS = 600.0
SLOW_DISK_BYTES_PER_SECOND = 2**20
# The iterations of the event loop after which an accepted connection has a handler that can close it.
_ITERATIONS_TO_SET_UP = 8


class StartupServer:
    """Serves the node's HTTP port during startup: the node is alive but not ready, with its progress as the reason.

    A node with ``access`` serves only its internal port, because this server has no guard.
    """

    def __init__(self, config: NodeConfig, progress: StartupProgress, access: AccessFile | None = None):
        self._config = config
        self._port = config.http_port if access is None or access.internal_port is None else access.internal_port
        self._tls = None if access is None else access.internal_context
        self._progress = progress
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="startup-server")

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Stop the server, and wait until the port is free. A second call does nothing."""
        self._stopped.set()
        self._thread.join()

    def stop_before(self, server: web.AppRunner) -> None:
        """Arrange for this server to stop just before the node's own ``server`` starts to listen."""

        async def stop(_app: web.Application) -> None:
            self.stop()

        server.app.on_startup.append(stop)

    def _run(self) -> None:
        if not self._stopped.wait(DELAY_SECONDS):
            asyncio.run(self._serve())

    async def _serve(self) -> None:
        app = web.Application(middlewares=[errors_as_json])
        probes = [web.get("/livez", self._livez), web.get("/readyz", self._readyz)]
        app.add_routes([*probes, web.route("*", "/{path:.*}", self._refuse)])
        runner = web.AppRunner(
            app,
            max_field_size=MAX_HEADER_BYTES,
            auto_decompress=False,
            access_log=None,
            logger=create_server_logger(),
            shutdown_timeout=0.5,
        )
        await runner.setup()
        assert runner.server is not None
        loop, hosts = asyncio.get_running_loop(), hosts_to_listen_on(self._config.http_host)
        try:
            listener = await loop.create_server(runner.server, hosts, self._port, ssl=self._tls)
            await asyncio.to_thread(self._stopped.wait)
            # asyncio leaks a connection that it has accepted but not yet set up when its listener closes. The client
            # would then wait for an answer until its own timeout.
            for listening_socket in listener.sockets:
                loop.remove_reader(listening_socket.fileno())
            for _ in range(_ITERATIONS_TO_SET_UP):
                await asyncio.sleep(0)
            listener.close()
            # aiohttp closes only the connections that it knows. A TLS handshake that finished during its cleanup would
            # leak in the same way. asyncio closes such a connection when the task of its handshake is canceled.
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            for handler in runner.server.connections:
                if handler.transport is not None:
                    handler.transport.abort()  # an orderly TLS shutdown would outlast this event loop
        except OSError as error:
            # If the port is still in use after loading, the node's own server fails with an error that has a remedy.
            log.warning("failed to serve health probes during startup: %s", error)
        finally:
            await runner.cleanup()

    def _startup(self) -> Startup:
        """Return the current startup progress, marked as stalled if it has not advanced for too long."""
        limit_seconds, idle_seconds = STALL_SECONDS, self._progress.idle_seconds
        with contextlib.suppress(FileNotFoundError):
            limit_seconds += Path(self._config.data_folder, WORLD_DB).stat().st_size / SLOW_DISK_BYTES_PER_SECOND
        if idle_seconds <= limit_seconds:
            return Startup(self._progress.description)
        stall = f"no progress for over {limit_seconds // 60:.0f} minutes; check the disk, then restart the node"
        return Startup(f"{self._progress.description}: {stall}", is_stalled=True)

    async def _livez(self, _request: web.Request) -> web.Response:
        startup = self._startup()
        return web.Response(text=f"{startup.to_error().message}\n", status=503 if startup.is_stalled else 200)

    async def _readyz(self, _request: web.Request) -> web.Response:
        return web.Response(text=f"{self._startup().to_error().message}\n", status=503)

    async def _refuse(self, _request: web.Request) -> web.Response:
        raise self._startup().to_error()
