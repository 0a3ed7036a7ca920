"""Fetch the old revocations of a restored world from its bucket.

A restore hands only the most important revocations to the nodes, because a Secret has no room for thousands.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from agentworld_client.bucket.source import BucketSource
from agentworld_core.dataclass import dataclass
from agentworld_core.membership.omitted import OMIT_AT
from agentworld_core.messages import Revocation
from agentworld_core.set_reconciliation import MAX_WANTED
from agentworld_node.backup.reader import RETRY_SECONDS, BucketReader
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.sync.signed_set import SignedSet
from agentworld_node.util.aio import sleep_aligned

log = logging.getLogger(__name__)

POLL_SECONDS = 10.0
MAX_ATTEMPTS = 5


@dataclass(eq=False, kw_only=True)
class RestoredRevocations:
    """Reads the revocations that this node lacks, at most once per start."""

    ledger: Ledger
    revocations: SignedSet[Revocation]
    bucket: BucketReader
    restore_bucket: BucketReader
    is_ready: Callable[[], bool]

    async def run(self) -> None:
        """Wait until revocations may be missing, and fetch them."""
        while (reader := self._choose_bucket()) is None:
            await sleep_aligned(POLL_SECONDS)
        for _ in range(MAX_ATTEMPTS):
            if await reader.request(self._fetch):
                return
            await asyncio.sleep(2 * RETRY_SECONDS)

    def _choose_bucket(self) -> BucketReader | None:
        latest, known = self.ledger.chain.directories[-1], len(self.ledger.revocations)
        listed = len(latest.directory.revoked) + len(latest.omitted)
        if max(known, listed) < OMIT_AT or not self.is_ready():
            return None
        # After a restore to an earlier height, the ledger does not tell how many keys were revoked later.
        if self.restore_bucket.spec() is not None:
            return self.restore_bucket
        return self.bucket if known < listed and self.bucket.spec() is not None else None

    async def _fetch(self, source: BucketSource) -> bool:
        payloads = list((await source.documents("revocations", skip=self.ledger.revocations)).values())
        added = 0
        for start in range(0, len(payloads), MAX_WANTED):
            # This leaves out the trusted keys. The restore has handed those over, and checked that a quorum remains.
            added += await self.revocations.add_backlog(payloads[start : start + MAX_WANTED])
            await asyncio.sleep(0)
        if added < len(payloads):
            log.info("skipped %d revocations in the bucket that are known or do not apply", len(payloads) - added)
        return True
