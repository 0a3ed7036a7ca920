"""Helpers that damage a world database as a failing disk would."""

from __future__ import annotations

import contextlib
import sqlite3
from pathlib import Path


def lose_blob(folder: Path, blob_hash: str) -> None:
    """Delete a blob from the world database."""
    with _opened(folder) as connection:
        assert connection.execute("DELETE FROM blobs WHERE hash = ?", (bytes.fromhex(blob_hash),)).rowcount == 1


def flip_blob(folder: Path, blob_hash: str) -> None:
    """Flip a bit in the content row of a blob. This also damages the blobs that are stored in the same row."""
    with _opened(folder) as connection:
        query = "SELECT place, data FROM content WHERE place = (SELECT place FROM blobs WHERE hash = ?)"
        place, data = connection.execute(query, (bytes.fromhex(blob_hash),)).fetchone()
        damaged = bytearray(data)
        damaged[len(data) // 2] ^= 1
        connection.execute("UPDATE content SET data = ? WHERE place = ?", (bytes(damaged), place))


def flip_page(path: Path, *, page: int = 0) -> None:
    """Overwrite a page of an SQLite file with garbage. Pages count from 1, and the default is a page in the middle."""
    at = page - 1 if page else max(1, path.stat().st_size // 4096 // 2)
    with path.open("r+b") as file:
        file.seek(at * 4096)
        file.write(b"\xa5" * 4096)


@contextlib.contextmanager
def _opened(folder: Path):
    with contextlib.closing(sqlite3.connect(folder / "world.sqlite")) as connection, connection:
        yield connection
