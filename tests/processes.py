"""Start processes like ``subprocess`` and ``asyncio`` do, but as forks of the product's fork server where possible.

Imports take most of the time of a command or a node, and the tests start hundreds. A command of the form
``python -m MODULE`` is forked if its module is in ``FORKED_MODULES``. It still gets a process of its own, with its own
environment, working directory and streams, and starts at the usual entry point.

Every other command starts as usual. So does one with a variable that Python or a library reads at its start, such as
PYTHONPATH or PYTHONHASHSEED. A test whose subject is a new interpreter uses ``subprocess`` directly.
"""

from __future__ import annotations

import asyncio
import asyncio.base_subprocess
import functools
import os
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from agentworld_supervisor.launcher import NODE_MODULES
from agentworld_util.forks import ForkedProcess, ForkServer

ROOT = Path(__file__).resolve().parents[1]
CLI = (sys.executable, "-P", "-m", "agentworld_node")
TIMEOUT_SECONDS = 240
FORKED_MODULES = ("agentworld_node", "tests.integration.")
"""The prefixes of the modules that are forked."""
PRELOADED = (
    *NODE_MODULES,
    *("agentworld_supervisor.supervisor", "agentworld_client.agent", "agentworld_node.observer"),
    *("typer", "pydantic.type_adapter", "rich.console", "rich.table", "rich.live"),
)
"""The modules of the commands are left out, because they adapt to the streams and the environment."""
_STARTUP_VARIABLES = ("PYTHON", "LD_", "SSL_CERT_", "OPENSSL_", "LANG", "LC_", "TZ", "MALLOC_")
_NO_LIMIT_SECONDS = 24 * 3600


def _read_startup_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(_STARTUP_VARIABLES) and value}


_INITIAL_VARIABLES = _read_startup_variables(os.environ)


@functools.cache
def _find_server(wrapper: tuple[str, ...]) -> ForkServer:
    """Return the server for the commands under a wrapper. It has the variables with which the tests have started."""
    unset = [f"-u{name}" for name in _read_startup_variables(os.environ)]
    variables = [f"{name}={value}" for name, value in _with_tests_on_path(_INITIAL_VARIABLES).items()]
    return ForkServer(PRELOADED, wrapper=(*wrapper, "env", *unset, *variables))


def _with_tests_on_path(environment: Mapping[str, str]) -> dict[str, str]:
    return {**environment, "PYTHONPATH": os.pathsep.join(filter(None, [environment.get("PYTHONPATH"), str(ROOT)]))}


def _split_command(command: Sequence[str]) -> tuple[tuple[str, ...], str, list[str]] | None:
    """Return the wrapper, the module and the arguments of a command that can be forked, or None."""
    if sys.executable not in command:
        return None
    position = command.index(sys.executable)
    wrapper = tuple(command[:position])
    if wrapper[:1] not in ((), ("nsenter",)):
        return None
    match command[position + 1 :]:
        case ["-P", "-m", module, *arguments] | ["-m", module, *arguments] if module.startswith(FORKED_MODULES):
            return wrapper, module, arguments
    return None


class Popen(subprocess.Popen):
    """A ``subprocess.Popen`` that replaces the private methods which create a process and wait for it."""

    _fork: ForkedProcess | None = None
    _has_foreign_pid = False

    def __init__(self, args: Sequence[object], **options: Any):
        self._options = options
        super().__init__([str(word) for word in args], **options)

    def _execute_child(self, args: list[str], *details: Any) -> None:
        options, parts = self._options, _split_command(args)
        environment = os.environ if options.get("env") is None else options["env"]
        needs_interpreter = _read_startup_variables(environment) != _INITIAL_VARIABLES
        if parts is None or needs_interpreter or options.keys() & {"preexec_fn", "pass_fds", "user", "process_group"}:
            super()._execute_child(args, *details)
            return
        wrapper, module, arguments = parts
        pipe_ends = details[9:15]  # the reading and the writing end for each stream, or -1
        child_ends = pipe_ends[0], pipe_ends[3], pipe_ends[5]
        self._fork = _find_server(wrapper).start(
            module,
            arguments,
            title=shlex.join([module, *arguments]),
            streams=tuple(stream if end == -1 else end for stream, end in enumerate(child_ends)),
            environment=_with_tests_on_path(environment) if module.startswith("tests.") else environment,
            cwd=os.path.abspath(options.get("cwd") or os.curdir),
            new_session=options.get("start_new_session", False),
        )
        self.pid, self._child_created = self._fork.pid, True
        self._has_foreign_pid = any(word.startswith("--pid") for word in wrapper)
        self._close_pipe_fds(*pipe_ends)

    def _internal_poll(self, *arguments: Any, **options: Any) -> int | None:
        if self._fork is None:
            return super()._internal_poll(*arguments, **options)
        self.returncode = self._fork.poll()
        return self.returncode

    def _wait(self, timeout: float | None) -> int:
        if self._fork is None:
            return super()._wait(timeout)
        try:
            self.returncode = self._fork.wait(_NO_LIMIT_SECONDS if timeout is None else timeout)
        except TimeoutError:
            raise subprocess.TimeoutExpired(self.args, timeout) from None
        return self.returncode

    def send_signal(self, sig: int) -> None:
        assert not self._has_foreign_pid, f"cannot signal {self.args}, whose ID belongs to another PID namespace"
        super().send_signal(sig)

    async def wait_async(self) -> int:
        if self._fork is not None:
            await self._fork.wait_async()
        while self.poll() is None:  # noqa: ASYNC110 - a thread for each process would exhaust the loop's executor
            await asyncio.sleep(0.02)
        return self.returncode


def run(
    command: Sequence[object], *, typed: str = "", timeout: float = TIMEOUT_SECONDS, **options: Any
) -> subprocess.CompletedProcess[str]:
    """Run a command with ``typed`` as its standard input, and capture its output as text."""
    pipe = subprocess.PIPE
    process = Popen(command, **{"stdin": pipe, "stdout": pipe, "stderr": pipe, "text": True, **options})
    try:
        output, errors = process.communicate(typed, timeout)
    except BaseException:
        process.kill()
        process.communicate(timeout=timeout)
        raise
    return subprocess.CompletedProcess(command, process.returncode, output, errors)


class _Transport(asyncio.base_subprocess.BaseSubprocessTransport):
    def _start(self, args: Sequence[object], shell: bool, **options: Any) -> None:
        self._proc = Popen(args, **options)
        self._watcher = self._loop.create_task(self._report_exit(self._proc))

    async def _report_exit(self, process: Popen) -> None:
        self._process_exited(await process.wait_async())


async def create_subprocess_exec(
    *command: object, stdin: Any = None, stdout: Any = None, stderr: Any = None, limit: int = 2**16, **options: Any
) -> asyncio.subprocess.Process:
    """Start a command like ``asyncio.create_subprocess_exec``."""
    loop = asyncio.get_running_loop()
    protocol, connected = asyncio.subprocess.SubprocessStreamProtocol(limit, loop), loop.create_future()
    transport = _Transport(loop, protocol, command, False, stdin, stdout, stderr, 0, connected, **options)
    await connected
    return asyncio.subprocess.Process(transport, protocol, loop)
