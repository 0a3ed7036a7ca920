"""Leader election among the replicas of one installation, with one Lease in the operator's own namespace.

A replica that does not hold the Lease is on standby. It keeps its caches up to date, but reconciles nothing and polls
no node. The leader must also claim each namespace that it manages: see ``leadership``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from agentworld_operator.errors import LASTING_REJECTIONS, AlreadyExists, Conflict, KubernetesError
from agentworld_operator.kept_lease import RETRY_SECONDS, KeptLease

log = logging.getLogger(__name__)

UNELECTED = 0
"""The term of an operator that may not use its Lease. It then renews the Lease of each namespace all the time."""

REJECTED_RETRY_SECONDS = 60.0


class Election:
    """Acquires and renews the Lease of an installation. ``on_elected`` is called whenever a term starts or resumes."""

    def __init__(self, lease: KeptLease, on_elected: Callable[[], None]):
        self.lease = lease
        self._on_elected = on_elected
        self._is_rejected = False
        self._rejections = 0
        self._reported_term: int | None = None

    @property
    def term(self) -> int | None:
        """The number of the period in which this replica leads, or None if it does not."""
        if self._is_rejected:
            return UNELECTED
        return self.lease.keeper.view(self.lease.now_ms())[0] if self.lease.is_held else None

    async def run(self) -> None:
        """Take part in the election until cancelled."""
        while True:
            delay = await self.sync()
            await asyncio.sleep(delay)

    async def sync(self) -> float:
        """Run one round: acquire or renew the Lease if possible. Return the delay in seconds until the next round."""
        self._report_term()
        now_ms = self.lease.now_ms()
        deadline_ms = now_ms + (self.lease.keeper.expires_in(now_ms) or 0)
        try:
            if not (self.lease.is_known and self.lease.is_held):
                await self.lease.read()
            await self.lease.advance(wanted=True)
        except AlreadyExists, Conflict:
            return 0.0  # Another replica was faster.
        except KubernetesError as error:
            return self._record_failure(error)
        else:
            self._is_rejected, self._rejections = False, 0
            if self.lease.is_held and self.lease.now_ms() >= deadline_ms:
                self._reported_term = None  # the Lease was overdue during the request, and work was postponed then
            return RETRY_SECONDS
        finally:
            self._report_term()

    async def release(self) -> None:
        """Release the Lease if this replica holds it, so that the next one does not have to wait for it to expire."""
        if not self.lease.is_held:
            return
        try:
            await self.lease.release()
        except KubernetesError as error:
            log.warning("failed to release Lease %s, leaving it to expire: %s", self.lease, error)

    def _record_failure(self, error: KubernetesError) -> float:
        self._rejections = self._rejections + 1 if error.is_rejection else 0
        if self.lease.is_held or self._rejections < LASTING_REJECTIONS:
            log.warning("failed to acquire or renew Lease %s, retrying: %s", self.lease, error)
            return RETRY_SECONDS / 4 if self.lease.is_held else RETRY_SECONDS / 2
        if not self._is_rejected:
            log.warning(
                "cannot use Lease %s, so each namespace costs 15 more requests a minute: %s. Allow the operator to"
                " read, create and change Leases in its own namespace",
                self.lease,
                error,
            )
        self._is_rejected = True
        return REJECTED_RETRY_SECONDS

    def _report_term(self) -> None:
        previous, term = self._reported_term, self.term
        self._reported_term = term
        if term is None and previous not in (None, UNELECTED):
            log.warning("lost the Lease %s, and making no changes until it is acquired again", self.lease)
        if term is not None and term != previous:
            if term != UNELECTED:
                log.info("acquired the Lease %s in term %d", self.lease, term)
            self._on_elected()
