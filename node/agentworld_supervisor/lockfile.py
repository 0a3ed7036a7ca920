"""Lock a world directory for one supervisor, and let other commands find that supervisor.

The supervisor holds an ``flock`` on the file ``lock``, which the kernel releases when the process exits. It also writes
a record, ``supervisor.json``, with the URL and token of its control endpoint. A killed supervisor leaves its record
behind, so a record is valid only while the lock is held.

On Linux, the open lock files in ``/proc`` also reveal supervisors that have no record, or whose directory was deleted
or copied.
"""

from __future__ import annotations

import contextlib
import dataclasses
import glob
import json
import os
import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar

from agentworld_client.access.projects import LOCK_FILE as LOCK_FILE  # noqa: PLC0414 - re-exported
from agentworld_client.access.projects import RECORD_FILE as RECORD_FILE  # noqa: PLC0414 - re-exported
from agentworld_client.access.projects import is_running as is_running  # noqa: PLC0414 - re-exported
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotAvailable
from agentworld_supervisor.files import write_file
from agentworld_supervisor.status import known_fields
from agentworld_util.file_locks import lock_file, locked_directory
from agentworld_util.os_errors import system_refused

_DELETED_SUFFIX = " (deleted)"
"""The suffix that Linux appends in ``/proc`` to the path of an open file that has been deleted."""


class AlreadyRuns(AgentWorldError):
    """Another supervisor is already running the world in this directory."""

    code: ClassVar[str] = "already_runs"
    http_status: ClassVar[int] = 409


class WorldDirDeleted(AgentWorldError):
    """The directory of a running world was deleted, moved or replaced."""

    code: ClassVar[str] = "folder_gone"


@dataclass(frozen=True, kw_only=True)
class SupervisorRecord:
    """The contents of ``supervisor.json``: a running supervisor's process ID, and the URL and token of its endpoint.

    By presenting the token, a caller proves that it can read the world directory.
    """

    pid: int
    url: str
    token: str
    world: str
    gateway: str
    version: str


class SupervisorLock:
    """An exclusive file lock that ensures that only one supervisor runs in a world directory."""

    def __init__(self, folder: Path):
        self._folder = folder
        self._descriptor: int | None = None

    def acquire(self) -> None:
        """Take the lock and write our process ID into the file. Raise AlreadyRuns if another process holds the lock."""
        try:
            self._remove_leftovers()
            descriptor = os.open(self._folder / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            if not _try_lock(descriptor):
                owner = os.pread(descriptor, 32, 0).decode(errors="replace").strip()
                os.close(descriptor)
                raise AlreadyRuns(
                    f"a supervisor (process {owner or 'unknown'}) is already running the world in this directory",
                    field="--data",
                    value=self._folder,
                    remedy="update the world with `agentworld apply`, or stop it with `agentworld down`",
                )
            os.ftruncate(descriptor, 0)
            os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        except OSError as error:
            raise system_refused(
                error, "failed to acquire the supervisor's lock", path=self._folder / LOCK_FILE
            ) from error
        self._descriptor = descriptor

    def _remove_leftovers(self) -> None:
        """Delete the record of a killed supervisor or of a copy's original, and a lock file with another hard link.

        The record would count as valid once we hold the lock.
        """
        path = self._folder / LOCK_FILE
        with locked_directory(self._folder):  # Otherwise, we could delete another process's new lock file.
            if not is_running(self._folder):
                remove_record(self._folder)
                if path.exists() and path.stat().st_nlink > 1:
                    path.unlink()

    def check(self, marker: Path) -> None:
        """Raise WorldDirDeleted if the world directory is no longer the one that was locked.

        ``marker`` is a file that exists as long as the directory does. If it is still there and only the lock file was
        deleted, the lock is created and taken again.
        """
        if self.is_held():
            return
        if not (self._folder / LOCK_FILE).exists() and marker.exists():
            self.release()
            self.acquire()
            return
        raise WorldDirDeleted(
            "was deleted, moved or replaced while the world was running, so the world has been stopped",
            field="--data",
            value=self._folder,
            remedy=(
                "run `agentworld up -f FILE` to create a new world in its place."
                " Always stop a world before you move its directory"
            ),
        )

    def is_held(self) -> bool:
        """Return whether this process holds the lock, and the lock file has not been deleted or replaced since."""
        if self._descriptor is None:
            return False
        held = os.fstat(self._descriptor)
        try:
            on_disk = os.stat(self._folder / LOCK_FILE)
        except FileNotFoundError, NotADirectoryError:
            return False
        except OSError:
            return True  # an I/O error does not mean that the file is gone
        return (on_disk.st_dev, on_disk.st_ino) == (held.st_dev, held.st_ino)

    def release(self) -> None:
        """Release the lock if it is held. The exit of the process releases it too."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


def write_record(folder: Path, record: SupervisorRecord) -> None:
    """Write ``supervisor.json``, readable only by its owner, so that other commands can reach the control endpoint."""
    write_file(folder / RECORD_FILE, (json.dumps(dataclasses.asdict(record), indent=2) + "\n").encode(), within=folder)


def remove_record(folder: Path) -> None:
    """Delete ``supervisor.json`` from a world directory, if it exists."""
    (folder / RECORD_FILE).unlink(missing_ok=True)


def find_supervisor(folder: Path) -> SupervisorRecord | None:
    """Return the record of the supervisor that is running in a world directory, or None if there is no valid one."""
    if not is_running(folder):
        return None
    record = _read_record(folder / RECORD_FILE)
    # A killed supervisor leaves its record behind, and it is still there just after the next one has taken the lock.
    return record if record is not None and _process_exists(record.pid) else None


def open_locks() -> Iterator[tuple[int, str]]:
    """Yield the process ID and path of every file named ``lock`` that one of this user's processes has open.

    This reads ``/proc``, and yields nothing on a system without it.
    """
    for link in glob.iglob("/proc/[0-9]*/fd/*"):
        with contextlib.suppress(OSError):  # the descriptor has just been closed
            if (path := os.readlink(link)).removesuffix(_DELETED_SUFFIX).endswith(f"/{LOCK_FILE}"):
                yield int(link.split("/")[2]), path


def orphaned_supervisors(folder: Path) -> list[int]:
    """Return the process IDs of the supervisors that still run although their directory at this path was deleted.

    Such a supervisor also exits automatically once it notices.
    """
    deleted_path = f"{folder.resolve() / LOCK_FILE}{_DELETED_SUFFIX}"
    return sorted({pid for pid, path in open_locks() if path == deleted_path and pid != os.getpid()})


def lock_holders(folder: Path) -> list[int]:
    """Return the process ID in a world directory's lock file, as a list, if that process really has the file open."""
    try:
        recorded_pid = (folder / LOCK_FILE).read_text().strip()
    except OSError:
        return []
    lock_path = f"{folder.resolve() / LOCK_FILE}"
    return sorted({pid for pid, path in open_locks() if path == lock_path and str(pid) == recorded_pid})


def running_copies(folder: Path, marker: str) -> list[tuple[int, Path]]:
    """Return the process ID and directory of each other supervisor that runs a copy of the world in ``folder``.

    A directory counts as a copy if its file at the relative path ``marker`` has the same content as ours.
    """
    own_content, copies = (folder / marker).read_bytes(), []
    for pid, path in open_locks():
        other = Path(path).parent
        with contextlib.suppress(OSError):
            if pid != os.getpid() and other != folder.resolve() and (other / marker).read_bytes() == own_content:
                copies.append((pid, other))
    return copies


def running_supervisor(folder: Path) -> SupervisorRecord:
    """Return the record of the supervisor that is running in a world directory.

    If there is none or it is still starting, raise NotAvailable with instructions for the user.
    """
    record = find_supervisor(folder)
    if record is not None:
        return record
    if is_running(folder):
        raise NotAvailable(
            "the supervisor is still starting", field="--data", value=folder, remedy="try again in a few seconds"
        )
    if not folder.exists():
        raise NotAvailable(
            (
                "the directory does not exist, so no world is running in it (a world stops automatically if its"
                " directory is deleted)"
            ),
            field="--data",
            value=folder,
            remedy="start a world with `agentworld up`",
        )
    raise NotAvailable(
        "the world in this directory is not running",
        field="--data",
        value=folder,
        remedy=f"start it with `agentworld up --data {shlex.quote(str(folder))}`",
    )


def _try_lock(descriptor: int) -> bool:
    """Try to take the exclusive lock, and return whether that succeeded.

    It retries for 0.2 seconds, because ``is_running`` briefly takes a shared lock to test it.
    """
    for _ in range(10):
        try:
            lock_file(descriptor, wait=False)
        except BlockingIOError:
            time.sleep(0.02)
        else:
            return True
    return False


def _process_exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True  # the process belongs to another user
    return True


def _read_record(path: Path) -> SupervisorRecord | None:
    """Return the record in a file, or None if it is missing or invalid. Fields from other releases are ignored."""
    try:
        return SupervisorRecord(**known_fields(SupervisorRecord, json.loads(path.read_text())))
    except OSError, ValueError, TypeError, AttributeError:
        return None
