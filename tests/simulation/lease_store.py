"""A simulated lease service: a compare-and-swap record that can be unavailable, deleted, edited or split."""

from __future__ import annotations

import dataclasses

from agentworld_core.ordering.lease import LeaseRecord, LeaseWrite
from tests.simulation.kernel import Kernel


class LeaseStore:
    """Holds the lease record. During a split there are two records, and each node sees one of them."""

    def __init__(self, kernel: Kernel):
        self._kernel = kernel
        self._records: dict[int, LeaseRecord | None] = {0: None}
        self._halves: dict[str, int] = {}
        self._versions = 0
        self.away = False
        self.may_have_two_holders = False

    def read(self, node: str) -> LeaseRecord | None:
        """Return the record that this node sees, or None if there is none."""
        return self._records[self._halves.get(node, 0)]

    def write(self, node: str, request: LeaseWrite) -> LeaseRecord | None:
        """Write the record and return it, or return None if its version is not the expected one."""
        half = self._halves.get(node, 0)
        record = self._records[half]
        if request.expected_version != (record.version if record is not None else None):
            return None
        self._versions += 1
        stored = LeaseRecord(
            holder=request.holder, term=request.term, duration_ms=request.duration_ms, version=str(self._versions)
        )
        self._records[half] = stored
        where = f" (half {half})" if half else ""
        self._kernel.note("lease", "written", f"{request.holder or 'nobody'} has term {request.term}{where}")
        return stored

    def lose(self) -> None:
        """Delete the record, as an administrator might delete the Lease object."""
        self._kernel.note("lease", "deleted", "")
        self._records[0] = None
        self.may_have_two_holders = True

    def edit(self, *, holder: str | None, term: int) -> None:
        """Overwrite the holder and term, as an administrator might edit the Lease object."""
        record = self._records[0]
        if record is None:
            return
        self._kernel.note("lease", "edited", f"{holder or 'nobody'} has term {term}")
        self._versions += 1
        self._records[0] = dataclasses.replace(record, holder=holder, term=term, version=str(self._versions))
        self.may_have_two_holders = True

    @property
    def record(self) -> LeaseRecord | None:
        """The record. During a split, this is the one of half 0."""
        return self._records[0]

    def split(self, half: dict[str, int]) -> None:
        """Split the record in two. ``half`` assigns each node to half 0 or 1."""
        self._kernel.note("lease", "split", " ".join(f"{name}:{side}" for name, side in half.items()))
        self._halves = half
        self._records[1] = self._records[0]
        self.may_have_two_holders = True

    def join(self) -> None:
        """End a split, so that all nodes see the record of half 0 again."""
        self._halves = {}
