"""A SQLite library that is too old is refused with the cause and a remedy."""

import re
import sqlite3
import subprocess
import sys

import pytest
from typer.testing import CliRunner

from agentworld_cli.app import FAILED, app
from agentworld_core.errors import Unsupported
from agentworld_node.storage.errors import StorageFailed
from agentworld_node.storage.world_file import WorldFile
from agentworld_supervisor.world_dir import WorldDir


@pytest.fixture
def rhel_8(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 26, 0))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.26.0")


@pytest.mark.usefixtures("rhel_8")
def test_no_file_is_opened_with_an_old_sqlite(tmp_path):
    with pytest.raises(Unsupported, match=r"SQLite 3\.26\.0.*3\.34"):
        WorldFile(tmp_path / "world.sqlite").close()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.usefixtures("rhel_8")
@pytest.mark.parametrize("command", [("up",), ("up", "--detach"), ("dev", "rules.py")])
def test_no_world_is_created_with_an_old_sqlite(tmp_path, monkeypatch, command):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    for name in ("AGENTWORLD_DATA", "AGENTWORLD_GATEWAY"):
        monkeypatch.delenv(name, raising=False)
    # Without the check, these commands would create the directory and then run a world forever.
    monkeypatch.setattr(WorldDir, "prepare", lambda _self: pytest.fail("the data directory was created"))
    (tmp_path / "rules.py").touch()
    result = CliRunner().invoke(app, command)
    assert result.exit_code == FAILED
    assert re.search(r"SQLite 3\.26\.0.*3\.34", " ".join(result.output.split()))


def test_a_rejected_statement_is_not_blamed_on_the_disk(tmp_path):
    with (
        WorldFile(tmp_path / "world.sqlite") as world,
        pytest.raises(StorageFailed) as raised,
        world.raw_connection() as tables,
    ):
        tables.execute("SYNTAX OF TOMORROW")
    assert sqlite3.sqlite_version in raised.value.remedy
    assert "disk" not in raised.value.remedy


def run_python(code: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", code]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def test_a_python_that_was_built_against_older_headers_works():
    done = run_python("import sqlite3; del sqlite3.SQLITE_IOERR_CORRUPTFS; import agentworld_node.storage.sqlite_file")
    assert done.returncode == 0, done.stderr
