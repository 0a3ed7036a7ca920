"""`make long` runs the stalest files that fit, and records only a pass that has happened at the named commit."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.long import TABLE, Row, git, read_table, write_table

ROOT = Path(__file__).parents[3]
BODIES = {"fails": "assert False", "skips": "pytest.skip('no tool')", "hangs": "signal.pause()"}


@pytest.fixture
def run_long(tmp_path, monkeypatch):
    """Commit a repository with these rows, run the long tests in it, and return the output and the new rows."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "tests.times,tests.long")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    Path("tests/compat").mkdir(parents=True)
    Path(".gitignore").write_text("build\n__pycache__\n")
    Path("pytest.ini").write_text("[pytest]\nmarkers = long\n")
    git("init", "--quiet")

    def run(rows, *options, is_committed=True):
        for name in rows:
            source = f"import pytest, signal\n@pytest.mark.long\ndef test_it(): {BODIES.get(name, 'pass')}\n"
            Path(f"tests/compat/test_{name}.py").write_text(source)
        write_table(TABLE, [Row(f"tests/compat/test_{name}.py", *row) for name, row in rows.items() if row])
        if is_committed:
            commit()
        command = [sys.executable, "-P", "-m", "tests.long", *options]
        result = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        table = {row.file.removeprefix("tests/compat/test_")[:-3]: row for row in read_table(TABLE)}
        return result.returncode, re.findall(r"^(\w+) +\d+ s .*?test_(\w+)", result.stdout, re.MULTILINE), table

    return run


def commit():
    git("add", "--all")
    git("-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--quiet", "--allow-empty", "-mtest")
    return git("rev-parse", "--short=9", "HEAD").strip()


def test_the_stalest_files_of_the_area_that_fit_run_first(run_long):
    old, new = commit(), commit()
    rows = {"fresh": (["a"], 1, new), "fails": (["a"], 1, old), "skips": (["b", "a"], 0, "")}
    rows |= {"huge": (["a"], 900, ""), "other": (["b"], 1, "")}
    status, results, table = run_long(rows, "--area=a", "--minutes=10")
    assert (status, results) == (1, [("skipped", "skips"), ("FAILED", "fails"), ("passed", "fresh")])
    assert [row.commit for row in table.values()] == [git("rev-parse", "HEAD")[:9], old, "", "", ""]


def test_no_pass_is_recorded_for_uncommitted_changes(run_long):
    commit()
    status, results, table = run_long({"new": (["a"], 0, "")}, is_committed=False)
    assert (status, results, table["new"].commit) == (0, [("passed", "new")], "")
    assert table["new"].seconds > 0


def test_a_file_is_interrupted_at_the_time_limit(run_long):
    status, results, table = run_long({"hangs": (["a"], 0, "")}, "--minutes=0.05")
    assert (status, results, table["hangs"].commit) == (0, [("interrupted", "hangs")], "")


def test_a_long_test_needs_a_row(run_long):
    run_long({"listed": (["a"], 0, ""), "unlisted": None}, "--dry-run")
    result = subprocess.run([sys.executable, "-P", "-m", "pytest", "-mnot long"], capture_output=True, check=False)
    assert b"test_unlisted.py has long tests; give it a row" in result.stderr


def test_each_row_names_a_file():
    assert [row.file for row in read_table(ROOT / TABLE) if not (ROOT / row.file).exists()] == []
