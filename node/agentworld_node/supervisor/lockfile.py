"""Lock and record of a running supervisor, by which commands find it."""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import glob
import json
import os
import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar

from agentworld_client.util.os_errors import system_refused
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotAvailable
from agentworld_node.supervisor.files import write_file
from agentworld_node.supervisor.status import known_fields

RECORD = "supervisor.json"
LOCK = "lock"
DELETED = " (deleted)"
"""What Linux puts behind the path of an open file that has been deleted."""


class AlreadyRuns(AgentWorldError):
    """Another supervisor runs the world of this folder."""

    code: ClassVar[str] = "already_runs"
    http_status: ClassVar[int] = 409


class FolderGone(AgentWorldError):
    """The folder of a world that runs was deleted, moved or replaced."""

    code: ClassVar[str] = "folder_gone"


@dataclass(frozen=True, kw_only=True)
class SupervisorRecord:
    """Where a supervisor answers, with the secret that says a caller may read its folder."""

    pid: int
    url: str
    token: str
    world: str
    gateway: str
    version: str


class Lock:
    """Held by the one supervisor of a folder for as long as its process lives."""

    def __init__(self, folder: Path):
        self._folder = folder
        self._descriptor: int | None = None

    def acquire(self) -> None:
        """Takes the lock or raises AlreadyRuns that names the process that has it."""
        try:
            descriptor = os.open(self._folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            if not _locks(descriptor):
                owner = os.pread(descriptor, 32, 0).decode(errors="replace").strip()
                os.close(descriptor)
                raise AlreadyRuns(
                    f"a supervisor (process {owner or 'unknown'}) runs the world of this folder already",
                    field="--data",
                    value=self._folder,
                    remedy="change the world with `agentworld apply`, or stop it with `agentworld down`",
                )
            os.ftruncate(descriptor, 0)
            os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        except OSError as error:
            raise system_refused(error, "the lock of the supervisor", path=self._folder / LOCK) from error
        self._descriptor = descriptor

    def check(self, witness: Path) -> None:
        """Raises FolderGone when the folder is not the one that was locked.

        A lock file that alone was deleted is made again: ``witness`` is a file that is there as long as the folder is.
        """
        if self.is_held():
            return
        if not (self._folder / LOCK).exists() and witness.exists():
            self.release()
            self.acquire()
            return
        raise FolderGone(
            "was deleted, moved or replaced while its world ran, so the world has been stopped",
            field="--data",
            value=self._folder,
            remedy="`agentworld up -f FILE` begins a new world in its place; stop a world before you move it",
        )

    def is_held(self) -> bool:
        """True while the lock file of the folder is the one that this process holds."""
        if self._descriptor is None:
            return False
        mine = os.fstat(self._descriptor)
        try:
            there = os.stat(self._folder / LOCK)
        except (FileNotFoundError, NotADirectoryError):
            return False
        except OSError:
            return True  # of a disk that does not answer nothing is known
        return (there.st_dev, there.st_ino) == (mine.st_dev, mine.st_ino)

    def release(self) -> None:
        """Gives the lock back; the end of the process does the same."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


def is_running(folder: Path) -> bool:
    """True while a supervisor holds the lock of a folder."""
    try:
        descriptor = os.open(folder / LOCK, os.O_RDONLY | os.O_CLOEXEC)
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return False  # where we may not look, none of ours runs
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False


def write_record(folder: Path, record: SupervisorRecord) -> None:
    """Says where this supervisor answers, readable by its owner alone."""
    write_file(folder / RECORD, (json.dumps(dataclasses.asdict(record), indent=2) + "\n").encode(), within=folder)


def remove_record(folder: Path) -> None:
    """Takes the record away at the end."""
    (folder / RECORD).unlink(missing_ok=True)


def find_supervisor(folder: Path) -> SupervisorRecord | None:
    """Returns the record of the supervisor that runs in a folder; one that a dead supervisor left counts as none."""
    if not is_running(folder):
        return None
    record = _read(folder / RECORD)
    # One that was killed leaves its record, which is still there when the next one has just taken the lock.
    return record if record is not None and _lives(record.pid) else None


def open_locks() -> Iterator[tuple[int, str]]:
    """Yields process and path of every lock file that a process of this user holds open, as /proc has it, if any."""
    for link in glob.iglob("/proc/[0-9]*/fd/*"):
        with contextlib.suppress(OSError):  # it has been closed
            if (path := os.readlink(link)).removesuffix(DELETED).endswith(f"/{LOCK}"):
                yield int(link.split("/")[2]), path


def orphans(folder: Path) -> list[int]:
    """Returns the supervisors whose folder was at this path and has been deleted; they end by themselves."""
    lost = f"{folder.resolve() / LOCK}{DELETED}"
    return sorted({pid for pid, path in open_locks() if path == lost and pid != os.getpid()})


def holders(folder: Path) -> list[int]:
    """Returns the supervisor that holds the lock of a folder, by what the lock file and the system say."""
    try:
        noted = (folder / LOCK).read_text().strip()
    except OSError:
        return []
    there = f"{folder.resolve() / LOCK}"
    return sorted({pid for pid, path in open_locks() if path == there and str(pid) == noted})


def running_copies(folder: Path, witness: str) -> list[tuple[int, Path]]:
    """Returns process and folder of supervisors that run this very world elsewhere; the file ``witness`` tells."""
    mine, found = (folder / witness).read_bytes(), []
    for pid, path in open_locks():
        other = Path(path).parent
        with contextlib.suppress(OSError):
            if pid != os.getpid() and other != folder.resolve() and (other / witness).read_bytes() == mine:
                found.append((pid, other))
    return found


def running_supervisor(folder: Path) -> SupervisorRecord:
    """Returns the record of the supervisor that runs in a folder, or raises NotAvailable that says how to start one."""
    record = find_supervisor(folder)
    if record is not None:
        return record
    if is_running(folder):
        raise NotAvailable("the supervisor is still starting", field="--data", value=folder, remedy="try again")
    if not folder.exists():
        raise NotAvailable(
            "there is no such folder, and no world runs in it; one whose folder is deleted stops by itself",
            field="--data",
            value=folder,
            remedy="start one with `agentworld up`",
        )
    raise NotAvailable(
        "no supervisor runs the world of this folder",
        field="--data",
        value=folder,
        remedy=f"start it with `agentworld up --data {shlex.quote(str(folder))}`",
    )


def _locks(descriptor: int) -> bool:
    """Takes the exclusive lock; who only looks whether it is held has it shared for an instant, hence several tries."""
    for _ in range(10):
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            time.sleep(0.02)
        else:
            return True
    return False


def _lives(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True  # of another user
    return True


def _read(path: Path) -> SupervisorRecord | None:
    """Returns the record, None where there is none that can be used; that of another version may have more fields."""
    try:
        return SupervisorRecord(**known_fields(SupervisorRecord, json.loads(path.read_text())))
    except (OSError, ValueError, TypeError, AttributeError):
        return None
