"""Writes of the ledger into its files.

A full disk and a lock of another process are waited out, unless ``waits_for_room`` is False. Any other failure is
final: ``failure`` names it, ``broken`` returns, and only a restart, which begins from what is really on the disk,
helps.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from pathlib import Path

from agentworld_core.consensus.status import STORAGE_FULL, STORAGE_LOCKED, WriteProblem
from agentworld_core.errors import AgentWorldError, Busy
from agentworld_node.ledger.data_dir import DataFolder
from agentworld_node.storage.errors import StorageFull
from agentworld_node.storage.filesystem import FileSystem

log = logging.getLogger(__name__)

ROOM_RETRY_SECONDS = 1.0
CHECKPOINT_BYTES = 16 * 1024 * 1024
"""So much is written before the world file takes it in; a start after a crash reads it again."""


class Persistence:
    """Transactions that have ended when ``write`` returns."""

    def __init__(self, folder: DataFolder, files: FileSystem):
        self.failure: AgentWorldError | None = None
        self.full = False
        self.room_retry_seconds = ROOM_RETRY_SECONDS
        self.waits_for_room = True
        self.max_bytes = 0
        """How large the world file may get before no new work is taken; 0 is no limit."""
        self._is_at_limit = False
        # The file that each waiting write has found locked. One flag would not do: a vote that is written meanwhile
        # would clear it while the world file is still locked.
        self._locked_files: dict[object, str] = {}
        self._folder = folder
        self._quick_seconds = files.max_inline_write_seconds
        self._took_seconds = 0.0
        self._in_threads = 0
        self._broken = asyncio.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._checkpoint: asyncio.Future[None] | None = None

    @property
    def write_problem(self) -> WriteProblem | None:
        """The reason why the node accepts no new work for now, or None if it does."""
        if self.full and self._is_at_limit:
            cause = "the data folder is full: it has reached spec.storage.maxBlobBytes"
            return WriteProblem(state=STORAGE_FULL, cause=cause, remedy="raise that limit")
        if self.full:
            remedy = "free space or enlarge the volume"
            return WriteProblem(state=STORAGE_FULL, cause="the data folder is full", remedy=remedy)
        for name in tuple(self._locked_files.values()):
            remedy = "close the program that is writing to it (`fuser` names it)"
            return WriteProblem(state=STORAGE_LOCKED, cause=f"another process has locked {name}", remedy=remedy)
        return None

    def fail(self, error: AgentWorldError) -> None:
        """Notes that the ledger cannot go on, and wakes the tasks that wait for that; the first reason stays."""
        if self.failure is None:
            self.failure = error
        if self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._broken.set)

    async def broken(self) -> AgentWorldError:
        """Returns the reason once the ledger cannot go on."""
        self._loop = asyncio.get_running_loop()
        while self.failure is None:
            await self._broken.wait()
        return self.failure

    async def write(self, work: Callable[[], object], *, is_small: bool = False) -> None:
        """Returns when the transactions of a function are on the disk, which is tried again while there is no room."""
        this_write = object()
        try:
            while not await self._try_write(work, this_write, is_small=is_small):  # noqa: ASYNC110 - no event tells
                await asyncio.sleep(self.room_retry_seconds)
        finally:
            if name := self._locked_files.pop(this_write, None):
                log.info("no longer waiting for the lock on %s", name)
        self.found_room()
        if self._folder.world.uncheckpointed_bytes > CHECKPOINT_BYTES and (
            self._checkpoint is None or self._checkpoint.done()
        ):
            self._checkpoint = asyncio.ensure_future(self._settle())

    async def _try_write(self, work: Callable[[], object], this_write: object, *, is_small: bool) -> bool:
        """Run the transactions of a function, and return False if they have to wait for space or for a lock."""
        if self.failure is not None:
            raise self.failure  # what a disk has refused to sync may be lost, whatever it says the next time
        try:
            await self._turn(work, is_small=is_small)
        except StorageFull as error:
            if not self.waits_for_room:
                raise
            if not self.full:
                log.error("the data folder takes nothing more, waiting: %s", error)  # noqa: TRY400
            self.full, self._is_at_limit = True, False
            return False
        except Busy as error:
            if not self.waits_for_room:
                raise
            if not self._locked_files:
                log.error("another process has locked %s; waiting until it releases the lock", error.value)  # noqa: TRY400
            self._locked_files[this_write] = Path(str(error.value)).name
            return False
        except AgentWorldError as error:
            self.fail(error)
            raise
        return True

    async def _turn(self, work: Callable[[], object], *, is_small: bool) -> None:
        began = time.perf_counter()
        # A quick disk that nobody uses answers sooner than another thread could.
        if is_small and self._took_seconds < self._quick_seconds and not self._in_threads:
            try:
                with self._folder.world.without_waiting():
                    work()
            except Busy:  # with another process, for which a thread may wait
                await self._in_thread(work)
        else:
            await self._in_thread(work)
        self._took_seconds = max(time.perf_counter() - began, 0.9 * self._took_seconds)

    async def _in_thread(self, work: Callable[[], object]) -> None:
        self._in_threads += 1
        try:
            await asyncio.to_thread(work)
        finally:
            self._in_threads -= 1

    async def _settle(self) -> None:
        try:
            await self._in_thread(self._folder.world.checkpoint)
        except (StorageFull, Busy) as error:
            log.warning("the world file takes in later what was written: %s", error)
        except AgentWorldError as error:
            self.fail(error)

    def found_room(self) -> None:
        """Notes that there is room, unless the world file has reached its limit."""
        full = 0 < self.max_bytes <= self._folder.world.used_bytes
        if full and not self.full:
            log.error("the data folder has reached spec.storage.maxBlobBytes: no new work is taken")
        if self.full and not full:
            log.info("the data folder takes data again")
        self.full = self._is_at_limit = full

    def close(self) -> None:
        """Closes the files; a transaction that has begun is finished first."""
        self._folder.close()
