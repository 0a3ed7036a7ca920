"""An ``agentworld`` and a ``python`` for a shell's PATH, whose processes have already imported the product.

Imports take most of the time of an example. Both programs therefore start ``fork_client``, which sends its arguments,
streams, variables and working directory to a thread of the test. The thread has one of the product's fork servers start
``fork_main`` with them. The client passes signals on to that process, and exits with its code.
"""

from __future__ import annotations

import contextlib
import marshal
import os
import shlex
import socket
import socketserver
import sys
import sysconfig
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

from agentworld_util.forks import ForkedProcess, ForkServer
from tests.processes import PRELOADED, ROOT

CLIENT = Path(__file__).with_name("fork_client.py")
LIFETIME_SECONDS = 3600
_SERVER_VARIABLES = ("env", "-i", "LANG=C.UTF-8", f"PATH={os.environ['PATH']}", f"PYTHONPATH={ROOT}")
_LIBRARY = ("agentworld.world", "agentworld.experiments", "agentworld_client.agent", "agentworld_sandbox")
SERVERS = {
    "agentworld": ForkServer(PRELOADED, wrapper=_SERVER_VARIABLES),
    "python": ForkServer(_LIBRARY, wrapper=_SERVER_VARIABLES),
}


class _Listener(socketserver.ThreadingUnixStreamServer):
    def __init__(self, address: str):
        super().__init__(address, socketserver.BaseRequestHandler)
        self.processes: list[ForkedProcess] = []

    def finish_request(self, request: socket.socket, client_address: object) -> None:
        _, streams, _, _ = socket.recv_fds(request, 1, 3)
        try:
            with request.makefile("rb") as reader:
                server, arguments, environment, cwd = marshal.load(reader)
            process = SERVERS[server].start(
                "tests.previous_release.fork_main",
                arguments,
                title=shlex.join(["python", *arguments]),
                streams=tuple(streams),
                environment=environment | {"PYTHONPATH": str(ROOT)},
                cwd=cwd,
                new_session=True,
            )
        finally:
            for stream in streams:
                os.close(stream)
        self.processes.append(process)
        with contextlib.suppress(ConnectionError):  # the client has been killed
            request.sendall(b"%d\n" % process.pid)
            request.sendall(b"%d\n" % process.wait(LIFETIME_SECONDS))


@contextlib.contextmanager
def serve_programs() -> Iterator[Path]:
    """Yield a directory with the two programs. Afterwards, kill their remaining processes."""
    # The path of a test's own directory can be too long for a socket.
    with tempfile.TemporaryDirectory() as directory, _Listener(f"{directory}/socket") as listener:
        scripts = {"agentworld": [f"{sysconfig.get_path('scripts')}/agentworld"], "python": []}
        for name, script in scripts.items():
            command = shlex.join([sys.executable, "-IS", str(CLIENT), listener.server_address, name, *script])
            Path(directory, name).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
            Path(directory, name).chmod(0o755)
        threading.Thread(target=listener.serve_forever, kwargs={"poll_interval": 0.1}).start()
        try:
            yield Path(directory)
        finally:
            listener.shutdown()
            for process in listener.processes:
                process.kill()
