"""Read blocks and blobs from a world's bucket, as a fallback for data that no peer can deliver."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path

from agentworld_client.bucket.object_store import (
    ObjectStore,
    Secrets,
    explained_errors,
    open_store,
    secrets_from_directory,
)
from agentworld_client.bucket.source import MAX_PARALLEL_DOWNLOADS, BucketSource
from agentworld_core.blob_protocol import MAX_BLOB_BYTES, MAX_RESPONSE_DATA_BYTES, PIECE_BYTES
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, HashMismatch, NotFound, TooLarge
from agentworld_core.manifests.world_spec import ObjectStoreSpec, RestoreSpec
from agentworld_node.backup.bucket_state import BucketState
from agentworld_node.config_files import SettingsFile
from agentworld_node.ledger.ledger import Ledger
from agentworld_util.ca_bundle import read_ca_bundle

log = logging.getLogger(__name__)


RETRY_SECONDS = 30.0
REUSE_SECONDS = 60.0
MOUNT_SECONDS = 180.0
"""The time that a pod waits for the credentials of a new bucket. A kubelet can take two minutes to update a volume."""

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


class Reused[T]:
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
    _state: BucketState = dataclasses.field(default_factory=lambda: BucketState(spec=None))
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

    def follow_settings(self) -> None:
        """Discard the findings about the former bucket if the settings have changed it."""
        if (spec := self.spec()) != self._state.spec:
            self._state = self._state.create_successor(spec)

    @property
    def state(self) -> BucketState:
        """The findings about the configured bucket. Take it before a request, and record the result in it."""
        self.follow_settings()
        return self._state

    @property
    def problem(self) -> str:
        """The last error of the bucket, with its remedy. Empty while the bucket works."""
        return self.state.problem

    @property
    def awaits_credentials(self) -> bool:
        """Whether the Secret of a newly configured bucket may still be on its way to this pod.

        The kubelet updates the volumes with the settings and with the credentials independently. A request in between
        would fail, and tell the user to correct a Secret that is valid.
        """
        state, settings = self.state, self.settings.content
        is_pod = bool(settings.place.token_file)
        if state.spec is None or not is_pod or state.has_seen_credentials:
            return False
        if time.monotonic() >= state.configured_at + MOUNT_SECONDS:
            return False
        paths = (Path(settings.secrets_folder, entry.file_name) for entry in state.spec.secrets)
        state.has_seen_credentials = all(map(os.path.exists, paths))
        return not state.has_seen_credentials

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
        """Whether reads are suspended because the bucket has failed recently, or its credentials have yet to arrive."""
        return time.monotonic() < self.state.retry_at or self.awaits_credentials

    def suspend_reads(self) -> None:
        """Suspend reads, for example after one has timed out elsewhere, so that its fallback does not wait as well."""
        self.state.retry_at = time.monotonic() + RETRY_SECONDS

    def open(self, spec: ObjectStoreSpec) -> contextlib.AbstractContextManager[ObjectStore]:
        """Open a bucket with this node's credentials."""
        world_id, state = self.ledger.genesis.world_id, self.state
        traits = state.traits if spec == state.spec else None
        return open_store(spec, self.secrets, world_id, traits=traits, field=self.field, ca_bundle=self.ca_bundle)

    def connect(self, spec: ObjectStoreSpec) -> ObjectStore:
        """Return a store for reading from a bucket. Use it within ``explained_errors``."""
        with self.open(spec) as store:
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

        # A blob without a known block belongs to a recent one, or to the snapshot from which the node starts.
        newest = max(((heights or {}).get(blob_id, self.ledger.height) for blob_id in blob_ids), default=0)
        await self.request(download, height=newest)
        return blobs

    async def request[T](
        self,
        operation: Callable[[BucketSource], Awaitable[T]],
        *,
        height: int | None = None,  # noqa: ARG002 - it matters only for a reader of two buckets
    ) -> T | None:
        """Run ``operation`` on the bucket, and return its result. ``height`` is that of the block that it reads.

        Returns None if there is no bucket, if reads are suspended, or if the operation fails. The error is then
        recorded in ``problem``; it is raised only if this node's ledger has failed.
        """
        state = self.state
        spec = state.spec
        if spec is None or self.is_suspended:
            return None
        up_to = self.last_readable_height
        try:
            source = self._source.get(
                (state, self.ca_bundle, up_to),
                lambda: BucketSource(self.connect(spec), self.ledger.genesis_hash, up_to=up_to),
            )
            with explained_errors(spec, field=self.field):
                result = await operation(source)
        except AgentWorldError as error:
            if self.ledger.failure is not None:
                raise
            self._record_error(state, error)
            return None
        state.clear_problem()
        return result

    def _record_error(self, state: BucketState, error: AgentWorldError) -> None:
        """Record a bucket error, log it unless it repeats the last one, and suspend reads."""
        if str(error) != state.problem:
            log.warning("%s", error)
        state.problem, state.retry_at = str(error), time.monotonic() + RETRY_SECONDS
        self._source.forget()


class RestoreBucket(BucketReader):
    """Reads from the bucket from which the world was restored, if that is not the world's own backup bucket."""

    field = "spec.restore.from"

    def configured_source(self) -> RestoreSpec:
        """Return the bucket from which the world was restored, with the last height that belongs to this world.

        The result is an empty RestoreSpec if the world was never restored.
        """
        return self.settings.content.restored or RestoreSpec()
