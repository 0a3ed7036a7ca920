"""The output and exit status of `make simulate`."""

import re

import pytest

from tests.simulation.__main__ import main

pytestmark = pytest.mark.quick


SUMMARY = re.compile(r"simulate: (ok|violations=\d+) seeds=\d+ events=\d+ seconds=[\d.]+ events_per_second=\d+")


def last_line(capsys: pytest.CaptureFixture[str]) -> tuple[str, str]:
    """Return the captured output and its last line."""
    printed = capsys.readouterr().out
    return printed, printed.rstrip().splitlines()[-1]


@pytest.mark.slow
def test_run_of_several_seeds_ends_with_a_summary(capsys):
    assert main(["--seeds", "2", "--from", "40"]) == 0
    printed, summary = last_line(capsys)
    assert SUMMARY.fullmatch(summary)
    assert " ok seeds=2 " in summary
    assert "reached: " in printed


def test_help_lists_faults_and_oracles(capsys):
    with pytest.raises(SystemExit) as exited:
        main(["--help"])
    assert exited.value.code == 0
    printed = capsys.readouterr().out
    assert "  clock-jump            a node's clock leaps forward\n" in printed
    assert "  AGREEMENT             one committed block for a height, for ever\n" in printed


def test_violation_prints_its_seed_and_the_command_to_reproduce_it(capsys):
    assert main(["--seed", "0", "--bug", "counts-a-vote-twice"]) == 1
    printed, summary = last_line(capsys)
    assert "VIOLATION seed 0: CERTIFICATE: " in printed
    assert "make simulate SEED=0 BUG=counts-a-vote-twice" in printed
    assert " violations=1 seeds=1 " in summary


def test_unknown_bug_name_is_rejected_with_the_valid_names(capsys):
    with pytest.raises(SystemExit) as exited:
        main(["--seed", "0", "--bug", "is-late"])
    assert exited.value.code == 2
    stderr = capsys.readouterr().err
    assert "no bug is called is-late" in stderr
    assert "counts-a-vote-twice" in stderr


@pytest.mark.parametrize("words", [("--bug", "counts-a-vote-twice"), ("--shrink",), ("--trace", "1")])
def test_single_seed_options_are_rejected_without_a_seed(words, capsys):
    with pytest.raises(SystemExit) as exited:
        main(["--seeds", "3", *words])
    assert exited.value.code == 2
    assert "name it with --seed" in capsys.readouterr().err
