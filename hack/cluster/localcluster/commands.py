"""Helpers to run subprocesses, poll for conditions and defer signals, and the tool's error type."""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

DEFAULT_TIMEOUT_SECONDS = 300
"""The default timeout, long enough for a slow machine. Waits for a component fail early if its process exits."""


class ClusterError(Exception):
    """An error that stops the command. Its message tells the user the cause and the remedy."""


def run(
    command: Sequence[str | Path],
    *,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    text: str | None = None,
) -> str:
    """Run a command and return its standard output.

    ``text`` is its standard input, and ``env`` is added to the environment. Raise ClusterError if the program is not
    installed, or with the last lines of output if it fails.
    """
    argv = [str(word) for word in command]
    try:
        result = subprocess.run(
            argv,
            env={**os.environ, **(env or {})},
            cwd=cwd,
            input=text or "",
            capture_output=True,
            text=True,
            check=False,
        )
    except FileNotFoundError as error:
        raise ClusterError(f"{argv[0]} is not installed") from error
    if result.returncode != 0:
        tail = "\n".join((result.stdout + result.stderr).strip().splitlines()[-15:])
        raise ClusterError(f"{' '.join(argv[:6])} … exited with code {result.returncode}:\n{tail}")
    return result.stdout


def succeeds(command: Sequence[str], *, seconds: float) -> bool:
    """Return whether a command exists and exits with 0 within the timeout. Its output is discarded."""
    try:
        return subprocess.run(command, capture_output=True, timeout=seconds, check=False).returncode == 0
    except FileNotFoundError, PermissionError, subprocess.TimeoutExpired:
        return False


def wait_until(condition: Callable[[], bool], *, what: str, seconds: float = DEFAULT_TIMEOUT_SECONDS) -> None:
    """Poll until the condition is true. On timeout, raise ClusterError with the description ``what``."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() >= deadline:
            raise ClusterError(f"timed out after {seconds:.0f} s waiting for {what}")
        time.sleep(0.1)


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Defer SIGINT and SIGTERM until the block exits.

    This lets the block record a process or thread that it has started before any cleanup runs. Outside the main thread
    it does nothing, because Python handles signals only there.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    deferred: list[int] = []
    previous_handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    for signum in previous_handlers:
        signal.signal(signum, lambda number, _frame: deferred.append(number))
    try:
        yield
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
        for number in deferred:
            signal.raise_signal(number)
