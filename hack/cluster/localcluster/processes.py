"""Start daemon processes that outlive this tool, and later stop exactly these processes.

The kernel reuses PIDs. We therefore record each process's PID, start time and boot id, and treat it as ours only while
all three match.

A run can be killed after it has started a process and before it has recorded it. To find such a process, each one gets
an environment variable that names the cluster's PID directory.
"""

import os
import signal
import subprocess
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from .commands import ClusterError, uninterrupted, wait_until

_MARKER_VARIABLE = "LOCAL_CLUSTER_PROCESSES"


@dataclass(frozen=True)
class Record:
    """The identity of a process that we started. ``start`` is in clock ticks since the boot with the id ``boot``."""

    pid: int
    start: int
    boot: str


@dataclass(frozen=True)
class Stat:
    """The fields of /proc/PID/stat that we use: state letter, parent PID, session id, and start time in clock ticks."""

    state: str
    parent: int
    session: int
    start: int


def stat_of(pid: int) -> Stat | None:
    """Return the /proc status of a process, or None if it does not exist or is a zombie."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return None
    return None if fields[0] in "ZX" else Stat(fields[0], int(fields[1]), int(fields[3]), int(fields[19]))


def boot_id() -> str:
    """Return the kernel's boot id, which changes with every reboot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def live_processes() -> Iterable[tuple[int, Stat]]:
    """Yield the PID and status of every live process on this machine."""
    for entry in os.listdir("/proc"):
        if entry.isdigit() and (stat := stat_of(int(entry))) is not None:
            yield int(entry), stat


def signal_process(pid: int, number: signal.Signals) -> bool:
    """Send a signal to a process, and return False if the process no longer exists."""
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return False
    return True


class Processes:
    """Starts, tracks and stops the named processes of one cluster, using one PID file and one log file for each."""

    def __init__(self, *, pids: Path, logs: Path, path: str) -> None:
        self.pids = pids
        self.logs = logs
        # Do not inherit the user's environment: a proxy variable would keep the components from reaching each other.
        self.environment = {"PATH": path, "HOME": str(Path.home()), _MARKER_VARIABLE: str(pids)}
        self._children: list[subprocess.Popen[bytes]] = []  # Started by this run, which has to reap them.

    def spawn(self, name: str, command: Sequence[str | Path], *, nested: bool = False) -> int:
        """Start a command in a new session, with its output in `<name>.log`, and return its PID.

        Set ``nested`` for a wrapper such as nsenter or unshare that forks into a PID namespace. The wrapper's child is
        then recorded and returned instead of the wrapper.
        """
        self.logs.mkdir(parents=True, exist_ok=True)
        log = self.logs / f"{name}.log"
        if log.exists():
            log.replace(self.logs / f"{name}.previous.log")
        with log.open("wb") as output, uninterrupted():
            child = subprocess.Popen(
                [str(word) for word in command], stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT,
                env=self.environment, start_new_session=True, cwd="/",
            )  # fmt: skip
            self._children.append(child)
            self.record(name, child.pid)
        if not nested:
            return child.pid
        pid = self._wait_for_child(name, child)
        self.record(name, pid)
        return pid

    def _wait_for_child(self, name: str, wrapper: subprocess.Popen[bytes]) -> int:
        """Wait until a wrapper process has forked and return its child's PID.

        Raise ClusterError if the wrapper exits.
        """
        child_pids: list[int] = []

        def has_forked() -> bool:
            if wrapper.poll() is not None:
                raise ClusterError(f"{name} exited immediately:\n{self.tail(name)}")
            child_pids.extend(pid for pid, stat in live_processes() if stat.parent == wrapper.pid)
            return bool(child_pids)

        wait_until(has_forked, what=f"{name} to start")
        return child_pids[0]

    def record(self, name: str, pid: int) -> None:
        """Write the PID file for a process. Raise ClusterError if the process has already exited."""
        stat = stat_of(pid)
        if stat is None:
            raise ClusterError(f"{name} exited immediately:\n{self.tail(name)}")
        self.pids.mkdir(parents=True, exist_ok=True)
        # Write and rename, so that a killed run never leaves a partial PID file.
        temporary = self.pids.with_name(f".pid-of-{name}")
        temporary.write_text(f"{pid} {stat.start} {boot_id()}\n")
        temporary.replace(self.pids / name)

    def recorded(self, name: str) -> Record | None:
        """Return the record in a process's PID file, or None if there is none. The process may have exited."""
        path = self.pids / name
        fields = path.read_text().split() if path.exists() else []
        return Record(int(fields[0]), int(fields[1]), fields[2]) if len(fields) == 3 else None

    def alive(self, name: str) -> bool:
        """Return whether the process recorded under this name is still running."""
        record = self.recorded(name)
        if record is None or record.boot != boot_id():
            return False
        stat = stat_of(record.pid)
        return stat is not None and stat.start == record.start

    def pid(self, name: str) -> int:
        """Return the PID of a named process. Raise ClusterError with the tail of its log if it is not running."""
        record = self.recorded(name)
        if record is None or not self.alive(name):
            raise ClusterError(f"{name} is not running:\n{self.tail(name)}")
        return record.pid

    def names(self) -> list[str]:
        """Return the names of all processes that were started and not yet stopped, including any that have died."""
        return sorted(path.name for path in self.pids.iterdir()) if self.pids.is_dir() else []

    def tail(self, name: str, lines: int = 15) -> str:
        """Return the last lines of a process's log, or an empty string if it has no log."""
        path = self.logs / f"{name}.log"
        return "\n".join(path.read_text(errors="replace").splitlines()[-lines:]) if path.exists() else ""

    def signal(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a named process and the rest of its session.

        Raise ClusterError if none of them is running.
        """
        record = self.recorded(name)
        members = [] if record is None else _session_members(record)
        if not members:
            raise ClusterError(f"{name} is not running; known components: {', '.join(self.names()) or 'none'}")
        for pid in members:
            signal_process(pid, number)

    def stop(self, names: Iterable[str], *, seconds: float) -> None:
        """Stop the named processes concurrently, wait for them to exit, and delete their PID files.

        Each process gets SIGTERM. After ``seconds``, all processes that remain in its session get SIGKILL.
        """
        records = {name: record for name in names if (record := self.recorded(name)) is not None}
        for record in records.values():
            if record.pid in _session_members(record):
                signal_process(record.pid, signal.SIGTERM)
        deadline = time.monotonic() + seconds
        while any(_session_members(record) for record in records.values()) and time.monotonic() < deadline:
            time.sleep(0.05)
        for record in records.values():
            for pid in _session_members(record):
                signal_process(pid, signal.SIGKILL)
        for name, record in records.items():
            wait_until(lambda record=record: not _session_members(record), what=f"{name} to exit")  # type: ignore[misc]
            (self.pids / name).unlink()
        self._children = [child for child in self._children if child.poll() is None]

    def stop_unrecorded(self) -> None:
        """Kill the processes that an interrupted run started but did not record, and wait for them to exit.

        Processes in a node's PID namespace are left alone, because they belong to that node.
        """
        records = [record for name in self.names() if (record := self.recorded(name)) is not None]
        # For a nested command we record the inner process, while the wrapper outside leads the session. Comparing
        # session ids therefore spares the wrapper too.
        members = [pid for record in records for pid in _session_members(record)]
        recorded_sessions = {stat.session for pid in members if (stat := stat_of(pid)) is not None}
        own_namespace, marker = _process_namespace("self"), f"{_MARKER_VARIABLE}={self.pids}".encode()
        strays = {
            pid: stat.start
            for pid, stat in live_processes()
            if stat.session not in recorded_sessions
            and marker in _environment(pid)
            and _process_namespace(pid) == own_namespace
        }
        for pid in strays:
            signal_process(pid, signal.SIGKILL)
        wait_until(
            lambda: not any((stat := stat_of(pid)) and stat.start == start for pid, start in strays.items()),
            what="unrecorded processes to exit",
        )


def _environment(pid: int) -> list[bytes]:
    try:
        return Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:  # The process has exited or belongs to another user, so it is not ours.
        return []


def _process_namespace(pid: int | str) -> str:
    try:
        return os.readlink(f"/proc/{pid}/ns/pid")
    except OSError:
        return ""


def _session_members(record: Record) -> list[int]:
    """Return the PIDs of the recorded process and of the other live processes in its session.

    The kernel does not reuse a PID while it is the id of a session. If the leader has exited, the remaining members are
    therefore still its descendants. If a different process has the PID, the whole session is gone and the result is
    empty.
    """
    leader = stat_of(record.pid)
    if record.boot != boot_id() or (leader is not None and leader.start != record.start):
        return []
    return [pid for pid, stat in live_processes() if pid == record.pid or stat.session == record.pid]
