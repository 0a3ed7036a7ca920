"""The run of the previous release's tests finds changed behavior, and accepts only the listed failures."""

import re
import subprocess
import sys

import pytest

from tests.readme import ROOT
from tests.releases import extract_release
from tests.unit.test_passed_tests import run_pytest

pytestmark = pytest.mark.slow

SAMPLE = """
import pytest

@pytest.mark.quick
def test_passes(): pass

@pytest.mark.parametrize("case", [0, 1])
def test_fails_once(case): assert case
"""
ONE_CASE = '["test_sample.py::test_fails_once[0]"]\ncorrected = "zero was true"\n'
MOVED_NAME = '["test_moved.py"]\nprivate = "gone"\n'
PLUGIN = ("-p", "tests.previous_release.plugin")


@pytest.mark.parametrize(
    ("entries", "exit_code", "text"),
    [
        (ONE_CASE + MOVED_NAME, 0, "2 passed, 1 skipped, 1 xfailed"),
        (MOVED_NAME, 1, "FAILED test_sample.py::test_fails_once[0]"),
        (ONE_CASE, 2, "ERROR test_moved.py"),
        (ONE_CASE.replace("[0]", "") + MOVED_NAME, 1, "XPASS(strict)"),
        (MOVED_NAME + MOVED_NAME.replace("moved", "sample"), 2, "the file can be imported"),
        (ONE_CASE.replace("once", "twice") + MOVED_NAME, 2, "test_fails_twice[0] names no test that runs"),
        (ONE_CASE.replace("corrected", "changed"), 4, "needs exactly one text"),
        (ONE_CASE.replace('"', "", 2), 4, "allowed.toml: Expected"),
    ],
    ids=["listed", "unlisted", "unlisted-file", "passing", "importable-file", "missing", "other-reason", "unquoted"],
)
def test_the_list_must_name_exactly_the_failures(tmp_path, entries, exit_code, text):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    (tmp_path / "test_moved.py").write_text("from agentworld import gone")
    (tmp_path / "allowed.toml").write_text(entries)
    options = ("--allowed-failures=allowed.toml", "--all-public-files", "test_sample.py", "test_moved.py")
    result = run_pytest(tmp_path, "", *PLUGIN, *options)
    assert (result.returncode, text in result.stdout + result.stderr) == (exit_code, True), result.stdout


def test_workers_name_an_entry_without_a_test(tmp_path):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    (tmp_path / "allowed.toml").write_text(ONE_CASE + MOVED_NAME)
    result = run_pytest(tmp_path, "", *PLUGIN, "--allowed-failures=allowed.toml", "--all-public-files", "-n", "1")
    assert (result.returncode, "test_moved.py names no test that runs" in result.stdout) == (1, True), result.stdout


def test_each_test_is_in_one_of_the_two_parts(tmp_path):
    for name in ("test_sample.py", "test_whole.py"):
        (tmp_path / name).write_text(SAMPLE)

    def list_passed(part):
        result = run_pytest(tmp_path, "", *PLUGIN, f"--part={part}", "--whole-in-ci=test_whole.py", "-k", "not 0")
        return re.findall(r"test_(\w+)\.py::test_(\w+)\S* PASSED", result.stdout)

    assert list_passed("ci") == [("sample", "passes"), ("whole", "passes"), ("whole", "fails_once")]
    assert list_passed("rest") == [("sample", "fails_once")]


def test_the_tests_of_0_4_0_find_the_new_keys_of_rows_and_the_study_that_asks_again(tmp_path):
    """Release 0.5.0 has changed both, and has rewritten their tests. The changelog lists them."""
    extract_release("d09390d0", tmp_path, "pyproject.toml")  # skips this test in a shallow clone
    changed = [
        "tests/unit/agentworld/test_studies.py::test_a_changed_study_is_refused_without_a_request_or_a_write",
        "tests/unit/agentworld/test_world.py::test_events_can_be_filtered_and_read_as_a_table",
    ]
    unchanged = "tests/unit/agentworld/test_studies.py::test_a_terminal_shows_the_cost"
    command = [sys.executable, "-m", "tests.previous_release", "--release=d09390d0", "--tests", *changed, unchanged]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "2 failed, 1 passed" in result.stdout
    assert "DID NOT RAISE" in result.stdout
    assert sorted(re.findall(r"^FAILED (\S+)", result.stdout, flags=re.MULTILINE)) == changed
