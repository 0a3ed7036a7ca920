"""Shrinking shortens a failing run without changing the failure, and histories are readable."""

import dataclasses
import functools

import pytest

from tests.simulation.runner import SIMULATOR, Run, run_seed, run_with, setup_of
from tests.simulation.shrink import shrink
from tests.simulation.world import Setup

pytestmark = pytest.mark.quick


TRIES = 60
LONG = 150


@pytest.mark.slow
def test_shrinking_halves_the_history_and_keeps_the_violation():
    bug = SIMULATOR.bug("votes-against-its-lock")
    assert bug is not None
    setup = dataclasses.replace(setup_of(bug), history=True)
    # Pick a seed with a long history. If the bug shows immediately, there is nothing to shrink.
    seed = next(seed for seed in range(50) if is_long(run_with(bug, seed, setup)))
    smallest = shrink(functools.partial(run_with, bug, seed), setup_of(bug), max_tries=TRIES)
    assert smallest is not None
    assert smallest.run.violation is not None
    assert smallest.run.violation.invariant in bug.breaks
    assert smallest.tries <= TRIES
    assert smallest.lines_after < smallest.lines_before // 2
    again = run_with(bug, seed, Setup(bug.node_class, lambda _: smallest.run.world.scenario))
    assert str(again.violation) == str(smallest.run.violation)


def is_long(run: Run) -> bool:
    return run.violation is not None and sum(1 for _ in run.world.kernel.history.lines()) > LONG


@pytest.mark.slow
def test_passing_run_is_not_shrunk():
    assert shrink(functools.partial(run_seed, 0), Setup()) is None


@pytest.mark.slow
def test_history_lists_commits_and_votes_in_chronological_order():
    run = run_seed(0, Setup(history=True))
    lines = list(run.world.kernel.history.lines())
    assert any(" commits " in line for line in lines)
    assert any(" vote " in line and " -> " in line for line in lines)
    times = [int(line.split()[0]) for line in lines]
    assert times == sorted(times)


def test_recording_the_history_does_not_change_the_run():
    assert run_seed(5).world.kernel.events == run_seed(5, Setup(history=True)).world.kernel.events
