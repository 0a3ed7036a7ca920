"""Scan the bucket: decide whether the world can be restored from it, and remember the damage that remains.

A scan compares listings with the ledger, which finds missing objects cheaply. It then reads back everything that a
restore needs, and a few older blocks. Those are read in *rounds*. Each node starts a round at a random height, so that
the nodes share the work. The rest of the round and the damaged heights are stored in the ledger, because a restart
must neither reset the round nor hide damage.

After each scan, a *sweep* uploads the older snapshots that are due. It continues where the last one has ended.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import itertools
import json
import logging
import math
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial

from agentworld_client.bucket.layout import (
    PAGES_PER_FOLDER,
    SegmentName,
    first_on_page,
    last_on_page,
    parse_segment_names,
    segment_folder,
)
from agentworld_client.bucket.object_store import ObjectStore, with_replacements
from agentworld_client.nodes.status import BACKUP_DAMAGED
from agentworld_core.dataclass import dataclass
from agentworld_core.hashing import content_id
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_node.backup.bucket_state import location_of
from agentworld_node.backup.index import BucketIndex
from agentworld_node.backup.read_back import ReadBack
from agentworld_node.backup.segment_writer import find_gaps
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.snapshots.upload import INTERVALS_PER_STEP, SnapshotUploader
from agentworld_node.util.aio import start_shared_task

log = logging.getLogger(__name__)

SCAN_INTERVAL_SECONDS = 3600.0
GAP_SCAN_SECONDS = 60.0
"""The interval at which a node checks again the damage that it could not repair."""
SWEEP_POLL_SECONDS = 5.0
# A read is one segment, or one block in the layout before protocol version 6.
HOURLY_OLD_READS = 8
"""The reads of old blocks in one scan. The members share this number, but each makes at least two."""
MAX_OLD_READS = 128
"""The reads of old blocks in the first scan after a start. The same limit applies to blocks that seem damaged."""
MAX_OLD_BYTES = 32 * 1024 * 1024
MAX_RECENT_READS = 1024
"""The reads of the blocks since the bucket's last snapshot. Any further ones count as old blocks."""
MAX_RECENT_BYTES = 256 * 1024 * 1024
MAX_SCANS_PER_FOLDER = 4
MAX_DAMAGED_RANGES = 16
MAX_MESSAGE_LENGTH = 900

Check = Callable[[], Awaitable[str]]


@functools.cache  # drawn at import, it would be the same in all nodes of a local world
def _draw_first_folder() -> int:
    return secrets.randbits(32)


@dataclass(frozen=True, kw_only=True)
class ScanRecord:
    """The state that a node keeps between its scans. ``unread`` is the rest of the round.

    ``swept_bucket`` is the digest of the bucket that was scanned last, and that has the ``damage``. The snapshots up to
    the height ``swept`` were considered for it.
    """

    count: int = 0
    unread: Sequence[range] = ()
    damaged: Sequence[range] = ()
    damage: str = ""
    key_digest: str = ""
    swept: int = 0
    swept_bucket: str = ""

    def encode(self) -> str:
        """Return the record as JSON."""
        return json.dumps(dataclasses.asdict(self), default=lambda heights: [heights.start, heights.stop])


def parse_record(text: str) -> ScanRecord:
    """Parse a stored record. An empty or invalid one gives a new record."""
    if not text:
        return ScanRecord()
    try:
        fields = json.loads(text)
        return ScanRecord(**fields | {name: [range(*pair) for pair in fields[name]] for name in ("unread", "damaged")})
    except (ValueError, TypeError, KeyError) as error:
        log.warning("ignoring the stored result of the last scan of the bucket: %s", error)
        return ScanRecord()


class BucketScanner:
    """Runs the scans of one node when they are due, and keeps their result."""

    def __init__(self, ledger: Ledger):
        self._ledger = ledger
        self._record = parse_record(ledger.facts.backup_scan)
        self._scanned_spec: ObjectStoreSpec | None = None
        self._last: _Scan | None = None
        self._scan: asyncio.Task[None] | None = None
        self._sweep: asyncio.Task[None] | None = None
        self._is_due, self._is_retry = True, False
        self._full_scan_at = self._retry_at = math.inf

    @property
    def damage(self) -> str:
        """A description of damage that this node could not repair, or an empty string."""
        return self._record.damage and f"{BACKUP_DAMAGED}: {self._record.damage}"

    def damage_in(self, spec: ObjectStoreSpec) -> str:
        """Return ``damage`` unless it was found in another bucket. Records of earlier releases name no bucket."""
        return self.damage if self._record.swept_bucket in ("", _digest_of(spec)) else ""

    def becomes_due(self, index: BucketIndex) -> bool:
        """Return True once when a further scan is due, so that the caller can prepare the index."""
        now = time.monotonic()
        if self._is_due or not (index.needs_scan or now >= min(self._full_scan_at, self._retry_at)):
            return False
        self._is_due, self._is_retry = True, not index.needs_scan and now < self._full_scan_at
        return True

    def start_if_due(self, index: BucketIndex, spec: ObjectStoreSpec) -> None:
        """Start a scan in the background if one is due and none is running."""
        if self._is_due and self._scan is None:
            self._scan = start_shared_task(self.scan(index, spec, is_retry=self._is_retry), name="scan-bucket")

    async def wait(self, seconds: float) -> None:
        """Wait for some time, or until the running scan ends."""
        await (asyncio.sleep(seconds) if self._scan is None else asyncio.wait([self._scan], timeout=seconds))

    def collect(self, index: BucketIndex) -> bool:
        """Return whether a scan has just ended, and schedule the next. Raises the error of a scan or a sweep."""
        if self._sweep is not None and self._sweep.done():
            self._sweep.result()
            self._sweep = None
        if self._scan is None or not self._scan.done():
            return False
        self._scan.result()
        self._scan, self._is_due = None, False
        if not self._is_retry:
            self._full_scan_at = time.monotonic() + SCAN_INTERVAL_SECONDS
        self._retry_at = time.monotonic() + GAP_SCAN_SECONDS if index.first_missing or self.damage else math.inf
        if self._sweep is None:
            self._sweep = start_shared_task(self.sweep(index), name="upload-old-snapshots")
        return True

    async def stop(self) -> None:
        """Cancel the background work. A scan is then due at once."""
        running = [task for task in (self._scan, self._sweep) if task is not None and task.cancel()]
        self._scan = self._sweep = None
        self._is_due, self._is_retry = True, False
        if running:
            await asyncio.wait(running)

    async def sweep(self, index: BucketIndex) -> None:
        """Upload the due snapshots before the recent ones. This waits while the ledger is still rebuilding them."""
        ledger = self._ledger
        snapshots = SnapshotUploader(ledger=ledger, store=index.store, is_compressed=index.follows_schedule)
        end = min(index.height, ledger.retention.oldest_snapshot - 1)
        step = INTERVALS_PER_STEP * ledger.genesis.parameters.snapshot_interval
        while (start := max(self._record.swept, ledger.retention.archived)) < end:
            unbuilt = ledger.kept.next_to_build() or end + 1
            swept, last = self._record.swept, min(end, start + step, unbuilt - 1)
            if last <= start or ledger.first_height > start + 1:
                await asyncio.sleep(SWEEP_POLL_SECONDS)
                continue
            await snapshots.upload_due(range(start + 1, last + 1))
            if self._record.swept == swept:  # otherwise a scan has found a loss meanwhile
                self._record = dataclasses.replace(self._record, swept=last)
                await self._save()

    async def _save(self) -> None:
        if not self._ledger.write_problem:
            await self._ledger.facts.save_backup_scan(self._record.encode())

    async def check_key(self, store: ObjectStore, digest: str) -> None:
        """Write an object if the access key has changed, or an idle world would not notice that it is read-only."""
        if self._record.key_digest not in ("", digest):
            await store.put(f"write-checks/{secrets.token_hex(8)}", b"agent-world write check\n")
        self._record = dataclasses.replace(self._record, key_digest=digest)

    async def scan(self, index: BucketIndex, spec: ObjectStoreSpec, *, is_retry: bool = False) -> None:
        """Scan the bucket. A retry ends early if the damage that the last scan has reported is still there."""
        if is_retry and self._last is not None and await self._last.is_still_damaged():
            return
        share = max(2, HOURLY_OLD_READS // len(self._ledger.next_directory().members))
        scan, before = _Scan(index, spec), self.damage
        record = await scan.run(self._record, old_reads=share if spec == self._scanned_spec else MAX_OLD_READS)
        bucket = _digest_of(spec)
        swept = min(self._record.swept, scan.intact_through) if bucket == record.swept_bucket else 0
        self._record = dataclasses.replace(record, swept=swept, swept_bucket=bucket)
        self._scanned_spec, self._last = spec, scan if self.damage else None
        if self.damage != before:
            log.warning("%s", self.damage or "the backup is no longer damaged")
        await self._save()


class _Scan:
    """One scan. It runs beside the uploads, and covers the blocks that the bucket had at its start."""

    def __init__(self, index: BucketIndex, spec: ObjectStoreSpec):
        self._index, self._ledger, self._reader = index, index.ledger, ReadBack(index, spec)
        self._through = index.height
        #: The height before the first gap in the segments. The snapshots after it may be lost as well.
        self.intact_through = index.height
        self._damaged = list[range]()
        self._damage = ""
        self._failed_check: Check | None = None

    async def run(self, last: ScanRecord, *, old_reads: int) -> ScanRecord:
        reader, archived = self._reader, self._ledger.retention.archived
        needs_repair = self._through > 0 and bool(await reader.check_restore())
        suspects = await self._compare_listings(last)
        if self._through < archived:  # the bucket ends before the blocks that only it had
            suspects.append(range(self._through + 1, self._through + 2))
        for check in (partial(reader.check_documents, last.count), reader.check_snapshot):
            self._note(await check(), check)
        recent = range(max(1, reader.snapshot_height), self._through + 1)
        skipped = await self._read([recent], reads=MAX_RECENT_READS, size=MAX_RECENT_BYTES)
        suspects = _up_to(_merge([*suspects, *last.damaged]), max(self._through, archived))
        unchecked = await self._read(suspects, reads=MAX_OLD_READS, size=MAX_OLD_BYTES)
        unread = await self._continue_round(last.unread, skipped[0].stop if skipped else recent.start, reads=old_reads)
        reader.clear_caches()
        if needs_repair:
            self._note(await reader.check_restore(), reader.check_restore)
            reader.clear_caches()
        if not self._index.needs_scan:
            self._index.snapshots.forget_uploads(intact=reader.intact_blobs)
        if unchecked and not self._damage:
            self._damage = f"the nodes are still checking the blocks from {unchecked[0].start} on"
        return dataclasses.replace(
            last,
            count=last.count + 1,
            unread=unread,
            damaged=_merge([*self._damaged, *unchecked], limit=MAX_DAMAGED_RANGES),
            damage=self._damage[:MAX_MESSAGE_LENGTH],
        )

    async def is_still_damaged(self) -> bool:
        try:
            return self._failed_check is not None and bool(await self._failed_check())
        finally:
            self._reader.clear_caches()

    def _note(self, damage: str, check: Check) -> None:
        if damage and not self._damage:
            self._damage, self._failed_check = damage, check

    async def _continue_round(self, unread: Sequence[range], stop: int, *, reads: int) -> list[range]:
        """Read on in the round, and then in a new one over the heights below ``stop``. Return the rest of the round."""
        split = random.randint(1, stop)  # noqa: S311 - not used for security
        next_round = [heights for heights in (range(1, split), range(split, stop)) if heights]
        rest = await self._read([*_up_to(unread, self._through), *next_round], reads=reads, size=MAX_OLD_BYTES)
        return rest[: len(rest) - len(next_round)] if len(rest) > len(next_round) else rest

    async def _read(self, ranges: Iterable[range], *, reads: int, size: int) -> list[range]:
        """Check each range from its end backwards, until a limit is reached. Return the heights that are left."""
        reader, rest = self._reader, [heights for heights in ranges if heights]
        byte_limit = reader.bytes_read + size
        while rest and reads > 0 and reader.bytes_read < byte_limit:
            height, bytes_before = rest[0][-1], reader.bytes_read
            first = next((known.start for known in self._damaged if height in known), None)
            if first is None:
                first, damage = await reader.check_block(height)
                if damage:
                    self._damaged.append(range(first, height + 1))
                self._note(damage, partial(self._check_block, height))
                if damage or reader.bytes_read > bytes_before:
                    reads -= 1
            rest[:1] = [range(rest[0].start, first)] if first > rest[0].start else []
        return rest

    async def _check_block(self, height: int) -> str:
        return (await self._reader.check_block(height))[1]

    async def _compare_listings(self, last: ScanRecord) -> list[range]:
        """Upload the objects that the listings lack, and return heights that are still missing or seem damaged.

        To keep the cost constant, this lists the newest folder of 1,000 pages, another one in turn, and those with
        known damage. Blocks that only the index pages list are in no segment either, so this also repacks them.
        """
        index = self._index
        if not index.follows_schedule:
            check = partial(self._reader.attempt, index.upload_missing_blobs)
            self._note(await check(), check)
            return []
        span = PAGES_PER_FOLDER * last_on_page(1)
        folders = range(1, max(1, self._through) + 1, span)
        heights = [folders[-1], *(item.start for item in last.damaged)]
        # Listings are the main cost of a scan, so the nodes share the older folders.
        turn, pause = divmod(last.count, min(MAX_SCANS_PER_FOLDER, len(self._ledger.next_directory().members)))
        if not pause:
            heights.append(folders[(_draw_first_folder() + turn) % len(folders)])
        missing, empty = list[range](), list[range]()
        for first in sorted({height - (height - 1) % span for height in (*heights, index.first_missing) if height}):
            folder = f"{self._ledger.genesis_hash}/{segment_folder(first).rpartition('/')[0]}"
            names, filled = await asyncio.to_thread(self._parse_listing, await index.store.sizes(folder))
            self._reader.use_listing(names)
            end = min(self._through, first + span - 1)
            gaps = find_gaps(names, first, end)
            empty += set(find_gaps(filled, first, end)).difference(gaps)
            for gap in gaps:
                missing += await self._fill(gap)
        listed = await index.count_rows() if missing else 0
        starts = [max(gap.start, listed + 1) for gap in missing if gap[-1] > listed]
        if not index.needs_scan:  # otherwise an append has found another gap meanwhile
            index.first_missing = min(starts, default=0)
        return [*(range(start, start + 1) for start in starts[:MAX_DAMAGED_RANGES]), *empty]

    def _parse_listing(self, sizes: Mapping[str, int]) -> tuple[list[SegmentName], list[SegmentName]]:
        """Return the world's segments in a listing, and those of them that are not empty or have a replacement."""
        names, genesis_hash = self._reader.writer.without_foreign(parse_segment_names(sizes)), self._ledger.genesis_hash
        return names, [name for name in names if any(map(sizes.get, with_replacements(name.path(genesis_hash))))]

    async def _fill(self, gap: range) -> list[range]:
        """Upload the blocks of a gap that this node has, and return the other heights."""
        height = min(max(gap.start, self._ledger.first_height), gap.stop)
        missing = [range(gap.start, height)]
        while height in gap:
            self.intact_through = min(self.intact_through, height - 1)
            stop = min(last_on_page(height) + 1, gap.stop)
            fill = partial(self._reader.writer.fill_page, first_on_page(height), through=gap[-1])
            if failure := await self._reader.attempt(fill):
                log.warning("cannot upload the blocks from %d on again: %s", height, failure)
                missing.append(range(height, stop))
            self._reader.clear_caches()
            height = stop
        return _merge(missing)


def _digest_of(spec: ObjectStoreSpec) -> str:
    return content_id(location_of(spec).encode())[:16]


def _up_to(ranges: Iterable[range], last: int) -> list[range]:
    return [range(heights.start, min(heights.stop, last + 1)) for heights in ranges if heights.start <= last]


def _merge(ranges: Iterable[range], *, limit: int | None = None) -> list[range]:
    """Return sorted, disjoint ranges with all these heights. To meet a ``limit``, the closest ones are joined."""
    merged = list[range]()
    for heights in sorted(filter(None, ranges), key=lambda item: item.start):
        if merged and heights.start <= merged[-1].stop:
            merged[-1] = range(merged[-1].start, max(merged[-1].stop, heights.stop))
        else:
            merged.append(heights)
    if limit is None or len(merged) <= limit:
        return merged
    by_distance = sorted(range(1, len(merged)), key=lambda at: merged[at - 1].stop - merged[at].start)
    cuts = [0, *sorted(by_distance[: limit - 1]), len(merged)]
    return [range(merged[start].start, merged[stop - 1].stop) for start, stop in itertools.pairwise(cuts)]
