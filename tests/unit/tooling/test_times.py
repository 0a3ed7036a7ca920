"""The outcomes and times of tests are recorded, compared with the budgets, and used to continue after `make test`."""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests import budget
from tests.times import read_runs

SAMPLE = """
import os, subprocess, sys, pytest

FIRST = os.environ["RUN"] == "first"

@pytest.fixture
def spins():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.2: pass"])

@pytest.fixture
def fails_in_teardown():
    yield
    assert not FIRST

def test_passes(spins): pass
def test_fails(): assert not FIRST
def test_teardown_fails(fails_in_teardown): pass

@pytest.mark.skipif(FIRST, reason="a tool is missing")
def test_skipped(): pass
"""


def test_a_second_run_selects_only_the_tests_that_have_not_passed(tmp_path):
    def run_pytest(run, *arguments):
        root = str(Path(__file__).parents[3])
        environment = os.environ | {"RUN": run, "PYTHONPATH": root, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command = [sys.executable, "-m", "pytest", "-v", "-pxdist", "-ptests.times", "-ptests.passed_tests", *arguments]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    (tmp_path / "test_sample.py").write_text(SAMPLE)
    assert run_pytest("first", "-n1", "--record-times=times.tsv").returncode == 1
    passed = read_runs(tmp_path / "times.tsv")["test_sample.py::test_passes"]
    # This is a lower bound of work that the sample has counted itself, so it holds on any machine.
    assert min(passed.wall, passed.cpu) >= 0.19
    assert passed.workload_cpu > 0

    second = run_pytest("second", "--skip-passed=times.tsv")
    assert re.findall(r"::(\w+) PASSED", second.stdout) == ["test_fails", "test_teardown_fails", "test_skipped"]
    nothing_left = run_pytest("second", "-n1", "--skip-passed=times.tsv", "-k", "test_passes")
    assert (nothing_left.returncode, "PASSED" in nothing_left.stdout) == (0, False)


def write_record(path, seconds, *, slowdown=1):
    rows = [f"{cpu}\t{cpu}\t{slowdown * budget.WORKLOAD_SECONDS}\tyes\ttests/{test}\n" for test, cpu in seconds.items()]
    path.write_text("wall\tcpu\tworkload_cpu\tpassed\ttest\n" + "".join(rows))


def test_an_excess_counts_the_whole_stage_at_the_speed_of_the_slow_machine(tmp_path, monkeypatch):
    def list_excesses():
        return re.findall(r"OVER BUDGET: (.*) CPU", "\n".join(budget.report(tmp_path, is_complete=False)))

    monkeypatch.setattr(budget, "BUDGETS", {"make test": 3, "tests/unit": 10, "tests/unit/node": 10})
    write_record(tmp_path / "unit.tsv", {"unit/node/api/a.py::a": 12, "unit/b.py::b": 18}, slowdown=2)
    assert list_excesses() == []
    (tmp_path / "unit.cpu").write_text("40")
    assert list_excesses() == ["tests/unit takes 12 of 10"]
    write_record(tmp_path / "test.tsv", {"unit/node/a.py::quick": 3, "new/a.py::a": 1})
    assert list_excesses()[:3] == ["make test takes 4 of 3", "tests/new takes 1 of 0", "tests/unit takes 12 of 10"]
    assert list_excesses()[3:] == ["tests/unit/node takes 11 of 10"]
