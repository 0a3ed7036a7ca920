"""Prepare a party's nodes to switch to another genesis, if the founders ended up with differently signed copies."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

from agentworld_core.errors import InvalidField
from agentworld_node.ledger.data_dir import read_world
from agentworld_node.storage.audit_log import AUDIT
from agentworld_node.storage.world_file import WORLD_DB
from agentworld_util.os_errors import system_refused

# These files contain the genesis hash. The record of votes must stay in place: a vote does not name its genesis, so a
# validator that forgot its votes for block 1 would sign that height a second time, which counts as equivocation.
_GENESIS_FILES = (f"{WORLD_DB}-wal", f"{WORLD_DB}-shm", WORLD_DB, AUDIT)


def set_aside_genesis_data(data_dirs: Sequence[Path], backup_dir: Path) -> None:
    """Move the files that depend on the genesis from stopped nodes to ``backup_dir``, without overwriting any.

    Raises InvalidField, and moves nothing, if a node has a block.
    """
    for data_dir in data_dirs:
        with read_world(data_dir) as world:
            if world.tip() is not None:
                raise InvalidField(
                    "contains committed blocks, which would be lost if the genesis were replaced",
                    field=str(data_dir),
                    remedy="keep the current genesis, and send the other parties the output of `agentworld invite`",
                )
    try:
        for data_dir in data_dirs:
            target_dir = backup_dir / data_dir.parent.name
            target_dir.mkdir(parents=True, mode=0o700)
            for name in _GENESIS_FILES:
                if (data_dir / name).exists():
                    shutil.move(data_dir / name, target_dir / name)
    except OSError as error:
        raise system_refused(error, "failed to move the files of the previous genesis", path=backup_dir) from error
