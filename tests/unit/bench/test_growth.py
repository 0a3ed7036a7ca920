"""The arithmetic of the subject ``growth``."""

import pytest

from tests.bench.growth import TINY, Cost, compare


@pytest.mark.parametrize(("power", "job", "growth", "limit"), [(1, 10, 10, 15), (2, 10, 97.4, 15), (0, 1, 1, 1.5)])
def test_a_fixed_cost_does_not_hide_the_growth(power, job, growth, limit):
    costs = [Cost(2 + (size / 100) ** power, 80, 0, job) for size in (TINY, 100, 1000)]
    result = compare("case, step", costs, sizes=[100, 1000], unit="rows")
    assert (result.ours, result.limit) == (pytest.approx(growth, abs=0.1), limit)
