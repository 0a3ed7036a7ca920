"""The layout of a node's data directory, and the ways to open it.

A lock file ensures that only one process writes blocks and votes. The databases are consistent after a crash, but a
copy that was taken while the node ran may not be. Such a copy is therefore checked in full when it is first opened. If
it is damaged, its readable parts are copied into a new world database.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound
from agentworld_core.ids import ID_PATTERN
from agentworld_node.ledger.blocks import GENESIS
from agentworld_node.ledger.migration import copy_v1_votes, load_v1_data, migrate
from agentworld_node.ledger.rebuild import IN_USE, VOTED, open_world_file, set_aside
from agentworld_node.ledger.scrub_record import SUSPECT
from agentworld_node.storage.errors import StorageFull, VotesMissing, typed_errors
from agentworld_node.storage.filesystem import LOCAL_FILES, File, FileSystem, create_dirs, take_lock
from agentworld_node.storage.format_v1 import check_readable, install_guard, needs_migration, remove_guard, segments
from agentworld_node.storage.space import delete_expendable_files, is_exhausted
from agentworld_node.storage.startup_progress import StartupProgress
from agentworld_node.storage.votes_file import VotesFile, check_wal
from agentworld_node.storage.world_file import WORLD_DB, WorldFile
from agentworld_util.own_files import delete_own, list_own

log = logging.getLogger(__name__)

VOTES, POOL, LOCK = "votes.sqlite", "pool.cbor", "log/lock"
"""Paths in a data directory: the vote database, the saved mempool, and the lock file."""
VETOES = "vetoes.txt"


@dataclass(eq=False)
class DataDir:
    """A data directory that is open for writing, with its two databases and its exclusive lock."""

    path: Path
    world: WorldFile
    votes: VotesFile
    lock: File
    is_open: bool = True

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        genesis_hash: str | None = None,
        force_check: bool = False,
        reset_votes: bool = False,
        files: FileSystem = LOCAL_FILES,
        progress: StartupProgress | None = None,
    ) -> Self:
        """Open or create a data directory, migrating an old format and rebuilding a damaged world database.

        ``force_check`` runs the full integrity check of the world database first. ``reset_votes`` starts with an empty
        vote database, and keeps the old file next to it.

        Raises DataDirLocked if another process has the directory open, InvalidField if it holds a world with a
        different genesis, VotesMissing if the vote database is missing or damaged, and the errors of opening the
        databases.
        """
        progress = progress or StartupProgress()
        with typed_errors("opening the data directory", path):
            create_dirs(files, (path / LOCK).parent)
            lock = take_lock(files.lock, path / LOCK, activity="is using this data directory")
        with contextlib.ExitStack() as stack:
            stack.callback(lock.close)
            if is_exhausted(path, files):
                delete_expendable_files(path)
            _delete_state_cache(path / "states")
            copy_id = files.identity(path / LOCK)
            if needs_migration(path):
                check_readable(path)
                remove_guard(path, files=files)
            world = open_world_file(path / WORLD_DB, copy_id, force_check=force_check, files=files, progress=progress)
            stack.enter_context(world)
            if reset_votes:
                set_aside(path / VOTES, files=files)
            else:
                if world.fact(VOTED):
                    _check_votes_exist(path / VOTES)
                check_wal(path / VOTES)
            votes = stack.enter_context(VotesFile(path / VOTES, files=files))
            if is_exhausted(path, files):
                with contextlib.suppress(StorageFull):  # the write below reports it, unless it fits into the WAL
                    votes.truncate_wal()
            if needs_migration(path):
                migrate(path, world, votes, reset_votes=reset_votes, progress=progress)
                SUSPECT.write(world)  # the migration skips the blobs that it cannot read
            stored_genesis = world.fact(GENESIS)
            if genesis_hash is not None and stored_genesis not in (None, genesis_hash):
                raise wrong_genesis_error(path, stored_genesis, genesis_hash)
            with typed_errors("writing to the data directory", path):
                install_guard(path, files=files)
            world.set_facts(**{VOTED: "yes", IN_USE: copy_id})
            stack.pop_all()
        return cls(path, world, votes, lock)

    def close(self) -> None:
        """Close the databases and release the lock. This may be called more than once.

        The clean shutdown is recorded in the world database. If that write fails, the directory is still closed.
        """
        if not self.is_open:
            return
        self.is_open = False
        with contextlib.ExitStack() as stack:
            stack.callback(self.lock.close)
            stack.callback(self.votes.close)
            stack.callback(self.world.close)
            try:
                self.world.set_facts(**{IN_USE: "damaged" if self.world.is_damaged else ""})
            except AgentWorldError as error:
                log.warning(
                    "failed to mark %s as cleanly closed, so it may be checked in full at the next start: %s",
                    self.path,
                    error,
                )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def read_world(path: Path, *, exclusive: bool = False) -> WorldFile:
    """Open the database that holds a data directory's blocks, read-only.

    A directory in the format of earlier releases (format 1) is converted into a temporary database. Pass ``exclusive``
    if no node can be writing meanwhile; SQLite then creates no files next to the database.
    """
    if (path / WORLD_DB).exists() and not needs_migration(path):
        return WorldFile.open_read_only(path / WORLD_DB, exclusive=exclusive)
    world = WorldFile.temporary()
    load_v1_data(path, world)
    return world


def read_votes(path: Path, *, exclusive: bool = False) -> VotesFile:
    """Open the database of a validator's signed votes read-only. Raises VotesMissing if it is missing or damaged.

    A directory in the format of earlier releases (format 1) is converted into a temporary database. Pass ``exclusive``
    if no node can be writing meanwhile; SQLite then creates no files next to the database.
    """
    if needs_migration(path):
        votes = VotesFile.temporary()
        copy_v1_votes(path, votes)
        return votes
    _check_votes_exist(path / VOTES)
    if exclusive:
        check_wal(path / VOTES)
    return VotesFile.open_read_only(path / VOTES, exclusive=exclusive)


@contextmanager
def read_stopped_world(path: Path, *, files: FileSystem = LOCAL_FILES) -> Iterator[WorldFile]:
    """Yield the world database of a stopped node read-only, and prevent the node from starting meanwhile.

    This writes nothing, so it works on read-only media. Raises NotFound if the path is not a node's data directory, and
    DataDirLocked if the node is running.
    """
    check_data_dir(path)
    with contextlib.ExitStack() as stack:
        with typed_errors("opening the data directory", path), contextlib.suppress(FileNotFoundError):
            lock = take_lock(files.lock_shared, path / LOCK, activity="is using this data directory")
            stack.callback(lock.close)
        yield stack.enter_context(read_world(path, exclusive=True))


def find_data_dir(path: Path) -> Path:
    """Resolve a path that the user gave to a node's data directory. Raises NotFound if there is none.

    The path may be the data directory itself, a node's directory that contains it, or the directory of a local world.
    For a world, the node with the most block data is chosen, as it is probably the furthest ahead.
    """
    candidates = (path, path / "data", *(node / "data" for node in list_own(path / "nodes", ID_PATTERN)))
    if (path / "data").is_dir() and (path / "log").is_file():  # a node's directory, whose log is not that of format 1
        candidates = candidates[1:]
    data_dirs = [candidate for candidate in candidates if (candidate / WORLD_DB).exists() or needs_migration(candidate)]
    if not data_dirs and (path / "genesis.cbor").exists():
        remedy = "start it with `agentworld up`, or read its bucket if it was restored from a snapshot"
        raise NotFound("has a world whose nodes have no blocks yet", field="source", value=path, remedy=remedy)
    if not data_dirs:
        remedy = "specify the directory that `agentworld up` uses, or the directory that contains a node's world.sqlite"
        raise NotFound("is not a world directory or a node's data directory", field="source", value=path, remedy=remedy)
    return max(data_dirs, key=_block_data_bytes)


def _block_data_bytes(data_dir: Path) -> int:
    """Return the size of the files that hold a data directory's blocks, in the current or the earlier disk format."""
    files = [*list_own(data_dir, r"world\.sqlite(-wal)?"), *segments(data_dir, "log")]
    return sum(item.stat().st_size for item in files)


def check_data_dir(path: Path) -> None:
    """Raise NotFound unless the path is a node's data directory.

    For the directory of a local world (``agentworld up``), the error lists the data directories of its nodes.
    """
    if (path / WORLD_DB).exists() or needs_migration(path):
        return
    nodes = sorted(item.parent for item in path.glob("nodes/*/data") if item.is_dir())
    remedy = "specify the directory that contains a node's world.sqlite"
    if nodes:
        remedy = "specify the data directory of one of its nodes: " + ", ".join(str(item / "data") for item in nodes)
    elif (path / "data" / LOCK).parent.is_dir():
        remedy = f"specify {path / 'data'}"
    raise NotFound("is not a node's data directory", field="--node-data", value=path, remedy=remedy)


def wrong_genesis_error(data_dir: object, actual: str, expected: str) -> InvalidField:
    """Return the error for a data directory that belongs to a world with a different genesis."""
    return InvalidField(
        "contains a world with a different genesis",
        field="data_folder",
        value=data_dir,
        remedy=f"use a different data directory for genesis {expected} (this one has genesis {actual})",
    )


def _check_votes_exist(path: Path) -> None:
    """Raise VotesMissing if the vote database is missing or empty. SQLite would silently create a new one."""
    if not path.exists() or not path.stat().st_size:
        raise VotesMissing(path)


def _delete_state_cache(path: Path) -> None:
    """Delete the cache of past states that releases up to 0.4.0 wrote."""
    try:
        if path.exists():
            delete_own(path, "[0-9]+|new")
    except OSError as error:
        log.warning("failed to clean up the unused cache %s: %s", path, error)
