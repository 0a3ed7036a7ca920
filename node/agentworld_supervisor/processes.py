"""Start, restart and stop node processes, and read and rotate their logs.

If a supervisor is killed, its nodes keep running until they notice that it is gone. The next supervisor does not wait
for that. It terminates them by the process ID and start time in each node's pid file. The start time guards against a
reused process ID.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import re
import shutil
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from agentworld_core.backoff import Backoff
from agentworld_node.backup.stop_report import MAX_TAKEOVER_STOP_SECONDS
from agentworld_supervisor.files import write_file
from agentworld_supervisor.launcher import launch_node
from agentworld_util.forks import ForkedProcess
from agentworld_util.os_errors import as_agentworld_error

log = logging.getLogger(__name__)

STOP_TIMEOUT_SECONDS = 25.0
FIRST_BACKOFF_SECONDS = 0.25
MAX_BACKOFF_SECONDS = 15.0
# A node counts as recently started for this long. If it runs for longer, its restart backoff is reset.
STEADY_SECONDS = 30.0
MAX_LOG_BYTES = 32 * 1024 * 1024
MIN_FREE_BYTES = 64 * 1024
POLL_SECONDS = 0.05

_KILL_CAUSE = "killed by another process, or out of memory"
_PERMANENT_ERRORS = re.compile(r"error \((newer_format|votes_missing)\)")
"""Matches the errors of a node that no restart can fix."""


class NodeProcess:
    """Runs one node in a process of its own, and restarts it with exponential backoff until ``stop`` is called.

    ``prepare`` is called before each start, and may return options to append to ``arguments``. ``last_error``
    describes the most recent exit or failed start.
    """

    def __init__(
        self, node_id: str, folder: Path, *, arguments: Sequence[str], prepare: Callable[[], Sequence[str] | None]
    ):
        self.node_id = node_id
        self.log_file = folder / "log"
        self._pid_file = folder / "pid"
        self._arguments = arguments
        self._prepare = prepare
        self._process: ForkedProcess | None = None
        self._launching = asyncio.Lock()
        self._restart_task: asyncio.Task[None] | None = None
        self._stopping = asyncio.Event()
        self._started_at = 0.0
        self.starts = 0
        self.last_error = ""
        self.is_stuck = False
        """Whether restarts will not help: the data is unusable, or the node keeps failing with the same error."""

    @property
    def pid(self) -> int | None:
        """The process ID, or None if the node is not running at the moment."""
        process = self._process
        return process.pid if process is not None and process.returncode is None else None

    @property
    def started_recently(self) -> bool:
        """Whether the node was started less than 30 seconds ago, or not yet, so that it may not respond yet."""
        return self.starts == 0 or time.monotonic() - self._started_at < STEADY_SECONDS

    def start(self) -> None:
        """Start a background task that launches the node and restarts it whenever it exits."""
        self._started_at = time.monotonic()
        self._restart_task = asyncio.create_task(self._keep_running(), name=f"keep-{self.node_id}")

    async def stop_after_takeover(self) -> None:
        """Let the node take over the backup and exit, and wait a limited time for that. Call ``stop`` afterwards."""
        self._stopping.set()
        async with self._launching:
            process = self._process
        if process is not None and process.returncode is None:
            process.send_signal(signal.SIGUSR1)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(process.wait_async(), MAX_TAKEOVER_STOP_SECONDS)

    async def stop(self) -> None:
        """Stop the node with SIGTERM and wait for it to exit. Kill it if that takes more than 25 seconds."""
        self._stopping.set()
        async with self._launching:  # a process that is being launched must be stopped too
            process = self._process
        if process is not None and process.returncode is None:
            process.terminate()
            try:
                await asyncio.wait_for(process.wait_async(), STOP_TIMEOUT_SECONDS)
            except TimeoutError:
                log.warning("node %s did not stop within %d s; killing it", self.node_id, STOP_TIMEOUT_SECONDS)
                process.kill()
                await process.wait_async()
        if self._restart_task is not None:
            # The task ends automatically, unless it is sleeping before a restart.
            self._restart_task.cancel()
            await asyncio.gather(self._restart_task, return_exceptions=True)
        if process is None:
            return
        pid_record = _read_pid_file(self._pid_file)
        if pid_record is not None and pid_record[0] == process.pid:
            # Delete only our own pid file. If the world directory was deleted, another world may now be using the path.
            self._pid_file.unlink(missing_ok=True)

    async def _keep_running(self) -> None:
        """Run the node and restart it with backoff until it is stopped. Store errors in ``last_error``."""
        backoff = Backoff(initial=FIRST_BACKOFF_SECONDS, maximum=MAX_BACKOFF_SECONDS)
        loop = asyncio.get_running_loop()
        while not self._stopping.is_set():
            started, log_offset = loop.time(), _size(self.log_file)
            try:
                failure = self._describe_exit(await self._run_once(), log_offset)
            except Exception as error:
                log.debug("failed to start node %s", self.node_id, exc_info=True)
                failure = f"failed to start: {as_agentworld_error(error, path=self.log_file.parent)}"
            if self._stopping.is_set():
                return
            ran_steadily = loop.time() - started > STEADY_SECONDS
            if ran_steadily:
                backoff.reset()
            is_persistent = failure == self.last_error or _PERMANENT_ERRORS.search(failure) is not None
            self.is_stuck = is_persistent and not ran_steadily
            self.last_error = failure
            log.warning("node %s %s; restarting it in %.1f s", self.node_id, self.last_error, backoff.delay)
            await asyncio.sleep(backoff.delay)
            backoff.increase()

    def _describe_exit(self, process: ForkedProcess, log_offset: int) -> str:
        if process.has_lost_server:
            return f"stopped, because its fork server was {_KILL_CAUSE}"
        # A process that got SIGKILL had no chance to log the cause.
        cause = _KILL_CAUSE if process.returncode == -signal.SIGKILL else exit_message(self.log_file, since=log_offset)
        return f"terminated with {_describe_exit_code(process.returncode)}: {cause}"

    def _launch(self, arguments: Sequence[str]) -> ForkedProcess:
        with self.log_file.open("ab") as output:
            return launch_node(self.node_id, arguments, output=output.fileno())

    async def _run_once(self) -> ForkedProcess:
        """Start the node process, and return it after it has exited."""
        options = self._prepare() or ()
        async with self._launching:
            process = self._process = await asyncio.to_thread(self._launch, [*self._arguments, *options])
        self.starts += 1
        self._started_at = time.monotonic()
        try:
            pid_record = {"pid": process.pid, "started": start_time(process.pid)}
            write_file(self._pid_file, json.dumps(pid_record).encode(), within=self._pid_file.parent)
        except OSError as error:
            # The pid file is needed only if this supervisor is killed, and then the node soon exits automatically.
            log.warning(
                "node %s is running, but writing its pid file %s failed: %s",
                self.node_id,
                self._pid_file,
                error.strerror,
            )
        await process.wait_async()
        return process


def exit_message(log_file: Path, *, since: int = 0) -> str:
    """Return the likely cause of a process's exit: the last line of its log after the byte offset ``since``.

    If there is no such line, report a full disk if that is why the process could not write.
    """
    line = last_line(log_file, since=since)
    return line or describe_full_disk(log_file.parent) or "no output was logged"


def describe_full_disk(folder: Path) -> str:
    """Return an error message if the disk of ``folder`` is full, or an empty string if it has free space."""
    if shutil.disk_usage(folder).free >= MIN_FREE_BYTES:
        return ""
    return f"the disk that contains {folder} is full; free up space or expand the volume"


def rotate_log(path: Path) -> None:
    """Copy a log that exceeds the size limit to ``NAME.1`` and truncate it, even while a process is appending to it.

    Lines that are written between the copy and the truncation are lost. If the disk has no room for the copy, the old
    lines are lost too.
    """
    if _size(path) <= MAX_LOG_BYTES:
        return
    rotated = path.with_name(f"{path.name}.1")
    rotated.unlink(missing_ok=True)  # deleted first, because the copy may need its space
    try:
        shutil.copy(path, rotated)
    except OSError as error:
        log.warning("failed to copy the log %s, so it is truncated without a copy: %s", path, error.strerror)
        rotated.unlink(missing_ok=True)
    os.truncate(path, 0)


async def terminate_leftover(folder: Path) -> bool:
    """Terminate the node that an earlier supervisor left running in a node directory.

    Return whether there was such a process.
    """
    pid_record = _read_pid_file(folder / "pid")
    if pid_record is None or start_time(pid_record[0]) != pid_record[1] or not _runs_in(folder, pid_record[0]):
        # If a node is running nonetheless, it exits automatically when it notices that its supervisor is gone.
        return False
    await _terminate(*pid_record)
    return True


async def terminate_supervisors(pids: Iterable[int]) -> None:
    """Terminate these supervisor processes, which also stops their nodes, and wait until they have exited."""
    start_times = {pid: start_time(pid) for pid in pids}
    await asyncio.gather(
        *(_terminate(pid, started_at) for pid, started_at in start_times.items() if started_at is not None)
    )


def _runs_in(folder: Path, pid: int) -> bool:
    """Return whether a process writes its output to the log in this node directory.

    If a running world was copied, the pid files in the copy name the processes of the original, which must be left
    alone.
    """
    try:
        # The paths are compared, and not the files, because a copy may consist of hard links.
        return os.readlink(f"/proc/{pid}/fd/1").removesuffix(" (deleted)") == os.path.realpath(folder / "log")
    except OSError:  # the process has exited, or the system has no /proc
        return False


def _read_pid_file(path: Path) -> tuple[int, str] | None:
    """Return the process ID and start time in a pid file, or None if the file is missing or invalid."""
    try:
        pid_record = json.loads(path.read_text())
        return int(pid_record["pid"]), str(pid_record["started"])
    except OSError, ValueError, KeyError, TypeError:
        return None


def start_time(pid: int) -> str | None:
    """Return the start time of a process in clock ticks since boot, or None if it is not running.

    The start time distinguishes a process from a later one that reuses its ID.
    """
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    # A zombie has exited. Until its other threads have ended too, they hold its ports and locks.
    state, threads = fields[0], fields[17]
    return None if (state, threads) == ("Z", "1") else fields[19]


def last_line(path: Path, *, since: int = 0, limit: int = 4096) -> str:
    """Return the last non-empty line of a log, truncated to 500 characters, or "" if there is none."""
    lines = last_lines(path, since=since, limit=limit)
    return next((line.strip()[:500] for line in reversed(lines) if line.strip()), "")


def last_lines(path: Path, *, since: int, limit: int) -> list[str]:
    """Return the lines in the last ``limit`` bytes of a log, but none before the byte offset ``since``."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            # If the log is shorter than that offset, it has been rotated in the meantime.
            file.seek(max(since if since <= size else 0, size - limit))
            return file.read().decode(errors="replace").splitlines()
    except OSError:
        return []


async def _terminate(pid: int, started: str) -> None:
    """Send SIGTERM and then SIGKILL to a process that is not our child, waiting for its exit after each signal."""
    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGTERM, signal.SIGKILL):
        try:
            os.kill(pid, signal_number)
        except ProcessLookupError:
            return
        deadline = loop.time() + STOP_TIMEOUT_SECONDS
        # only a child's exit can be awaited
        while start_time(pid) == started and loop.time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _describe_exit_code(code: int | None) -> str:
    if code is not None and code < 0:
        return f"signal {signal.Signals(-code).name}"
    return f"exit code {code}"
