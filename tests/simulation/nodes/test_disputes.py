"""Validators that disagree about an action or a beat leave it out, and a liar cannot make them drop an action."""

import pytest

from tests.effort import few_of
from tests.simulation.nodes.bugs import DISPUTE_BUGS, SIMULATOR
from tests.simulation.nodes.disputes import DISPUTES, with_dispute
from tests.simulation.nodes.runner import run_seed


@pytest.mark.parametrize("seed", few_of(range(12), 1, 1))
@pytest.mark.parametrize("kind", DISPUTES)
def test_only_disputed_work_is_left_out_and_the_rest_is_committed_in_time(kind, seed):
    run = run_seed(seed, with_dispute(kind))
    assert run.violation is None, "\n".join([str(run.violation), *run.lines])


@pytest.mark.parametrize("bug", DISPUTE_BUGS, ids=lambda bug: bug.slug)
def test_planted_bug_in_the_handling_of_disputes_is_detected(bug):
    seeds, last = SIMULATOR.search(bug)
    assert seeds, f"{SIMULATOR.budget} seeds do not find a node that {bug.name}; last: {last.violation}"
