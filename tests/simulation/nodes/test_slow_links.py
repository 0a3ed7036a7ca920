"""A slow link makes a world slower, and never stops it."""

import pytest

from tests.effort import few_of
from tests.simulation.nodes.bugs import SLOW_LINK_BUGS, simulate
from tests.simulation.nodes.runner import run_seed
from tests.simulation.nodes.slow_links import with_load


@pytest.mark.parametrize("seed", few_of(range(8), 1, 1))
@pytest.mark.parametrize(
    ("load", "leaseless"), [("burst", False), ("burst", True), ("flood", False), ("returning", False)]
)
def test_world_copes_with_a_load_on_slow_links(load, leaseless, seed):
    run = run_seed(seed, with_load(load, leaseless=leaseless))
    assert run.violation is None, "\n".join([str(run.violation), *run.lines])


@pytest.mark.parametrize("bug", few_of(SLOW_LINK_BUGS, 1, 1), ids=lambda bug: bug.slug)
def test_planted_bug_on_slow_links_is_detected(bug):
    run = simulate(0, bug)
    assert run.invariant in bug.breaks, run.violation
