"""An in-memory leader lease for nodes that share one process and one event loop."""

from __future__ import annotations

import asyncio

from agentworld_core.ordering.lease import LeaseRecord, LeaseWrite


class MemoryLease:
    """The lease record of one world. Each node accesses it through its own store."""

    def __init__(self) -> None:
        self.record: LeaseRecord | None = None
        self._written = asyncio.Event()

    @property
    def version(self) -> int:
        """The number of writes so far."""
        return 0 if self.record is None else int(self.record.version)

    def store(self) -> MemoryLeaseStore:
        """Create a store for one node."""
        return MemoryLeaseStore(self)

    def write(self, wanted: LeaseWrite) -> LeaseRecord | None:
        """Replace the record, wake all waiters and return the new record. Return None if the write conflicts."""
        if not wanted.may_replace(self.record):
            return None
        self.record = LeaseRecord(
            holder=wanted.holder, term=wanted.term, duration_ms=wanted.duration_ms, version=str(self.version + 1)
        )
        self._written.set()
        self._written = asyncio.Event()
        return self.record

    async def written_after(self, version: int) -> int:
        """Wait until the version differs from the given one, and return it."""
        while self.version == version:
            await self._written.wait()
        return self.version


class MemoryLeaseStore:
    """One node's access to the shared record of a ``MemoryLease``. It is always available."""

    def __init__(self, lease: MemoryLease):
        self._lease = lease
        self._seen_version = 0

    async def read(self) -> LeaseRecord | None:
        """Return the record, or None before the first write."""
        return self._lease.record

    async def write(self, wanted: LeaseWrite) -> LeaseRecord | None:
        """Write and return the record. Return None if the stored one has an unexpected version or a higher term."""
        return self._lease.write(wanted)

    async def changed(self) -> None:
        """Wait until the record has been written since the last call."""
        self._seen_version = await self._lease.written_after(self._seen_version)

    def watched(self) -> LeaseRecord | None:
        """Return None, so that the record is always read."""
        return None
