"""Back up the ledger continuously to the world's bucket.

Every storage node uploads to the same bucket, without coordination. From protocol version 6 on, it writes segments
(``segment_index``) when they are due (``schedule``). Older worlds get an object per blob (``index``) at random times.
A copy of the world uploads nothing while its original owns the backup (``ownership``).

At startup and then every hour, a node also checks and repairs the bucket (``scan``), while the uploads continue.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
import random
import time
from collections.abc import Awaitable, Callable, Iterator

from agentworld_client.bucket.layout import first_on_page
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.progress import total_timeout
from agentworld_client.bucket.source import BucketSource, list_worlds
from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_core.messages import BlockBundle
from agentworld_node.backup.bucket_state import BucketState
from agentworld_node.backup.index import BucketIndex, uses_segments
from agentworld_node.backup.ownership import BucketOwnership, NotOwner
from agentworld_node.backup.reader import RETRY_SECONDS, BucketReader
from agentworld_node.backup.scan import BucketScanner
from agentworld_node.backup.schedule import Arrival, Backlog, Turn
from agentworld_node.backup.segment_index import SegmentIndex
from agentworld_node.backup.stop_report import describe_stop
from agentworld_util.clock import unix_ms

log = logging.getLogger(__name__)


# The maximum delay between polls for new blocks. The delay is random, so that usually only one node uploads them.
MAX_POLL_SECONDS = 10.0
# The interval at which a node checks, without a request, whether a segment is due.
SEGMENT_POLL_SECONDS = 0.5
# If a block misses its recovery point by more than this, the bucket no longer counts as a complete copy.
MAX_LAG_SECONDS = 30.0
# The status names at most this many other worlds in the bucket.
MAX_OTHER_WORLDS = 8
UPLOAD_ATTEMPTS = 6
"""The attempts of a stopping node after its takeover. They do not count while the backfill makes progress."""
_NO_TAKEOVER = (
    "this world has not taken over the backup. To upload its blocks, start it again, and let `agentworld down` wait"
)


@dataclass(eq=False, kw_only=True)
class BucketUploader(BucketReader):
    """Uploads this node's ledger to the world's bucket, reports the state of the backup, and reads from it."""

    restore_bucket: BucketReader | None = None
    """The bucket from which the world was restored, if that is a different one."""

    def __post_init__(self) -> None:
        self.ownership = BucketOwnership(bucket=self, connect=self.open)
        self._scanner = BucketScanner(self.ledger)
        self._age_from_ms = unix_ms()
        self._turn = _draw_turn(streak=0)
        # The ledger's height and the time at the last connection or change of keys. Only the blocks up to that height
        # are due at once, so that a restored copy does not write before the original, whose blocks are older.
        self._urgent = (0, math.inf)

    @property
    def height(self) -> int:
        """The height up to which the bucket has all blocks, or 0 if that is not known for the configured bucket."""
        return self.state.listed_height if self.ownership.is_owner else 0

    @property
    def complete_ms(self) -> int:
        """The Unix time at which the bucket was last known to have all of this node's data, or 0 if it never was."""
        return self.state.complete_ms

    @property
    def has_keys(self) -> bool:
        """Whether the bucket has the current encrypted backup of the world's private keys."""
        name = self.settings.content.sealed.name
        return bool(name) and name == self.state.key_backup

    @property
    def pruning_problem(self) -> str:
        """The error that has suspended the pruning of old blocks to the bucket, or an empty string.

        While it is set, the bucket does not count as a complete copy of the ledger.
        """
        return self.state.pruning_problem

    @property
    def other_worlds(self) -> tuple[str, ...] | None:
        """The genesis hashes of other worlds of this name in the configured bucket, or None until it has been listed.

        The operator needs them to detect a new world beside a former one, if it cannot read the bucket itself.
        """
        return self.state.other_worlds

    @property
    def uploaded_height(self) -> int:
        """The height of the newest block that is both in this node's ledger and listed in the bucket's index.

        ``height`` can be greater, because other nodes upload to the same bucket and may be ahead of this one.
        """
        return min(self.state.uploaded_height, self.height)

    @property
    def recovery_point_ms(self) -> int:
        """The time for which a block may wait before it is uploaded."""
        return self.settings.content.recovery_point_ms

    @property
    def lag_seconds(self) -> float:
        """The age of this node's oldest block that is not known to be in the bucket, or 0 if there is none."""
        if self.spec() is None or self.height >= self.ledger.height:
            return 0.0
        return time.monotonic() - self.state.backlog.waiting_since(self.height + 1)

    @property
    def lag_reason(self) -> str:
        """A message that explains why the bucket is behind the ledger; empty if it is not, or only briefly."""
        if blocker := self.ownership.blocker:
            return blocker
        if self.spec() is None or self.height >= self.ledger.height:
            return ""
        if self.state.has_gap:
            after = f" after {self.height}" if self.height else ""
            return (
                f"no block{after} has been uploaded to the bucket yet, because the nodes must first fetch the older "
                "blocks"
            )
        if self.state.has_loss:
            return (
                f"the bucket has lost blocks after {self.height}; restore its objects from a copy if no node has them"
            )
        if self.lag_seconds <= self.recovery_point_ms / 1000 + MAX_LAG_SECONDS:
            return ""
        return "the latest blocks have missed the recovery point, because the bucket is slow or older blocks go first"

    @property
    def damage(self) -> str:
        """A description of damage in the bucket that this node could not repair, or an empty string."""
        spec = self.spec()
        return "" if spec is None or self.ownership.blocker else self._scanner.damage_in(spec)

    @property
    def is_complete(self) -> bool:
        """Whether the configured bucket is a complete copy of the ledger, apart from blocks that are not late yet."""
        # A complete bucket without keys would tell the user to add the recipients that the World already has.
        awaits_keys = bool(self.settings.content.sealed.name) and not self.has_keys
        return (
            self.state.is_scanned
            and not awaits_keys
            and not self.lag_reason
            and not self.damage
            and not self.pruning_problem
            and not self.ownership.problem
        )

    @property
    def age_seconds(self) -> float:
        """The time since any bucket was last a complete copy, or since startup if none was; 0 without a bucket."""
        return 0.0 if self.spec() is None else (unix_ms() - self._age_from_ms) / 1000

    async def run(self) -> None:
        """Upload new blocks and missing blobs until canceled. Bucket errors are recorded in ``problem`` and retried."""
        while True:
            await self._wait_for_credentials()
            state = self.state
            key_digest = self._key_digest(state.spec)
            try:
                if state.spec is not None:
                    await self._upload_continuously(state.spec, state)
                state.clear_problem()
            except NotOwner:
                # `ownership` reports that. A problem can only be that of a read, and lasts until reads are retried.
                state.is_scanned = False
                if time.monotonic() >= state.retry_at:
                    state.clear_problem()
                await asyncio.sleep(2 * SEGMENT_POLL_SECONDS)
                continue
            except AgentWorldError as error:
                if self.ledger.failure is not None:
                    raise
                self._record_error(state, error)
            state.is_scanned = False  # the bucket may be emptied or replaced while it is being fixed
            pause = min(MAX_POLL_SECONDS, RETRY_SECONDS, 2 * SEGMENT_POLL_SECONDS)
            for _ in range(round(RETRY_SECONDS / pause) if state.problem else 1):
                await asyncio.sleep(pause)
                if self.state is not state or self._key_digest(state.spec) != key_digest:
                    break

    async def _wait_for_credentials(self) -> None:
        while self.awaits_credentials:
            # The wait must not count toward the recovery point, or the status would blame a slow bucket for it.
            self.state.backlog = Backlog(time.monotonic())
            await asyncio.sleep(min(MAX_POLL_SECONDS, SEGMENT_POLL_SECONDS))

    def _key_digest(self, spec: ObjectStoreSpec | None) -> str:
        """Return a value that changes with the access key. It is stored, and so is too short to reveal the key."""
        try:
            return "" if spec is None else content_id(b"\0".join(map(self.secrets, spec.secrets)))[:6]
        except OSError, ValueError:
            return ""  # opening the bucket reports that

    def committed(self, bundle: BlockBundle) -> None:
        """Record the time and size of a new block. Its batch has kept the encoding that the ledger has stored."""
        if self.spec() is None:
            return
        block = bundle.block
        size = len(encode(bundle.batch)) + sum(events.size_bytes for events in block.segments)
        # A change of members lasts from the block that carries the directory to the first block that it governs.
        is_urgent = block.height <= self.ledger.chain.carried[-1].effective_height
        self.state.backlog.add(Arrival(height=block.height, at=time.monotonic(), size=size, is_urgent=is_urgent))

    @property
    def is_suspended(self) -> bool:
        """Whether reads are suspended, which lasts from a bucket error until ``run`` reaches the bucket again.

        They also wait until this node knows whose blocks the bucket has.
        """
        return bool(self.problem) or self.ownership.standing is None or super().is_suspended

    @property
    def last_readable_height(self) -> int | None:
        """The height after which the bucket's blocks belong to another copy of the world, or None."""
        return self.ownership.last_readable_height

    @property
    def is_configured(self) -> bool:
        """Whether this node has a bucket to read from: the world's own, or the one from which it was restored."""
        return self.spec() is not None or (self.restore_bucket is not None and self.restore_bucket.spec() is not None)

    async def request[T](
        self, operation: Callable[[BucketSource], Awaitable[T]], *, height: int | None = None
    ) -> T | None:
        """Run ``operation`` on the world's bucket and on the bucket it was restored from, until one yields something.

        The second bucket has only the history up to the restore. It is asked first for a ``height`` in that history,
        because the world's own bucket may be new. Returns None if there is no bucket, or if a bucket that may have the
        data has failed.
        """
        older = self.restore_bucket
        if older is None or older.spec() is None:
            return await super().request(operation)
        if height is not None and height <= (older.last_readable_height or 0):
            older_result = await older.request(operation)
            return older_result or await super().request(operation) or older_result
        if result := await super().request(operation):
            return result
        older_result = await older.request(operation)
        if not older_result and result is None and self.spec() is not None:
            # The world's own bucket did not answer, and may hold newer data. An empty result would claim that there is
            # nothing more to fetch.
            return None
        return older_result

    async def take_over(self) -> None:
        """Wait for the takeover of the backup when the node shuts down, and then upload. Call ``finish`` afterwards."""
        await self.ownership.wait_for_takeover()
        attempts = 0
        while attempts < UPLOAD_ATTEMPTS and (spec := self.spec()) is not None and self.ownership.is_owner:
            first_height = self.ledger.first_height
            try:
                await self._upload_remaining(spec, self.state)
            except AgentWorldError as error:
                log.warning("failed to upload the last blocks: %s", error)
            if self.height >= self.ledger.height:
                return
            await asyncio.sleep(MAX_POLL_SECONDS)  # the bucket may recover, or the backfill may end
            attempts += self.ledger.first_height == first_height

    @property
    def needs_old_blocks(self) -> bool:
        """Whether the bucket is known to end before this node's first block, so that the backfill must come first."""
        saved = self.height if self.ownership.is_owner else self.ownership.saved_height
        return saved is not None and self.ledger.first_height > max(1, saved)

    async def finish(self, *, seconds: float, backfill_problem: str = "") -> None:
        """Upload the remaining blocks when the node shuts down, within a timeout of ``seconds``.

        A bucket error or timeout is not raised. The result is logged, in the form that ``stop_report`` reads.
        """
        spec = self.spec()
        if spec is None:
            return
        failure, newest = "", self.ledger.height
        try:
            async with total_timeout(seconds):
                if newest:
                    with contextlib.suppress(NotOwner):  # ``ownership`` has the reason
                        await self._upload_remaining(spec, self.state)
                await self.ownership.finish(spec)
        except (AgentWorldError, TimeoutError) as error:
            failure = str(error) or f"the upload timed out after {seconds:g} s"
        if self.damage:
            log.warning("%s", self.damage)
        saved = self.height if self.ownership.is_owner else self.ownership.saved_height
        reason = failure or self.lag_reason
        if self.ownership.blocker:
            reason = self.ownership.problem or failure or _NO_TAKEOVER
        if backfill_problem and self.needs_old_blocks:
            reason = f"the nodes must first fetch the older blocks: {backfill_problem}"
        report = describe_stop(newest, saved=saved, reason=reason)
        log.log(logging.INFO if (saved or 0) >= newest else logging.WARNING, "%s", report)

    async def _upload_remaining(self, spec: ObjectStoreSpec, state: BucketState) -> None:
        await self.ownership.require(spec)
        with self.open_for_writing(spec) as store:
            index = await self._choose_index(store, state)
            if state.has_loss:
                index.first_missing = self.height + 1
            for delay in index.shutdown_delays(self._turn):
                await asyncio.sleep(delay)
                await index.load()
                while await self._upload_new_blocks(index, state, at_once=True):
                    pass

    @contextlib.contextmanager
    def open_for_writing(self, spec: ObjectStoreSpec) -> Iterator[ObjectStore]:
        """Open a bucket. Each upload raises NotOwner unless this copy of the world owns the backup."""
        with self.open(spec) as store:
            store.before_write = functools.partial(self.ownership.require, spec)
            yield store

    async def _choose_index(self, store: ObjectStore, state: BucketState) -> BucketIndex:
        kind = SegmentIndex if await uses_segments(self.ledger, store) else BucketIndex
        return kind(ledger=self.ledger, store=store, settings=self.settings, on_progress=state.clear_problem)

    async def _upload_continuously(self, spec: ObjectStoreSpec, state: BucketState) -> None:
        """Keep uploading to the bucket ``spec``, until the World configures another bucket, key or CA bundle."""
        ca_bundle, key_digest = self.ca_bundle, self._key_digest(spec)
        checked_at = time.monotonic()

        def is_current() -> bool:
            nonlocal checked_at
            # This reads files. A key that stops working is replaced sooner, because an error also reopens the bucket.
            if time.monotonic() >= checked_at + MAX_POLL_SECONDS:
                if (self.ca_bundle, self._key_digest(spec)) != (ca_bundle, key_digest):
                    return False
                checked_at = time.monotonic()
            return self.state is state and self.ownership.is_owner

        await self.ownership.require(spec)
        self._urgent = (self.ledger.height, time.monotonic())
        with self.open_for_writing(spec) as store:
            # This also reports an unusable bucket if there is nothing to upload yet.
            others = [name for name in await list_worlds(store) if name != self.ledger.genesis_hash]
            state.other_worlds = tuple(others[:MAX_OTHER_WORLDS])
            await self._scanner.check_key(store, key_digest)
            while is_current():
                if self.ledger.height > 0:
                    await self._upload_and_scan(await self._choose_index(store, state), spec, state, is_current)
                else:
                    state.clear_problem()
                    if not await self.ledger.wait_height(1, seconds=MAX_POLL_SECONDS):
                        return

    async def _upload_and_scan(
        self, index: BucketIndex, spec: ObjectStoreSpec, state: BucketState, is_current: Callable[[], bool]
    ) -> None:
        """Upload new blocks and run the scans meanwhile, until the settings or the layout change."""
        await index.load()
        await index.upload_documents()  # only later documents are a change of keys
        scanned_height = 0
        try:
            while is_current():
                if self._scanner.collect(index):
                    scanned_height = index.height
                    self._report_scan(index, state)
                if self._scanner.becomes_due(index):
                    await self._prepare_scan(index, scanned_height)
                if await index.is_superseded():
                    return
                if await self._upload_new_blocks(index, state):
                    continue
                # The blocks from before the start are due in a moment, and the bucket is not complete without them.
                is_starting = index.can_append and index.height < max(1, self._urgent[0])
                if not is_starting:
                    self._scanner.start_if_due(index, spec)
                    if state.is_scanned:
                        state.clear_problem()
                await self._scanner.wait(self._poll_seconds(index))
        finally:
            await self._scanner.stop()

    async def _prepare_scan(self, index: BucketIndex, scanned_height: int) -> None:
        """Find the end of the bucket again, unless the steady appends of segments keep track of it."""
        self.ownership.check_records()
        height = index.height
        is_appending = index.follows_schedule and scanned_height < first_on_page(height) <= height < self.ledger.height
        if index.needs_scan or not is_appending:
            index.needs_scan = False
            await index.load()
        if index.height < height:  # the bucket has lost its last blocks
            self._urgent = (self.ledger.height, time.monotonic())

    def _report_scan(self, index: BucketIndex, state: BucketState) -> None:
        state.is_scanned = True
        state.clear_problem()
        _report(index, state)
        if self.height >= self.ledger.height and not (self.pruning_problem or self.damage):
            self._note_complete(state, unix_ms())  # keeps the backup's age low in a world that commits no blocks

    def _note_complete(self, state: BucketState, time_ms: int) -> None:
        if state is self.state:
            state.complete_ms = self._age_from_ms = time_ms

    def _poll_seconds(self, index: BucketIndex) -> float:
        if index.follows_schedule and index.can_append:
            return max(0.0, min(MAX_POLL_SECONDS, SEGMENT_POLL_SECONDS, self._seconds_until_due(index)))
        return random.random() * min(MAX_POLL_SECONDS, self.recovery_point_ms / 1000)  # noqa: S311 - not for security

    def _seconds_until_due(self, index: BucketIndex, after: int | None = None) -> float:
        """Return the time until the blocks after a height are due, by default after the last one in the bucket."""
        after = index.height if after is None else after
        if after >= self.ledger.height:
            return math.inf
        if not index.follows_schedule:
            return 0.0
        urgent_at = self._urgent[1] if after < self._urgent[0] else math.inf
        seconds = self.recovery_point_ms / 1000
        due_at = self.state.backlog.due_at(after + 1, self._turn, recovery_point=seconds, urgent_at=urgent_at)
        return due_at - time.monotonic()

    async def _upload_new_blocks(self, index: BucketIndex, state: BucketState, *, at_once: bool = False) -> bool:
        """Upload new documents, and the next blocks if they are due. Return whether more blocks are due."""

        def is_due() -> bool:
            return index.can_append and index.height < newest and (at_once or self._seconds_until_due(index) <= 0)

        if await index.upload_documents():
            self._urgent = (self.ledger.height, time.monotonic())
        state.key_backup = self.settings.content.sealed.name if index.has_keys else ""
        if not index.can_append:
            await index.load()  # other nodes may have closed the gap below our first block
        height, newest = index.height, self.ledger.height
        if height < newest and not at_once and index.is_outdated:
            return True  # the upgrade has arrived during the requests above, so the caller must change the layout
        while is_due() and self._turn.looks_first:
            known = index.height
            await index.refresh()
            if index.height <= known:
                break
            self._turn = _draw_turn(streak=0)
            self.ownership.note_upload_by_peer()
        if is_due():
            streak = self._turn.streak + 1 if index.height >= index.tip else 0
            # The few blocks after a full page would make a tiny segment, so they wait until they are due themselves.
            page_end = first_on_page(newest) - 1
            rest_waits = not at_once and index.height < page_end and self._seconds_until_due(index, page_end) > 0
            await index.upload_through(page_end if rest_waits else newest)
            if index.has_rival:
                streak = min(streak, 1)  # look first next time, or two settled writers would both store every block
            self._turn = _draw_turn(streak=streak)
        _report(index, state)
        if index.height > height and not (is_due() or self.lag_reason or self.pruning_problem or self.damage):
            self._note_complete(state, unix_ms() - round(self.lag_seconds * 1000))
        return is_due()


def _report(index: BucketIndex, state: BucketState) -> None:
    state.uploaded_height = index.height
    state.listed_height = index.first_missing - 1 if index.first_missing else max(index.tip, index.height)
    state.has_gap, state.has_loss = not index.can_append, bool(index.first_missing)
    state.backlog.confirm(index.height)


def _draw_turn(*, streak: int) -> Turn:
    return Turn(streak=streak, draw=random.random())  # noqa: S311 - not used for security
