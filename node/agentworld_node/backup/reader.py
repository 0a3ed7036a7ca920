"""A bucket as one node reads it: for what it lacks, and no other node has."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TypeVar

from agentworld_client.bucket.object_store import Secrets, open_store, secrets_from_directory
from agentworld_client.bucket.source import BucketSource
from agentworld_core.blob_protocol import MAX_RESPONSE_DATA_BYTES
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotFound
from agentworld_core.manifests.world_spec import ObjectStoreSpec, RestoreSpec
from agentworld_node.config_files import SettingsFile
from agentworld_node.ledger.ledger import Ledger

log = logging.getLogger(__name__)

T = TypeVar("T")

RETRY_SECONDS = 30.0


@dataclass(eq=False, kw_only=True)
class BucketReader:
    """The bucket of a world, to read it."""

    field = "spec.storage.objectStore"
    """Where a person names it."""

    ledger: Ledger
    settings: SettingsFile
    problem: str = ""
    """Why the bucket takes or gives nothing, and what to do; empty while it does."""
    _ask_at: float = 0.0

    def named(self) -> RestoreSpec:
        """Returns which bucket the World names, and the last block that counts there."""
        return RestoreSpec(from_=self.settings.content.storage.object_store)

    def spec(self) -> ObjectStoreSpec | None:
        """Returns the bucket, None while there is none. What is missing can be had from nodes that keep all blocks."""
        return self.named().from_ if self.ledger.retention.keeps_history else None

    @property
    def secrets(self) -> Secrets:
        """What opens it."""
        return secrets_from_directory(Path(self.settings.content.secrets_folder))

    @property
    def is_silent(self) -> bool:
        """True while it is not asked, for something was wrong a moment ago."""
        return bool(self.problem) and asyncio.get_running_loop().time() < self._ask_at

    async def read(self, blob_ids: Sequence[str]) -> dict[str, bytes]:
        """Returns those of some blobs that the bucket gives, up to 4 MiB or one; none while something is wrong."""
        found = dict[str, bytes]()

        async def read(source: BucketSource) -> bool:
            for blob_id in blob_ids:
                if sum(map(len, found.values())) >= MAX_RESPONSE_DATA_BYTES:
                    break
                with contextlib.suppress(NotFound):
                    found[blob_id] = await source.blob(blob_id)
            return bool(found)

        await self.ask(read)
        return found

    async def ask(self, question: Callable[[BucketSource], Awaitable[T]]) -> T | None:
        """Returns what the bucket answers; None without one, or while something is wrong with it."""
        spec = self.spec()
        if spec is None or self.is_silent:
            return None
        try:
            with open_store(spec, self.secrets, self.ledger.genesis.world_id, field=self.field) as store:
                answer = await question(BucketSource(store, self.ledger.genesis_hash, up_to=self.named().height))
        except AgentWorldError as error:
            if self.ledger.failure is not None:
                raise
            self._note(error)
            return None
        self.problem = ""
        return answer

    def _note(self, error: AgentWorldError) -> None:
        if str(error) != self.problem:
            log.warning("%s", error)
        self.problem = str(error)
        self._ask_at = asyncio.get_running_loop().time() + RETRY_SECONDS


class PastBucket(BucketReader):
    """The bucket from which the world was restored, where that is not its own."""

    field = "spec.restore.from"

    def named(self) -> RestoreSpec:
        """Returns which bucket that is, and the last block that counts there."""
        return self.settings.content.restored or RestoreSpec()
