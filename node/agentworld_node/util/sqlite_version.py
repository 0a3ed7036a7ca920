"""Check the version of the SQLite library, which Python usually takes from the system."""

from __future__ import annotations

import sqlite3

from agentworld_core.errors import Unsupported

MIN_SQLITE = (3, 34)
"""The version in RHEL 9. tests/integration/storage/test_old_sqlite.py verifies that our SQL runs on it."""


def check_sqlite_version() -> None:
    """Raise Unsupported if the SQLite library is too old."""
    if sqlite3.sqlite_version_info < MIN_SQLITE:
        minimum = ".".join(map(str, MIN_SQLITE))
        raise Unsupported(
            f"this Python uses SQLite {sqlite3.sqlite_version}, but nodes need {minimum} or newer",
            remedy=(
                "upgrade the system's SQLite, or install agent-world with a different Python, such as one from"
                " `uv python install` or conda-forge"
            ),
        )
