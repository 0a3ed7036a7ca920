"""Rotation by commit omits only further cases of slow tests, and three shards cover them all."""

import re

import pytest

from tests.rotation import shard_of
from tests.unit.test_passed_tests import run_pytest

SAMPLE = """
import pytest

@pytest.mark.slow
def test_single(): pass

@pytest.mark.slow
@pytest.mark.parametrize("case", range(7))
def test_slow(case): pass

@pytest.mark.parametrize("case", range(4))
def test_quick(case): pass

@pytest.mark.parametrize("case", [pytest.param(0, marks=pytest.mark.long), pytest.param(1, marks=pytest.mark.slow)])
def test_after_long(case): pass
"""


@pytest.mark.slow
def test_every_function_runs_in_each_shard_and_every_case_in_one(tmp_path):
    for directory in ("unit", "integration"):
        (tmp_path / "tests" / directory).mkdir(parents=True)
        (tmp_path / "tests" / directory / f"test_{directory}.py").write_text(SAMPLE)

    def collect(*options):
        output = run_pytest(tmp_path, "", "-p", "tests.rotation", "-m", "not long", *options).stdout
        return set(re.findall(r"(\S+::\S+) PASSED", output))

    everything = collect()
    shards = [collect(f"--rotate={commit}") for commit in ("0000000", "0000001", "0000002")]
    further = {f"tests/unit/test_unit.py::test_slow[{case}]" for case in range(1, 7)}
    assert len(everything) == 26
    assert [shard - further for shard in shards] == [everything - further] * 3
    assert [len(shard & further) for shard in shards] == [2, 2, 2]
    assert set.union(*shards) == everything


def test_an_abbreviated_hash_selects_the_same_shard_and_a_branch_name_is_refused():
    assert shard_of("2b9dc5d") == shard_of("2b9dc5dc" + "1" * 32) == shard_of("2b9dc5dc" + "2" * 32)
    with pytest.raises(pytest.UsageError, match="git rev-parse"):
        shard_of("main")
