"""`make test-all` runs every test that has not passed in `make test`, and no other."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SAMPLE = """
import os, pytest

FIRST = os.environ["RUN"] == "first"

@pytest.fixture
def fails_in_teardown():
    yield
    assert not FIRST

def test_passes(): pass
def test_fails(): assert not FIRST
def test_teardown_fails(fails_in_teardown): pass

@pytest.mark.skipif(FIRST, reason="a tool is missing")
def test_skipped(): pass
"""


def run_pytest(directory, run, *arguments):
    environment = os.environ | {"RUN": run, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-v", "-p", "xdist", "-p", "tests.passed_tests", *arguments]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_second_run_selects_only_the_tests_that_have_not_passed(tmp_path):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    assert run_pytest(tmp_path, "first", "-n", "0", "--record-passed=passed").returncode == 1
    assert run_pytest(tmp_path, "first", "-n", "2", "--record-passed=passed-in-workers").returncode == 1
    assert (tmp_path / "passed-in-workers").read_text() == (tmp_path / "passed").read_text()

    second = run_pytest(tmp_path, "second", "--skip-passed=passed", "--record-passed=rest")
    assert re.findall(r"::(\w+) PASSED", second.stdout) == ["test_fails", "test_teardown_fails", "test_skipped"]

    for processes in ("0", "1"):
        nothing_left = run_pytest(tmp_path, "second", "-n", processes, "--skip-passed=passed", "-k", "test_passes")
        assert (nothing_left.returncode, "PASSED" in nothing_left.stdout) == (0, False)
    assert run_pytest(tmp_path, "second", "--skip-passed=missing").returncode == pytest.ExitCode.USAGE_ERROR
