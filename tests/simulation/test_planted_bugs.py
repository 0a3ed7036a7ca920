"""Mutation tests: the consensus simulator must detect every planted bug within its budget of seeds."""

import pytest

from tests.effort import few_of
from tests.simulation.bugs import BUGS
from tests.simulation.nodes.bugs import BUGS as NODE_BUGS
from tests.simulation.runner import SIMULATOR


@pytest.mark.parametrize("bug", few_of(BUGS, 3, 3), ids=lambda bug: bug.slug)
def test_planted_bug_is_detected(bug):
    seeds, last = SIMULATOR.search(bug)
    assert seeds, f"{SIMULATOR.budget} seeds do not find a node that {bug.name}; last: {last.violation}"


def test_every_bug_can_be_planted():
    """Only `make long` searches for all bugs, so a patch of a renamed method would otherwise stay unnoticed."""
    for bug in (*BUGS, *NODE_BUGS):
        with pytest.MonkeyPatch.context() as patch:
            bug.patch(patch)
