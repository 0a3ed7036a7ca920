"""Node processes and their ports: started, restarted, stopped.

A supervisor that was killed leaves nodes behind, which end by themselves when they see that it is gone. The next
supervisor does not wait for that: it ends those whose process id and start time its folder names.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import re
import shutil
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from agentworld_client.util.os_errors import as_agentworld_error
from agentworld_core.backoff import Backoff
from agentworld_node.supervisor.files import write_file

log = logging.getLogger(__name__)

PARENT_VARIABLE = "AGENTWORLD_PARENT_PID"
STOP_SECONDS = 25.0
FIRST_BACKOFF_SECONDS = 0.25
MAX_BACKOFF_SECONDS = 15.0
STEADY_SECONDS = 30.0
MAX_LOG_BYTES = 32 * 1024 * 1024
MIN_FREE_BYTES = 64 * 1024
POLL_SECONDS = 0.05

_DAMAGE = re.compile(r"error \((newer_format|votes_missing)\)")
"""What a node says that no other start can change."""


class NodeProcess:
    """One node as a child process; it is started again with growing pauses until ``stop``."""

    def __init__(self, node_id: str, folder: Path, *, command: Sequence[str], prepare: Callable[[], None]):
        self.node_id = node_id
        self.log_file = folder / "log"
        self._pid_file = folder / "pid"
        self._command = command
        self._prepare = prepare
        self._process: asyncio.subprocess.Process | None = None
        self._keeper: asyncio.Task[None] | None = None
        self._stopping = asyncio.Event()
        self._started_at = 0.0
        self.starts = 0
        self.trouble = ""
        self.is_stuck = False
        """True when waiting alone will not help: its data is damaged, or it has ended twice with the same words."""

    @property
    def pid(self) -> int | None:
        """The process id while the node runs."""
        process = self._process
        return process.pid if process is not None and process.returncode is None else None

    @property
    def is_young(self) -> bool:
        """True while the node may not answer yet because it was started a moment ago."""
        return self.starts == 0 or time.monotonic() - self._started_at < STEADY_SECONDS

    def start(self) -> None:
        """Starts the node and keeps it running."""
        self._started_at = time.monotonic()
        self._keeper = asyncio.create_task(self._keep_running(), name=f"keep-{self.node_id}")

    async def stop(self) -> None:
        """Asks the node to end, waits, and ends it by force after 25 seconds."""
        self._stopping.set()
        process = self._process
        if process is not None and process.returncode is None:
            process.terminate()
            try:
                await asyncio.wait_for(process.wait(), STOP_SECONDS)
            except TimeoutError:
                log.warning("node %s did not stop in %d s and is killed", self.node_id, STOP_SECONDS)
                process.kill()
                await process.wait()
        if self._keeper is not None:
            # It ends by itself, unless it pauses before another start.
            self._keeper.cancel()
            await asyncio.gather(self._keeper, return_exceptions=True)
        if process is not None and (_noted(self._pid_file) or (0, ""))[0] == process.pid:
            # Another world may have taken the place of a folder that was deleted.
            self._pid_file.unlink(missing_ok=True)

    async def _keep_running(self) -> None:
        """Runs the node again and again; an error is kept in ``trouble``, and ends nothing."""
        backoff = Backoff(initial=FIRST_BACKOFF_SECONDS, maximum=MAX_BACKOFF_SECONDS)
        loop = asyncio.get_running_loop()
        while not self._stopping.is_set():
            started, said_before = loop.time(), _size(self.log_file)
            try:
                code = await self._run_once()
                # Who is killed has not said why.
                killed = "from another process, or for lack of memory"
                why = killed if code == -signal.SIGKILL else last_words(self.log_file, since=said_before)
                trouble = f"ended with {_ending(code)}: {why}"
            except Exception as error:
                log.debug("node %s cannot be started", self.node_id, exc_info=True)
                trouble = f"cannot be started: {as_agentworld_error(error, path=self.log_file.parent)}"
            if self._stopping.is_set():
                return
            steady = loop.time() - started > STEADY_SECONDS
            if steady:
                backoff.reset()
            self.is_stuck = not steady and (trouble == self.trouble or _DAMAGE.search(trouble) is not None)
            self.trouble = trouble
            log.warning("node %s %s; it is started again in %.1f s", self.node_id, self.trouble, backoff.delay)
            await asyncio.sleep(backoff.delay)
            backoff.increase()

    async def _run_once(self) -> int:
        """Starts the node and returns how it has ended."""
        self._prepare()
        with self.log_file.open("ab") as output:
            process = self._process = await asyncio.create_subprocess_exec(
                *self._command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                # Of a session of its own, so that Ctrl-C reaches the supervisor alone; the node ends when it is gone.
                start_new_session=True,
                env={**os.environ, PARENT_VARIABLE: str(os.getpid())},
            )
        self.starts += 1
        self._started_at = time.monotonic()
        try:
            noted = {"pid": process.pid, "started": start_time(process.pid)}
            write_file(self._pid_file, json.dumps(noted).encode(), within=self._pid_file.parent)
        except OSError as error:
            # Only the successor of a supervisor that is killed would miss it, and not for long.
            log.warning("node %s runs, but %s cannot be written: %s", self.node_id, self._pid_file, error.strerror)
        return await process.wait()


def last_words(log_file: Path, *, since: int = 0) -> str:
    """Returns what a process that has ended said last; on a full disk it could not say anything."""
    said = last_line(log_file, since=since)
    return said or full_disk(log_file.parent) or "it said nothing"


def full_disk(folder: Path) -> str:
    """Returns what to say of a folder on a disk without room; empty where there is some."""
    if shutil.disk_usage(folder).free >= MIN_FREE_BYTES:
        return ""
    return f"there is no room on the disk of {folder}; free space or enlarge the volume"


def bound_log(path: Path) -> None:
    """Puts the lines of a log aside when there are too many, also while a process appends to it.

    Lines written in the very moment of it are lost, as are old ones where the disk has no room for them twice.
    """
    if _size(path) <= MAX_LOG_BYTES:
        return
    aside = path.with_name(f"{path.name}.1")
    aside.unlink(missing_ok=True)  # first, because its room may be needed
    try:
        shutil.copy(path, aside)
    except OSError as error:
        log.warning("%s is cut without a copy: %s", path, error.strerror)
        aside.unlink(missing_ok=True)
    os.truncate(path, 0)


async def end_leftover(folder: Path) -> bool:
    """Ends the node process that an earlier supervisor left behind in this node folder; True when there was one."""
    noted = _noted(folder / "pid")
    if noted is None or start_time(noted[0]) != noted[1] or not _runs_in(folder, noted[0]):
        # If one runs all the same, it sees by itself that its supervisor is gone.
        return False
    await _end(*noted)
    return True


async def end_supervisors(pids: Iterable[int]) -> None:
    """Stops supervisors, and with them their nodes."""
    started = {pid: start_time(pid) for pid in pids}
    await asyncio.gather(*(_end(pid, known) for pid, known in started.items() if known is not None))


def _runs_in(folder: Path, pid: int) -> bool:
    """True unless a process belongs to the original of a folder that was copied while it ran."""
    try:
        return os.fsencode(folder / "config.json") in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:  # it has ended, or the system has no /proc
        return False


def _noted(path: Path) -> tuple[int, str] | None:
    """Returns the process id and start time that a pid file notes, None when it cannot be used."""
    try:
        noted = json.loads(path.read_text())
        return int(noted["pid"]), str(noted["started"])
    except (OSError, ValueError, KeyError, TypeError):
        return None


def start_time(pid: int) -> str | None:
    """Returns when a process was started, in ticks since boot, which distinguishes a process id that is used again."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    # A zombie has ended; who started it has yet to notice.
    return None if fields[0] == "Z" else fields[19]


def last_line(path: Path, *, since: int = 0, limit: int = 4096) -> str:
    """Returns the last line of a log that is not empty, cut to 500 characters; ``since`` is where to begin."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            # A log that is shorter than before has been cut since.
            file.seek(max(since if since <= size else 0, size - limit))
            lines = file.read().decode(errors="replace").splitlines()
    except OSError:
        return ""
    return next((line.strip()[:500] for line in reversed(lines) if line.strip()), "")


async def _end(pid: int, started: str) -> None:
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGKILL):
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            return
        deadline = loop.time() + STOP_SECONDS
        while start_time(pid) == started and loop.time() < deadline:  # noqa: ASYNC110 - not our child: no event
            await asyncio.sleep(POLL_SECONDS)


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _ending(code: int | None) -> str:
    if code is not None and code < 0:
        return f"signal {signal.Signals(-code).name}"
    return f"exit code {code}"
