"""The findings of background tasks that a node keeps across restarts, in the ``facts`` table of its database."""

from __future__ import annotations

from agentworld_node.ledger.persistence import Persistence
from agentworld_node.ledger.scrub_record import ScrubRecord
from agentworld_node.storage.world_file import WorldFile

BACKUP_SCAN, BACKUP_STANDING = "backup_scan", "backup_standing"


class StoredFacts:
    """Holds each fact in memory, and changes it only after it has been stored."""

    def __init__(self, world: WorldFile, persistence: Persistence):
        self._world, self._persistence = world, persistence
        self.backup_scan: str = world.fact(BACKUP_SCAN) or ""
        """The last scan of the bucket, as ``ScanRecord`` encodes it. If it is lost, the scans start over."""
        self.backup_standing: str = world.fact(BACKUP_STANDING) or ""
        """Whether a restored node owned its backup when it last looked. If it is lost, the node only waits longer."""
        self.scrub_record = ScrubRecord.read(world)

    async def save_backup_scan(self, record: str) -> None:
        """Store ``backup_scan``."""
        await self._persistence.write(lambda: self._world.set_facts(**{BACKUP_SCAN: record}))
        self.backup_scan = record

    async def save_backup_standing(self, standing: str) -> None:
        """Store ``backup_standing``."""
        await self._persistence.write(lambda: self._world.set_facts(**{BACKUP_STANDING: standing}))
        self.backup_standing = standing

    async def save_scrub_record(self, record: ScrubRecord) -> None:
        """Store ``scrub_record``."""
        await self._persistence.write(lambda: record.write(self._world))
        self.scrub_record = record
