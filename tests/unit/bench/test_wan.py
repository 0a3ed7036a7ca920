"""The choice of cases for the subject ``wan``, and the results of cases that do not finish."""

import subprocess
from unittest.mock import Mock

import pytest

from tests.bench.selection import select_cases
from tests.bench.wan import CASES, STAGES, collect_results


def test_cases_are_selected_by_the_beginnings_of_their_names(monkeypatch):
    def select(text: str) -> list[str]:
        monkeypatch.setenv("WAN_CASES", text)
        return select_cases("WAN_CASES", CASES)

    assert select("commit-lease, burst-slow") == ["burst-slow-lease", "burst-slow-turns", "commit-lease"]
    assert select("") == list(CASES)
    with pytest.raises(ValueError, match="unknown case slow; choose from catchup-slow-lease"):
        select("burst,slow")


def test_each_case_has_its_own_name_and_its_own_scenario_in_the_table():
    titles = {case.title for case in CASES.values()}
    assert len(titles) == sum(map(len, STAGES))
    assert not any(":" in title for title in titles)


@pytest.mark.parametrize(
    ("outcome", "cause"), [(subprocess.TimeoutExpired("case", 0), "not finished"), (-9, "exited with code -9")]
)
def test_a_case_that_hangs_or_dies_gets_a_failed_row(tmp_path, outcome, cause):
    process = Mock(wait=Mock(side_effect=[outcome]))
    (result,) = collect_results(CASES["commit-lease"], process, work_dir=tmp_path, deadline=0)
    assert result.error.startswith(cause)
    assert "commit-lease" in result.case
