"""The process that imports modules once, and then forks for each request of its owner. ``forks`` has the owner's side.

The server's standard input is a Unix socket, on which each request is one byte with four file descriptors: a new socket
for this process, and its three streams. The fork reads its ``Request`` from the new socket, so the server never holds
the arguments or the environment of a process, and no later fork can inherit them. The answers on that socket are lines
of JSON: the fork sends its process ID or an error, and the server later sends the exit code.

The server exits as soon as its owner closes the socket or dies. It has no file or address that could be left behind.

A fork replaces itself with a new interpreter if the imported modules are of no use to it. After an upgrade of the
package, it would otherwise mix them with the new release's modules, which it imports later. Outside Linux it always
does so, because the system libraries of macOS do not survive a fork.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys
from collections.abc import Sequence
from typing import NoReturn, TypedDict

BLOCKED_SIGNALS = (signal.SIGINT, signal.SIGTERM)
"""Ctrl-C and service managers signal the server together with its owner, which still needs it for a clean stop."""
MAX_REQUEST_BYTES = 8 * 1024 * 1024
REQUEST_SECONDS = 60.0
_TITLE = "agentworld fork server"

_replaced_streams: list[object] = []
"""Keeps the streams that a fork has inherited. If one were collected, it might close the descriptor of a new stream."""


class Request(TypedDict):
    """A process to start. ``ForkServer.start`` describes the fields."""

    module: str
    arguments: Sequence[str]
    title: str
    environment: dict[str, str]
    cwd: str | None
    new_session: bool
    parent_variable: str


class _Imports:
    """The modules of the server, and the state of their files at the time of the import."""

    def __init__(self, names: Sequence[str]):
        self._pending = list(names)
        self._versions: dict[str, tuple[int, int, int] | None] = {}
        self._problem = ""
        self._record_files()

    def find_problem(self) -> str:
        """Import the modules on the first call. Return the reason why a fork cannot use them, or an empty string."""
        if not self._problem:
            for path, version in self._versions.items():
                if _read_version(path) != version:
                    self._problem = f"{path} has changed"
                    break
        if self._pending and not self._problem:
            self._import_pending()
        return self._problem

    def _import_pending(self) -> None:
        gc.disable()
        while self._pending and not self._problem:
            name = self._pending.pop(0)
            try:
                importlib.import_module(name)
            except Exception as error:  # noqa: BLE001 - reported to the owner. A node can run without its engine.
                self._problem = f"importing {name} failed: {error}"
        gc.freeze()  # otherwise a collection in a fork would copy most of its memory
        gc.enable()
        self._record_files()

    def _record_files(self) -> None:
        for module in list(sys.modules.values()):
            # getattr would load a module that a library has made lazy.
            path = getattr(module, "__dict__", {}).get("__file__")
            if isinstance(path, str) and path not in self._versions:
                self._versions[path] = _read_version(path)


def _read_version(path: str) -> tuple[int, int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


def serve(modules: Sequence[str]) -> NoReturn:
    """Turn this process into the server. ``BLOCKED_SIGNALS`` must be blocked already.

    Only the forks leave this function. They raise SystemExit, so that they end like any other Python program.
    """
    server_pid = os.getpid()
    try:
        _leave_owner()
        descriptors, problem = _fork_on_request(_Imports(modules if sys.platform == "linux" else ()))
    except BaseException:  # noqa: BLE001 - the callers belong to the owner, and must not continue in the server
        sys.excepthook(*sys.exc_info())
        os._exit(1)
    request = _become_process(descriptors, problem, server_pid=server_pid)
    sys.argv[1:] = request["arguments"]
    runpy.run_module(request["module"], run_name="__main__", alter_sys=True)
    sys.exit(0)


def _leave_owner() -> None:
    """Give up the files, the title and the import path that the server has inherited."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    for name in os.listdir("/dev/fd"):
        if int(name) > 2:
            with contextlib.suppress(OSError):  # the listing includes its own descriptor
                os.close(int(name))
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    # `python -m` imports from the working directory first. For the danger, see ``agentworld_command``.
    if not sys.flags.safe_path and (not sys.path[0] or _read_version(sys.path[0]) == _read_version(os.curdir)):
        del sys.path[0]
    _set_title(_TITLE)


def _set_title(title: str) -> None:
    if sys.platform == "linux":
        from setproctitle import setproctitle

        setproctitle(title)


def _fork_on_request(imports: _Imports) -> tuple[list[int], str]:
    """Serve until the owner is gone. Return only in a fork, with the request's descriptors and the imports' problem."""
    channel = socket.socket(fileno=os.dup(0))
    wakeup_reader, wakeup_writer = socket.socketpair()
    wakeup_writer.setblocking(False)
    signal.set_wakeup_fd(wakeup_writer.fileno(), warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    connections: dict[int, int] = {}
    while True:
        readable, _, _ = select.select([channel, wakeup_reader], [], [])
        if wakeup_reader in readable:
            wakeup_reader.recv(4096)
        _report_exits(connections)
        if channel not in readable:
            continue
        message, descriptors, _, _ = socket.recv_fds(channel, 1, 4)
        if not message:
            os._exit(0)
        problem = imports.find_problem()
        try:
            pid = os.fork()
        except OSError as error:
            _answer(descriptors[0], errno=error.errno, filename=None)
            _close_all(descriptors)
            continue
        if pid == 0:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            _close_all([channel.detach(), wakeup_reader.detach(), wakeup_writer.detach(), *connections.values()])
            return descriptors, problem
        connections[pid] = descriptors[0]
        _close_all(descriptors[1:])


def _report_exits(connections: dict[int, int]) -> None:
    for pid in list(connections):
        ended_pid, status = os.waitpid(pid, os.WNOHANG)
        if ended_pid:
            _answer(connections[pid], exit_code=os.waitstatus_to_exitcode(status))
            os.close(connections.pop(pid))


def _answer(connection: int, **fields: object) -> None:
    with contextlib.suppress(ConnectionError):  # the owner no longer waits for this process
        os.write(connection, json.dumps(fields).encode() + b"\n")


def _close_all(descriptors: Sequence[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


def _become_process(descriptors: Sequence[int], problem: str, *, server_pid: int) -> Request:
    """Read the request in a new fork, give the fork its surroundings, and tell the owner that it has started."""
    connection, *streams = descriptors
    # The process keeps its socket open, so that the owner learns of its end even if the server has been killed.
    os.set_inheritable(connection, True)
    try:
        request = _read_request(connection)
        if request["new_session"]:
            os.setsid()
        if request["cwd"] is not None:
            os.chdir(request["cwd"])
        _replace_streams(streams)
    except OSError as error:
        _answer(connection, errno=error.errno, filename=error.filename)
        os._exit(1)
    os.environ.clear()
    os.environ.update(request["environment"])
    if request["parent_variable"]:
        os.environ[request["parent_variable"]] = str(server_pid)
    _set_title(request["title"])
    _answer(connection, pid=os.getpid(), problem=problem)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, BLOCKED_SIGNALS)
    if problem or sys.platform != "linux":
        command = [sys.executable, "-P", "-m", request["module"], *request["arguments"]]
        os.execv(command[0], command)  # noqa: S606 - our own interpreter
    return request


def _read_request(connection: int) -> Request:
    """Read the request of this fork. Exit if the owner has given up on it."""
    with socket.socket(fileno=os.dup(connection)) as reader, reader.makefile("rb") as lines:
        reader.settimeout(REQUEST_SECONDS)
        line = lines.readline(MAX_REQUEST_BYTES)
    if not line.endswith(b"\n"):
        os._exit(1)
    request: Request = json.loads(line)
    return request


def _replace_streams(descriptors: Sequence[int]) -> None:
    """Make these descriptors the standard streams. The old objects may be buffered for another kind of file."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        os.dup2(descriptors[number], number)
        os.close(descriptors[number])
        old = getattr(sys, name)
        _replaced_streams.append(old)
        stream = open(  # noqa: SIM115 - open until exit
            number,
            "r" if name == "stdin" else "w",
            buffering=1 if name == "stderr" else -1,
            encoding=getattr(old, "encoding", None),
            errors=getattr(old, "errors", None),
            closefd=False,
        )
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


if __name__ == "__main__":
    serve(sys.argv[1:])
