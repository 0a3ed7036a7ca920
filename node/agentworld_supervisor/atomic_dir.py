"""Create the directory of a new world atomically, so that it appears either complete or not at all."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from agentworld_core.errors import InvalidField
from agentworld_node.storage.errors import typed_errors
from agentworld_node.storage.filesystem import LOCAL_FILES, sync_tree, take_lock
from agentworld_util.own_files import describe_contents


@contextmanager
def create_dir_atomically(folder: Path, *, keep: str = "") -> Iterator[Path]:
    """Yield a hidden temporary directory, and rename it to ``folder`` on success or delete it on failure.

    The entry named ``keep`` survives a failure or a kill, so that the next attempt can resume its work. Raise
    InvalidField if ``folder`` exists and is not an empty directory.
    """
    target = folder.absolute()
    # Without this, an OSError would be mistaken for an error of the bucket.
    with typed_errors("reading the world directory", target):
        is_used = target.exists() and (not target.is_dir() or any(target.iterdir()))
    if is_used:
        remedy = "specify a new directory with --data, or move the existing files elsewhere"
        raise InvalidField(describe_contents(target), field="--data", value=target, remedy=remedy)
    temporary = target.with_name(f".{target.name}.new")
    with typed_errors("creating the world directory", temporary):
        temporary.mkdir(parents=True, exist_ok=True, mode=0o700)
        lock = take_lock(LOCAL_FILES.lock, temporary / "lock", activity="is creating a world in this directory")
    try:
        with typed_errors("cleaning up a partially created world", temporary):
            _clear(temporary, keep)
        yield temporary
        with typed_errors("moving the new world directory into place", target):
            sync_tree(temporary)
            LOCAL_FILES.rename(temporary, target)
            LOCAL_FILES.sync_dir(target.parent)
    except BaseException:
        if keep and (temporary / keep).exists():
            with suppress(OSError):  # The original error matters more, and the next attempt clears the directory again.
                _clear(temporary, keep)
        else:
            shutil.rmtree(temporary, ignore_errors=True)
        raise
    finally:
        lock.close()


def _clear(temporary: Path, keep: str) -> None:
    """Delete everything in the temporary directory except its lock file and the entry named ``keep``."""
    for path in [path for path in temporary.iterdir() if path.name not in ("lock", keep)]:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
