"""A lease store in a local directory, for worlds that run on one machine.

Each version of the lease record is a symbolic link named ``lease.json.<version>``, whose target text is the record in
JSON. The highest version is the current record. Creating a link is atomic and fails if the name exists, so creating the
next version is a compare-and-swap. This needs no lock, which a suspended process could hold indefinitely.

A link also needs neither a temporary file nor its own fsync: one fsync of the directory makes both its name and its
text durable. Later writes delete the old versions.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import time
from pathlib import Path

from agentworld_core.errors import NotAvailable
from agentworld_core.ordering.lease import LeaseRecord, LeaseWrite
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.files import sync_directory
from agentworld_util.os_errors import reason_of, remedy_of

VERSIONS_KEPT = 8
POLL_SECONDS = 0.5
"""How often the directory is polled for a version that another process has written."""
VANISHED_GRACE_SECONDS = 5.0
"""For this long after the record has vanished, it is reported as an error rather than as never written.

Another process may be deleting the directory, and recreating the record would interfere with that.
"""
_READ_ATTEMPTS = 16


class FileLeaseStore:
    """A lease store in a directory that all nodes of one machine share. Its files are named ``<path>.<version>``."""

    def __init__(self, path: Path):
        self._path = path
        self._last_mtime_ns = 0
        self._record_seen_at: float | None = None

    async def read(self) -> LeaseRecord | None:
        """Return the lease record, or None before the first write. Raise NotAvailable if it cannot be read."""
        return await asyncio.to_thread(self._guarded_read)

    async def write(self, update: LeaseWrite) -> LeaseRecord | None:
        """Write the lease record by compare-and-swap, and return it, or None if the stored record has changed.

        A new holder or term is durable on return. A mere renewal is not synced to disk. Raises NotAvailable on an I/O
        error.
        """
        return await asyncio.to_thread(self._guarded_write, update)

    async def changed(self) -> None:
        """Wait until the modification time of the lease directory differs from that at the last call."""
        while True:
            mtime_ns = (
                self._directory_mtime_ns()
            )  # on the event loop: one stat call is much cheaper than a thread handoff
            if mtime_ns != self._last_mtime_ns:
                self._last_mtime_ns = mtime_ns
                return
            await sleep_aligned(POLL_SECONDS)

    def watched(self) -> LeaseRecord | None:
        """Return None, because ``changed`` does not read the record."""
        return None

    def _directory_mtime_ns(self) -> int:
        try:
            return self._path.parent.stat().st_mtime_ns
        except OSError:
            return self._last_mtime_ns  # the next read reports the error

    def _guarded_read(self) -> LeaseRecord | None:
        try:
            return self._read()
        except OSError as error:
            raise self._io_error("read", error) from error
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            raise NotAvailable(
                f"the lease cannot be read: {error}",
                field="lease.path",
                value=self._path,
                remedy="repair the lease directory",
            ) from error

    def _guarded_write(self, update: LeaseWrite) -> LeaseRecord | None:
        current = self._guarded_read()
        if not update.may_replace(current):
            return None
        record = LeaseRecord(
            holder=update.holder,
            term=update.term,
            duration_ms=update.duration_ms,
            version=str(int(update.expected_version or 0) + 1),
        )
        is_new_holder_or_term = current is None or (current.holder, current.term) != (record.holder, record.term)
        try:
            return record if self._create_version(record, durable=is_new_holder_or_term) else None
        except OSError as error:
            raise self._io_error("written", error) from error

    def _io_error(self, operation: str, error: OSError) -> NotAvailable:
        message = f"the lease cannot be {operation}: {reason_of(error)}"
        return NotAvailable(message, field="lease.path", value=self._path, remedy=remedy_of(error))

    def _read(self) -> LeaseRecord | None:
        for _ in range(_READ_ATTEMPTS):
            versions = self._list_versions()
            if not versions:
                if (
                    self._record_seen_at is not None
                    and time.monotonic() < self._record_seen_at + VANISHED_GRACE_SECONDS
                ):
                    raise FileNotFoundError("the lease record has just been deleted")
                return None
            self._record_seen_at = time.monotonic()
            try:
                text = _read_text(self._version_path(versions[-1]))
            except FileNotFoundError:
                continue  # Other processes have written several versions since the listing, and deleted this one.
            return _parse_record(text, str(versions[-1]))
        raise FileNotFoundError("the lease record is changing faster than it can be read")

    def _create_version(self, record: LeaseRecord, *, durable: bool) -> bool:
        """Create the symbolic link for a new version of the lease record. Return False if another process was first."""
        version = int(record.version)
        fields = {"holder": record.holder, "term": record.term, "duration_ms": record.duration_ms}
        try:
            os.symlink(json.dumps(fields, separators=(",", ":")), self._version_path(version))
        except FileExistsError:
            return False
        versions = self._list_versions()
        if versions[-1] >= version + VERSIONS_KEPT:
            # This process was suspended while others wrote many versions. Its version number may have been free only
            # because that old version was already deleted.
            self._version_path(version).unlink(missing_ok=True)
            return False
        if durable:
            sync_directory(self._path.parent)
        self._delete_old_versions(versions)
        return True

    def _list_versions(self) -> list[int]:
        prefix = f"{self._path.name}."
        names = [name.removeprefix(prefix) for name in os.listdir(self._path.parent) if name.startswith(prefix)]
        return sorted(int(name) for name in names if name.isdecimal() and len(name) == 12)

    def _version_path(self, version: int) -> Path:
        return self._path.with_name(f"{self._path.name}.{version:012d}")

    def _delete_old_versions(self, versions: list[int]) -> None:
        """Delete all but the newest ``VERSIONS_KEPT`` of these sorted versions of the lease record."""
        for version in versions[:-VERSIONS_KEPT]:
            self._version_path(version).unlink(missing_ok=True)


def _parse_record(text: str, version: str) -> LeaseRecord:
    """Parse the JSON text of a lease record.

    Raises ValueError, KeyError, TypeError or RecursionError if the text is malformed.
    """
    fields = json.loads(text)
    holder, term, duration_ms = fields["holder"], fields["term"], fields["duration_ms"]
    if not (holder is None or type(holder) is str):
        raise ValueError(f"holder must be a node ID or null, not {holder!r}")
    for number in (term, duration_ms):
        if type(number) is not int or not -(2**63) <= number < 2**63:
            raise ValueError(f"term and duration_ms must be 64-bit integers, not {number!r}")
    return LeaseRecord(holder=holder, term=term, duration_ms=duration_ms, version=version)


def _read_text(path: Path) -> str:
    """Return the target text of a symbolic link, or the content of a regular file, as the oldest worlds have it."""
    try:
        return os.readlink(path)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return path.read_text(encoding="utf-8")
