"""Read blocks and blobs from a world's bucket, as a fallback for data that no peer can deliver."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Generic, TypeVar

from agentworld_client.bucket.object_store import (
    ObjectStore,
    Secrets,
    explained_errors,
    open_store,
    secrets_from_directory,
)
from agentworld_client.bucket.source import MAX_PARALLEL_DOWNLOADS, BucketSource
from agentworld_client.util.ca_bundle import read_ca_bundle
from agentworld_core.blob_protocol import MAX_BLOB_BYTES, MAX_RESPONSE_DATA_BYTES, PIECE_BYTES
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, HashMismatch, NotFound, TooLarge
from agentworld_core.manifests.world_spec import ObjectStoreSpec, RestoreSpec
from agentworld_node.config_files import SettingsFile
from agentworld_node.ledger.ledger import Ledger

log = logging.getLogger(__name__)

T = TypeVar("T")

RETRY_SECONDS = 30.0
REUSE_SECONDS = 60.0

FIELD = "spec.storage.objectStore"
RESTORE_OBJECTS = "restore the bucket's objects from a copy, or point objectStore back at the bucket that has them"

BlobResult = bytes | NotFound | HashMismatch | TooLarge


async def download_blob(
    source: BucketSource, blob_id: str, *, height: int | None, limit: int = MAX_BLOB_BYTES
) -> BlobResult:
    """Return the content of a blob, or the error if the bucket does not have it intact."""
    try:
        return await source.blob(blob_id, limit=limit, height=height)
    except (NotFound, HashMismatch, TooLarge) as error:
        return error


async def download_blobs(
    source: BucketSource, blob_ids: Sequence[str], *, heights: Mapping[str, int]
) -> AsyncIterator[dict[str, BlobResult]]:
    """Download blobs in small groups, and yield each group: the content or the error of each blob, by content id.

    The blobs of a group are downloaded concurrently. To bound the memory, a large blob is a group of its own.
    A blob inside a block segment is found only if ``heights`` has its block, or if the source has just read that.
    """
    for start in range(0, len(blob_ids), MAX_PARALLEL_DOWNLOADS):
        ids = blob_ids[start : start + MAX_PARALLEL_DOWNLOADS]
        group = dict[str, BlobResult]()
        if len(ids) > 1:
            results = await asyncio.gather(
                *(download_blob(source, item, height=heights.get(item), limit=PIECE_BYTES) for item in ids)
            )
            group = {
                item: result for item, result in zip(ids, results, strict=True) if not isinstance(result, TooLarge)
            }
            yield group
        for blob_id in ids:
            if blob_id not in group:
                yield {blob_id: await download_blob(source, blob_id, height=heights.get(blob_id))}


class Reused(Generic[T]):
    """Keeps a reader of a bucket for a minute, so that consecutive requests share its connections and its cache.

    The time limit frees the memory, and keeps the cache from hiding that the bucket has lost an object.
    """

    def __init__(self) -> None:
        self._entry: tuple[object, T, asyncio.TimerHandle] | None = None

    def get(self, settings: object, create: Callable[[], T]) -> T:
        """Return the kept reader if it was created for the same settings, or else a new one."""
        if self._entry is None or self._entry[0] != settings:
            self.forget()
            self._entry = settings, create(), asyncio.get_running_loop().call_later(REUSE_SECONDS, self.forget)
        return self._entry[1]

    def forget(self) -> None:
        """Drop the kept reader."""
        if self._entry is not None:
            self._entry[2].cancel()
        self._entry = None


@dataclass(eq=False, kw_only=True)
class BucketReader:
    """Reads from the world's bucket. After an error, it records the problem and suspends reads for 30 seconds."""

    field = FIELD
    """The field of the World manifest that configures this bucket, for error messages."""

    ledger: Ledger
    settings: SettingsFile
    problem: str = ""
    """The last error of the bucket, with its remedy. Empty while the bucket works."""
    _retry_at: float = 0.0
    _source: Reused[BucketSource] = dataclasses.field(default_factory=Reused)

    def configured_source(self) -> RestoreSpec:
        """Return the bucket to read from, as configured in the World manifest.

        The result can also limit the height up to which blocks are read.
        """
        return RestoreSpec(from_=self.settings.content.storage.object_store)

    def spec(self) -> ObjectStoreSpec | None:
        """Return the bucket's settings, or None if no bucket is configured or this node is not a storage node.

        Other nodes do not need the bucket, because they fetch missing data from the storage nodes.
        """
        return self.configured_source().from_ if self.ledger.retention.keeps_history else None

    @property
    def last_readable_height(self) -> int | None:
        """The height after which the bucket's blocks are not those of this world, or None."""
        return self.configured_source().height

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
        return time.monotonic() < self._retry_at

    def suspend_reads(self) -> None:
        """Suspend reads, for example after one has timed out elsewhere, so that its fallback does not wait as well."""
        self._retry_at = time.monotonic() + RETRY_SECONDS

    def _clear_problem(self) -> None:
        if self.problem:
            self.problem, self._retry_at = "", 0.0

    def connect(self, spec: ObjectStoreSpec) -> ObjectStore:
        """Return a store for reading from a bucket. Use it within ``explained_errors``."""
        world_id = self.ledger.genesis.world_id
        with open_store(spec, self.secrets, world_id, field=self.field, ca_bundle=self.ca_bundle) as store:
            return store

    async def read(self, blob_ids: Sequence[str], heights: Mapping[str, int] | None = None) -> dict[str, bytes]:
        """Download the requested blobs that the bucket has, and return them by content id.

        The download stops once it has reached 4 MiB. The result is empty if there is no bucket or reads are suspended.
        ``heights`` has the heights of the blobs' blocks, where they are known.
        """
        blobs = dict[str, bytes]()

        async def download(source: BucketSource) -> bool:
            async for group in download_blobs(source, blob_ids, heights=heights or {}):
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
        """Run ``operation`` on the bucket, and return its result.

        Returns None if there is no bucket, if reads are suspended, or if the operation fails. The error is then
        recorded in ``problem``; it is raised only if this node's ledger has failed.
        """
        spec = self.spec()
        if spec is None or self.is_suspended:
            return None
        up_to = self.last_readable_height
        try:
            source = self._source.get(
                (spec, self.ca_bundle, up_to),
                lambda: BucketSource(self.connect(spec), self.ledger.genesis_hash, up_to=up_to),
            )
            with explained_errors(spec, field=self.field):
                result = await operation(source)
        except AgentWorldError as error:
            if self.ledger.failure is not None:
                raise
            self._record_error(error)
            return None
        self._clear_problem()
        return result

    def _record_error(self, error: AgentWorldError) -> None:
        """Record a bucket error, log it unless it repeats the last one, and suspend reads."""
        if str(error) != self.problem:
            log.warning("%s", error)
        self.problem = str(error)
        self._source.forget()
        self.suspend_reads()


class RestoreBucket(BucketReader):
    """Reads from the bucket from which the world was restored, if that is not the world's own backup bucket."""

    field = "spec.restore.from"

    def configured_source(self) -> RestoreSpec:
        """Return the bucket from which the world was restored, with the last height that belongs to this world.

        The result is an empty RestoreSpec if the world was never restored.
        """
        return self.settings.content.restored or RestoreSpec()
