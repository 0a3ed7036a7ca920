"""A Python that was built without a part that nodes need is refused with the cause and a remedy."""

from __future__ import annotations

import re
import sqlite3
import ssl
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from agentworld_cli.app import FAILED, app
from agentworld_core.errors import Unsupported
from agentworld_node.storage.errors import StorageFailed
from agentworld_node.storage.world_file import WorldFile
from agentworld_node.util.interpreter import check_interpreter
from agentworld_supervisor.world_dir import WorldDir


@pytest.fixture
def rhel_8(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 26, 0))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.26.0")


@pytest.mark.usefixtures("rhel_8")
def test_no_file_is_opened_with_an_old_sqlite(tmp_path: Path) -> None:
    with pytest.raises(Unsupported, match=r"SQLite 3\.26\.0.*3\.34"):
        WorldFile(tmp_path / "world.sqlite").close()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.usefixtures("rhel_8")
@pytest.mark.parametrize("command", [("up",), ("up", "--detach"), ("dev", "rules.py")])
def test_no_world_is_created_with_an_old_sqlite(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...]
) -> None:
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


def test_tls_1_3_is_required(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ssl, "HAS_TLSv1_3", False)
    with pytest.raises(Unsupported, match=r"TLS 1\.3"):
        check_interpreter()


def test_the_json_functions_are_required(monkeypatch: pytest.MonkeyPatch) -> None:
    connect = sqlite3.connect

    def connect_without_json(name: str) -> sqlite3.Connection:
        connection = connect(name)
        connection.set_authorizer(lambda action, *_: int(action == sqlite3.SQLITE_FUNCTION))
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect_without_json)
    with pytest.raises(Unsupported, match="JSON"):
        check_interpreter()


def test_a_rejected_statement_is_not_blamed_on_the_disk(tmp_path: Path) -> None:
    with (
        WorldFile(tmp_path / "world.sqlite") as world,
        pytest.raises(StorageFailed) as raised,
        world.raw_connection() as tables,
    ):
        tables.execute("SYNTAX OF TOMORROW")
    assert sqlite3.sqlite_version in raised.value.remedy
    assert "disk" not in raised.value.remedy


def run_python(code: str, *words: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", code, *map(str, words)]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "library", "command"),
    [("_sqlite3", "SQLite", ("store", "check", "--node-data")), ("_ctypes", "libffi", ("node", "--config"))],
)
def test_a_missing_module_names_its_library(
    tmp_path: Path, module: str, library: str, command: tuple[str, ...]
) -> None:
    code = f"import sys; sys.modules[{module!r}] = None; from agentworld_cli import main; main()"
    done = run_python(code, *command, tmp_path)
    assert (done.returncode, "Traceback" in done.stderr) == (1, False)
    assert library in " ".join(done.stderr.split())
    assert "conda-forge" in done.stderr, "the remedy is shown"


@pytest.mark.slow
def test_a_python_that_was_built_against_older_headers_works() -> None:
    done = run_python("import sqlite3; del sqlite3.SQLITE_IOERR_CORRUPTFS; import agentworld_node.storage.sqlite_file")
    assert done.returncode == 0, done.stderr
