"""Keep a copy of a world from writing to the backup of its living original.

A restored instance claims the backup, waits, and then takes it over. The owner objects to every claim that it finds.
It also writes only shortly after it has looked for claims, so an owner that was cut off has stopped before the wait
ends. All storage nodes of an instance do this independently, and agree through the records in the bucket.

An instance that has lost the backup is a candidate again. It claims only while it has the bucket's last block. An
objection ends the claims of a copy permanently, but only delays the next claim of an instance that came before it.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import math
import time
from collections.abc import Callable

from agentworld_client.bucket.object_store import ObjectStore, explained_errors
from agentworld_client.bucket.owners import (
    CLAIM,
    OBJECTION,
    OWNER,
    Owners,
    Record,
    Standing,
    find_successor,
    is_former_owner,
    next_claim_id,
    open_claims,
    read_owners,
    standing_of,
)
from agentworld_client.bucket.progress import limit_retries
from agentworld_client.bucket.segment_reader import UNREADABLE
from agentworld_client.bucket.source import BucketSource
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotAvailable
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_core.membership.directory import directory_hash
from agentworld_core.planning.node_config import Instance
from agentworld_node.backup.bucket_state import BucketState
from agentworld_node.backup.reader import RETRY_SECONDS, BucketReader
from agentworld_util.clock import timestamp, unix_ms

log = logging.getLogger(__name__)

# Instances of different releases rely on these three times, so they cannot change.
POLL_SECONDS = 60.0
"""The interval at which the owner looks for claims. If the uploading node fails, two intervals may pass."""
PERMIT_SECONDS = 90.0
"""The time after such a look during which a node may start uploads."""
TAKEOVER_SECONDS = 180.0
"""The time for which a candidate waits for an objection. It counts only while the bucket answers."""
CANDIDATE_POLL_SECONDS = 10.0
FIRST_LOOK_SECONDS = 30.0
"""The longest time that a restored node delays its votes for a bucket that does not answer, and may be lost."""
LOST_SECONDS = 600.0
"""The time after which a bucket that has never answered a node counts as lost."""
TICK_SECONDS = 1.0
MAX_RECLAIM_SECONDS = 86_400.0
"""The longest pause of a former owner after an objection. The pause doubles, because each claim adds records."""
MAX_OUTAGE_SECONDS = 70.0
"""The time for which a stopping candidate waits for a bucket that has begun to fail. It allows two retries."""
_CONTENT = b"agent-world owners 1\n"

_WAITING = (
    "{blocks} no backup yet; the first backup of this restored world begins after three minutes, unless the original"
    " world is still running"
)
_RECLAIMING = (
    "{blocks} no backup yet, because a copy has taken over the backup. The copy has added no block, so this world takes"
    " the backup back after three minutes, unless the copy is still running"
)
_COMPARING = "another instance owns the backup, and this world is comparing its blocks with those in the bucket"
_OBJECTED = (
    "a running copy has taken over the backup, so this world has no backup; stop the copy before it commits a block."
    " This world takes the backup back at its next attempt, or three minutes after a restart"
)
_NO_BACKUP = (
    '{cause}, so this copy has no backup; stop it after the drill. To keep it instead, see "Separate two'
    ' copies" in docs/operations/backup-and-restore.md'
)
_REPLACED = (
    "a restored copy has taken over the backup after block {height}, so this world has no backup; only the objects from"
    ' before {time} are its own. See "Separate two copies" in docs/operations/backup-and-restore.md'
)


class NotOwner(NotAvailable):
    """This instance of the world may not write to the bucket."""


@dataclass(eq=False, kw_only=True)
class _View:
    """What a node knows about the owners of one bucket. Times are monotonic, unless their name ends with ``ms``."""

    bucket: BucketState
    instance: Instance
    created_at: float
    owners: Owners = dataclasses.field(default_factory=Owners)
    standing: Standing | None = None
    error: str = ""
    needs_listing: bool = True
    next_look_at: float = -math.inf
    looked_at: float = -math.inf
    looked_ms: int = 0
    inherited_height: int | None = None
    has_signaled: bool = False
    waited_seconds: float = 0.0
    has_tried_takeover: bool = False
    has_foreign_blocks: bool = False
    bucket_height: int = 0
    """The last height in the bucket, when a candidate has last read it."""
    shared_height: int | None = None
    """The last block that a candidate has found both in the bucket and in its ledger."""
    objections: int = 0
    """The number of this node's claims as a former owner that have been objected to since it started."""
    next_claim_at: float = -math.inf

    @property
    def has_lost_backup(self) -> bool:
        return self.standing is Standing.CANDIDATE and is_former_owner(self.owners, self.instance)


@dataclass(eq=False, kw_only=True)
class BucketOwnership:
    """Tracks whether this node's instance owns the backup, and claims or defends it.

    ``connect`` opens the bucket for writing.
    """

    bucket: BucketReader
    connect: Callable[[ObjectStoreSpec], contextlib.AbstractContextManager[ObjectStore]]
    has_met_original: Callable[[], bool] = bool
    """Returns whether the original has shown in the peer network that it is alive."""

    def __post_init__(self) -> None:
        self._ledger = self.bucket.ledger
        self._known = _View(bucket=BucketState(spec=None), instance=Instance(), created_at=time.monotonic())
        self._lock = asyncio.Lock()
        self._first_look_until = time.monotonic() + FIRST_LOOK_SECONDS

    @property
    def _view(self) -> _View:
        state, instance = self.bucket.state, self.bucket.settings.content.instance
        if state is not self._known.bucket or instance != self._known.instance:
            self._known = _View(bucket=state, instance=instance, created_at=time.monotonic())
        return self._known

    @property
    def standing(self) -> Standing | None:
        """The standing of this node's instance, or None until the bucket has answered."""
        view = self._view
        return view.standing if view.bucket.spec is not None and view.instance.id else Standing.OWNER

    @property
    def is_owner(self) -> bool:
        """Whether this node's instance owned the backup at the last look. A node without an instance always does."""
        return self.standing is Standing.OWNER

    @property
    def delays_votes(self) -> bool:
        """Whether this node is restored, and has yet to learn whether the bucket has gained blocks since then."""
        if self.standing is not None or time.monotonic() >= self._first_look_until:
            return False
        return self._view.instance.is_restored and self._stored_standing() != Standing.OWNER.value

    @property
    def is_bucket_lost(self) -> bool:
        """Whether the bucket has failed for ``LOST_SECONDS``, and has never told this node who owns it."""
        view = self._view
        return self.standing is None and bool(view.error) and time.monotonic() >= view.created_at + LOST_SECONDS

    @property
    def inherited_height(self) -> int:
        """The height up to which a restored node takes the bucket's blocks before it votes, or 0."""
        return self._view.inherited_height or 0

    @property
    def last_readable_height(self) -> int | None:
        """The height after which the bucket's blocks are those of another instance, or None for the owner."""
        if self.is_owner:
            return None
        successor = find_successor(self._view.owners, self._view.instance)
        return self.inherited_height if successor is None else successor.height

    @property
    def problem(self) -> str:
        """The last error, or the reason why this instance has no backup although the bucket works; else empty."""
        view = self._view
        if view.standing is Standing.REFUSED:
            return _NO_BACKUP.format(cause="the original world is alive and owns the bucket")
        if view.standing is Standing.CANDIDATE and view.has_foreign_blocks:
            if (successor := find_successor(view.owners, view.instance)) is None:
                return _NO_BACKUP.format(cause="the original world is alive, or has left other blocks in the bucket")
            # Neither instance wrote in the middle of the wait, so the store's clock need not match the successor's.
            boundary_ms = max(0, successor.time_ms - round((TAKEOVER_SECONDS - PERMIT_SECONDS) * 1000))
            return _REPLACED.format(height=successor.height, time=timestamp(boundary_ms))
        return _OBJECTED if view.has_lost_backup and time.monotonic() < view.next_claim_at else view.error

    @property
    def blocker(self) -> str:
        """The reason why this node is known not to be allowed to upload, or an empty string."""
        view = self._view
        if self.standing in (None, Standing.OWNER):
            return ""
        blocks = f"the blocks after {view.bucket_height} have" if view.bucket_height else "this world has"
        reclaiming = _RECLAIMING if view.has_signaled else _COMPARING
        return self.problem or (reclaiming if view.has_lost_backup else _WAITING).format(blocks=blocks)

    @property
    def saved_height(self) -> int | None:
        """The height up to which the bucket is known to have the blocks of a node that is not the owner, or None."""
        return self._view.shared_height

    @property
    def needs_takeover(self) -> bool:
        """Whether this node has blocks that the bucket lacks, and can upload them once it has taken over."""
        view = self._view
        may_take_over = view.standing is Standing.CANDIDATE and not (view.has_foreign_blocks or self.has_met_original())
        return may_take_over and self._ledger.height > view.bucket_height

    def note_upload_by_peer(self) -> None:
        """Skip a poll, because the node that has just uploaded polls too, unless it may belong to another party."""
        view = self._view
        if not view.error and not view.instance.party:
            view.next_look_at = time.monotonic() + POLL_SECONDS

    def check_records(self) -> None:
        """List the records at the next look, because the bucket may have lost some."""
        self._view.needs_listing = True

    async def require(self, spec: ObjectStoreSpec) -> None:
        """Raise NotOwner unless this node may start an upload to the bucket now."""
        view = self._view
        if not view.instance.id:
            return
        if spec != view.bucket.spec:
            raise NotOwner("the World has switched to another bucket")
        async with self._lock:
            # The monotonic clock stands still while a machine is suspended.
            age = max(time.monotonic() - view.looked_at, (unix_ms() - view.looked_ms) / 1000)
            is_outdated = age > PERMIT_SECONDS or view.needs_listing or self._lacks_record(view)
            if is_outdated and view.standing in (None, Standing.OWNER):
                try:
                    with self.connect(spec) as store:
                        await self._look(store, view)
                except AgentWorldError as error:
                    if self.standing is not Standing.CANDIDATE or self._ledger.failure is not None:
                        raise
                    view.error = str(error)  # a failed claim must not suspend the reads of the inherited blocks
        if view.standing is not Standing.OWNER:
            raise NotOwner(self.blocker)

    async def run(self) -> None:
        """Claim or defend the backup until canceled."""
        while True:
            await self.look_if_due()
            await asyncio.sleep(TICK_SECONDS)

    async def wait_for_takeover(self) -> None:
        """Claim the backup for a node that is stopping. Return when it is the owner, or waiting is of no use."""
        view = self._view
        view.next_look_at = view.next_claim_at = -math.inf
        await self.look_if_due(compares=True)
        objections = view.objections
        # A claim that could never be written is that of a drill with read-only credentials, or of a lost bucket.
        answered_at = time.monotonic() if view.has_signaled else -math.inf
        while self.needs_takeover and view.objections == objections:
            if not view.error:
                answered_at = time.monotonic()
            elif time.monotonic() > answered_at + MAX_OUTAGE_SECONDS:
                return
            await asyncio.sleep(TICK_SECONDS)
            await self.look_if_due()

    async def finish(self, spec: ObjectStoreSpec) -> None:
        """Take a last look for a node that is stopping. It starts no claim and no takeover.

        An owner objects to the claims since its last poll, or a drill that is stopped right after it would take over.
        Any other node finds out which of its blocks the bucket has.
        """
        view = self._view
        if view.instance.id and view.standing is not None:
            async with self._lock:
                with self.connect(spec) as store:
                    await (self._look if view.standing is Standing.OWNER else self._compare_blocks)(store, view)

    async def look_if_due(self, *, compares: bool = False) -> None:
        """Look at the records if it is time. An error of the bucket is recorded in ``problem``, and retried later.

        With ``compares``, a candidate also compares its blocks with those in the bucket.
        """
        view, spec = self._view, self._view.bucket.spec
        if spec is None or not view.instance.id or time.monotonic() < view.next_look_at:
            return
        if self.bucket.awaits_credentials:
            return
        before = self.blocker or self.problem
        try:
            async with self._lock:
                with self.connect(spec) as store:
                    await self._look(store, view)
                    if compares and view.standing is Standing.CANDIDATE:
                        await self._compare_blocks(store, view)
        except AgentWorldError as error:
            if self._ledger.failure is not None:
                raise
            view.error, view.looked_at = str(error), -math.inf
            view.next_look_at = time.monotonic() + (0 if self.delays_votes else RETRY_SECONDS)
        if (message := self.blocker or self.problem) not in (before, ""):
            log.warning("%s", message)

    async def _look(self, store: ObjectStore, view: _View) -> None:
        """Read the records, and write those that this node's standing calls for. Any step may be interrupted."""
        started_at, started_ms = time.monotonic(), unix_ms()
        signal = view.owners.next_signal_name(self._ledger.genesis_hash)
        if view.needs_listing or self._lacks_record(view) or await store.get(signal, limit=1024) is not None:
            view.needs_listing = True
            await self._list(store, view)
            if view.standing is Standing.CANDIDATE:
                await self._advance_claim(store, view, elapsed=started_at - view.looked_at)
            if view.standing is Standing.OWNER:
                await self._defend(store, view)
            view.needs_listing = view.standing is not Standing.OWNER
        view.error, view.looked_at, view.looked_ms = "", started_at, started_ms
        if view.standing is Standing.REFUSED:
            view.next_look_at = math.inf
        else:
            is_waiting = view.has_signaled and (view.waited_seconds < TAKEOVER_SECONDS or not view.has_foreign_blocks)
            view.next_look_at = started_at + (CANDIDATE_POLL_SECONDS if is_waiting else POLL_SECONDS)

    async def _list(self, store: ObjectStore, view: _View) -> None:
        instance, stored = view.instance, self._stored_standing()
        owners = await read_owners(store, self._ledger.genesis_hash)
        standing = standing_of(owners, instance, was_owner=stored == Standing.OWNER.value)
        if standing is not Standing.OWNER and view.inherited_height is None and not is_former_owner(owners, instance):
            # The nodes of a new copy must stop at the same block, although the original may still be uploading.
            claimed = None if stored else owners.claimed_height(instance)
            view.inherited_height = await self._inheritable_height(store) if claimed is None else claimed
            view.bucket_height = view.inherited_height
            source = BucketSource(store, self._ledger.genesis_hash)
            view.has_foreign_blocks = await self._differs(source, min(view.bucket_height, self._ledger.height))
        if view.has_signaled and next_claim_id(owners, instance) != next_claim_id(view.owners, instance):
            view.has_signaled = False
            if standing is Standing.CANDIDATE:
                view.objections += 1
                pause = min(MAX_RECLAIM_SECONDS, POLL_SECONDS * 2 ** min(view.objections - 1, 16))
                view.next_claim_at = time.monotonic() + pause
        if owners.select(OWNER, instance.party) != view.owners.select(OWNER, instance.party):
            view.waited_seconds = 0.0  # a new owner gets the whole time to object
        view.owners, view.standing = owners, standing
        if instance.is_restored and stored != standing.value and not self._ledger.write_problem:
            await self._ledger.facts.save_backup_standing(f"{instance.id} {standing.value}")

    def _stored_standing(self) -> str:
        """Return the last standing of a restored instance on this volume, in any bucket, or an empty string."""
        instance_id, _, standing = self._ledger.facts.backup_standing.partition(" ")
        return standing if instance_id == self._view.instance.id else ""

    async def _inheritable_height(self, store: ObjectStore) -> int:
        """Return the bucket's last height, or that of a rekey which the bucket's later blocks do not follow."""
        source, rekey = BucketSource(store, self._ledger.genesis_hash), self.bucket.settings.content.renewal
        height = await source.last_height()
        if height <= rekey.height or (directory := rekey.decoded()) is None:
            return height
        follows_rekey = (await source.header(rekey.height + 1)).directory_hash == directory_hash(directory)
        return height if follows_rekey else rekey.height

    async def _advance_claim(self, store: ObjectStore, view: _View, *, elapsed: float) -> None:
        claim_id = next_claim_id(view.owners, view.instance)
        if view.has_lost_backup and not view.has_signaled:
            # With the blocks of its successor in the bucket, a claim could only add records.
            has_last_block = await self._compare_blocks(store, view)
            if not has_last_block or time.monotonic() < view.next_claim_at or self.has_met_original():
                return
        if self.has_met_original():
            # The original may be unable to object itself, and this copy will never get another block.
            await self._write(store, view, OBJECTION, claim_id)
            return
        if claim_id not in view.owners.instance_ids(CLAIM, view.instance.party):
            view.has_signaled = False
            await self._write(store, view, CLAIM, claim_id, height=view.inherited_height or 0)
            if next_claim_id(view.owners, view.instance) != claim_id:
                return  # another node of this instance has ended this claim already
        if not view.has_signaled:
            # This signal did not exist when the claim did, so an owner that has seen the signal has seen the claim.
            await store.put(view.owners.next_signal_name(self._ledger.genesis_hash), _CONTENT)
            view.has_signaled, view.waited_seconds = True, 0.0
        elif elapsed < PERMIT_SECONDS:
            view.waited_seconds += elapsed
        # An original without an instance id uploads without objecting.
        if view.waited_seconds >= TAKEOVER_SECONDS and await self._compare_blocks(store, view):
            await self._take_over(store, view, claim_id)

    async def _take_over(self, store: ObjectStore, view: _View, claim_id: str) -> None:
        """Write the owner's record. The retry is left to the next look, which first checks for a new objection."""
        assert view.bucket.spec is not None
        try:
            with explained_errors(view.bucket.spec, field=self.bucket.field), limit_retries(TICK_SECONDS):
                await self._write(store, view, OWNER, claim_id, height=view.bucket_height)
        except NotAvailable as error:
            if view.has_tried_takeover:
                raise
            view.has_tried_takeover = True  # a few seconds of throttling are no failure of the bucket
            log.info("repeating the takeover at the next look: %s", error)
        else:
            view.has_tried_takeover = False
            log.info("taking over the backup after block %d, because no owner has objected", view.bucket_height)

    async def _compare_blocks(self, store: ObjectStore, view: _View) -> bool:
        """Record whether the bucket has blocks of another instance, and return whether this node has its last block."""
        source = BucketSource(store, self._ledger.genesis_hash)
        height, own_height = await source.last_height(), self._ledger.height
        readable = self.last_readable_height or 0
        differs = await self._differs(source, min(height, own_height))
        view.has_foreign_blocks, view.bucket_height = differs or height > max(own_height, readable), height
        if not differs:
            view.shared_height = min(height, own_height)
        elif view.has_lost_backup and readable <= own_height and not await self._differs(source, readable):
            view.shared_height = readable
        return height <= own_height and not view.has_foreign_blocks

    async def _differs(self, source: BucketSource, height: int) -> bool:
        own_id = self._ledger.block_hash(height)
        try:
            return own_id is not None and await source.block_id(height) not in (None, own_id)
        except UNREADABLE as error:
            log.warning("%s", error)  # only an owner can repair it
            return False

    def _lacks_record(self, view: _View) -> bool:
        # A world without blocks leaves no object behind, or the next installation would find a former world.
        return self._ledger.height > 0 and not view.owners.about(view.instance, OWNER)

    async def _defend(self, store: ObjectStore, view: _View) -> None:
        if self._lacks_record(view):
            await self._write(store, view, OWNER, view.instance.id)
        while view.standing is Standing.OWNER and (claims := open_claims(view.owners, view.instance)):
            log.info("a copy of this world has claimed the backup; objecting to instance %s", claims[0])
            await self._write(store, view, OBJECTION, claims[0])

    async def _write(self, store: ObjectStore, view: _View, kind: str, instance_id: str, *, height: int = 0) -> None:
        """Write a record, and then learn what others have written meanwhile."""
        party = view.instance.party
        record = Record(
            kind=kind,
            party=party,
            instance_id=instance_id,
            term=view.owners.next_term(kind, party),
            height=height,
            time_ms=unix_ms(),
        )
        await store.put(record.path(self._ledger.genesis_hash), _CONTENT)
        await self._list(store, view)
        if record not in view.owners.records:
            message = "the bucket accepted an object under owners/ but does not list it"
            raise NotAvailable(message, field=self.bucket.field, remedy="check the object store")
