"""The ledger's write path: retries, failure handling, and background checkpoints.

A write that meets a full disk or another process's lock is retried until it succeeds, unless ``retries_writes`` is
False. Any other error is permanent. After a failed sync, the page cache may show data that the disk has lost, so the
node must restart and continue from the data that is really on disk.

``write`` may use the reserve of disk space (see ``storage.space``). Code that adds blocks, blobs or snapshots must
therefore call ``wait_for_room`` first.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from agentworld_core.consensus.status import STORAGE_FULL, STORAGE_LOCKED, WriteProblem
from agentworld_core.errors import AgentWorldError, Busy
from agentworld_node.ledger.data_dir import DataDir
from agentworld_node.storage.errors import StorageFull
from agentworld_node.storage.filesystem import FileSystem
from agentworld_node.storage.space import DiskSpace

log = logging.getLogger(__name__)

WRITE_RETRY_SECONDS = 1.0
CHECKPOINT_BYTES = 16 * 1024 * 1024
"""A checkpoint starts after this many bytes of writes. This limits the WAL that a start after a crash must read."""
HEADROOM = 0.1
"""The share of a node's space that background work leaves free for new blocks."""


class NoHeadroom(Busy):
    """Background work has paused, because it would take the space that new blocks need."""


class Persistence:
    """Runs the ledger's database writes, and tracks whether the storage is full, locked or has failed."""

    def __init__(self, data_dir: DataDir, files: FileSystem):
        self.failure: AgentWorldError | None = None
        self.full = False
        self.retry_seconds = WRITE_RETRY_SECONDS
        self.retries_writes = True
        self.max_bytes = 0
        """The size of the world database at which the node stops accepting new work. 0 means no limit."""
        self.is_pruning: Callable[[], bool] = bool
        """Returns whether pruning is enabled already, so that it is no remedy for a lack of space."""
        self.space = DiskSpace(data_dir.world, data_dir.votes, files)
        self._is_at_limit = False
        self._is_short = False  # whether only the reserve is left
        self._has_had_room = False  # without this, a full node would use up its margin after each restart
        self._space_lock = asyncio.Lock()
        self._reclaim_problem = ""
        self._writes_without_space: set[object] = set()
        # The file that each waiting write has found locked. One flag would not do: a vote that is written meanwhile
        # would clear it while the world file is still locked.
        self._locked_files: dict[object, str] = {}
        self._data_dir = data_dir
        self._max_inline_write_seconds = files.max_inline_write_seconds
        self._recent_write_seconds = 0.0
        self._active_threads = 0
        self._failed = asyncio.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._checkpoint_task: asyncio.Future[None] | None = None

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether the WAL has reached its limit, which is lower on a small volume."""
        return self._data_dir.world.uncheckpointed_bytes > min(CHECKPOINT_BYTES, self.space.max_wal_bytes)

    @property
    def write_problem(self) -> WriteProblem | None:
        """The reason why the node temporarily accepts no new work, or None if it does accept work."""
        if self.full and self._is_at_limit:
            cause = "the data directory is full: it has reached spec.storage.maxBlobBytes"
            return WriteProblem(state=STORAGE_FULL, cause=cause, remedy=self.remedy(is_size_limit=True))
        if self.full and self._reclaim_problem:
            remedy = "expand the volume, or free up 64 MiB of disk space"
            remedy += "" if self.is_pruning() else " and enable spec.storage.pruneToBucket"
            cause = "the data directory is full, and has no room even for pruning"
            return WriteProblem(state=STORAGE_FULL, cause=cause, remedy=remedy)
        if self.full:
            remedy = self.remedy(is_size_limit=False)
            return WriteProblem(state=STORAGE_FULL, cause="the data directory is full", remedy=remedy)
        # Report the first locked file, if any. The dict is copied because this may run outside the event loop.
        for name in tuple(self._locked_files.values()):
            remedy = "close the program that is writing to the file (use `fuser` to find it)"
            return WriteProblem(state=STORAGE_LOCKED, cause=f"another process has locked {name}", remedy=remedy)
        return None

    def remedy(self, *, is_size_limit: bool) -> str:
        """Return the advice for a lack of space, which is due to ``max_bytes`` or else to the volume."""
        remedy = "increase that limit" if is_size_limit else "expand the volume or free up disk space"
        return remedy if self.is_pruning() else f"{remedy}, or enable spec.storage.pruneToBucket"

    def check_headroom(self, size: int) -> None:
        """Raise NoHeadroom unless background work can store ``size`` bytes, and still leave room for new blocks."""
        used, room = self.used_bytes, self.space.room()
        if self.max_bytes and used + size > (1 - HEADROOM) * self.max_bytes:
            message = "the data directory has nearly reached spec.storage.maxBlobBytes"
            raise NoHeadroom(message, remedy="increase that limit")
        if self.full or (room is not None and used + size > (1 - HEADROOM) * (used + room)):
            raise NoHeadroom("the data directory is nearly full", remedy="expand the volume or free up disk space")

    def fail(self, error: AgentWorldError) -> None:
        """Mark the ledger as failed, and wake the tasks in ``wait_for_failure``. Only the first error is kept.

        This may be called from any thread.
        """
        if self.failure is None:
            self.failure = error
        if self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._failed.set)

    async def wait_for_failure(self) -> AgentWorldError:
        """Wait until the ledger fails permanently, and return the error."""
        self._loop = asyncio.get_running_loop()
        while self.failure is None:
            await self._failed.wait()
        return self.failure

    async def wait_for_room(self) -> None:
        """Wait until the volume has more free space than the reserve. Do not hold a lock that pruning needs."""
        while self.retries_writes and self.failure is None and not await self.check_space():  # noqa: ASYNC110
            await asyncio.sleep(self.retry_seconds)

    async def check_space(self) -> bool:
        """Return whether the volume has room for more blocks, and update ``full``. Reclaim space if it has none."""
        async with self._space_lock:
            is_short = self.space.is_short(with_margin=not self._has_had_room)
            if is_short:
                await self._reclaim(is_exhausted=False)
                is_short = self.space.is_short(with_margin=True)
            self._has_had_room = not is_short
            if is_short != self._is_short:
                self._is_short = is_short
                self.update_full_flag()
        return not is_short

    async def release_space(self) -> None:
        """Return unused space to a nearly full volume. Another node on it may have stopped before this one."""
        if self.space.is_tight:
            async with self._space_lock:
                await self._reclaim(is_exhausted=False)

    async def _reclaim(self, *, is_exhausted: bool) -> None:
        try:
            await self._run_in_thread(partial(self.space.reclaim, is_exhausted=is_exhausted))
        except StorageFull as error:
            if str(error) != self._reclaim_problem:
                log.warning("failed to reclaim disk space, will retry: %s", error)
            self._reclaim_problem = str(error)
        except Busy as error:
            log.info("failed to reclaim disk space, will retry: %s", error)
        except AgentWorldError as error:
            self.fail(error)
        else:
            self._reclaim_problem = ""

    async def write(self, work: Callable[[], object], *, is_small: bool = False) -> None:
        """Run ``work``, a function that writes to the databases, and return once it has succeeded.

        The function is called again while the disk is full or a database is locked, so it must be safe to repeat. It
        runs in a thread, but if ``is_small`` is set and the disk is fast, it may run on the event loop.
        """
        if self.space.is_tight and self._checkpoint_task is not None and not self._checkpoint_task.done():
            await asyncio.wait([self._checkpoint_task])  # otherwise the WAL could outgrow the reserve
        this_write = object()
        try:
            # Poll, because no event signals that disk space or a lock has become available.
            while not await self._try_write(work, this_write, is_small=is_small):  # noqa: ASYNC110
                await asyncio.sleep(self.retry_seconds)
        finally:
            self._writes_without_space.discard(this_write)
            if name := self._locked_files.pop(this_write, None):
                log.info("no longer waiting for the lock on %s", name)
        self.update_full_flag()
        if self.is_checkpoint_due and (self._checkpoint_task is None or self._checkpoint_task.done()):
            self._checkpoint_task = asyncio.ensure_future(self._run_checkpoint())

    async def _try_write(self, work: Callable[[], object], this_write: object, *, is_small: bool) -> bool:
        """Run ``work`` once, and return False if it must be retried because of a full disk or a lock."""
        if self.failure is not None:
            raise self.failure  # after a failed sync, data may be lost even if the next sync succeeds
        try:
            await self._run(work, is_small=is_small)
        except StorageFull as error:
            if not self.retries_writes:
                raise
            if not self.full:
                log.error("the data directory is full; waiting for free space: %s", error)  # noqa: TRY400
            self._writes_without_space.add(this_write)
            self.full, self._is_at_limit = True, False
            await self._reclaim(is_exhausted=True)
            return False
        except Busy as error:
            if not self.retries_writes:
                raise
            if not self._locked_files:
                log.error("another process has locked %s; waiting until it releases the lock", error.value)  # noqa: TRY400
            self._locked_files[this_write] = Path(str(error.value)).name
            return False
        except AgentWorldError as error:
            self.fail(error)
            raise
        return True

    async def _run(self, work: Callable[[], object], *, is_small: bool) -> None:
        """Run ``work`` on the event loop or in a thread, and update the estimate of how long a write takes."""
        started_at = time.perf_counter()
        # A fast, idle disk finishes a small write in less time than the handoff to a thread would take.
        if is_small and self._recent_write_seconds < self._max_inline_write_seconds and not self._active_threads:
            try:
                with self._data_dir.world.without_waiting():
                    work()
            except Busy:  # another process holds the lock, and only a thread may wait for it
                await self._run_in_thread(work)
        else:
            await self._run_in_thread(work)
        # A decaying maximum: after one slow write, several fast ones are needed before writes run inline again.
        self._recent_write_seconds = max(time.perf_counter() - started_at, 0.9 * self._recent_write_seconds)

    async def _run_in_thread(self, work: Callable[[], object]) -> None:
        self._active_threads += 1
        try:
            await asyncio.to_thread(work)
        finally:
            self._active_threads -= 1

    async def _run_checkpoint(self) -> None:
        try:
            await self._run_in_thread(self._data_dir.world.checkpoint)
        except (StorageFull, Busy) as error:
            log.warning("failed to checkpoint the world database, will retry later: %s", error)
        except AgentWorldError as error:
            self.fail(error)

    def update_full_flag(self) -> None:
        """Recompute ``full``, the flag that makes the node refuse new work for lack of space.

        It is set while the world database is at its size limit (``max_bytes``), the volume has only its reserve left,
        or a write waits for space.
        """
        was_full, lacks_space = self.full, self._is_short or bool(self._writes_without_space)
        self._is_at_limit = not lacks_space and 0 < self.max_bytes <= self._data_dir.world.used_bytes
        self.full = lacks_space or self._is_at_limit
        if self.full and not was_full:
            log.error("rejecting new actions: %s", self.write_problem)
        if was_full and not self.full:
            self._reclaim_problem = ""
            log.info("the data directory has free space again")

    @property
    def used_bytes(self) -> int:
        """The size of the world database, as it counts toward ``max_bytes``."""
        return self._data_dir.world.used_bytes

    def close(self) -> None:
        """Close the data directory, after any transaction in progress has finished."""
        self._data_dir.close()
