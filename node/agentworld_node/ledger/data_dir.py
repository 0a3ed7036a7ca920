"""Data folder of a node: which files it has, who may write into them, and how they are opened.

Only one process writes blocks and votes. What a crash leaves is whole. A copy that was made while the node ran may not
be, so such a one is read once when it is opened; and whatever cannot be read is left out of a new world file.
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
from agentworld_node.ledger.blocks import GENESIS
from agentworld_node.ledger.migration import fill, take_over, take_votes
from agentworld_node.ledger.rebuild import IN_USE, VOTED, open_world_file, set_aside
from agentworld_node.storage.errors import VotesMissing, typed_errors
from agentworld_node.storage.filesystem import LOCAL_FILES, File, FileSystem, create_dirs, take_lock
from agentworld_node.storage.format_v1 import check_readable, install_guard, needs_migration, remove_guard
from agentworld_node.storage.startup_progress import StartupProgress
from agentworld_node.storage.votes_file import VotesFile, check_wal
from agentworld_node.storage.world_file import WORLD_DB, WorldFile

log = logging.getLogger(__name__)

VOTES, POOL, STATES, LOCK = "votes.sqlite", "pool.cbor", "states", "log/lock"
"""The names in a data folder, beside that of the world file."""


@dataclass(eq=False)
class DataFolder:
    """An open data folder, which no other process writes blocks or votes into."""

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
        examine: bool = False,
        new_votes: bool = False,
        files: FileSystem = LOCAL_FILES,
        progress: StartupProgress | None = None,
    ) -> Self:
        """Opens or creates the folder, and brings one of an earlier release into the form of this one.

        With ``examine`` it looks for damage in the whole world file first. With ``new_votes`` it begins anew with what
        the node has signed, and the old file is kept beside the new one.
        Raises FolderLocked when another process has it, InvalidField when it holds a world with another genesis,
        VotesMissing when it is not known what the node has signed, and what opening a file raises.
        """
        progress = progress or StartupProgress()
        with typed_errors("opening the data folder", path):
            create_dirs(files, (path / LOCK).parent)
            lock = take_lock(files.lock, path / LOCK, activity="uses this data folder")
        with contextlib.ExitStack() as opened:
            opened.callback(lock.close)
            place = files.identity(path / LOCK)
            if needs_migration(path):
                check_readable(path)
                remove_guard(path, files=files)
            world = open_world_file(path / WORLD_DB, place, examine=examine, files=files, progress=progress)
            opened.enter_context(world)
            if new_votes:
                set_aside(path / VOTES, files=files)
            else:
                if world.fact(VOTED):
                    _check_there(path / VOTES)
                check_wal(path / VOTES)
            votes = opened.enter_context(VotesFile(path / VOTES, files=files))
            if needs_migration(path):
                take_over(path, world, votes, new_votes=new_votes, progress=progress)
            found = world.fact(GENESIS)
            if genesis_hash is not None and found not in (None, genesis_hash):
                raise other_world(path, found, genesis_hash)
            with typed_errors("writing into the data folder", path):
                install_guard(path, files=files)
            world.note(**{VOTED: "yes", IN_USE: place})
            opened.pop_all()
        return cls(path, world, votes, lock)

    def close(self) -> None:
        """Closes all of it, also when the disk refuses to note that it was closed; closing twice does nothing."""
        if not self.is_open:
            return
        self.is_open = False
        with contextlib.ExitStack() as closing:
            closing.callback(self.lock.close)
            closing.callback(self.votes.close)
            closing.callback(self.world.close)
            try:
                self.world.note(**{IN_USE: "damaged" if self.world.is_damaged else ""})
            except AgentWorldError as error:
                log.warning("%s is read once when it is opened again: %s", self.path, error)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def read_world(path: Path, *, alone: bool = False) -> WorldFile:
    """Opens the world file of a folder only to read it, as ``reading`` does; a former one is read into memory."""
    if (path / WORLD_DB).exists() and not needs_migration(path):
        return WorldFile.open_read_only(path / WORLD_DB, exclusive=alone)
    world = WorldFile.temporary()
    fill(path, world)
    return world


def read_votes(path: Path, *, alone: bool = False) -> VotesFile:
    """Opens what the node of a folder has signed in the same way; raises VotesMissing when that is not known."""
    if needs_migration(path):
        votes = VotesFile.temporary()
        take_votes(path, votes)
        return votes
    _check_there(path / VOTES)
    if alone:
        check_wal(path / VOTES)
    return VotesFile.open_read_only(path / VOTES, exclusive=alone)


@contextmanager
def resting_world(path: Path, *, files: FileSystem = LOCAL_FILES) -> Iterator[WorldFile]:
    """Yields the same of a folder that no node uses, and keeps nodes from it; writes nothing, and need not be able to.

    Raises NotFound for a folder of nobody, and FolderLocked while a node runs on it.
    """
    check_data_folder(path)
    with contextlib.ExitStack() as opened:
        with typed_errors("opening the data folder", path), contextlib.suppress(FileNotFoundError):
            lock = take_lock(files.lock_shared, path / LOCK, activity="uses this data folder")
            opened.callback(lock.close)
        yield opened.enter_context(read_world(path, alone=True))


def data_folder(folder: Path) -> Path:
    """Returns the data folder that a path means: itself, that of a node in it, or of the world's node that is ahead."""
    places = (folder, folder / "data", *folder.glob("nodes/*/data"))
    found = [place for place in places if (place / WORLD_DB).exists() or needs_migration(place)]
    if not found:
        remedy = "name the folder of `agentworld up`, or the one that holds a node's world.sqlite"
        raise NotFound("is neither of a world nor of a node", field="source", value=folder, remedy=remedy)
    return max(found, key=_bytes_of)


def _bytes_of(folder: Path) -> int:
    files = (item for name in ("world.sqlite*", "log/*.wal") for item in folder.glob(name))
    return sum(item.stat().st_size for item in files)


def check_data_folder(path: Path) -> None:
    """Raises NotFound unless a node has worked in this folder, and names those of a world of ``agentworld up``."""
    if (path / WORLD_DB).exists() or needs_migration(path):
        return
    nodes = sorted(item.parent for item in path.glob("nodes/*/data") if item.is_dir())
    remedy = "name the folder that holds a node's world.sqlite"
    if nodes:
        remedy = "name one of its nodes: " + ", ".join(str(item / "data") for item in nodes)
    elif (path / "data" / LOCK).parent.is_dir():
        remedy = f"name {path / 'data'}"
    raise NotFound("is not the data folder of a node", field="--node-data", value=path, remedy=remedy)


def other_world(folder: object, found: str, expected: str) -> InvalidField:
    """Returns the error for a data folder of another world."""
    return InvalidField(
        "holds a world with another genesis",
        field="data_folder",
        value=folder,
        remedy=f"use another data folder for genesis {expected} (this one has {found})",
    )


def _check_there(path: Path) -> None:
    """Raises VotesMissing for a file that is gone or empty: SQLite would take it for a new one."""
    if not path.exists() or not path.stat().st_size:
        raise VotesMissing(path)
