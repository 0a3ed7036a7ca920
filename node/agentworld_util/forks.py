"""Start Python programs as forks of a server that has already imported their code. See ``fork_server``.

Imports take three quarters of a node's start. The server pays for them once, and its forks share the memory of the
modules. A fork inherits all of the server's memory, so the server must never hold a secret.

The processes are children of the server, which collects their CPU time and passes it on to its owner in ``close``.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import errno
import json
import logging
import os
import selectors
import signal
import socket
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_util.fork_server import BLOCKED_SIGNALS, Request, serve

log = logging.getLogger(__name__)

START_TIMEOUT_SECONDS = 120.0
"""The first start includes the imports, which can take a minute on an overloaded machine."""
CLOSE_TIMEOUT_SECONDS = 5.0
UNKNOWN_EXIT_CODE = 255
"""The exit code of a process that has outlived its server. Only a parent can learn the real one."""


class ForkedProcess:
    """A process that a fork server has started, with the attributes and signals of ``subprocess.Popen``."""

    def __init__(self, connection: socket.socket):
        self.pid = 0
        self.returncode: int | None = None
        self.has_lost_server = False
        self._connection = connection
        self._connection.setblocking(False)
        self._received = b""
        self._start_answer: dict[str, Any] = {}
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        """Return the exit code, which is negative for a signal, or None if the process is running."""
        with self._lock:
            while self.returncode is None:
                try:
                    data = self._connection.recv(4096)
                except BlockingIOError:
                    break
                except ConnectionResetError:  # the server has died before it read the request
                    data = b""
                self._receive(data)
            return self.returncode

    def wait(self, timeout: float) -> int:
        """Wait until the process exits, and return its exit code. Raise TimeoutError after ``timeout`` seconds."""
        deadline = time.monotonic() + timeout
        while (code := self.poll()) is None:
            self._wait_for_answer(deadline)
        return code

    async def wait_async(self) -> int:
        """Wait until the process exits, and return its exit code."""
        loop = asyncio.get_running_loop()
        while (code := self.poll()) is None:
            if (watched := self._duplicate_connection()) is not None:
                has_answer = asyncio.Event()
                with watched:
                    loop.add_reader(watched.fileno(), has_answer.set)
                    try:
                        await has_answer.wait()
                    finally:
                        loop.remove_reader(watched.fileno())
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has exited, and the server is about to say so
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def close(self) -> None:
        """Stop watching a process that is to keep running. This is not needed after its exit."""
        self._connection.close()

    def wait_until_started(self, deadline: float) -> str:
        """Wait for the process ID, and return the reason why the process needs a new interpreter, if there is one."""
        while self.poll() is None and not self._start_answer:
            self._wait_for_answer(deadline)
        answer = self._start_answer
        if "errno" in answer:
            number = answer["errno"] or errno.ETIMEDOUT
            raise OSError(number, os.strerror(number), answer["filename"])
        if not answer:
            raise ChildProcessError("the fork server or its new process has exited during the start")
        self.pid = answer["pid"]
        return str(answer["problem"])

    def _receive(self, data: bytes) -> None:
        *lines, self._received = (self._received + data).split(b"\n")
        for answer in map(json.loads, lines):
            if "exit_code" in answer:
                self.returncode = answer["exit_code"]
            else:
                self._start_answer = answer
        if not data:
            self.returncode, self.has_lost_server = UNKNOWN_EXIT_CODE, True
        if self.returncode is not None:
            # macOS refuses this if the other end is closed, which has the same effect.
            with contextlib.suppress(OSError):
                self._connection.shutdown(socket.SHUT_RD)  # wakes all waiters
            self._connection.close()

    def _duplicate_connection(self) -> socket.socket | None:
        """Return a socket of its own for a waiter, or None if another thread has just seen the process exit."""
        with self._lock:
            return self._connection.dup() if self.returncode is None else None

    def _wait_for_answer(self, deadline: float) -> None:
        if (watched := self._duplicate_connection()) is not None:
            with watched, selectors.DefaultSelector() as selector:
                selector.register(watched, selectors.EVENT_READ)
                if not selector.select(deadline - time.monotonic()):
                    raise TimeoutError(f"process {self.pid} has not exited in time")


class ForkServer:
    """Starts processes from a server that imports ``modules`` before the first one. It is safe to use from threads.

    If no server is running, ``start`` launches a new interpreter as the server. ``wrapper`` is a command that runs this
    interpreter, such as ``nsenter``.
    """

    def __init__(self, modules: Sequence[str], *, wrapper: Sequence[str] = ()):
        self._modules = modules
        self._wrapper = wrapper
        self._server: tuple[int, socket.socket] | None = None
        self._lock = threading.Lock()
        self._reported_problem = ""

    def fork_from_here(self) -> None:
        """Create the server as a fork of this process, so that it need not repeat this process's imports.

        Call this before the process starts a thread or reads a secret. Every process of the server ends by raising
        SystemExit from this call, so the callers must have nothing to clean up.
        """
        assert self._server is None
        assert threading.active_count() == 1
        channel, server_end = socket.socketpair()
        sys.stdout.flush()
        sys.stderr.flush()
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, BLOCKED_SIGNALS)
        pid = os.fork()
        if pid == 0:
            channel.close()
            os.dup2(server_end.detach(), 0)
            serve(self._modules)
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
        server_end.close()
        self._server = pid, channel

    def start(
        self,
        module: str,
        arguments: Sequence[str],
        *,
        title: str,
        streams: tuple[int, int, int],
        environment: Mapping[str, str],
        cwd: str | None = None,
        new_session: bool = False,
        parent_variable: str = "",
    ) -> ForkedProcess:
        """Start the equivalent of ``python -P -m MODULE ARGUMENTS``, or raise OSError.

        ``ps`` shows ``title``. ``streams`` are the descriptors for standard input, output and error. Without ``cwd``,
        the process has the server's working directory. ``parent_variable`` names an environment variable that receives
        the server's process ID. Variables that Python or an imported module reads at its start have no effect.
        """
        request = Request(
            module=module,
            arguments=arguments,
            title=title,
            environment=dict(environment),
            cwd=cwd,
            new_session=new_session,
            parent_variable=parent_variable,
        )
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        connection, process_end = socket.socketpair()
        with contextlib.ExitStack() as on_failure:
            on_failure.enter_context(connection)
            with process_end, self._lock:
                server = self._ensure_running()
                socket.send_fds(server[1], [b"\0"], [process_end.fileno(), *streams])
            try:
                connection.settimeout(START_TIMEOUT_SECONDS)
                connection.sendall(json.dumps(request).encode() + b"\n")
                process = ForkedProcess(connection)
                problem = process.wait_until_started(deadline)
            except TimeoutError:
                with self._lock:
                    if self._server is server:
                        self._end_server()
                message = f"the fork server has not responded in {START_TIMEOUT_SECONDS:.0f} s, and is replaced"
                raise TimeoutError(message) from None
            on_failure.pop_all()
        if problem != self._reported_problem:
            self._reported_problem = problem
            if problem:
                log.warning("each process now starts a new interpreter, which is slower, because %s", problem)
        return process

    def close(self) -> None:
        """End the server, and wait for it. Its processes keep running."""
        with self._lock:
            if self._server is None:
                return
            channel = self._server[1]
            channel.settimeout(CLOSE_TIMEOUT_SECONDS)
            with contextlib.suppress(OSError):  # the server is dead already, or hangs and is killed below
                channel.shutdown(socket.SHUT_WR)
                channel.recv(1)
            self._end_server()

    def _ensure_running(self) -> tuple[int, socket.socket]:
        if self._server is not None and os.waitpid(self._server[0], os.WNOHANG)[0]:
            log.warning("the fork server has exited; starting a new one")
            self._server[1].close()
            self._server = None
        if self._server is None:
            # This process may hold keys by now, so the server must be a new interpreter.
            command = [*self._wrapper, sys.executable, "-P", "-m", serve.__module__, *self._modules]
            channel, server_end = socket.socketpair()
            with server_end:
                as_input = (os.POSIX_SPAWN_DUP2, server_end.fileno(), 0)
                pid = os.posix_spawnp(
                    command[0], command, os.environ, file_actions=[as_input], setsigmask=BLOCKED_SIGNALS
                )
            self._server = pid, channel
            atexit.register(self.close)
        self._server[1].settimeout(START_TIMEOUT_SECONDS)
        return self._server

    def _end_server(self) -> None:
        assert self._server is not None
        (pid, channel), self._server = self._server, None
        atexit.unregister(self.close)
        channel.close()
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
