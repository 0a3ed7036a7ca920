"""The lease service of the whole-node simulator: a compare-and-swap record with latency and outages."""

from __future__ import annotations

import asyncio
import dataclasses
import random
from collections.abc import Callable

from agentworld_core.errors import NotAvailable
from agentworld_core.ordering.lease import LeaseRecord, LeaseWrite


class LeaseService:
    """Holds the lease record, and in ``granted`` every (term, holder) pair it has had. ``note`` logs the changes."""

    def __init__(self, rng: random.Random, note: Callable[[str, str], None]):
        self.record: LeaseRecord | None = None
        self.away = False
        self.seconds = (0.0005, 0.01)
        self.granted: set[tuple[int, str | None]] = set()
        self._rng = rng
        self._note = note
        self._versions = 0
        self._written = asyncio.Event()

    async def read(self) -> LeaseRecord | None:
        await self._travel()
        return self.record

    async def write(self, wanted: LeaseWrite) -> LeaseRecord | None:
        await self._travel()
        known = self.record
        if wanted.expected_version != (None if known is None else known.version):
            return None
        if known is not None and wanted.term < known.term:
            return None
        self._put(LeaseRecord(holder=wanted.holder, term=wanted.term, duration_ms=wanted.duration_ms, version=""))
        if known is None or (known.holder, known.term) != (wanted.holder, wanted.term):
            self._note("written", f"{wanted.holder or 'nobody'} has term {wanted.term}")
        written = self.record
        await self._travel()
        return written

    async def changed(self) -> None:
        await self._written.wait()

    def watched(self) -> LeaseRecord | None:
        return None

    def delete(self) -> None:
        """Delete the record, as an administrator might delete the Lease object."""
        self._note("deleted", "")
        self.record = None
        self._notify()

    def edit(self, holder: str | None, term: int) -> None:
        """Overwrite the holder and term, as an administrator might edit the Lease object."""
        if self.record is not None:
            self._note("edited", f"{holder or 'nobody'} has term {term}")
            self._put(dataclasses.replace(self.record, holder=holder, term=term))

    def _put(self, record: LeaseRecord) -> None:
        self._versions += 1
        self.record = dataclasses.replace(record, version=str(self._versions))
        self.granted.add((record.term, record.holder))
        self._notify()

    def _notify(self) -> None:
        self._written.set()
        self._written = asyncio.Event()

    async def _travel(self) -> None:
        """Simulate the latency of one trip to or from the service. Raise NotAvailable during an outage."""
        await asyncio.sleep(self._rng.uniform(*self.seconds))
        if self.away:
            raise NotAvailable("the lease service is away")
