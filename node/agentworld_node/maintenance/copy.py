"""Copy of a data folder, also while its node runs."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from agentworld_core.errors import InvalidField
from agentworld_node.alerts.queue import ALERTS, AlertQueue
from agentworld_node.ledger.data_dir import VOTES, check_data_dir, read_votes, read_world
from agentworld_node.ledger.rebuild import IN_USE
from agentworld_node.storage.errors import typed_errors
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem, create_dirs, sync_tree
from agentworld_node.storage.format_v1 import install_guard
from agentworld_node.storage.world_file import WORLD_DB, WorldFile


def copy_folder(path: Path, target: Path, *, files: FileSystem = LOCAL_FILES) -> int:
    """Returns how many bytes the copy has that is now on the disk; the target must be new or empty.

    What a node computes again, as saved states, is left out.
    """
    check_data_dir(path)
    if target.exists() and any(target.iterdir()):
        raise InvalidField("is not empty", field="TARGET", value=target, remedy="name a new folder")
    unfinished = target / f"{WORLD_DB}.new"
    with typed_errors("copying the data folder", target):
        create_dirs(files, target)
        with read_world(path) as world, read_votes(path) as votes:
            # The votes last: a node must never know less of these than of its blocks.
            world.begin_read()
            votes.begin_read()
            world.copy_to(unfinished)
            votes.copy_to(target / VOTES)
        if (path / ALERTS).exists():
            with AlertQueue.open_read_only(path / ALERTS) as alerts:
                alerts.copy_to(target / ALERTS)
        for item in path.iterdir():
            if item.is_file() and ".sqlite" not in item.name:
                shutil.copy2(item, target)
        install_guard(target, files=files)
        with WorldFile(unfinished, files=files) as copied:
            copied.note(**{IN_USE: ""})
            copied.checkpoint()
        sync_tree(target)
        # So that nobody takes a part for the whole.
        os.replace(unfinished, target / WORLD_DB)
        files.sync_dir(target)
        return sum(item.stat().st_size for item in target.rglob("*") if item.is_file())
