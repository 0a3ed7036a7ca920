"""Open the world database at startup: check it if it may be damaged, and rebuild it if it is.

Both steps take time in proportion to the history, so both report their progress and resume after a kill.
"""

from __future__ import annotations

import contextlib
import logging
import os
from functools import partial
from pathlib import Path

from agentworld_node.ledger.resume_point import ResumePoint
from agentworld_node.ledger.salvage import has_gap, salvage
from agentworld_node.ledger.scrub_record import SUSPECT
from agentworld_node.storage.errors import WorldFileDamaged, typed_errors
from agentworld_node.storage.filesystem import FileSystem, unused_path
from agentworld_node.storage.startup_progress import StartupProgress
from agentworld_node.storage.world_file import WORLD_DB, WorldFile

log = logging.getLogger(__name__)

VOTED, IN_USE = "voted", "in_use"
"""Keys in the ``facts`` table, which holds the metadata of the world database.

``VOTED`` is set once a vote database exists, so that its loss can be detected.

``IN_USE`` holds an id of the data directory while a node has it open; a copy of the directory has a different id. A
clean shutdown empties the value, or sets it to "damaged" if the node has found damage. At startup, another directory's
id or "damaged" triggers an integrity check.
"""

# Suffixes of the world database's file name: the new file during a rebuild, the same file once it is complete, and the
# file that counts the finished steps of an integrity check.
_UNFINISHED, _COMPLETE, _CHECKED = ".new", ".rescued", ".checked"
_SQLITE_SUFFIXES = ("-wal", "-shm", "")


def open_world_file(
    path: Path, copy_id: str, *, force_check: bool, files: FileSystem, progress: StartupProgress
) -> WorldFile:
    """Open the world database. If it is damaged, rebuild it from its readable parts, and keep the old file.

    ``copy_id`` identifies this copy of the data directory. The database is checked if it was copied while in use, if
    the node has found damage in it, or if ``force_check`` is set.
    """
    complete = _with_suffix(path, _COMPLETE)
    if not complete.exists():
        if _can_resume_rebuild(path, files=files):
            log.warning("resuming the rebuild of %s", path)
        else:
            _delete_unfinished(path)
            try:
                return _open_and_check(path, copy_id, force_check=force_check, files=files, progress=progress)
            except WorldFileDamaged as error:
                log.error("%s: %s; rebuilding it from its readable parts", path, error.message)  # noqa: TRY400
        _rebuild(path, files=files, progress=progress)
    target = _follow_link(path)
    # From here on the new file is the valid one, even if the process is killed.
    log.warning("kept the damaged world database as %s", set_aside(target, files=files))
    with typed_errors("replacing the damaged world database", path):
        _with_suffix(path, _CHECKED).unlink(missing_ok=True)
        os.replace(complete, target)
        files.sync_dir(target.parent)
    return WorldFile(path, files=files)


def set_aside(path: Path, *, files: FileSystem) -> Path:
    """Rename a damaged SQLite file and its WAL to ``NAME.damaged-N``, and return the new path."""
    new_path = unused_path(files, _follow_link(path), "damaged")
    with typed_errors("renaming a damaged file", path):
        for suffix in _SQLITE_SUFFIXES:
            with contextlib.suppress(FileNotFoundError):
                os.replace(_with_suffix(path, suffix), _with_suffix(new_path, suffix))
    return new_path


def _follow_link(path: Path) -> Path:
    """Return the target of a symbolic link, or else the path itself.

    A database that was moved to a larger disk has to be rebuilt on that disk.
    """
    return path.resolve() if path.is_symlink() else path


def _with_suffix(path: Path, suffix: str) -> Path:
    target = _follow_link(path)
    return target.with_name(target.name + suffix)


def _open_and_check(
    path: Path, copy_id: str, *, force_check: bool, files: FileSystem, progress: StartupProgress
) -> WorldFile:
    world = WorldFile(path, files=files)
    try:
        is_suspect = world.fact(IN_USE) not in (None, "", copy_id)
        if is_suspect:
            log.info(
                "running a full integrity check of %s, because it is damaged or was copied while a node was using it",
                path,
            )
        if is_suspect or force_check or _with_suffix(path, _CHECKED).exists():
            _check(world, path, is_suspect=is_suspect, files=files, progress=progress)
    except BaseException:
        world.close()
        raise
    return world


def _check(world: WorldFile, path: Path, *, is_suspect: bool, files: FileSystem, progress: StartupProgress) -> None:
    """Check the integrity of the world database, resuming a check that an earlier start has not finished.

    With ``is_suspect``, this also verifies that no block is missing in the middle. Raises WorldFileDamaged if it finds
    damage.
    """
    steps = world.integrity_checks()
    if is_suspect:
        steps.append(partial(_check_no_gap, world, path))
    # The position has a file of its own, because writing to a damaged database could destroy more of it.
    position_file = _with_suffix(path, _CHECKED)
    with typed_errors("checking the world database", path):
        identity = files.identity(path)
        saved = position_file.read_text(errors="replace") if position_file.exists() else ""
        saved_identity, _, count = saved.rpartition(" ")
        finished = int(count) if saved_identity == identity and count.isdecimal() else 0
        for number, step in enumerate(steps[finished:], finished + 1):
            progress.report(f"checking the integrity of {WORLD_DB}: step {number} of {len(steps)}")
            step()
            try:
                position_file.write_text(f"{identity} {number}")
            except OSError as error:
                log.warning(
                    "failed to save the progress of the integrity check, so it cannot resume after a restart: %s: %s",
                    position_file,
                    error.strerror,
                )
        position_file.unlink(missing_ok=True)


def _check_no_gap(world: WorldFile, path: Path) -> None:
    if has_gap(world):
        raise WorldFileDamaged("some blocks are missing from the index", file=path)


def _can_resume_rebuild(path: Path, *, files: FileSystem) -> bool:
    """Return whether an earlier start began to rebuild this same file, and left a readable partial result."""
    unfinished = _with_suffix(path, _UNFINISHED)
    if not (unfinished.exists() and path.exists()):
        return False
    try:
        with WorldFile(unfinished, files=files) as world:
            return ResumePoint(world, source=files.identity(path)).is_resumed
    except WorldFileDamaged as error:
        log.warning("discarding %s: %s", unfinished, error.message)
        return False


def _delete_unfinished(path: Path) -> None:
    """Delete the partial result of a rebuild that cannot be resumed, and request a new integrity check."""
    unfinished = _with_suffix(path, _UNFINISHED)
    with typed_errors("deleting an unfinished rebuild", unfinished):
        if unfinished.exists():
            for suffix in _SQLITE_SUFFIXES:
                _with_suffix(unfinished, suffix).unlink(missing_ok=True)
            _with_suffix(path, _CHECKED).write_text("")


def _rebuild(path: Path, *, files: FileSystem, progress: StartupProgress) -> None:
    """Salvage the damaged database into a new file, and rename that file to mark it as complete."""
    unfinished = _with_suffix(path, _UNFINISHED)
    try:
        with WorldFile(unfinished, files=files) as world:
            salvage(_follow_link(path), world, source=files.identity(path), progress=progress)
            SUSPECT.write(world)
            # VOTED may be among the lost rows. The new file needs no integrity check.
            world.set_facts(**{VOTED: "yes", IN_USE: ""})
            world.checkpoint()  # closing the file would not report a full disk
    except WorldFileDamaged:
        _delete_unfinished(path)  # the new file is damaged too, and every start that resumes it would fail
        raise
    with typed_errors("replacing the damaged world database", path):
        os.replace(unfinished, _with_suffix(path, _COMPLETE))
