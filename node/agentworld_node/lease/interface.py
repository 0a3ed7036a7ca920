"""The interface of a lease store."""

from __future__ import annotations

from typing import Protocol

from agentworld_core.ordering.lease import LeaseRecord, LeaseWrite


class LeaseStore(Protocol):
    """Stores one lease record, with compare-and-swap writes.

    An implementation raises NotAvailable for any storage error, which makes the lease loop retry.
    """

    async def read(self) -> LeaseRecord | None:
        """Return the current lease record, or None if it does not exist yet."""
        ...

    async def changed(self) -> None:
        """Wait, without a timeout, until another node may have written the lease record since the last call.

        This is only a hint. It never raises an error and may miss a write, so the caller must also poll.
        """
        ...

    def watched(self) -> LeaseRecord | None:
        """Return the record that came with the last change, without a request. Return None if it must be read.

        The record is never older than the result of an earlier ``read`` or ``write``, but may be outdated.
        """
        ...

    async def write(self, update: LeaseWrite) -> LeaseRecord | None:
        """Write the lease record by compare-and-swap, and return it as stored.

        Return None if the stored record does not have the expected version, or has a higher term.
        """
        ...
