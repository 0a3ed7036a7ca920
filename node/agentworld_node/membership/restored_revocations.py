"""Fetch the old revocations of a restored world from its bucket.

A restore hands only the most important revocations to the nodes, because a Secret has no room for thousands.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from agentworld_client.bucket.source import BucketSource
from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.membership.directory import trusted_key_ids
from agentworld_core.membership.omitted import OMIT_AT
from agentworld_core.membership.revocation import check_revocation
from agentworld_core.messages import Revocation
from agentworld_node.backup.reader import RETRY_SECONDS, BucketReader
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.sync.signed_set import SignedSetExchange
from agentworld_node.util.aio import sleep_aligned

log = logging.getLogger(__name__)

POLL_SECONDS = 10.0
MAX_ATTEMPTS = 5


@dataclass(eq=False, kw_only=True)
class RestoredRevocations:
    """Reads the revocations that this node lacks, at most once per start."""

    ledger: Ledger
    exchange: SignedSetExchange[Revocation]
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
        revoked, ignored = self.ledger.revocations, 0
        for data in (await source.documents("revocations", skip=revoked)).values():
            await asyncio.sleep(0)  # there may be thousands, so let other tasks run
            latest = self.ledger.chain.directories[-1]
            try:
                statement = decode(Revocation, data)
                check_revocation(
                    statement, latest.directory, revoked_key_ids=revoked, forced=True, omitted=latest.omitted
                )
            except AgentWorldError:
                ignored += 1
                continue
            # The restore has already decided about the trusted keys, and has checked that a quorum remains.
            if statement.key_id not in trusted_key_ids(latest.directory):
                await self.exchange.store(statement)
        if ignored:
            log.warning("ignored %d revocations in the bucket that this world's governance has not signed", ignored)
        return True
