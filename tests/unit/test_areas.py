"""Every long test runs in exactly one area, and a failure in an area stops none of its other stages."""

import re
import shutil
import subprocess

import pytest

from tests.areas import AREAS, TESTS, area_of
from tests.unit.test_passed_tests import ROOT, run_pytest

SAMPLE = """
import pytest

@pytest.mark.long
def test_key_rotation(): pass

@pytest.mark.long
def test_kill(): pass
"""
STAGES = """
good: ; @echo '==== 1 passed in 0.1s ===='
bad: ; @echo 'FAILED tests/test_x.py::test_y - assert 0'; false
last: ; @touch last-has-run
left right: ; @touch $@-runs; timeout 60 sh -c 'until [ -e left-runs ] && [ -e right-runs ]; do sleep 0.05; done'
"""


def test_each_prefix_is_unique_and_matches_a_file():
    prefixes = [prefix for area in AREAS.values() for prefix in area]
    assert len(prefixes) == len(set(prefixes))
    assert [prefix for prefix in prefixes if not any(TESTS.glob(f"{prefix.partition('::')[0]}*"))] == []


def test_the_longest_prefix_decides():
    assert (area_of("tests/compat/test_buckets.py::test_x"), area_of("tests/compat/test_data.py::test_x")) == (
        "restore",
        "upgrade",
    )


@pytest.mark.slow
def test_an_area_runs_only_its_tests_and_a_long_test_needs_an_area(tmp_path):
    (tmp_path / "tests/integration").mkdir(parents=True)
    (tmp_path / "tests/integration/test_local_world_crashes.py").write_text(SAMPLE)
    for area, names in {"keys": ["test_key_rotation"], "faults": ["test_kill"], "rules": []}.items():
        result = run_pytest(tmp_path, "", "-p", "tests.areas", f"--area={area}")
        assert (result.returncode, re.findall(r"::(\w+) PASSED", result.stdout)) == (0, names)

    (tmp_path / "tests/integration/test_new.py").write_text(SAMPLE)
    result = run_pytest(tmp_path, "", "-p", "tests.areas", "-m", "not long")
    assert result.returncode == pytest.ExitCode.USAGE_ERROR
    assert "test_new.py::test_key_rotation has no area" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    "stages",
    [
        ["bad", "last"],
        ["bad", "--lane", "good", "--lane", "last"],
        ["--lane", "bad last", "--lane", "good"],
        ["good", "--lane", "good", "--lane", "bad", "last"],
    ],
)
def test_stages_go_on_after_a_failure_only_on_request(tmp_path, stages):
    (tmp_path / "hack").mkdir()
    program = shutil.copy(ROOT / "hack/stages", tmp_path / "hack")
    (tmp_path / "Makefile").write_text(STAGES)
    for options in ([], ["--keep-going"]):
        command = [program, *options, *stages]
        result = subprocess.run(command, env={"PATH": "/usr/bin:/bin"}, capture_output=True, text=True, check=False)
        assert (result.returncode, (tmp_path / "last-has-run").exists()) == (1, bool(options))
        assert "failed tests:\nFAILED tests/test_x.py::test_y" in result.stdout


@pytest.mark.slow
def test_lanes_run_at_the_same_time_and_report_each_stage(tmp_path):
    (tmp_path / "hack").mkdir()
    program = shutil.copy(ROOT / "hack/stages", tmp_path / "hack")
    (tmp_path / "Makefile").write_text(STAGES)
    command = [program, "--early", "last", "last", "--lane", "left", "good", "--lane", "right"]
    result = subprocess.run(command, env={"PATH": "/usr/bin:/bin"}, capture_output=True, text=True, check=True)
    assert sorted(re.findall(r"^(\w+) +ok ", result.stdout, re.MULTILINE)) == ["good", "last", "left", "right"]
