"""All SQL runs on the oldest supported SQLite, that of RHEL 9. The tests of the stores run again with that library."""

import os
import re
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from agentworld_node.util.sqlite_version import MIN_SQLITE
from tests.prerequisites import needs_linux

pytestmark = [pytest.mark.integration, needs_linux("LD_PRELOAD")]

REPOSITORY = Path(__file__).parents[3]
LIBRARY = REPOSITORY / "build" / "old-sqlite" / "libsqlite3.so.0"
STORE_TESTS = (
    "node/storage",
    "node/maintenance",
    "node/alerts/test_queue.py",
    "node/ledger/test_resumable_startup.py",
    "cli/commands/test_store.py",
)


@pytest.fixture
def environment() -> dict[str, str]:
    """Return the environment in which Python loads the old library."""
    if not LIBRARY.exists():
        pytest.skip("SQLite 3.34 is not installed; install micromamba, then run `make old-sqlite`")
    loaded = re.search(r"/\S+/libsqlite3\.so\S*", Path("/proc/self/maps").read_text())
    if loaded is None:
        pytest.skip(f"this Python has SQLite {sqlite3.sqlite_version} built in; use a Python from conda-forge")
    # Python may link to sqlite3_serialize, which the old library does not have. The system's library supplies that.
    return os.environ | {"LD_PRELOAD": f"{LIBRARY} {loaded[0]}"}


def python(environment: dict[str, str], *arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, *arguments],
        env=environment,
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_stores_work_with_the_oldest_supported_sqlite(environment, tmp_path):
    version = python(environment, "-c", "import sqlite3; print(sqlite3.sqlite_version_info[:2])")
    assert version.strip() == str(MIN_SQLITE)
    paths = [f"tests/unit/{name}" for name in STORE_TESTS]
    options = ("-q", "-m", "not long", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'tests'}")
    python(environment, "-m", "pytest", *options, *paths)
