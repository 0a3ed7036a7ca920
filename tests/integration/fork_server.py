"""Run short ``agentworld`` commands in forks of a Python process that has already imported their libraries.

Imports take most of a command's time, and the integration tests run hundreds of commands. Each command still gets a
process of its own, with its own environment, working directory and streams, and starts at the usual entry point.

Variables that Python or a library reads at startup, such as PYTHONPATH and SSL_CERT_FILE, have no effect on a fork. A
test of those, of imports, or of output to a pipe starts a new interpreter instead.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import json
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

TIMEOUT_SECONDS = 240
PRELOADED = ("typer", "rich.console", "rich.table", "agentworld_client.agent", "agentworld_supervisor.supervisor")
"""The modules of the CLI itself are left out, so that every command imports them in its own order."""


class ForkServer:
    """Runs one command at a time. The server starts with the first one, under a ``wrapper`` such as nsenter."""

    def __init__(self, *wrapper: str):
        self._command = (*wrapper, sys.executable, "-P", __file__)
        self._process: subprocess.Popen[str] | None = None
        self._lock = threading.Lock()

    def run(self, words: Sequence[str], *, cwd: Path, env: Mapping[str, str]) -> subprocess.CompletedProcess[str]:
        """Run ``agentworld`` with an empty input, and wait until it ends. SIGALRM ends a command that hangs."""
        with self._lock, tempfile.TemporaryDirectory() as folder:
            if self._process is None:
                pipe = subprocess.PIPE
                self._process = subprocess.Popen(self._command, stdin=pipe, stdout=pipe, text=True)
                atexit.register(self._process.communicate)  # the server exits at the end of its input
            outputs = [Path(folder, name) for name in ("stdout", "stderr")]
            request = {"words": words, "cwd": cwd, "env": dict(env), "outputs": outputs}
            print(json.dumps(request, default=os.fspath), file=self._process.stdin, flush=True)
            exit_code = self._process.stdout.readline()
            assert exit_code, f"the fork server has ended with status {self._process.wait()}"
            return subprocess.CompletedProcess(words, int(exit_code), *(path.read_text() for path in outputs))


def run_command(request: dict[str, Any]) -> None:
    """Turn this process into the requested command."""
    signal.alarm(TIMEOUT_SECONDS)
    empty_input, writer = os.pipe()
    os.close(writer)
    outputs = [os.open(path, os.O_WRONLY | os.O_CREAT, 0o600) for path in request["outputs"]]
    for stream, descriptor in enumerate([empty_input, *outputs]):
        os.dup2(descriptor, stream)
        os.close(descriptor)
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv[1:] = request["words"]
    runpy.run_module("agentworld_node", run_name="__main__", alter_sys=True)


def serve() -> None:
    """Read one request from each line of the input, and answer it with the command's exit code."""
    gc.disable()
    for name in PRELOADED:
        importlib.import_module(name)
    gc.freeze()  # otherwise a collection in a fork would copy most of its memory
    gc.enable()
    for line in sys.stdin:
        pid = os.fork()
        if pid == 0:
            run_command(json.loads(line))
            return
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)


if __name__ == "__main__":
    serve()
