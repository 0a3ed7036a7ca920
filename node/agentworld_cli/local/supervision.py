"""Helpers for the commands that start a supervisor or reset its world: ``up``, ``dev`` and ``reset``."""

from __future__ import annotations

import logging
import logging.handlers
from pathlib import Path

from agentworld_node.storage.format_v1 import migration_notice, needs_migration
from agentworld_node.util.logs import LogFormatter
from agentworld_supervisor.access_secrets import claim_stored_secrets
from agentworld_supervisor.access_store import claim_access_files
from agentworld_supervisor.copies import break_hard_link, protect_original_backup
from agentworld_supervisor.layout import data_dirs
from agentworld_supervisor.lockfile import SupervisorLock, is_running
from agentworld_supervisor.world_dir import WorldDir

MAX_LOG_BYTES = 8 * 1024 * 1024


def log_to_file(path: Path) -> None:
    """Send the log of this process to a size-limited, rotating file."""
    if not is_running(path.parent):
        break_hard_link(path, path.parent)
    handler = logging.handlers.RotatingFileHandler(path, maxBytes=MAX_LOG_BYTES, backupCount=1)
    handler.setFormatter(LogFormatter())
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    # On a full disk every log call fails, and would otherwise print a traceback.
    logging.raiseExceptions = False


def migration_notices(world_dir: Path) -> list[str]:
    """Return a notice for each node whose data directory the next start will migrate."""
    return [migration_notice(data) for data in data_dirs(world_dir) if needs_migration(data)]


def clear_world(world_dir: Path) -> list[str]:
    """Delete the blocks and keys of a stopped world, and return the names of the unrelated files that remain."""
    lock = SupervisorLock(world_dir)
    lock.acquire()
    try:
        claim_stored_secrets(WorldDir(world_dir))
        claim_access_files(world_dir)
        protect_original_backup(WorldDir(world_dir))
        return WorldDir(world_dir).clear()
    finally:
        lock.release()
