"""Take a consistent copy of a data directory, even while its node is running."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from agentworld_core.errors import InvalidField
from agentworld_node.alerts.queue import ALERTS_FILE, AlertQueue
from agentworld_node.ledger.data_dir import VOTES, check_data_dir, read_votes, read_world
from agentworld_node.ledger.rebuild import IN_USE
from agentworld_node.storage.errors import typed_errors
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem, create_dirs, sync_tree
from agentworld_node.storage.format_v1 import install_guard
from agentworld_node.storage.world_file import WORLD_DB, WorldFile
from agentworld_util.own_files import describe_contents


def copy_data_dir(path: Path, target: Path, *, files: FileSystem = LOCAL_FILES) -> int:
    """Copy a data directory to ``target``, sync the copy, and return its size in bytes.

    Caches that the node can recompute, such as native code, are not copied. Raises InvalidField unless the target is
    absent or empty, and NotFound if ``path`` is not a data directory.
    """
    check_data_dir(path)
    if target.exists() and any(target.iterdir()):
        raise InvalidField(describe_contents(target), field="TARGET", value=target, remedy="specify a new directory")
    unfinished = target / f"{WORLD_DB}.new"
    with typed_errors("copying the data directory", target):
        create_dirs(files, target)
        with read_world(path) as world, read_votes(path) as votes:
            # Start reading the votes after the blocks. If the copy's votes were older than its blocks, a node that ran
            # on it would not know everything that it had signed.
            world.begin_read()
            votes.begin_read()
            world.copy_to(unfinished)
            votes.copy_to(target / VOTES)
        if (path / ALERTS_FILE).exists():
            with AlertQueue.open_read_only(path / ALERTS_FILE) as alerts:
                alerts.copy_to(target / ALERTS_FILE)
        for item in path.iterdir():
            if item.is_file() and ".sqlite" not in item.name:
                shutil.copy2(item, target)
        install_guard(target, files=files)
        with WorldFile(unfinished, files=files) as copied:
            copied.set_facts(**{IN_USE: ""})
            copied.checkpoint()
        sync_tree(target)
        # The world database gets its name last, so that an interrupted copy is not mistaken for a complete one.
        os.replace(unfinished, target / WORLD_DB)
        files.sync_dir(target)
        return sum(item.stat().st_size for item in target.rglob("*") if item.is_file())
