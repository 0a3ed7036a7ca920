"""Read blocks and blobs from a world's bucket, as a fallback for data that no peer can deliver."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import TypeVar

from agentworld_client.bucket.object_store import Secrets, open_store, secrets_from_directory
from agentworld_client.bucket.source import MAX_PARALLEL_DOWNLOADS, BucketSource
from agentworld_client.util.ca_bundle import read_ca_bundle
from agentworld_core.blob_protocol import MAX_RESPONSE_DATA_BYTES, PIECE_BYTES
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, HashMismatch, NotFound, TooLarge
from agentworld_core.manifests.world_spec import ObjectStoreSpec, RestoreSpec
from agentworld_node.config_files import SettingsFile
from agentworld_node.ledger.ledger import Ledger

log = logging.getLogger(__name__)

T = TypeVar("T")

RETRY_SECONDS = 30.0

BlobResult = bytes | NotFound | HashMismatch | TooLarge


async def download_blobs(source: BucketSource, blob_ids: Sequence[str]) -> AsyncIterator[dict[str, BlobResult]]:
    """Download blobs in small groups, and yield each group: the content or the error of each blob, by content id.

    The blobs of a group are downloaded concurrently. To bound the memory, a large blob is a group of its own.
    """

    async def outcome(download: Awaitable[bytes]) -> BlobResult:
        try:
            return await download
        except (NotFound, HashMismatch, TooLarge) as error:
            return error

    for start in range(0, len(blob_ids), MAX_PARALLEL_DOWNLOADS):
        ids = blob_ids[start : start + MAX_PARALLEL_DOWNLOADS]
        group = dict[str, BlobResult]()
        if len(ids) > 1:
            results = await asyncio.gather(*(outcome(source.blob(blob_id, limit=PIECE_BYTES)) for blob_id in ids))
            group = {
                item: result for item, result in zip(ids, results, strict=True) if not isinstance(result, TooLarge)
            }
            yield group
        for blob_id in ids:
            if blob_id not in group:
                yield {blob_id: await outcome(source.blob(blob_id))}


@dataclass(eq=False, kw_only=True)
class BucketReader:
    """Reads from the world's bucket. After an error, it records the problem and suspends reads for 30 seconds."""

    field = "spec.storage.objectStore"
    """The field of the World manifest that configures this bucket, for error messages."""

    ledger: Ledger
    settings: SettingsFile
    problem: str = ""
    """The last error of the bucket, with its remedy. Empty while the bucket works."""
    _retry_at: float = 0.0

    def configured_source(self) -> RestoreSpec:
        """Return the bucket to read from, as configured in the World manifest.

        The result can also limit the height up to which blocks are read. The world's own bucket has no such limit.
        """
        return RestoreSpec(from_=self.settings.content.storage.object_store)

    def spec(self) -> ObjectStoreSpec | None:
        """Return the bucket's settings, or None if no bucket is configured or this node is not a storage node.

        Other nodes do not need the bucket, because they fetch missing data from the storage nodes.
        """
        return self.configured_source().from_ if self.ledger.retention.keeps_history else None

    @property
    def secrets(self) -> Secrets:
        """The credentials for the bucket, which are read from the node's secrets directory."""
        return secrets_from_directory(Path(self.settings.content.secrets_folder))

    @property
    def ca_bundle(self) -> str:
        """The current certificates of ``spec.trust.caBundle``, or an empty string."""
        return read_ca_bundle(Path(self.settings.content.secrets_folder))

    @property
    def is_suspended(self) -> bool:
        """Whether reads are suspended because the bucket has failed recently."""
        return bool(self.problem) and asyncio.get_running_loop().time() < self._retry_at

    async def read(self, blob_ids: Sequence[str]) -> dict[str, bytes]:
        """Download the requested blobs that the bucket has, and return them by content id.

        The download stops once it has reached 4 MiB. The result is empty if there is no bucket or reads are suspended.
        """
        blobs = dict[str, bytes]()

        async def download(source: BucketSource) -> bool:
            async for group in download_blobs(source, blob_ids):
                blobs.update((blob_id, result) for blob_id, result in group.items() if isinstance(result, bytes))
                for result in group.values():
                    if isinstance(result, HashMismatch | TooLarge):
                        raise result
                if sum(map(len, blobs.values())) >= MAX_RESPONSE_DATA_BYTES:
                    break
            return bool(blobs)

        await self.request(download)
        return blobs

    async def request(self, operation: Callable[[BucketSource], Awaitable[T]]) -> T | None:
        """Open the bucket, run ``operation`` on it, and return its result.

        Returns None if there is no bucket, if reads are suspended, or if the operation fails. The error is then
        recorded in ``problem``; it is raised only if this node's ledger has failed.
        """
        spec = self.spec()
        if spec is None or self.is_suspended:
            return None
        try:
            with open_store(
                spec, self.secrets, self.ledger.genesis.world_id, field=self.field, ca_bundle=self.ca_bundle
            ) as store:
                result = await operation(
                    BucketSource(store, self.ledger.genesis_hash, up_to=self.configured_source().height)
                )
        except AgentWorldError as error:
            if self.ledger.failure is not None:
                raise
            self._record_error(error)
            return None
        self.problem = ""
        return result

    def _record_error(self, error: AgentWorldError) -> None:
        """Record a bucket error, log it unless it repeats the last one, and suspend reads."""
        if str(error) != self.problem:
            log.warning("%s", error)
        self.problem = str(error)
        self._retry_at = asyncio.get_running_loop().time() + RETRY_SECONDS


class RestoreBucket(BucketReader):
    """Reads from the bucket from which the world was restored, if that is not the world's own backup bucket."""

    field = "spec.restore.from"

    def configured_source(self) -> RestoreSpec:
        """Return the bucket from which the world was restored, with the last height that belongs to this world.

        The result is an empty RestoreSpec if the world was never restored.
        """
        return self.settings.content.restored or RestoreSpec()
