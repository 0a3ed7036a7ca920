"""The error handling that all SQLite databases of a node share."""

import random
import resource
import sqlite3

import pytest

from agentworld_node.storage.errors import StorageFull, WorldFileDamaged
from agentworld_node.storage.world_file import WorldFile

pytestmark = pytest.mark.quick


def test_a_file_size_limit_raises_storage_full_until_it_is_lifted(tmp_path):
    """SQLite reports a quota or a file size limit as an I/O error, and not as a full disk."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    blobs = iter(lambda: random.randbytes(50_000), b"")
    with WorldFile(tmp_path / "world.sqlite") as world:
        resource.setrlimit(resource.RLIMIT_FSIZE, (300_000, hard))
        try:
            with pytest.raises(StorageFull):
                all(world.put([data]) for data in blobs)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        (stored,) = world.put([next(blobs)])
        assert world.has(stored)


def test_a_read_error_is_reported_as_damage(tmp_path):
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR_READ
    with WorldFile(tmp_path / "world.sqlite") as world, pytest.raises(WorldFileDamaged), world.raw_connection():
        raise error
