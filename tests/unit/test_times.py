"""The times of tests are recorded, reported by file, and checked against the budget of `make test`."""

import pytest

from tests import budget
from tests.times import Cost, format_report, read_costs
from tests.unit.test_passed_tests import run_pytest

SAMPLE = """
import subprocess, sys, pytest

SPIN = "import time\\nwhile time.process_time() < 0.2: pass"

@pytest.fixture
def spins():
    subprocess.run([sys.executable, "-c", SPIN])

@pytest.mark.quick
def test_chosen():
    subprocess.run([sys.executable, "-c", SPIN])

@pytest.mark.quick(by_default=True)
def test_with_fixture(spins):
    assert False
"""


@pytest.mark.slow
@pytest.mark.parametrize("processes", ["2", "0"])
def test_cpu_time_includes_subprocesses_fixtures_and_failed_tests(tmp_path, processes):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    assert run_pytest(tmp_path, "", "-p", "tests.times", "-n", processes, "--record-times=times.tsv").returncode == 1
    costs = read_costs(tmp_path / "times.tsv")
    chosen, with_fixture = costs["test_sample.py::test_chosen"], costs["test_sample.py::test_with_fixture"]
    # These are lower bounds of work that the sample has counted itself, so they hold on any machine.
    assert min(chosen.wall, chosen.call_cpu, with_fixture.cpu - with_fixture.call_cpu) >= 0.19
    assert (chosen.is_chosen, with_fixture.is_chosen) == (True, False)
    assert chosen.workload_cpu + with_fixture.workload_cpu > 0


def test_report_sums_each_file_over_all_stages_and_ranks_by_wall_time(tmp_path):
    header = "wall\tcpu\tcall_cpu\tchosen\ttest\n"
    (tmp_path / "one").write_text(header + "5\t5\t5\tno\ta.py::test_a\n4\t1\t1\tno\tb.py::test_b[0]\n")
    (tmp_path / "two").write_text(header + "3\t1\t1\tno\tb.py::test_b[1]\n")
    rows = [line.split(maxsplit=3) for line in format_report([tmp_path / "one", tmp_path / "two"]).splitlines()[1:]]
    assert rows == [["7", "2", "2", "b.py"], ["5", "5", "1", "a.py"], ["12", "7", "3", "all 2 files"]]


def test_an_expensive_test_violates_the_budget_unless_it_was_chosen_or_the_machine_is_slow():
    seconds = budget.WARNING_SECONDS + 1
    costs = {"forgotten": Cost(call_cpu=seconds), "chosen": Cost(call_cpu=seconds, is_chosen=True), "cheap": Cost()}
    assert [violation.split()[0] for violation in budget.check(costs, 1.0)[1]] == ["forgotten"]
    report, violations = budget.check(costs, 2.0)
    assert (report[-1].split()[-1], violations) == ("forgotten", [])


def test_many_cheap_tests_violate_the_total_budget():
    costs = {str(number): Cost(cpu=budget.TOTAL_SECONDS / 1000) for number in range(1001)}
    assert len(budget.check(costs, 1.0)[1]) == 1
    assert budget.check(costs, 1.1)[1] == []


def write_run(path, periods):
    """Record a run from pairs of a share of the budget and the slowdown of the machine during that share."""
    rows = [
        f"0\t{share * budget.TOTAL_SECONDS * slowdown}\t0\t{slowdown * budget.REFERENCE_SECONDS}\tno\ttest_{number}\n"
        for number, (share, slowdown) in enumerate(periods)
    ]
    path.write_text("wall\tcpu\tcall_cpu\tworkload_cpu\tchosen\ttest\n" + "".join(rows))
    return path


def test_budget_uses_the_speed_that_the_machine_had_during_the_tests(tmp_path, capsys):
    budget.main(write_run(tmp_path / "within", [(0.3, 12), (0.6, 6)]))
    report, warnings = capsys.readouterr()
    assert "after division by 8.00" in report
    assert not warnings
    budget.main(write_run(tmp_path / "over", [(0.35, 12), (0.7, 6)]))
    assert "mark its most expensive tests slow" in capsys.readouterr().err
